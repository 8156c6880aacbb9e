//! Ordered maps keyed by member name, so that a lookup in a large collection does not need a linear scan.

use crate::domain::collection::Member;
use bytes::Bytes;
use std::collections::HashMap;

/// Up to this number of names, a linear search is faster than hashing.
const LINEAR_SEARCH_MAX: usize = 8;

/// A map that preserves insertion order.
#[derive(Debug)]
pub struct Names<'a, V> {
    entries: Vec<(&'a Bytes, V)>,
    /// The index of each name in `entries`. It stays empty while a linear search is faster.
    places: HashMap<&'a [u8], usize>,
}

impl<'a, V> Names<'a, V> {
    /// An empty map with capacity for `names` entries.
    pub fn with_capacity(names: usize) -> Names<'a, V> {
        let hashed = if names > LINEAR_SEARCH_MAX { names } else { 0 };
        Names { entries: Vec::with_capacity(names), places: HashMap::with_capacity(hashed) }
    }

    pub fn get(&self, name: &[u8]) -> Option<&V> {
        self.place(name).map(|place| &self.entries[place].1)
    }

    /// A mutable reference to the value of a name.
    pub fn get_mut(&mut self, name: &[u8]) -> Option<&mut V> {
        self.place(name).map(|place| &mut self.entries[place].1)
    }

    /// Sets the value of a name, and returns whether the name is new.
    pub fn insert(&mut self, name: &'a Bytes, value: V) -> bool {
        if let Some(place) = self.place(name) {
            self.entries[place].1 = value;
            return false;
        }
        self.entries.push((name, value));
        match self.entries.len() {
            ..=LINEAR_SEARCH_MAX => {}
            length if self.places.is_empty() => {
                self.places.extend(self.entries.iter().map(|(name, _)| &name[..]).zip(0..length));
            }
            length => {
                self.places.insert(name, length - 1);
            }
        }
        true
    }

    /// The names and their values, in insertion order.
    pub fn into_entries(self) -> Vec<(&'a Bytes, V)> {
        self.entries
    }

    fn place(&self, name: &[u8]) -> Option<usize> {
        match self.places.is_empty() {
            true => self.entries.iter().position(|(known, _)| *known == name),
            false => self.places.get(name).copied(),
        }
    }
}

/// The members of a collection, by name.
#[derive(Debug)]
pub struct Lookup<'a> {
    members: &'a [Member],
    places: Option<HashMap<&'a [u8], usize>>,
}

impl<'a> Lookup<'a> {
    /// Builds a hash index only if the expected number of `lookups` justifies it.
    pub fn new(members: &'a [Member], lookups: usize) -> Lookup<'a> {
        let many = lookups > LINEAR_SEARCH_MAX && members.len() > LINEAR_SEARCH_MAX;
        let index = || members.iter().map(|member| &member.name[..]).zip(0..).collect();
        Lookup { members, places: many.then(index) }
    }

    pub fn get(&self, name: &[u8]) -> Option<&'a Member> {
        match &self.places {
            None => self.members.iter().find(|member| member.name == name),
            Some(places) => places.get(name).map(|place| &self.members[*place]),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn linear_and_hashed_lookups_agree() {
        let names: Vec<Bytes> = (0..50).map(|number| Bytes::from(format!("n{number}"))).collect();
        for count in [0, 1, LINEAR_SEARCH_MAX, LINEAR_SEARCH_MAX + 1, 50] {
            let mut map = Names::with_capacity(0);
            for (number, name) in names.iter().enumerate().take(count) {
                assert!(map.insert(name, 0) && !map.insert(name, number));
            }
            for (number, name) in names.iter().enumerate() {
                assert_eq!(map.get(name), (number < count).then_some(&number), "{number} of {count}");
            }
            assert!(map.into_entries().iter().map(|(name, _)| *name).eq(names.iter().take(count)));

            let members: Vec<Member> =
                names.iter().take(count).map(|name| Member { name: name.clone(), value: name.clone() }).collect();
            for lookups in [1, 50] {
                let lookup = Lookup::new(&members, lookups);
                for (number, name) in names.iter().enumerate() {
                    assert_eq!(lookup.get(name).map(|member| &member.value), (number < count).then_some(name));
                }
            }
        }
    }
}
