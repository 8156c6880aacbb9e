//! Checks the messages and keyspace events around a fault. No fault may repeat one. Before the fault and after it has
//! healed, all of them arrive in the order of their key's writes.
//!
//! The subscribers also make the plain writes of all other clients run as transactions.

use crate::harness::feed::{Feed, Findings};
use std::net::SocketAddr;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

/// The number of writes through each node while the cluster is healthy.
const HEALTHY_WRITES: usize = 8;

/// The pause between a client's writes during the fault, which leaves the CPU to the other clients.
const PAUSE: Duration = Duration::from_millis(30);

/// Runs `fault`, which has to heal the cluster too. The node `faulty` has no subscriber in the meantime, and the
/// keys have the hash tag `tag`, whose majority has to survive.
pub fn around(step: usize, tag: &str, nodes: &[SocketAddr], faulty: Option<usize>, fault: impl FnOnce()) -> Findings {
    let check_healthy = |phase: &str| {
        let mut feed = Feed::start(&format!("{phase}-{step}"), nodes);
        feed.write_while(|write| write < HEALTHY_WRITES);
        feed.check()
    };
    let before = check_healthy("before");
    let healthy: Vec<SocketAddr> = (0..nodes.len()).filter(|at| faulty != Some(*at)).map(|at| nodes[at]).collect();
    let mut feed = Feed::start(&format!("during-{step}{{{tag}}}"), &healthy);
    thread::scope(|scope| {
        // A panic in `fault` also drops this, so the writers always stop.
        let running = Arc::new(());
        let (watched, feed) = (Arc::downgrade(&running), &mut feed);
        scope.spawn(move || {
            feed.write_while(|_| {
                thread::sleep(PAUSE);
                watched.strong_count() > 0
            })
        });
        fault();
    });
    // The late messages of the faulty node have arrived by the end of this check.
    let after = check_healthy("after");
    Findings {
        repeated: [before.repeated, feed.repeated(), after.repeated].concat(),
        disordered: [before.disordered, after.disordered].concat(),
    }
}
