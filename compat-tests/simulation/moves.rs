//! Ring changes that run during the other faults: nodes join, leave, die and are replaced, or change their weight, and
//! databases change their quorums.
//!
//! The simulated operator retries a request on one node after another until a node accepts it, even during a network
//! partition. Every change must complete after all faults have healed.

use crate::clients::PORT;
use crate::connection::Connection;
use crate::faults::Plan;
use crate::machine::{Machine, name};
use crate::resp::Value;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// One of this many seeds changes the ring.
const MOVING_EACH: u64 = 3;

/// One of this many seeds also changes the ring, which brings the total share above a third.
const MORE_EACH: u64 = 12;

/// A ring change that an operator requests.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Move {
    /// A machine is started for the first time, and finds the cluster by its seeds.
    Join(usize),
    /// A node leaves the cluster.
    Leave(usize),
    /// A node gets this weight.
    Weigh(usize, u32),
    /// Database 0 gets new values of N, R and W.
    Quorums(u8, u8, u8),
    /// A machine is destroyed, and its node is declared dead.
    Burn(usize),
}

/// A ring change and its time, in milliseconds from the start of the clients.
pub type Planned = (u64, Move);

/// Returns the number of machines that join, and the ring changes. Most seeds have none.
pub fn draw(plan: &Plan) -> (usize, Vec<Planned>) {
    if plan.seed % MOVING_EACH != MOVING_EACH - 1 && plan.seed % MORE_EACH != MORE_EACH - 2 {
        return (0, Vec::new());
    }
    let random = &mut StdRng::seed_from_u64(plan.seed ^ 0x5eed_0003);
    let (first, second) = (random.random_range(300..3_000), random.random_range(300..5_000));
    let newcomer = plan.nodes;
    let member = random.random_range(0..plan.nodes);
    // The kinds alternate, so that a short range of seeds has them all.
    match plan.seed / MOVING_EACH % 8 {
        0 => (1, vec![(first, Move::Join(newcomer))]),
        1 => (0, vec![(first, Move::Quorums(3, 1, 3)), (second + 2_000, Move::Quorums(3, 2, 2))]),
        2 => (2, vec![(first, Move::Join(newcomer)), (second, Move::Join(newcomer + 1))]),
        3 | 4 => (1, vec![(first, Move::Join(newcomer)), (second, Move::Leave(member))]),
        5 if plan.nodes > 3 => (0, vec![(first, Move::Leave(member))]),
        7 if plan.nodes > 3 => (1, vec![(first, Move::Join(newcomer)), (second, Move::Burn(member))]),
        _ => (1, vec![(first, Move::Weigh(member, random.random_range(2..5))), (second, Move::Join(newcomer))]),
    }
}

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
