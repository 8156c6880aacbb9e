//! An order-statistic map: entries sorted by a number, then by their names, which are also found by their rank, and ranks by their keys.
//!
//! Entries lie in sorted blocks, the blocks in one list. The numbers (hashes, scores, the first bytes of names) lie apart from the entries, so a search
//! reads a name only where the number is the same. A rank is found by the lengths of the blocks. A clone shares the blocks, each until one of the two
//! changes it (copy on write): it costs next to nothing.
//!
//! # Invariants
//! No block is empty, none has more than [`BLOCK_MAX`] entries, keys rise through all of them, and each block names its first number and its length.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

/// The most entries of a block.
const BLOCK_MAX: usize = 128;

/// What entries are sorted by: a number, then a name.
pub type Key<'a> = (u64, &'a [u8]);

/// An entry has its name in it.
pub trait Named: Clone {
    /// It does not change while the entry is in a map.
    fn name(&self) -> &[u8];
}

impl Named for bytes::Bytes {
    fn name(&self) -> &[u8] {
        self
    }
}

/// See the module.
#[derive(Clone, Debug)]
pub struct RankedMap<T> {
    blocks: VecDeque<Block<T>>,
    length: usize,
}

/// To find a block by key or by rank, its columns need not be looked at.
#[derive(Clone, Debug)]
struct Block<T> {
    first: u64,
    length: usize,
    columns: Arc<Columns<T>>,
}

/// Entries can be added and taken away at both ends without moving the others.
#[derive(Clone, Debug)]
struct Columns<T> {
    numbers: VecDeque<u64>,
    entries: VecDeque<T>,
}

/// A block, and a place in it.
type Place = (usize, usize);

impl<T: Named> Block<T> {
    fn of(columns: Columns<T>) -> Block<T> {
        Block { first: columns.numbers[0], length: columns.numbers.len(), columns: Arc::new(columns) }
    }

    fn change<R>(&mut self, change: impl FnOnce(&mut Columns<T>) -> R) -> R {
        let columns = Arc::make_mut(&mut self.columns);
        let answer = change(columns);
        self.first = columns.numbers.front().copied().unwrap_or_default();
        self.length = columns.numbers.len();
        answer
    }

    fn begins_behind(&self, (number, name): Key<'_>) -> bool {
        self.first > number || (self.first == number && self.columns.entries[0].name() > name)
    }

    /// The place of a key, or where it would have to be. `next`: the first number of the next block.
    fn search(&self, (number, name): Key<'_>, next: Option<u64>) -> Result<usize, usize> {
        let Columns { numbers, entries } = &*self.columns;
        // Interpolation search: most numbers are spread evenly, so a guess and a few steps wait for memory once, where halving does four times.
        let span = next.unwrap_or_else(|| numbers[self.length - 1]) - self.first;
        let share = number.saturating_sub(self.first) as f64 / (span as f64 + 1.0);
        let mut from = ((share * self.length as f64) as usize).min(self.length);
        while from > 0 && numbers[from - 1] >= number {
            from -= 1;
        }
        from += numbers.range(from..).take_while(|own| **own < number).count();
        let mut to = from + numbers.range(from..).take_while(|own| **own == number).count();
        while from < to {
            let middle = from.midpoint(to);
            match entries[middle].name().cmp(name) {
                std::cmp::Ordering::Equal => return Ok(middle),
                std::cmp::Ordering::Less => from = middle + 1,
                std::cmp::Ordering::Greater => to = middle,
            }
        }
        Err(from)
    }
}

impl<T> Default for RankedMap<T> {
    fn default() -> RankedMap<T> {
        RankedMap { blocks: VecDeque::new(), length: 0 }
    }
}

impl<T: Named> RankedMap<T> {
    /// How many entries it has.
    pub fn len(&self) -> usize {
        self.length
    }

    /// Whether it has none.
    pub fn is_empty(&self) -> bool {
        self.length == 0
    }

    /// The entries of these ranks with their numbers, as far as there are so many.
    pub fn range(&self, ranks: Range<usize>) -> impl Iterator<Item = (u64, &T)> {
        let (mut block, mut skipped) = (0, ranks.start);
        // Who asks for the last ones need not pass all others.
        if let Some(last) = self.blocks.back()
            && let Some(inside) = skipped.checked_sub(self.length - last.length)
        {
            (block, skipped) = (self.blocks.len() - 1, inside);
        }
        while let Some(passed) = self.blocks.get(block).filter(|block| block.length <= skipped) {
            skipped -= passed.length;
            block += 1;
        }
        self.entries_from((block, skipped)).take(ranks.len())
    }

    /// All entries, by rising keys.
    pub fn iter(&self) -> impl Iterator<Item = &T> {
        self.entries_from((0, 0)).map(|(_, entry)| entry)
    }

    /// The same, to be changed in all but their names.
    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.blocks.iter_mut().flat_map(|block| &mut Arc::make_mut(&mut block.columns).entries)
    }

    /// The entries from a key on, which may be there or not.
    pub fn from(&self, key: Key<'_>) -> impl Iterator<Item = (u64, &T)> {
        self.entries_from(self.place(key).unwrap_or_else(|place| place))
    }

    fn entries_from(&self, (mut block, mut at): Place) -> impl Iterator<Item = (u64, &T)> {
        std::iter::from_fn(move || {
            if at >= self.blocks.get(block)?.length {
                (block, at) = (block + 1, 0);
            }
            let Columns { numbers, entries } = &*self.blocks.get(block)?.columns;
            at += 1;
            Some((numbers[at - 1], &entries[at - 1]))
        })
    }

    /// The place of a key; or where it would have to be.
    fn place(&self, key: Key<'_>) -> Result<Place, Place> {
        let block = self.blocks.partition_point(|block| !block.begins_behind(key)).saturating_sub(1);
        let next = self.blocks.get(block + 1).map(|next| next.first);
        let found = self.blocks.get(block).map_or(Err(0), |block| block.search(key, next));
        found.map(|at| (block, at)).map_err(|at| (block, at))
    }

    /// The entry of a key.
    pub fn get(&self, key: Key<'_>) -> Option<&T> {
        self.place(key).ok().map(|(block, at)| &self.blocks[block].columns.entries[at])
    }

    /// How many keys are less than this one, which may be there or not.
    pub fn rank(&self, key: Key<'_>) -> usize {
        let (block, at) = self.place(key).unwrap_or_else(|place| place);
        self.blocks.range(..block).map(|block| block.length).sum::<usize>() + at
    }

    /// Puts an entry in; gives the one that had its key.
    pub fn insert(&mut self, number: u64, entry: T) -> Option<T> {
        let (mut block, mut at) = match self.place((number, entry.name())) {
            Ok((block, at)) => {
                return Some(std::mem::replace(&mut Arc::make_mut(&mut self.blocks[block].columns).entries[at], entry));
            }
            Err(place) => place,
        };
        self.length += 1;
        let is_last = block + 1 == self.blocks.len();
        match self.blocks.get_mut(block) {
            Some(roomy) if roomy.length < BLOCK_MAX => {}
            Some(full) if at > 0 && (at < full.length || !is_last) => {
                let upper = full.change(|Columns { numbers, entries }| Columns {
                    numbers: numbers.split_off(BLOCK_MAX / 2),
                    entries: entries.split_off(BLOCK_MAX / 2),
                });
                self.blocks.insert(block + 1, Block::of(upper));
                if at > BLOCK_MAX / 2 {
                    (block, at) = (block + 1, at - BLOCK_MAX / 2);
                }
            }
            // At the ends, where many come one after the other, full blocks stay full.
            _ => {
                let columns = Columns { numbers: [number].into(), entries: [entry].into() };
                self.blocks.insert(block + usize::from(at > 0), Block::of(columns));
                return None;
            }
        }
        self.blocks[block].change(|Columns { numbers, entries }| {
            numbers.insert(at, number);
            entries.insert(at, entry);
        });
        None
    }

    /// Takes the entry of a key out, if it is such a one.
    pub fn remove_if(&mut self, key: Key<'_>, is_meant: impl FnOnce(&T) -> bool) -> Option<T> {
        let found = self.place(key).ok();
        let (block, at) = found.filter(|(block, at)| is_meant(&self.blocks[*block].columns.entries[*at]))?;
        self.length -= 1;
        let removed = self.blocks[block].change(|Columns { numbers, entries }| {
            numbers.remove(at);
            entries.remove(at)
        });
        let left = self.blocks[block].length;
        if left == 0 {
            self.blocks.remove(block);
        } else if self.blocks.get(block + 1).is_some_and(|next| left + next.length <= BLOCK_MAX / 2)
            && let Some(next) = self.blocks.remove(block + 1)
        {
            let next = Arc::unwrap_or_clone(next.columns);
            self.blocks[block].change(|Columns { numbers, entries }| {
                numbers.extend(next.numbers);
                entries.extend(next.entries);
            });
        }
        removed
    }

    /// Takes the entry of a key out.
    pub fn remove(&mut self, key: Key<'_>) -> Option<T> {
        self.remove_if(key, |_| true)
    }
}

impl<T: Named> FromIterator<(u64, T)> for RankedMap<T> {
    fn from_iter<I: IntoIterator<Item = (u64, T)>>(entries: I) -> RankedMap<T> {
        let mut map = RankedMap::default();
        entries.into_iter().for_each(|(number, entry)| drop(map.insert(number, entry)));
        map
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    /// A name, and a value.
    type Entry = ([u8; 2], u32);

    impl Named for Entry {
        fn name(&self) -> &[u8] {
            &self.0
        }
    }

    fn check(map: &RankedMap<Entry>, naive: &BTreeMap<u16, Entry>) {
        assert!(map.iter().eq(naive.values()));
        assert_eq!((map.len(), map.is_empty()), (naive.len(), naive.is_empty()));
        for Block { first, length, columns } in &map.blocks {
            assert!((1..=BLOCK_MAX).contains(length));
            assert_eq!((*first, *length, *length), (columns.numbers[0], columns.numbers.len(), columns.entries.len()));
        }
    }

    proptest! {
        /// Numbers are all different, all the same or anything between, and are spread evenly or not at all.
        #[test]
        fn it_is_a_sorted_map_that_counts(
            steps in proptest::collection::vec((0u16..900, any::<bool>()), 0..3000),
            probe in 0u16..900,
            (shift, power) in (0u32..11, 1u32..7),
        ) {
            let number = |key: u16| u64::from(key >> shift).pow(power);
            let (mut map, mut naive) = (RankedMap::default(), BTreeMap::new());
            let mut before = None;
            for (at, (key, removes)) in (0u32..).zip(steps) {
                if at == 1700 {
                    before = Some((map.clone(), naive.clone()));
                }
                let name = key.to_be_bytes();
                match (removes && at > 1500) || at > 2000 {
                    true => prop_assert_eq!(map.remove((number(key), &name)), naive.remove(&key)),
                    false => prop_assert_eq!(map.insert(number(key), (name, at)), naive.insert(key, (name, at))),
                }
            }
            let key = (number(probe), &probe.to_be_bytes()[..]);
            prop_assert_eq!(map.remove_if(key, |_| false), None);
            check(&map, &naive);
            before.iter().for_each(|(map, naive)| check(map, naive));
            let rank = naive.range(..probe).count();
            let rest = || naive.range(probe..).map(|(key, entry)| (number(*key), entry));
            prop_assert_eq!((map.rank(key), map.get(key)), (rank, naive.get(&probe)));
            prop_assert!(map.range(rank..rank + 7).eq(rest().take(7)));
            prop_assert!(map.from(key).eq(rest()));
        }
    }

    #[test]
    fn what_grows_at_its_ends_has_full_blocks() {
        let (mut map, mut naive) = (RankedMap::default(), BTreeMap::new());
        for key in 0u16..5000 {
            for key in [10_000 + key, 9_999 - key] {
                map.insert(key.into(), (key.to_be_bytes(), 0));
                naive.insert(key, (key.to_be_bytes(), 0));
            }
        }
        check(&map, &naive);
        assert!(map.blocks.len() <= 10_000 / BLOCK_MAX + 3, "{}", map.blocks.len());
        for key in 5001u16..14_999 {
            assert_eq!(map.remove((key.into(), &key.to_be_bytes())), naive.remove(&key));
        }
        check(&map, &naive);
    }
}
