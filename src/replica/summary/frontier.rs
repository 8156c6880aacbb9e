//! The frontier of an online backfill: decides which concurrent changes to apply, so that every key is counted exactly
//! once.
//!
//! A backfill recomputes sums over all records while clients write. It scans in key order, page by page, so every key
//! is in one of three regions. In the region already scanned, the sums are correct and each change is applied to them.
//! In the region not yet scanned, changes are ignored, because the scan will read the record as it is by then. The
//! third region is the page that is being read.
//!
//! # Contract
//! - This is a pure state machine, with no clock, store or lock. `T` is one record's contribution to the sums.
//! - If a key changes while its page is being read, its last change determines its contribution, because the scan may
//!   have seen the key before or after that change. The reader of a page must see every other key as it was when the
//!   page was opened, including uncommitted changes.
//! - A page tracks at most [`CHANGED_MAX`] changed keys. If more keys change, the page ends earlier.

use bytes::Bytes;
use std::collections::BTreeMap;

/// The maximum number of changed keys that are tracked while a page is read.
const CHANGED_MAX: usize = 16 << 10;

/// The position of the scan. It starts as if a scan had completed. The module documentation gives the contract.
#[derive(Debug, Default)]
pub(super) struct Frontier<T> {
    /// Increases each time the scan restarts.
    pass: u64,
    /// The smallest key that has not been scanned, or `None` if the pass is complete.
    next: Option<Bytes>,
    page: Option<Page<T>>,
}

/// The page that is being read, which starts at [`Frontier::next`].
#[derive(Debug)]
struct Page<T> {
    /// The exclusive end of the page, or `None` if it extends to the last key.
    to: Option<Bytes>,
    /// The contributions of the keys that have changed since the page was opened.
    changed: BTreeMap<Bytes, T>,
}

#[derive(Debug)]
pub(super) struct Read<T> {
    /// The pass that the page belongs to.
    pub pass: u64,
    /// The smallest key that has not been scanned, or `None` if the pass is complete.
    pub next: Option<Bytes>,
    /// The contribution of each key in the page.
    pub found: Vec<(Bytes, T)>,
}

impl<T> Frontier<T> {
    /// Restarts the scan from the first key.
    pub fn begin(&mut self) {
        self.pass += 1;
        self.next = Some(Bytes::new());
        self.page = None;
    }

    /// The number of this pass.
    pub fn pass(&self) -> u64 {
        self.pass
    }

    /// The start of the next page, or `None` if the pass is complete.
    pub fn next(&self) -> Option<&Bytes> {
        self.next.as_ref()
    }

    /// Returns whether a change to a key should be applied to the sums now. If not, its new contribution is either
    /// saved for the open page or found by the scan later.
    pub fn changes(&mut self, key: &[u8], adds: impl FnOnce() -> T) -> bool {
        let Some(next) = &self.next else { return true };
        if key < &next[..] {
            return true;
        }
        let Some(page) = self.page.as_mut().filter(|page| page.to.as_ref().is_none_or(|to| key < &to[..])) else {
            return false;
        };
        page.changed.insert(Bytes::copy_from_slice(key), adds());
        if page.changed.len() > CHANGED_MAX
            && let Some((last, _)) = page.changed.pop_last()
        {
            page.to = Some(last);
        }
        false
    }

    /// Opens the next page, which ends at `to` at the latest. `None` means no limit.
    pub fn open(&mut self, to: Option<Bytes>) {
        self.page = Some(Page { to, changed: BTreeMap::new() });
    }

    /// Closes a page that was read up to `to`. `found` holds its keys in any order. Returns `None` if the scan has
    /// restarted since `pass`.
    pub fn close(&mut self, pass: u64, to: Option<Bytes>, mut found: Vec<(Bytes, T)>) -> Option<Read<T>> {
        let page = self.page.take().filter(|_| self.pass == pass)?;
        let next = match (page.to, to) {
            (Some(one), Some(other)) => Some(one.min(other)),
            (one, other) => one.or(other),
        };
        let is_inside = |key: &Bytes| next.as_ref().is_none_or(|next| key < next);
        found.retain(|(key, _)| is_inside(key) && !page.changed.contains_key(key));
        found.extend(page.changed.into_iter().filter(|(key, _)| is_inside(key)));
        self.next.clone_from(&next);
        Some(Read { pass, next, found })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    const KEYS: u8 = 12;

    /// A model of a store with delayed commits and of its writers, which advances one step at a time.
    #[derive(Default)]
    struct World {
        committed: BTreeMap<Bytes, i64>,
        uncommitted: BTreeMap<Bytes, i64>,
        /// A change that the frontier knows of, but that readers cannot see yet.
        halfway: Option<(Bytes, i64)>,
        sums: BTreeMap<Bytes, i64>,
        frontier: Frontier<i64>,
    }

    impl World {
        fn newest(&self, key: &Bytes) -> i64 {
            self.uncommitted.get(key).or(self.committed.get(key)).copied().unwrap_or_default()
        }

        fn finish_change(&mut self) {
            self.uncommitted.extend(self.halfway.take());
        }

        fn change(&mut self, key: Bytes, to: i64) {
            self.finish_change();
            let from = self.newest(&key);
            if self.frontier.changes(&key, || to) {
                *self.sums.entry(key.clone()).or_default() += to - from;
            }
            self.halfway = Some((key, to));
        }

        fn commit(&mut self) {
            if let Some((key, value)) = self.uncommitted.pop_first() {
                self.committed.insert(key, value);
            }
        }
    }

    /// The state of the task that reads a page.
    enum Reader {
        Idle,
        /// Reading the keys that were uncommitted when the page was opened.
        Uncommitted {
            pass: u64,
            left: Vec<Bytes>,
            found: BTreeMap<Bytes, i64>,
        },
        /// Scanning the committed keys, starting at `from`.
        Scan {
            pass: u64,
            from: Bytes,
            seen: BTreeSet<Bytes>,
            found: BTreeMap<Bytes, i64>,
        },
    }

    /// Advances the reader by one step. It closes a page after `page_keys` keys.
    fn read(world: &mut World, reader: Reader, page_keys: usize, to: Option<Bytes>) -> Reader {
        match reader {
            Reader::Idle => {
                let Some(next) = world.frontier.next().cloned() else { return Reader::Idle };
                world.frontier.open(to.filter(|to| *to > next));
                // The reader waits for the key's lock.
                world.finish_change();
                let left = world.uncommitted.keys().filter(|key| **key >= next).cloned().collect();
                Reader::Uncommitted { pass: world.frontier.pass(), left, found: BTreeMap::new() }
            }
            Reader::Uncommitted { pass, mut left, mut found } => match left.pop() {
                Some(key) => {
                    found.insert(key.clone(), world.newest(&key));
                    Reader::Uncommitted { pass, left, found }
                }
                None => {
                    let from = world.frontier.next().cloned().unwrap_or_default();
                    Reader::Scan { pass, from, seen: found.keys().cloned().collect(), found }
                }
            },
            Reader::Scan { pass, from, seen, mut found } => {
                let next = world.committed.range(from..).next().map(|(key, value)| (key.clone(), *value));
                let is_full = found.len() >= page_keys + seen.len();
                match next {
                    Some((key, value)) if !is_full => {
                        if !seen.contains(&key) {
                            found.insert(key.clone(), value);
                        }
                        Reader::Scan { pass, from: [&key[..], &[0]].concat().into(), seen, found }
                    }
                    next => {
                        let read = world.frontier.close(pass, next.map(|(key, _)| key), found.into_iter().collect());
                        for (key, adds) in read.into_iter().flat_map(|read| read.found) {
                            *world.sums.entry(key).or_default() += adds;
                        }
                        Reader::Idle
                    }
                }
            }
        }
    }

    #[derive(Clone, Debug)]
    enum Step {
        Change(u8, i64),
        Commit,
        Read(Option<u8>),
        Begin,
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            12 => (0..KEYS, 0i64..5).prop_map(|(key, to)| Step::Change(key, to)),
            8 => Just(Step::Commit),
            20 => proptest::option::of(0..KEYS).prop_map(Step::Read),
            1 => Just(Step::Begin),
        ]
    }

    proptest! {
        /// In every interleaving of writes, commits and reads, scanned keys are counted once and the others not at all.
        #[test]
        fn every_key_is_counted_once(
            before in proptest::collection::vec(0i64..5, usize::from(KEYS)),
            steps in proptest::collection::vec(step(), 1..200),
            page_keys in 1usize..5,
        ) {
            let name = |key: u8| Bytes::copy_from_slice(&[key]);
            let mut world = World { committed: (0..KEYS).map(name).zip(before).collect(), ..World::default() };
            world.frontier.begin();
            let mut reader = Reader::Idle;
            for step in steps {
                match step {
                    Step::Change(key, to) => world.change(name(key), to),
                    Step::Commit => world.commit(),
                    Step::Read(to) => reader = read(&mut world, reader, page_keys, to.map(name)),
                    Step::Begin => {
                        world.frontier.begin();
                        world.sums.clear();
                    }
                }
                for key in (0..KEYS).map(name) {
                    let is_behind = world.frontier.next().is_none_or(|next| key < *next);
                    let now = world.halfway.as_ref().filter(|(changed, _)| *changed == key).map(|(_, to)| *to);
                    let wanted = if is_behind { now.unwrap_or_else(|| world.newest(&key)) } else { 0 };
                    prop_assert_eq!(world.sums.get(&key).copied().unwrap_or_default(), wanted, "{:?}", key);
                }
            }
        }
    }

    #[test]
    fn a_page_with_too_many_changed_keys_ends_early() {
        let mut frontier = Frontier::default();
        frontier.begin();
        frontier.open(None);
        let key = |number: usize| Bytes::copy_from_slice(&(number as u64).to_be_bytes());
        (0..3 * CHANGED_MAX).rev().for_each(|number| assert!(!frontier.changes(&key(number), || number)));
        let read = frontier.close(1, None, Vec::new()).unwrap();
        assert_eq!((read.found.len(), read.next), (CHANGED_MAX, Some(key(CHANGED_MAX))));
        assert!(frontier.changes(&key(0), || 0) && !frontier.changes(&key(CHANGED_MAX), || 0));
    }
}
