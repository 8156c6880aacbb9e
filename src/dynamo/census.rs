//! What the scripts of one group have learned about the subscribers on other nodes.
//!
//! A script needs the reply to `PUBLISH` before its message is sent, so its node has to ask for the number. All
//! transactions of a group arrive before the first one runs, so each response is recent enough for all of them.

use crate::domain::causality::NodeId;
use crate::dynamo::message::audience::{Count, Counted};
use crate::dynamo::message::publish::Published;
use crate::util::glob;
use bytes::Bytes;
use std::collections::BTreeMap;

/// Listing this many subscriptions costs about as much as one request. A node lists them all once the requests for
/// single channels have cost as much as the list, so a script with many channels needs few round trips.
const NAMES_PER_REQUEST: usize = 256;

/// The known numbers of subscribers, by node and by whether the channels are shard channels.
#[derive(Default)]
pub struct Census(BTreeMap<(NodeId, bool), Known>);

#[derive(Default)]
struct Known {
    channels: BTreeMap<Bytes, u64>,
    /// Present if `channels` is complete. Otherwise its numbers already include the matching patterns.
    patterns: Option<Vec<(Bytes, u32)>>,
}

impl Census {
    /// The number of a node's subscribers that would receive a message, or the request that finds it out.
    pub fn count(&self, node: NodeId, Published { shard, channel, .. }: &Published) -> Result<u64, Count> {
        let known = self.0.get(&(node, *shard));
        let named = known.and_then(|known| known.channels.get(channel)).copied();
        let Some(patterns) = known.and_then(|known| known.patterns.as_ref()) else {
            let names_max = known.map_or(0, |known| known.channels.len() * NAMES_PER_REQUEST);
            return named.ok_or_else(|| Count { shard: *shard, channel: channel.clone(), names_max });
        };
        let matching = patterns.iter().filter(|(pattern, _)| glob::matches(pattern, channel, false));
        Ok(named.unwrap_or(0) + matching.map(|(_, count)| u64::from(*count)).sum::<u64>())
    }

    /// Takes a node's response. A node that gave none counts as having no subscribers, and is not asked again.
    pub fn learn(&mut self, node: NodeId, published: &Published, response: Option<Counted>) {
        let known = self.0.entry((node, published.shard)).or_default();
        match response {
            Some(Counted::Receivers(count)) => drop(known.channels.insert(published.channel.clone(), count)),
            Some(Counted::All { channels, patterns }) => {
                known.channels = channels.into_iter().map(|(name, count)| (name, count.into())).collect();
                known.patterns = Some(patterns);
            }
            None => known.patterns = Some(Vec::new()),
        }
    }
}
