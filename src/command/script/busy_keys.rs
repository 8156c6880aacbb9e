//! Predicts the busy keys that a script uses without declaring them. They then count as declared, so the script runs at
//! their [executor](crate::coordinator::transaction::routing) and shares its commits.
//!
//! Each node learns from its own runs. A key is busy if one run has had to compete for its keys, and a run that started
//! afterwards has competed with the same key. The keys of a single job or message therefore rarely qualify. A busy key is
//! predicted for the requests that have all the arguments which those runs had in common, such as the name of a queue.
//!
//! # Contract
//! A prediction is only a hint. A missing key is locked when the script uses it, and an extra key costs a lock.

use super::invocation::FIRST_KEY;
use crate::coordinator::transaction::open::MANY_KEYS;
use crate::domain::key::StorageKey;
use bytes::Bytes;
use smallvec::SmallVec;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;
use tokio::time::Instant;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// The most scripts whose keys are remembered.
const SCRIPTS_MAX: usize = 64;

/// The most keys that are remembered for one script.
const KEYS_MAX: usize = 128;

/// The most keys that are predicted for one request.
const PREDICTED_MAX: usize = 16;

/// The most arguments of a request that are compared.
const ARGUMENTS_MAX: usize = 32;

/// The longest key that is remembered, and the number of bytes of an argument that are compared.
const NAME_BYTES_MAX: usize = 256;

/// How long a key is predicted. One more run that competes for it renews the prediction.
const LIFETIME: Duration = Duration::from_secs(30);

/// The undeclared keys of the scripts that have competed on this node, by [`script_id`].
#[derive(Default)]
pub struct BusyKeys(BTreeMap<u64, Vec<Candidate>>);

struct Candidate {
    key: StorageKey,
    /// The hashes of the arguments that all runs with this key had, in any position.
    arguments: Vec<u64>,
    /// The number of runs with this key, each of which started after the previous one had ended.
    runs: u32,
    /// When the last of those runs ended.
    ended: Instant,
    /// When a run with this key was last seen to commit.
    committed: Instant,
}

impl Candidate {
    fn is_busy(&self, now: Instant) -> bool {
        self.runs > 1 && now < self.ended + LIFETIME
    }
}

/// Identifies a script in a stored database by its source, digest or function name, whichever the request has.
fn script_id(database: u8, request: &[Bytes]) -> u64 {
    request.get(1).map_or(0, |script| xxh3_64_with_seed(script, database.into()))
}

fn argument_hashes(request: &[Bytes]) -> SmallVec<[u64; ARGUMENTS_MAX]> {
    let arguments = request.iter().skip(FIRST_KEY).take(ARGUMENTS_MAX);
    arguments.map(|argument| xxh3_64(&argument[..argument.len().min(NAME_BYTES_MAX)])).collect()
}

impl BusyKeys {
    /// The busy keys that an `EVAL` or `FCALL` will probably use.
    pub fn predict(&self, database: u8, request: &[Bytes]) -> Vec<StorageKey> {
        if self.0.is_empty() { Vec::new() } else { self.predict_at(database, request, Instant::now()) }
    }

    fn predict_at(&self, database: u8, request: &[Bytes], now: Instant) -> Vec<StorageKey> {
        let Some(candidates) = self.0.get(&script_id(database, request)) else { return Vec::new() };
        let arguments = argument_hashes(request);
        let applies = |one: &&Candidate| one.is_busy(now) && one.arguments.iter().all(|hash| arguments.contains(hash));
        candidates.iter().filter(applies).take(PREDICTED_MAX).map(|one| one.key.clone()).collect()
    }

    /// Records the undeclared keys of a run that has had to compete, and has just ended.
    pub(super) fn learn(&mut self, database: u8, request: &[Bytes], keys: &[StorageKey], run: Range<Instant>) {
        let (id, arguments, now) = (script_id(database, request), argument_hashes(request), run.end);
        if self.0.len() >= SCRIPTS_MAX && !self.0.contains_key(&id) {
            let worth = |keys: &[Candidate]| keys.iter().map(|one| (one.is_busy(now), one.ended)).max();
            let least = self.0.iter().min_by_key(|(_, keys)| worth(keys)).map(|(id, _)| *id);
            self.0.retain(|id, _| Some(*id) != least);
        }
        let candidates = self.0.entry(id).or_default();
        let qualifies = |key: &&StorageKey| key.database() == database && key.user_key().len() <= NAME_BYTES_MAX;
        for key in keys.iter().filter(qualifies).take(MANY_KEYS) {
            let Some(known) = candidates.iter_mut().find(|one| one.key == *key) else {
                candidates.push(Candidate {
                    key: key.clone(),
                    arguments: arguments.to_vec(),
                    runs: 1,
                    ended: now,
                    committed: now,
                });
                continue;
            };
            known.committed = now;
            known.arguments.retain(|hash| arguments.contains(hash));
            if known.ended <= run.start {
                (known.runs, known.ended) = (known.runs.saturating_add(1), now);
            }
        }
        candidates.sort_by_key(|one| Reverse((one.is_busy(now).then_some(one.runs), one.ended)));
        candidates.truncate(KEYS_MAX);
    }

    /// Records that a run with these predicted keys has committed.
    pub(super) fn note_commit(&mut self, database: u8, request: &[Bytes], keys: &[StorageKey], now: Instant) {
        let mut candidates = self.0.get_mut(&script_id(database, request)).into_iter().flatten();
        if let Some(busiest) = candidates.find(|one| keys.contains(&one.key)) {
            busiest.committed = now;
        }
    }

    /// Whether another run has committed with one of these keys since some time, so that their queue is moving.
    pub(super) fn has_moved(&self, database: u8, request: &[Bytes], keys: &[StorageKey], since: Instant) -> bool {
        let mut candidates = self.0.get(&script_id(database, request)).into_iter().flatten();
        candidates.any(|one| one.committed > since && keys.contains(&one.key))
    }

    /// Stops predicting keys for a request's script.
    pub(super) fn forget(&mut self, database: u8, request: &[Bytes]) {
        self.0.remove(&script_id(database, request));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::arguments::target::test_support::arguments;

    fn request(line: &str) -> Vec<Bytes> {
        arguments(&format!("FCALL {line}"))
    }

    fn keys(names: &str) -> Vec<StorageKey> {
        names.split_whitespace().map(|name| StorageKey::any(0, name.as_bytes())).collect()
    }

    /// Records a run that starts at `now` and takes a millisecond.
    fn run(busy: &mut BusyKeys, now: &mut Instant, line: &str, names: &str) {
        let started = *now;
        *now += Duration::from_millis(1);
        busy.learn(0, &request(line), &keys(names), started..*now);
    }

    #[test]
    fn a_recurring_key_is_predicted_for_its_arguments_until_its_lifetime_ends() {
        let (mut busy, mut now) = (BusyKeys::default(), Instant::now());
        run(&mut busy, &mut now, "put 0 mail 1", "job:1 queue:mail");
        assert_eq!(busy.predict_at(0, &request("put 0 mail 1"), now), []);
        run(&mut busy, &mut now, "put 0 2 mail", "job:2 queue:mail");
        assert_eq!(busy.predict_at(0, &request("put 0 mail 3"), now), keys("queue:mail"));
        for (database, line) in [(0, "put 0 video 3"), (0, "pop 0 mail 3"), (1, "put 0 mail 3")] {
            assert_eq!(busy.predict_at(database, &request(line), now), [], "{line}");
        }
        now += LIFETIME;
        assert_eq!(busy.predict_at(0, &request("put 0 mail 3"), now), []);
        run(&mut busy, &mut now, "put 0 mail 3", "job:3 queue:mail");
        assert_eq!(busy.predict_at(0, &request("put 0 mail 4"), now), keys("queue:mail"));
    }

    #[test]
    fn concurrent_runs_count_once() {
        let (mut busy, started) = (BusyKeys::default(), Instant::now());
        for mut now in [started; 2] {
            run(&mut busy, &mut now, "pop 0", "job:1");
            assert_eq!(busy.predict_at(0, &request("pop 0"), now), []);
        }
    }

    #[test]
    fn a_full_table_keeps_its_busy_keys() {
        let (mut busy, mut now) = (BusyKeys::default(), Instant::now());
        run(&mut busy, &mut now, "put 0", "queue");
        run(&mut busy, &mut now, "put 0", "queue");
        for number in 0..2 * KEYS_MAX {
            run(&mut busy, &mut now, "put 0", &format!("job:{number}"));
            run(&mut busy, &mut now, &format!("other{number} 0"), "key");
        }
        assert_eq!((busy.0.len(), busy.0.values().map(Vec::len).max()), (SCRIPTS_MAX, Some(KEYS_MAX)));
        assert_eq!(busy.predict_at(0, &request("put 0"), now), keys("queue"));
    }
}
