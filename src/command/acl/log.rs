//! `ACL LOG`: the recently denied requests, newest first, with a count for each.
//!
//! Contract: a denial that repeats within a minute of the previous one increments the count of the existing entry. The
//! log is a plain data structure.

use std::collections::VecDeque;

/// How long refusals are taken together, in milliseconds.
const TOGETHER_MS: u64 = 60_000;

/// So many of the newest entries are looked through for the same refusal.
const LOOKED_THROUGH: usize = 10;

/// Why something was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// The command may not be run.
    Command,
    /// A key may not be used so.
    Key,
    /// A channel may not be used.
    Channel,
    /// Name and password do not fit.
    Auth,
}

impl Reason {
    /// Redis's word.
    pub fn name(self) -> &'static str {
        match self {
            Reason::Command => "command",
            Reason::Key => "key",
            Reason::Channel => "channel",
            Reason::Auth => "auth",
        }
    }
}

/// What was refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refused {
    /// Why.
    pub reason: Reason,
    /// Where it was asked for: `toplevel`, `multi` or `lua`.
    pub context: &'static str,
    /// The command, key or channel.
    pub object: Vec<u8>,
    /// The user.
    pub user: String,
}

/// An entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// What was refused.
    pub refused: Refused,
    /// How often.
    pub count: u64,
    /// Its number among all entries since the node started.
    pub id: u64,
    /// When it was created, in Unix milliseconds.
    pub created_ms: u64,
    /// When last, in Unix milliseconds.
    pub at_ms: u64,
    /// Who asked last, as CLIENT LIST tells it.
    pub client: String,
}

/// The log.
#[derive(Debug, Default)]
pub struct AclLog {
    entries: VecDeque<Entry>,
    next_id: u64,
}

impl AclLog {
    /// Notes a refusal; the oldest entries above `most` go.
    pub fn note(&mut self, refused: Refused, at_ms: u64, client: String, most: u64) {
        let is_same = |entry: &Entry| entry.refused == refused && at_ms.abs_diff(entry.at_ms) <= TOGETHER_MS;
        let known =
            self.entries.iter().take(LOOKED_THROUGH).position(is_same).and_then(|place| self.entries.remove(place));
        let (count, id, created_ms) =
            known.map_or((1, self.next_id, at_ms), |known| (known.count + 1, known.id, known.created_ms));
        self.next_id = self.next_id.max(id + 1);
        self.entries.push_front(Entry { refused, count, id, created_ms, at_ms, client });
        self.entries.truncate(usize::try_from(most).unwrap_or(usize::MAX));
    }

    /// The entries, newest first.
    pub fn newest(&self) -> impl Iterator<Item = &Entry> {
        self.entries.iter()
    }

    /// Forgets all.
    pub fn clear(&mut self) {
        self.entries.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_refused_again_is_counted_and_the_oldest_go() {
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
