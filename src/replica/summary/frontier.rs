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

/// So many keys may change in a page while it is read.
const CHANGED_MAX: usize = 16 << 10;

/// How far a scan has come. See the module.
#[derive(Debug)]
pub(super) struct Frontier<T> {
    /// Rises when everything is begun anew.
    pass: u64,
    /// The least key that is not behind the scan; `None`: all are.
    next: Option<Bytes>,
    page: Option<Page<T>>,
}

/// A page that is being read: from [`Frontier::next`] on.
#[derive(Debug)]
struct Page<T> {
    /// Where it ends; `None`: with the last key.
    to: Option<Bytes>,
    /// What the keys add that were changed since it was opened.
    changed: BTreeMap<Bytes, T>,
}

/// A page that was read.
#[derive(Debug)]
pub(super) struct Read<T> {
    /// Which pass it belongs to.
    pub pass: u64,
    /// Everything below is behind the scan; `None`: the pass is over.
    pub next: Option<Bytes>,
    /// What its keys add.
    pub found: Vec<(Bytes, T)>,
}

impl<T> Default for Frontier<T> {
    /// Everything is behind the scan.
    fn default() -> Frontier<T> {
        Frontier { pass: 0, next: None, page: None }
    }
}

impl<T> Frontier<T> {
    /// Begins anew: nothing has been read.
    pub fn begin(&mut self) {
        self.pass += 1;
        self.next = Some(Bytes::new());
        self.page = None;
    }

    /// The number of this pass.
    pub fn pass(&self) -> u64 {
        self.pass
    }

    /// Where the next page begins; `None`: everything has been read.
    pub fn next(&self) -> Option<&Bytes> {
        self.next.as_ref()
    }

    /// A key's record changes. Returns whether the difference is to be added to the sums; if not, what it adds from now on is
    /// remembered, or found later.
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

    /// The next page is about to be read, up to `to` (`None`: to the end) at most.
    pub fn open(&mut self, to: Option<Bytes>) {
        self.page = Some(Page { to, changed: BTreeMap::new() });
    }

    /// A page of pass `pass` was read up to `to`, and `found` there, in any order. `None`: everything was begun anew meanwhile.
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

    /// A store that commits late, and whoever changes it, one step at a time.
    #[derive(Default)]
    struct World {
        committed: BTreeMap<Bytes, i64>,
        uncommitted: BTreeMap<Bytes, i64>,
        /// Told to the frontier, and not to be seen by anybody yet.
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

    /// Where whoever reads a page stands.
    enum Reader {
        Idle,
        /// Looks at what was not committed when the page was opened.
        Uncommitted {
            pass: u64,
            left: Vec<Bytes>,
            found: BTreeMap<Bytes, i64>,
        },
        /// Looks at what is committed, from a key on.
        Scan {
            pass: u64,
            from: Bytes,
            seen: BTreeSet<Bytes>,
            found: BTreeMap<Bytes, i64>,
        },
    }

    /// One small step of the reader, who leaves a page when it has seen so many keys.
    fn read(world: &mut World, reader: Reader, page_keys: usize, to: Option<Bytes>) -> Reader {
        match reader {
            Reader::Idle => {
                let Some(next) = world.frontier.next().cloned() else { return Reader::Idle };
                world.frontier.open(to.filter(|to| *to > next));
                // The key's lock is waited for.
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
        /// However writers, committer and reader take turns: what is behind the scan is counted once, the rest not at all.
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
    fn a_page_in_which_too_much_changes_ends_sooner() {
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
