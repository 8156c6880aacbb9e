//! A feed collects the keys that change anywhere in the cluster, until its reader fetches them.

use super::{Interests, find_isolated};
use crate::domain::key::StorageKey;
use crate::dynamo::interest::Unread;
use crate::dynamo::message::interest::{Subscribe, Topic, body};
use crate::dynamo::message::transaction::decode;
use crate::membership::view::Node;
use foldhash::HashSet;
use futures_util::future::join_all;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The most feeds of one node.
pub const FEEDS_MAX: usize = 8;

/// How often [`Feed::catch_up`] asks a node whose reports are still in transit.
const ATTEMPTS_MAX: usize = 8;

/// Expiry is a change too, because it can uncover an older sibling.
const TOPICS: [Topic; 2] = [Topic::AllKeys, Topic::Expiry];

/// Which of the changes that ended before [`Feed::catch_up`] a feed has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Extent {
    /// All of them.
    Complete,
    /// All that the cluster can read. The others are only on nodes that no peer reaches.
    WithoutIsolated,
    /// Some reports may still arrive.
    Partial,
}

/// An open feed. Dropping it closes it.
pub struct Feed {
    interests: Arc<Interests>,
    number: usize,
    version: u64,
}

impl Feed {
    /// Returns `None` if the node already has [`FEEDS_MAX`] feeds.
    pub fn open(interests: &Arc<Interests>) -> Option<Feed> {
        let mut state = interests.state.lock();
        let number = (0..FEEDS_MAX).find(|number| !state.feeds.contains_key(number))?;
        state.feeds.insert(number, Unread::default());
        drop(state);
        Some(Feed { interests: interests.clone(), number, version: interests.hold_topics(TOPICS) })
    }

    /// Waits until every later change will be reported. That takes at most two request timeouts.
    pub async fn registered(&self) {
        self.interests.topics_registered(self.version).await;
    }

    /// Removes the keys that have changed since the last call. Returns `None` if any key may have.
    pub fn take(&self) -> Option<HashSet<StorageKey>> {
        self.interests.state.lock().feeds.get_mut(&self.number)?.take()
    }

    /// Asks all nodes for their outstanding reports.
    pub async fn catch_up(&self) -> Extent {
        let interests = &self.interests;
        interests.report_unsettled();
        let candidates = interests.state.lock().subscriber.isolated().copied().collect();
        // One of them may have returned since the latest tick.
        let isolated = find_isolated(&interests.peers, candidates).await;
        let (view, mut asked) = (interests.peers.view(), Vec::new());
        for (at, node) in view.nodes.iter().enumerate() {
            if at != view.me && !node.is_dead && !isolated.contains(&node.id) {
                asked.push(self.catch_up_with(node));
            }
        }
        let has_all = join_all(asked).await.iter().all(Option::is_some);
        if interests.has_missed_reset(&mut interests.state.lock()) {
            interests.deliver(None, 0);
        }
        match has_all {
            true if isolated.is_empty() => Extent::Complete,
            true => Extent::WithoutIsolated,
            false => Extent::Partial,
        }
    }

    async fn catch_up_with(&self, node: &Node) -> Option<()> {
        let link = node.link.as_ref().filter(|_| node.is_reachable())?;
        let progress = || self.interests.state.lock().subscriber.progress(&node.id);
        let deadline = Instant::now() + self.interests.peers.request_timeout();
        for attempt in 0..ATTEMPTS_MAX {
            // The count is read before the request, so that a later report cannot make up for a lost one.
            let (session, received) = progress()?;
            let topics = if attempt == 0 { vec![Topic::Unsettled] } else { Vec::new() };
            let request = body(&Subscribe { session, is_first: false, is_complete: false, topics });
            let response = link.ask(request, self.interests.peers.request_timeout()).await.ok()?;
            let sent = decode::<Option<u64>>(&response)??;
            if sent == received {
                return Some(());
            }
            // Reports arrive on another connection, which can lag behind many of these requests.
            while progress()?.1 < sent && Instant::now() < deadline {
                sleep(Duration::from_millis(1)).await;
            }
        }
        None
    }
}

impl Drop for Feed {
    fn drop(&mut self) {
        self.interests.state.lock().feeds.remove(&self.number);
        self.interests.release_topics(TOPICS);
    }
}
