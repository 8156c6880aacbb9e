//! A *revision* is the result of an increment or an edit, stored as a new version of the one value that the command has read.
//!
//! # Contract
//! - It has a dot of its own, so a `DYN.SET` whose context is older becomes its sibling instead of erasing it.
//! - It keeps the *rivals* of that value, which are the concurrent values that readers do not see.
//! - Concurrent revisions would not add up, so they are written only where one majority orders the writes. Elsewhere an
//!   increment changes a [counter](super::counter).

use super::counter::Entry;
use super::value::Value;
use super::{Object, Sibling};
use crate::domain::causality::{Dot, NodeTag};
use smallvec::SmallVec;

impl<V: Value> Object<V> {
    /// Whether the value of a live sibling accounts for another one, as a sum or a union does.
    fn accounts_for(&self, read: &Sibling<V>, other: &Sibling<V>, now_ms: u64) -> bool {
        other.name == read.name
            && (read.includes(other, self.live(now_ms)) || (read.sketch().is_some() && other.sketch().is_some()))
    }

    /// Removes the siblings that make up the value of the one with this dot.
    pub(super) fn remove_read(&mut self, dot: Dot, now_ms: u64) {
        let Some(read) = self.siblings.iter().find(|sibling| sibling.dot == dot) else { return };
        let parts = self.siblings.iter().filter(|other| self.accounts_for(read, other, now_ms));
        let parts: SmallVec<[Dot; 2]> = parts.map(|part| part.dot).collect();
        self.remove(|sibling| parts.contains(&sibling.dot));
    }

    /// Turns the increment that a string has just received into a revision, and returns the entry that identifies that.
    pub fn revise_counter(&mut self, entry: Entry, writer: NodeTag, now_ms: u64) -> Entry {
        let read = self.siblings.iter().find(|sibling| sibling.dot == entry.sibling);
        let Some((value, expiry)) = read.and_then(|read| Some((self.value_of(read, now_ms)?, read.expiry.1))) else {
            return entry;
        };
        let dot = Dot { hlc: entry.hlc, actor: entry.actor };
        self.remove_read(entry.sibling, now_ms);
        self.context.add(dot);
        self.siblings.push(Sibling::new(dot, writer, Some(V::from(value)), expiry));
        Entry { sibling: dot, ..entry }
    }

    /// The live siblings that a command which reads the string does not see.
    pub fn unread_rivals(&self, now_ms: u64) -> Vec<Sibling<V>> {
        let Some(shown) = self.shown(now_ms).filter(|shown| shown.name.is_none()) else { return Vec::new() };
        self.live(now_ms)
            .filter(|other| other.name.is_none() && !self.accounts_for(shown, other, now_ms))
            .cloned()
            .collect()
    }

    /// Puts the [rivals](Object::unread_rivals) back after the string has been overwritten, which makes that write a revision.
    pub fn keep_rivals(&mut self, rivals: Vec<Sibling<V>>) {
        if !rivals.is_empty() {
            self.siblings.extend(rivals);
            self.siblings.sort_by_key(|sibling| sibling.dot);
        }
    }
}
