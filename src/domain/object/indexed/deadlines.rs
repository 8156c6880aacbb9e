//! The deadline tree of a large hash, which orders the fields that [expire](crate::domain::object::field_expiry) by
//! their deadlines. A hash has no scores, so it uses the index's score tree for this.
//!
//! # Invariant
//! The tree has one entry for each name whose siblings all have a deadline, under the latest of those deadlines. The
//! rank of the current time is therefore the number of hidden fields.

use super::Indexed;
use super::entry::{IndexEntry, Pair};
use crate::domain::causality::Hlc;
use crate::domain::collection::Kind;
use crate::domain::object::Sibling;
use crate::domain::object::disposal::DisposalBounds;
use crate::domain::object::field_expiry::{NearestDeadlines, earlier};
use crate::domain::object::value::Held;
use crate::util::btree::Entry;
use bytes::Bytes;
use std::collections::BTreeSet;

impl Indexed {
    /// Whether the deadline tree has any entry.
    #[inline]
    pub(super) fn has_deadlines(&self) -> bool {
        self.kind == Kind::Hash && !self.scores.is_empty()
    }

    /// Whether any sibling may have a deadline. A field with rivals can have one without being in the tree.
    #[inline]
    pub(super) fn may_have_deadlines(&self) -> bool {
        self.kind == Kind::Hash && !(self.scores.is_empty() && self.rivals.is_empty())
    }

    /// The number of members that a reader sees.
    #[inline]
    pub fn live_len(&self, now_ms: u64) -> usize {
        self.len().saturating_sub(self.expired_len(now_ms))
    }

    /// The number of expired fields that have not been collected yet.
    #[inline]
    pub(super) fn expired_len(&self, now_ms: u64) -> usize {
        match self.first_field_deadline() {
            Some(first) if first <= now_ms => self.scores.rank((now_ms.saturating_add(1), &[])),
            _ => 0,
        }
    }

    #[inline]
    fn deadline_at(&self, rank: usize) -> Option<u64> {
        self.has_deadlines().then(|| self.scores.range(rank..rank + 1).next())?.map(|(deadline, _)| deadline)
    }

    /// The earliest deadline of any field, whether or not it has passed.
    #[inline]
    pub fn first_field_deadline(&self) -> Option<u64> {
        self.deadline_at(0)
    }

    /// The names of up to `count` disposable fields. If some expired fields may have to stay, only those that expired
    /// last are examined, because the ones that stay pile up at the start.
    pub fn expired_names(&self, bounds: DisposalBounds, count: usize) -> Vec<Bytes> {
        let (expired, takes_all) = (self.expired_len(bounds.until_ms), bounds.last_contact == Hlc(0));
        let ranks = if takes_all { 0..expired.min(count) } else { expired.saturating_sub(count)..expired };
        let names = self.scores.range(ranks).map(|(_, pair)| Bytes::copy_from_slice(pair.name()));
        names.filter(|name| takes_all || self.is_disposable_field(name, bounds)).collect()
    }

    /// Whether every sibling of a field is disposable.
    pub fn is_disposable_field(&self, name: &[u8], bounds: DisposalBounds) -> bool {
        self.siblings_of(name).iter().all(|field| bounds.cover_field(field))
    }

    /// Whether every member is known to be disposable.
    pub fn is_disposable(&self, bounds: DisposalBounds) -> bool {
        bounds.cover(self.lowest, self.end())
    }

    /// The field deadlines on either side of `now_ms`. A field with rivals counts only with its last deadline.
    pub fn nearest_deadlines(&self, now_ms: u64) -> NearestDeadlines {
        let expired = self.expired_len(now_ms);
        let last = expired.checked_sub(1).and_then(|rank| self.scores.range(rank..expired).next());
        NearestDeadlines { passed: last.map(|(at, pair)| (at, pair.member().name)), next: self.deadline_at(expired) }
    }

    /// The nearest deadlines of any sibling, because an older value reappears when a newer one expires. This looks up
    /// every field that has rivals, which is too slow for the path of a write.
    pub fn nearest_sibling_deadlines(&self, now_ms: u64) -> NearestDeadlines {
        let mut nearest = self.nearest_deadlines(now_ms);
        if self.may_have_deadlines() {
            for name in self.rivals.names() {
                self.siblings_of(name).iter().for_each(|sibling| nearest.add(name, sibling.field_expiry, now_ms));
            }
        }
        nearest
    }

    /// When the key ceases to exist, because it expires or the last of its fields does.
    #[inline]
    pub fn end(&self) -> Option<u64> {
        // If any field has no deadline, the tree is shorter than the hash, and this lookup finds nothing.
        earlier(self.newest.1, self.deadline_at(self.len().saturating_sub(1)))
    }

    /// When the last of the fields outside `names` expires, or `None` if one of them never does.
    pub(super) fn last_deadline_except(&self, names: &BTreeSet<&[u8]>) -> Option<u64> {
        let persistent = self.has_deadlines().then(|| self.len().saturating_sub(self.scores.len()))?;
        let named = names.iter().filter_map(|name| self.entry(name));
        if persistent > names.len() || persistent > named.filter(|entry| self.deadline_of(entry).is_none()).count() {
            return None;
        }
        let last = self.scores.range(self.scores.len().saturating_sub(names.len() + 1)..self.scores.len());
        last.filter(|(_, pair)| !names.contains(pair.name())).map(|(deadline, _)| deadline).max()
    }

    /// When the last sibling of an entry's name expires.
    #[inline]
    pub(super) fn deadline_of(&self, entry: &IndexEntry) -> Option<u64> {
        let own = entry.field_expiry().deadline()?;
        self.rivals
            .named(entry.name())
            .iter()
            .try_fold(own, |last, rival| Some(last.max(rival.field_expiry.deadline()?)))
    }

    /// Whether a reader sees any sibling of an entry's name.
    #[inline]
    pub(super) fn is_visible(&self, entry: &IndexEntry, now_ms: u64) -> bool {
        self.deadline_of(entry).is_none_or(|at| at > now_ms)
    }

    /// Passes the siblings of the `count` fields that expire first to `see`.
    pub(super) fn visit_earliest(&self, count: usize, mut see: impl FnMut(Sibling<Held>)) {
        // A missing page marks the index as failed, which the callers check.
        self.scores.visit(0..count, |_, pair| self.siblings_of(pair.name()).into_iter().for_each(&mut see));
    }

    /// The sum of the digests of all siblings whose own deadline has passed.
    pub(super) fn expired_digests(&self, now_ms: u64) -> u128 {
        let mut sum = 0u128;
        if self.may_have_deadlines() {
            let mut add = |field: Sibling<Held>| sum = sum.wrapping_add(field.digest());
            self.visit_earliest(self.expired_len(now_ms), &mut add);
            let has_passed = |field: &Sibling<Held>| field.field_expiry.has_passed(now_ms);
            let visible =
                self.rivals.names().map(|name| self.siblings_of(name)).filter(|all| !all.iter().all(has_passed));
            visible.flatten().filter(has_passed).for_each(add);
        }
        sum
    }

    /// Runs `change` on the siblings of one field, and then updates the field's entry in the tree.
    pub(super) fn rescheduled<T>(&mut self, name: &[u8], change: impl FnOnce(&mut Indexed) -> T) -> T {
        let deadline = |index: &Indexed| index.entry(name).and_then(|entry| index.deadline_of(&entry));
        let before = deadline(self);
        let result = change(self);
        self.move_deadline(name, before, deadline(self));
        result
    }

    /// Moves a field's entry from one deadline to another.
    #[inline]
    pub(super) fn move_deadline(&mut self, name: &[u8], before: Option<u64>, after: Option<u64>) {
        // The tree trusts these deadlines, so it must not see the result of a failed lookup.
        if before == after || self.kind != Kind::Hash || self.members.has_failed() {
            return;
        }
        if let Some(before) = before {
            self.scores.remove_existing((before, name));
        }
        if let Some(after) = after {
            self.scores.insert_new(after, Pair::new(name, &[]));
        }
    }
}
