//! The simulated operator, who requests the [ring changes](crate::moves).
//!
//! The operator retries a request on one node after another until a node accepts it, even during a network partition.

use crate::connection::Connection;
use crate::harness::resp::Value;
use crate::machine::{Machine, PORT, name};
use crate::moves::Move;
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// An operator's request, which is retried until a node accepts it.
pub struct Asked(Rc<Cell<bool>>);

impl Asked {
    /// Whether a node has accepted the request.
    pub fn is_granted(&self) -> bool {
        self.0.get()
    }
}

/// The command that requests a change. Returns `None` for a join, or if the command needs the ID of a node that is
/// down.
pub fn words(machines: &[Rc<Machine>], what: Move) -> Option<Vec<String>> {
    let id = |machine: usize| Some(machines[machine].node.borrow().as_ref()?.view().own().id.to_string());
    let words = |words: &[&str]| words.iter().map(|word| (*word).to_owned()).collect::<Vec<_>>();
    match what {
        Move::Join(_) => None,
        Move::Leave(machine) => Some(words(&["DYN.LEAVE", &id(machine)?])),
        Move::Burn(machine) => Some(words(&["CLUSTER", "FORGET", &id(machine)?])),
        Move::Weigh(_, weight) => Some(words(&["CONFIG", "SET", "weight", &weight.to_string()])),
        Move::Quorums(n, r, w) => {
            Some(words(&["DYN.DATABASE", "0", "N", &n.to_string(), "R", &r.to_string(), "W", &w.to_string()]))
        }
    }
}

/// Sends a command to each of `nodes` in turn until one accepts it.
pub fn ask(sim: &mut turmoil::Sim<'static>, number: usize, nodes: Vec<usize>, words: Vec<String>) -> Asked {
    let granted = Rc::new(Cell::new(false));
    let flag = granted.clone();
    sim.client(format!("operator{number}"), async move {
        loop {
            for node in &nodes {
                let asking = async {
                    let mut connection = Connection::open((name(*node), PORT)).await.ok()?;
                    connection.ask(&words).await.ok()
                };
                if let Ok(Some(Value::Simple(_))) = timeout(Duration::from_secs(5), asking).await {
                    flag.set(true);
                    return Ok(());
                }
                sleep(Duration::from_millis(200)).await;
            }
        }
    });
    Asked(granted)
}
