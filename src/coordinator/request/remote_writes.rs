//! Writes whose later acknowledgements do not reach their batch, because they were forwarded or ran on a draft.
//!
//! A connection keeps one summary for each node that has run such writes, whatever their number and size. `WAIT` asks that
//! node to finish its requests in flight, and to report when each home node has last missed one of its writes. The count is a
//! lower bound, because a write of another connection may be the one that was missed.

use crate::coordinator::{Coordinator, previous_release};
use crate::domain::causality::NodeTag;
use crate::dynamo::message::data_plane::{DATA, RequestKind};
use crate::dynamo::message::transaction::decode;
use crate::replica::gc::in_flight::Misses;
use smallvec::SmallVec;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How often a node checks whether its earlier requests have ended.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The clocks of two nodes differ in speed by less than one part in this many.
const CLOCK_ERROR_DIVISOR: u32 = 100;

/// One connection's writes at one node.
#[derive(Clone, Debug, PartialEq)]
pub struct RemoteWrites {
    /// The node that has run them.
    pub node: NodeTag,
    /// None of them started earlier.
    pub since: Instant,
    /// None of them started later.
    pub until: Instant,
    /// The home nodes of all their keys.
    pub homes: SmallVec<[NodeTag; 3]>,
    /// The fewest home nodes of any key.
    pub copies: u8,
    /// The fewest replicas that had acknowledged any of them at its reply.
    pub acknowledged: u8,
}

impl RemoteWrites {
    /// Adds other writes at the same node.
    pub fn merge(&mut self, other: &RemoteWrites) {
        (self.since, self.until) = (self.since.min(other.since), self.until.max(other.until));
        (self.copies, self.acknowledged) = (self.copies.min(other.copies), self.acknowledged.min(other.acknowledged));
        for home in &other.homes {
            if !self.homes.contains(home) {
                self.homes.push(*home);
            }
        }
    }

    /// The number of replicas besides the first that had each write at its reply.
    pub fn replicas_at_reply(&self) -> usize {
        usize::from(self.acknowledged).saturating_sub(1)
    }

    /// The number of replicas besides the first that have each write, given a report that has just arrived.
    fn replicas(&self, Misses { complete_for, latest }: &Misses) -> usize {
        let age = self.since.elapsed();
        let is_relevant = |ago: Duration| ago < age + age / CLOCK_ERROR_DIVISOR;
        let has_missed = |home: &&NodeTag| {
            is_relevant(*complete_for) || latest.iter().any(|(node, ago)| node == *home && is_relevant(*ago))
        };
        usize::from(self.copies)
            .saturating_sub(1 + self.homes.iter().filter(has_missed).count())
            .max(self.replicas_at_reply())
    }
}

impl Coordinator {
    /// The final number of replicas besides the first that have each of these writes, unless their node cannot tell.
    pub(super) async fn count_replicas(&self, writes: &RemoteWrites) -> Option<usize> {
        let view = self.view();
        let misses = match &view.node_of_tag(writes.node)?.link {
            Some(link) if previous_release::is_upgraded(link) => {
                decode(&link.ask(vec![DATA, RequestKind::Misses as u8], 2 * self.request_timeout()).await.ok()?)?
            }
            Some(_) => return None,
            None => self.report_misses().await?,
        };
        Some(writes.replicas(&misses))
    }

    /// Waits for the requests in flight, and then reports the misses. Returns `None` if that takes too long.
    pub(in crate::coordinator) async fn report_misses(&self) -> Option<Misses> {
        let (earlier, deadline) = (self.replica.in_flight.advance(), Instant::now() + self.request_timeout());
        while !earlier.has_ended() {
            (Instant::now() < deadline).then_some(())?;
            sleep(POLL_INTERVAL).await;
        }
        Some(self.replica.in_flight.misses())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_later_misses_of_home_nodes_count() {
        let (since, homes) = (Instant::now(), [1, 2, 3].map(NodeTag).into());
        let writes = RemoteWrites { node: NodeTag(1), since, until: since, homes, copies: 3, acknowledged: 1 };
        sleep(Duration::from_secs(10)).await;
        let replicas = |uptime, node, ago| {
            let latest = vec![(NodeTag(node), Duration::from_secs(ago))];
            writes.replicas(&Misses { complete_for: Duration::from_secs(uptime), latest })
        };
        assert_eq!([replicas(60, 3, 11), replicas(60, 4, 9), replicas(60, 3, 10), replicas(9, 4, 9)], [2, 2, 1, 0]);
    }
}
