//! `ACL LOG`: the recently denied requests, newest first, with a count for each.
//!
//! Contract: a denial that repeats within a minute of the previous one increments the count of the existing entry. The
//! log is a plain data structure.

use std::collections::VecDeque;

/// Identical denials within this many milliseconds share one entry.
const GROUPING_WINDOW_MS: u64 = 60_000;

/// The number of recent entries that are searched for an identical denial.
const SEARCH_DEPTH: usize = 10;

/// Why a request was denied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// The command may not be run.
    Command,
    /// The user lacks the required access to a key.
    Key,
    /// A channel may not be used.
    Channel,
    /// The username or password is wrong.
    Auth,
}

impl Reason {
    /// The name that `ACL LOG` reports.
    pub fn name(self) -> &'static str {
        match self {
            Reason::Command => "command",
            Reason::Key => "key",
            Reason::Channel => "channel",
            Reason::Auth => "auth",
        }
    }
}

/// A denied request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refused {
    pub reason: Reason,
    /// Where the request ran: `toplevel`, `multi` or `lua`.
    pub context: &'static str,
    /// The command, key or channel.
    pub object: Vec<u8>,
    /// The user.
    pub user: String,
}

/// A log entry, which covers one or more identical denials.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The denied request.
    pub refused: Refused,
    /// How many times the request was denied.
    pub count: u64,
    /// The entry's sequence number since the node started.
    pub id: u64,
    /// When it was created, in Unix milliseconds.
    pub created_ms: u64,
    /// The time of the latest denial, in Unix milliseconds.
    pub at_ms: u64,
    /// The client that was denied last, in the format of `CLIENT LIST`.
    pub client: String,
}

/// The recent denials on this node.
#[derive(Debug, Default)]
pub struct AclLog {
    entries: VecDeque<Entry>,
    next_id: u64,
}

impl AclLog {
    /// Records a denial, and drops the oldest entries beyond `entries_max`.
    pub fn note(&mut self, refused: Refused, at_ms: u64, client: String, entries_max: u64) {
        let is_same = |entry: &Entry| entry.refused == refused && at_ms.abs_diff(entry.at_ms) <= GROUPING_WINDOW_MS;
        let known =
            self.entries.iter().take(SEARCH_DEPTH).position(is_same).and_then(|place| self.entries.remove(place));
        let (count, id, created_ms) =
            known.map_or((1, self.next_id, at_ms), |known| (known.count + 1, known.id, known.created_ms));
        self.next_id = self.next_id.max(id + 1);
        self.entries.push_front(Entry { refused, count, id, created_ms, at_ms, client });
        self.entries.truncate(usize::try_from(entries_max).unwrap_or(usize::MAX));
    }

    /// The entries, newest first.
    pub fn newest(&self) -> impl Iterator<Item = &Entry> {
        self.entries.iter()
    }

    /// Removes all entries.
    pub fn clear(&mut self) {
        self.entries.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_denials_are_counted_and_old_entries_are_dropped() {
        let mut log = AclLog::default();
        let refused = |object: &str| Refused {
            reason: Reason::Key,
            context: "toplevel",
            object: object.into(),
            user: "a".into(),
        };
        for (object, at_ms) in [("x", 0), ("y", 1), ("x", 2), ("x", 70_000)] {
            log.note(refused(object), at_ms, String::new(), 3);
        }
        let seen: Vec<_> = log.newest().map(|entry| (entry.refused.object[0], entry.count)).collect();
        assert_eq!(seen, [(b'x', 1), (b'x', 2), (b'y', 1)]);
        log.note(refused("z"), 70_001, String::new(), 1);
        assert_eq!(log.newest().count(), 1);
    }
}
