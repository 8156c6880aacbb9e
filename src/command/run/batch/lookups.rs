//! Counts `keyspace_hits` and `keyspace_misses` for `INFO`.
//!
//! Contract: counting matches Redis 7. Each key that a command reads for the client counts, as a hit if it has a
//! visible value. A key that is read only in order to modify it does not count (`INCR`, `APPEND`, `EXPIRE`, `DEL` and
//! so on).

use crate::command::observe::stats::Stats;
use crate::command::run::update::Facts;
use crate::command::step::Outcomes;
use crate::command::table::{Entry, flag};
use crate::dynamo::message::operation::Outcome;
use bytes::Bytes;

/// The hits and misses of a batch so far.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Lookups {
    pub(super) hits: u64,
    pub(super) misses: u64,
}

impl Lookups {
    /// Counts the hits and misses among a command's outcomes.
    pub fn came(&mut self, entry: &Entry, arguments: &[Bytes], outcomes: &Outcomes, now_ms: u64) {
        // A collection write may read its keys in several rounds, so an outcome's position does not identify its key.
        if entry.command.evaluate.is_some() && entry.command.is(flag::WRITE) {
            return;
        }
        let found = outcomes.iter().filter_map(|outcome| match outcome {
            Outcome::Got(object) => Some(object.live(now_ms).next().is_some()),
            Outcome::GotMetadata(head) => Some(head.live(now_ms).next().is_some()),
            Outcome::Packed(string) => Some(string.register.1.is_none_or(|at| at > now_ms)),
            Outcome::Listed(_) => Some(true),
            Outcome::Edited(_) if entry.command.update.is_some() => {
                Some(Facts::of(outcome).is_none_or(|facts| facts.existed))
            }
            // The command was evaluated on a stored collection, so the key exists.
            Outcome::Edited(_) if entry.command.is(flag::READONLY) => Some(true),
            _ => None,
        });
        let mut lookups = None;
        for (at, is_found) in found.enumerate() {
            if lookups.get_or_insert_with(|| (entry.command.lookups)(arguments)).contains(&at) {
                self.hits += u64::from(is_found);
                self.misses += u64::from(!is_found);
            }
        }
    }

    /// Adds the counts to the server's statistics.
    pub fn count(&self, stats: &Stats) {
        for (counter, amount) in [(&stats.hits, self.hits), (&stats.misses, self.misses)] {
            if amount > 0 {
                counter.add(amount);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::arguments::target::test_support::arguments;
    use crate::command::table::{Found, find};
    use crate::domain::causality::{Actor, Dot, Hlc, NodeTag};
    use crate::domain::object::{Object, Sibling};

    /// Returns a command's hits and misses when its first key exists and its second has expired.
    fn of(line: &str) -> (u64, u64) {
        let object = |expiry| {
            let dot = Dot { hlc: Hlc(1), actor: Actor { node: NodeTag(1), actor_epoch: Hlc(1) } };
            let mut object = Object::default();
            object.overwrite(Sibling::new(dot, NodeTag(1), Some(Bytes::from_static(b"v")), expiry));
            Outcome::Got(object)
        };
        let outcomes = [object(None), object(Some(10))].into_iter().collect();
        let arguments = arguments(line);
        let Found::Command(entry) = find(&arguments) else { panic!("{line} is not a command") };
        let mut lookups = Lookups::default();
        lookups.came(entry, &arguments, &outcomes, 11);
        (lookups.hits, lookups.misses)
    }

    #[test]
    fn only_keys_read_for_the_client_count_as_hits_or_misses() {
        for line in ["GET a", "MGET a b", "EXISTS a b", "TTL a", "OBJECT ENCODING a"] {
            assert_eq!(of(line), (1, 1), "{line}");
        }
        for line in ["SET a GET GET", "GETEX a", "GETDEL a", "GETSET a v", "COPY a b", "BITFIELD a GET u8 0"] {
            assert_eq!(of(line), (1, 0), "{line}");
        }
        assert_eq!(of("BITOP OR d a"), (0, 1), "the destination does not count");
        for line in
            ["SET a GET NX", "INCR a", "EXPIRE a 1", "DEL a", "MEMORY USAGE a", "BITFIELD a GET u8 0 SET u8 0 1"]
        {
            assert_eq!(of(line), (0, 0), "{line}");
        }
    }
}
