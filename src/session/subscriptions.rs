//! The subscription table: maps clients to their channels and patterns, and channels and patterns to their subscribers.
//!
//! # Contract
//! - The two directions always agree: a channel or pattern lists a client exactly when the client lists it. Empty lists
//!   are removed.
//! - [`Register::receivers`] yields each subscriber of the channel once, then each subscriber of each matching pattern.
//!   The order depends only on the contents of the table.
//! - Shard channels are a separate namespace: patterns do not match them, and an ordinary channel of the same name is
//!   unrelated.
//!
//! The table is a plain struct without locks, sockets or messages. `H` is the handle through which a subscriber is
//! reached.

use crate::dynamo::message::audience::may_receive_events;
use crate::util::glob;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A channel by its name.
    Channel,
    /// All channels whose name matches a glob pattern.
    Pattern,
    /// A shard channel by its name.
    Shard,
}

/// All kinds, in the order in which they index arrays such as [`Counts`].
pub const KINDS: [Kind; 3] = [Kind::Channel, Kind::Pattern, Kind::Shard];

/// How many subscriptions of each [`Kind`] a client has.
pub type Counts = [u32; KINDS.len()];

#[derive(Debug)]
struct Subscriber<H> {
    handle: H,
    names: [BTreeSet<Bytes>; KINDS.len()],
}

/// The subscription table. Clients are identified by their ids.
#[derive(Debug)]
pub struct Register<H> {
    lists: [BTreeMap<Bytes, BTreeMap<u64, H>>; KINDS.len()],
    subscribers_by_client: BTreeMap<u64, Subscriber<H>>,
    /// The number of subscriptions that may receive keyspace events.
    event_subscriptions: usize,
}

impl<H> Default for Register<H> {
    fn default() -> Register<H> {
        Register { lists: Default::default(), subscribers_by_client: BTreeMap::new(), event_subscriptions: 0 }
    }
}

impl<H: Clone> Register<H> {
    /// Adds a subscription, copying its name. Returns false if the client already has it.
    pub fn subscribe(&mut self, client: u64, handle: &H, kind: Kind, name: &[u8]) -> bool {
        let subscriber = self.subscribers_by_client.entry(client);
        let subscriber = subscriber.or_insert_with(|| Subscriber { handle: handle.clone(), names: Default::default() });
        let names = &mut subscriber.names[kind as usize];
        if names.contains(name) {
            return false;
        }
        self.event_subscriptions += usize::from(may_receive_events(name));
        let name = Bytes::copy_from_slice(name);
        names.insert(name.clone());
        self.lists[kind as usize].entry(name).or_default().insert(client, subscriber.handle.clone());
        true
    }

    /// Removes a subscription. Returns false if the client does not have it.
    pub fn unsubscribe(&mut self, client: u64, kind: Kind, name: &[u8]) -> bool {
        let Some(subscriber) = self.subscribers_by_client.get_mut(&client) else { return false };
        if !subscriber.names[kind as usize].remove(name) {
            return false;
        }
        if subscriber.names.iter().all(BTreeSet::is_empty) {
            self.subscribers_by_client.remove(&client);
        }
        self.remove(client, kind, name);
        true
    }

    /// Removes all of a client's subscriptions.
    pub fn leave(&mut self, client: u64) {
        let Some(subscriber) = self.subscribers_by_client.remove(&client) else { return };
        for (kind, names) in KINDS.into_iter().zip(&subscriber.names) {
            names.iter().for_each(|name| self.remove(client, kind, name));
        }
    }

    fn remove(&mut self, client: u64, kind: Kind, name: &[u8]) {
        self.event_subscriptions -= usize::from(may_receive_events(name));
        let lists = &mut self.lists[kind as usize];
        if let Some(list) = lists.get_mut(name) {
            list.remove(&client);
            if list.is_empty() {
                lists.remove(name);
            }
        }
    }

    /// Returns a client's subscriptions of one kind, sorted by name.
    pub fn names(&self, client: u64, kind: Kind) -> Vec<Bytes> {
        self.subscribers_by_client
            .get(&client)
            .map(|subscriber| subscriber.names[kind as usize].iter().cloned().collect())
            .unwrap_or_default()
    }

    /// Counts a client's subscriptions of each kind.
    pub fn counts(&self, client: u64) -> Counts {
        self.subscribers_by_client
            .get(&client)
            .map(|subscriber| subscriber.names.each_ref().map(|names| names.len() as u32))
            .unwrap_or_default()
    }

    /// Calls `each` for every subscription that matches a channel. For a pattern subscription, it also passes the
    /// pattern.
    pub fn receivers<'a>(&'a self, shard: bool, channel: &[u8], mut each: impl FnMut(&'a H, Option<&'a Bytes>)) {
        let kind = if shard { Kind::Shard } else { Kind::Channel };
        if let Some(list) = self.lists[kind as usize].get(channel) {
            list.values().for_each(|handle| each(handle, None));
        }
        if shard {
            return;
        }
        for (pattern, list) in &self.lists[Kind::Pattern as usize] {
            if glob::matches(pattern, channel, false) {
                list.values().for_each(|handle| each(handle, Some(pattern)));
            }
        }
    }

    /// The subscriber of every subscription.
    pub fn all(&self) -> impl Iterator<Item = &H> {
        self.lists.iter().flat_map(|lists| lists.values()).flat_map(BTreeMap::values)
    }

    /// How many clients subscribe to exactly this name.
    pub fn subscribers(&self, kind: Kind, name: &[u8]) -> usize {
        self.lists[kind as usize].get(name).map_or(0, BTreeMap::len)
    }

    /// Returns the names that have subscribers, sorted and optionally filtered by a glob pattern.
    pub fn subscribed(&self, kind: Kind, pattern: Option<&[u8]>) -> impl Iterator<Item = &Bytes> {
        let wanted = move |name: &&Bytes| pattern.is_none_or(|pattern| glob::matches(pattern, name, false));
        self.lists[kind as usize].keys().filter(wanted)
    }

    /// The number of names that have subscribers.
    pub fn count(&self, kind: Kind) -> usize {
        self.lists[kind as usize].len()
    }

    /// Whether a subscription may receive keyspace events.
    pub fn wants_events(&self) -> bool {
        self.event_subscriptions > 0
    }

    /// How many clients have a subscription.
    pub fn clients(&self) -> usize {
        self.subscribers_by_client.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn received(register: &Register<u64>, shard: bool, channel: &str) -> Vec<(u64, Option<String>)> {
        let mut all = Vec::new();
        register.receivers(shard, channel.as_bytes(), |client, pattern| {
            all.push((*client, pattern.map(|pattern| String::from_utf8_lossy(pattern).into_owned())));
        });
        all
    }

    #[test]
    fn client_receives_one_message_per_matching_subscription() {
        let mut register = Register::default();
        assert!(register.subscribe(1, &1, Kind::Channel, b"news"));
        assert!(!register.subscribe(1, &1, Kind::Channel, b"news"));
        assert!(register.subscribe(1, &1, Kind::Pattern, b"n*"));
        assert!(register.subscribe(2, &2, Kind::Pattern, b"n*"));
        assert!(register.subscribe(2, &2, Kind::Pattern, b"*s"));
        assert!(register.subscribe(3, &3, Kind::Shard, b"news"));
        let by = |pattern: &str| Some(pattern.to_owned());
        assert_eq!(received(&register, false, "news"), [(1, None), (2, by("*s")), (1, by("n*")), (2, by("n*"))]);
        assert_eq!(received(&register, true, "news"), [(3, None)]);
        assert_eq!(received(&register, true, "n*"), []);
        assert_eq!((register.counts(1), register.counts(2), register.counts(9)), ([1, 1, 0], [0, 2, 0], [0, 0, 0]));
        assert_eq!((register.count(Kind::Pattern), register.clients()), (2, 3));
    }

    #[test]
    fn removing_all_subscriptions_empties_the_table() {
        let mut register = Register::default();
        register.subscribe(1, &1, Kind::Channel, b"a");
        register.subscribe(1, &1, Kind::Shard, b"a");
        register.subscribe(2, &2, Kind::Channel, b"a");
        register.leave(1);
        assert_eq!(received(&register, false, "a"), [(2, None)]);
        assert!(register.unsubscribe(2, Kind::Channel, b"a"));
        assert!(!register.unsubscribe(2, Kind::Channel, b"a"));
        assert_eq!(register.clients(), 0);
        assert!(KINDS.iter().all(|kind| register.count(*kind) == 0));
    }

    /// Generates a client, a kind, a name and an action (subscribe, unsubscribe or disconnect).
    fn step() -> impl Strategy<Value = (u64, usize, String, u8)> {
        (0u64..4, 0usize..3, "[ab*?]{1,2}", 0u8..5)
    }

    proptest! {
        #[test]
        fn the_table_matches_a_plain_set(steps in prop::collection::vec(step(), 0..60), channel in "[ab]{1,2}") {
            let mut register = Register::default();
            let mut naive: BTreeSet<(usize, String, u64)> = BTreeSet::new();
            for (client, kind, name, action) in steps {
                match action {
                    0..=2 => prop_assert_eq!(
                        register.subscribe(client, &client, KINDS[kind], name.as_bytes()),
                        naive.insert((kind, name, client))
                    ),
                    3 => prop_assert_eq!(
                        register.unsubscribe(client, KINDS[kind], name.as_bytes()),
                        naive.remove(&(kind, name, client))
                    ),
                    _ => {
                        register.leave(client);
                        naive.retain(|(_, _, held)| *held != client);
                    }
                }
            }
            let mut expected: Vec<(u64, Option<String>)> =
                naive.iter().filter(|(kind, name, _)| *kind == 0 && *name == channel).map(|all| (all.2, None)).collect();
            let matching = |name: &str| glob::matches(name.as_bytes(), channel.as_bytes(), false);
            let by_pattern = naive.iter().filter(|(kind, name, _)| *kind == 1 && matching(name));
            expected.extend(by_pattern.map(|(_, name, client)| (*client, Some(name.clone()))));
            prop_assert_eq!(received(&register, false, &channel), expected);
            for client in 0..4 {
                let held = |kind| naive.iter().filter(|all| all.0 == kind && all.2 == client).count() as u32;
                prop_assert_eq!(register.counts(client), [held(0), held(1), held(2)]);
            }
            let listed: BTreeSet<u64> = naive.iter().map(|all| all.2).collect();
            prop_assert_eq!(register.clients(), listed.len());
        }
    }
}
