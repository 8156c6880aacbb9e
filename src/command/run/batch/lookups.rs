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

/// What was looked up so far.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Lookups {
    pub(super) hits: u64,
    pub(super) misses: u64,
}

impl Lookups {
    /// A command's operations came to this.
    pub fn came(&mut self, entry: &Entry, arguments: &[Bytes], outcomes: &Outcomes, now_ms: u64) {
        // A collection write may read its keys in several rounds, so an outcome's position does not identify its key.
        if entry.command.evaluate.is_some() && entry.command.is(flag::WRITE) {
            return;
        }
        let found = outcomes.iter().filter_map(|outcome| match outcome {
            Outcome::Got(object) => Some(object.live(now_ms).next().is_some()),
            Outcome::GotMetadata(head) => Some(head.live(now_ms).next().is_some()),
            Outcome::Listed(_) => Some(true),
            Outcome::Edited(_) if entry.command.update.is_some() => {
                Some(Facts::of(outcome).is_none_or(|facts| facts.existed))
            }
            // It was judged by an index.
            Outcome::Edited(_) if entry.command.is(flag::READONLY) => Some(true),
            _ => None,
        });
        let mut found = found.peekable();
        if found.peek().is_none() {
            return;
        }
        let lookups = (entry.command.lookups)(arguments);
        for is_found in found.take(lookups.end).skip(lookups.start) {
            self.hits += u64::from(is_found);
            self.misses += u64::from(!is_found);
        }
    }

    /// Adds it to the statistics.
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
    use crate::command::arguments::target::trial::arguments;
    use crate::command::table::{Found, find};
    use crate::domain::causality::{Actor, Dot, Hlc, NodeTag};
    use crate::domain::object::{Object, Sibling};

    /// What a command counts of a key that is there and one that has expired.
    fn of(line: &str) -> (u64, u64) {
        let object = |expiry| {
            let dot = Dot { hlc: Hlc(1), actor: Actor { node: NodeTag(1), actor_epoch: Hlc(1) } };
            let mut object = Object::default();
            object.overwrite(Sibling::new(dot, NodeTag(1), Some(Bytes::from_static(b"v")), expiry));
            Outcome::Got(object)
        };
        let outcomes = [object(None), object(Some(10))].into_iter().collect();
        let arguments = arguments(line);
        let Found::Command(entry) = find(&arguments) else { panic!("{line} is no command") };
        let mut lookups = Lookups::default();
        lookups.came(entry, &arguments, &outcomes, 11);
        (lookups.hits, lookups.misses)
    }

    #[test]
    fn what_is_read_for_its_own_sake_counts() {
        for line in ["GET a", "MGET a b", "EXISTS a b", "TTL a", "OBJECT ENCODING a"] {
            assert_eq!(of(line), (1, 1), "{line}");
        }
        for line in ["SET a GET GET", "GETEX a", "GETDEL a", "GETSET a v", "COPY a b", "BITFIELD a GET u8 0"] {
            assert_eq!(of(line), (1, 0), "{line}");
        }
        assert_eq!(of("BITOP OR d a"), (0, 1), "but for where it writes");
        for line in
            ["SET a GET NX", "INCR a", "EXPIRE a 1", "DEL a", "MEMORY USAGE a", "BITFIELD a GET u8 0 SET u8 0 1"]
        {
            assert_eq!(of(line), (0, 0), "{line}");
        }
    }
}
