//! Notices when a node that should be healthy stops responding.
//!
//! On a busy machine, a node may get no CPU for a while. That is a second fault, which the promises do not cover. The
//! probes run in the same process as the proxies of the links, so they also notice when that process stalls.

use crate::cluster::linearizable::history::Excuse;
use crate::cluster::linearizable::report::Report;
use crate::harness::resp::Connection;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

const PROBE_INTERVAL: Duration = Duration::from_millis(40);
/// The default of `first-home-timeout-ms`. After this much silence, other nodes take over.
const STALL_MIN: Duration = Duration::from_millis(200);
/// The default of `request-timeout-ms`. After this much silence, other nodes may assume a network partition.
const OUTAGE_MIN: Duration = Duration::from_secs(1);

/// The periods in which some node did not respond, as the history counts time.
#[derive(Debug)]
pub struct Stalls(Vec<Range<Duration>>);

impl Stalls {
    /// Probes these nodes while `work` runs.
    pub fn during(nodes: &[SocketAddr], start: Instant, work: impl FnOnce()) -> Stalls {
        thread::scope(|scope| {
            // A panic in `work` also drops this, so the probes always stop.
            let running = Arc::new(());
            let mut probes = Vec::new();
            for node in nodes {
                let running = Arc::downgrade(&running);
                probes.push(scope.spawn(move || probe(*node, start, || running.strong_count() > 0)));
            }
            work();
            drop(running);
            Stalls(probes.into_iter().flat_map(|probe| probe.join().expect("no probe panics")).collect())
        })
    }

    /// Whether every node has responded promptly.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether a stall was so long that a key may have lost its majority.
    pub fn has_outage(&self) -> bool {
        self.0.iter().any(|stall| stall.end - stall.start >= OUTAGE_MIN)
    }

    /// Excuses the errors of the requests that met a stall, or the recovery from it.
    pub fn excuse(&self, report: &mut Report) {
        for failure in report.failures.iter_mut().filter(|failure| failure.excuse.is_none()) {
            let (sent, returned) = (failure.operation.sent, failure.operation.returned);
            let has_met =
                |stall: &Range<Duration>| stall.start < returned && sent < stall.end + (stall.end - stall.start);
            failure.excuse =
                self.0.iter().any(has_met).then_some(Excuse::Stall).filter(|stall| stall.covers(&failure.error));
        }
    }
}

fn probe(node: SocketAddr, start: Instant, is_running: impl Fn() -> bool) -> Vec<Range<Duration>> {
    let (mut stalls, mut connection, mut last) = (Vec::new(), None, start.elapsed());
    while is_running() {
        thread::sleep(PROBE_INTERVAL);
        // A node that is joining or has left refuses connections, which is no stall.
        connection = connection.or_else(|| Connection::open(node).ok());
        connection.take_if(|connection| connection.try_ask(&["PING"]).is_err());
        let now = start.elapsed();
        stalls.extend((now - last >= STALL_MIN).then_some(last..now));
        last = now;
    }
    stalls
}
