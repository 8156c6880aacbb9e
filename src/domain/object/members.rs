//! The members of a collection, represented as named siblings.
//!
//! # Contract
//! - Like a string, a name may have several siblings. Readers see the newest live one, and the next write of that name
//!   resolves them. For some types, readers see a [merge](Siblings::Merged) of them instead.
//! - The type of a key is the kind of its newest live sibling. Siblings of another kind remain hidden until `DEL` or
//!   `SET` removes them.
//! - Increments of a member work as they do for a string ([`counter`](super::counter)): the counter siblings of
//!   one name appear as a single number.

use super::value::Value;
use super::{Object, Sibling};
use crate::domain::allowance::DECODED_MEMBER_BYTES;
use crate::domain::collection::{self, Collection, FieldDeadlines, Held, Kind, Member, Request, Selection};
use crate::domain::kind::Siblings;
use bytes::Bytes;
use smallvec::SmallVec;
use std::collections::HashMap;
use xxhash_rust::xxh3::xxh3_64;

/// Up to this many names are looked up by linear search.
const FEW: usize = 8;

impl<V> Sibling<V> {
    /// The type of collection that this sibling belongs to, or `None` for a string.
    pub fn kind(&self) -> Option<Kind> {
        self.name.as_ref().map(|name| name.kind)
    }

    /// Whether this sibling is the member with the given kind and name.
    pub fn is_named(&self, kind: Kind, name: &[u8]) -> bool {
        self.name.as_ref().is_some_and(|own| own.kind == kind && own.name.last() == name.last() && own.name == name)
    }
}

impl<V> Object<V> {
    /// Whether the object has members, live or not.
    pub fn has_members(&self) -> bool {
        self.siblings.iter().any(|sibling| sibling.name.is_some())
    }

    /// The number of siblings that are strings or tombstones, without collection members and counter tombstones.
    pub fn strings(&self) -> usize {
        self.siblings.iter().filter(|sibling| sibling.name.is_none() && !sibling.is_counter_tombstone()).count()
    }
}

impl<V: Value> Object<V> {
    /// The value that a reader sees at `now_ms`. A string whose bytes are not loaded appears empty.
    pub fn held(&self, now_ms: u64) -> Held {
        let Some(shown) = self.shown(now_ms) else { return Held::Nothing };
        match shown.kind() {
            None => Held::String(self.value_of(shown, now_ms).unwrap_or_default()),
            Some(kind) => Held::Collection(self.collection(kind, now_ms, |sibling| sibling.kind() == Some(kind))),
        }
    }

    /// The part of the visible value that a request needs.
    pub fn select(&self, request: &Request, now_ms: u64) -> Selection {
        let names = request.names().filter(|names| names.len() <= FEW);
        Selection::from(match names.zip(self.shown(now_ms).and_then(Sibling::kind)) {
            Some((names, kind)) => {
                let (mut few, count) = ([&[][..]; FEW], names.len());
                few.iter_mut().zip(names).for_each(|(place, name)| *place = name);
                let is_named = |sibling: &Sibling<V>| few[..count].iter().any(|name| sibling.is_named(kind, name));
                Held::Collection(self.collection(kind, now_ms, is_named))
            }
            None => self.held(now_ms),
        })
    }

    fn collection(&self, kind: Kind, now_ms: u64, is_wanted: impl Fn(&Sibling<V>) -> bool) -> Collection {
        if matches!(kind.siblings(), Siblings::Merged(_)) {
            return Collection::new(kind, self.all_members(kind, now_ms));
        }
        let of_key = self.deadlines();
        let mut newest = Vec::with_capacity(self.siblings.len());
        newest.extend(self.siblings.iter().filter(|sibling| is_wanted(sibling) && of_key.is_live(sibling, now_ms)));
        let count = newest.len();
        keep_last_of_each_name(&mut newest);
        let counters = (newest.len() < count).then(|| Counters::of(self.live(now_ms).filter(|own| is_wanted(own))));
        let member = |sibling| match &counters {
            Some(counters) => counters.member(sibling),
            None => member_of(sibling, &[sibling]),
        };
        let deadlines = deadlines_of(&newest);
        let mut members: Vec<Member> = newest.into_iter().map(member).collect();
        match kind {
            _ if kind.is_ordered() => members.sort_unstable_by(|a, b| a.name.cmp(&b.name)),
            Kind::Set => collection::sort_integer_set(&mut members, |member| &member.name[..]),
            _ => {}
        }
        Collection { kind, members, deadlines }
    }

    /// The deadlines of the hash fields that a reader sees.
    pub fn field_deadlines(&self, now_ms: u64) -> FieldDeadlines {
        if self.first_field_deadline().is_none() {
            return FieldDeadlines::default();
        }
        let mut newest: Vec<_> = self.live(now_ms).collect();
        keep_last_of_each_name(&mut newest);
        deadlines_of(&newest)
    }

    /// All live members, including concurrent siblings with the same name unless the type merges them. Ordered types are
    /// sorted by name, and the others by dot.
    pub fn all_members(&self, kind: Kind, now_ms: u64) -> Vec<Member> {
        let siblings = self.live(now_ms).filter(|sibling| sibling.kind() == Some(kind));
        let counters = Counters::of(self.live(now_ms));
        let mut members: Vec<Member> = siblings.map(|sibling| counters.member(sibling)).collect();
        if kind.is_ordered() {
            members.sort_by(|a, b| a.name.cmp(&b.name));
        }
        if let Siblings::Merged(merge) = kind.siblings() {
            members.dedup_by(|newer, kept| {
                let is_sibling = newer.name == kept.name;
                if is_sibling {
                    kept.value = merge(&kept.name, &kept.value, &newer.value);
                }
                is_sibling
            });
        }
        members
    }

    /// Every live sibling of a hash's fields with its own deadline, sorted by dot.
    pub fn all_fields(&self, now_ms: u64) -> impl Iterator<Item = (Member, Option<u64>)> {
        let fields = self.live(now_ms).filter(|sibling| sibling.kind() == Some(Kind::Hash));
        let counters = Counters::of(self.live(now_ms));
        fields.map(move |field| (counters.member(field), field.field_expiry.deadline()))
    }

    /// The live siblings of one member, with their values. Counter siblings, and those that the type merges, are
    /// combined into the last of them.
    pub fn siblings_of(&self, kind: Kind, name: &[u8], now_ms: u64) -> Vec<(&Sibling<V>, Bytes)> {
        let own: Vec<&Sibling<V>> = self.live(now_ms).filter(|sibling| sibling.is_named(kind, name)).collect();
        let shown = own.iter().copied().filter(|sibling| {
            !own.iter().any(|later| later.dot > sibling.dot && later.includes(sibling, own.iter().copied()))
                || sibling.total_among(own.iter().copied()).is_none()
        });
        let shown = shown.map(|sibling| (sibling, member_of(sibling, &own).value));
        let Siblings::Merged(merge) = kind.siblings() else { return shown.collect() };
        shown.reduce(|(_, older), (sibling, newer)| (sibling, merge(name, &older, &newer))).into_iter().collect()
    }
}

/// The siblings that have increments or that tracked increments may add to, sorted by name.
struct Counters<'a, V>(Vec<&'a Sibling<V>>);

impl<'a, V: Value> Counters<'a, V> {
    fn of(siblings: impl Iterator<Item = &'a Sibling<V>> + Clone) -> Counters<'a, V> {
        let has_tracked = siblings.clone().any(Sibling::is_tracked_counter);
        let mut counters: Vec<_> = siblings.filter(|sibling| has_tracked || !sibling.increments.is_empty()).collect();
        counters.sort_unstable_by(|one, other| name_of(one).cmp(&name_of(other)));
        Counters(counters)
    }

    fn member(&self, sibling: &Sibling<V>) -> Member {
        let rest = &self.0[self.0.partition_point(|other| name_of(other) < name_of(sibling))..];
        member_of(sibling, &rest[..rest.partition_point(|other| name_of(other) == name_of(sibling))])
    }
}

pub(super) fn name_of<V>(sibling: &Sibling<V>) -> Option<&[u8]> {
    sibling.name.as_ref().map(|name| &name.name[..])
}

/// Converts a sibling to a member. `named` includes every live sibling of its name that is among the [`Counters`].
#[inline]
fn member_of<V: Value>(sibling: &Sibling<V>, named: &[&Sibling<V>]) -> Member {
    let mut value = sibling.value.as_ref().and_then(V::shared).unwrap_or_default();
    if named.iter().any(|other| !other.increments.is_empty())
        && let Some(total) = sibling.total_among(named.iter().copied())
    {
        value = total.added_to(sibling.kind(), &value).unwrap_or(value);
    }
    Member { name: sibling.name.as_ref().map(|name| name.name.clone()).unwrap_or_default(), value }
}

fn deadlines_of<V>(fields: &[&Sibling<V>]) -> FieldDeadlines {
    let expiring = fields.iter().filter_map(|field| field.field_expiry.deadline().zip(field.name.as_ref()));
    expiring.map(|(deadline, name)| (name.name.clone(), deadline)).collect()
}

/// Keeps only the last sibling with each name, preserving their order.
fn keep_last_of_each_name<V>(siblings: &mut Vec<&Sibling<V>>) {
    if siblings.len() < 2 {
        return;
    }
    // Names are nearly always distinct, which comparing their hashes proves cheaply.
    let hash = |sibling: &&Sibling<V>| sibling.name.as_ref().map_or(0, |name| xxh3_64(&name.name));
    let mut hashes: SmallVec<[u64; 2 * FEW]> = siblings.iter().map(hash).collect();
    hashes.sort_unstable();
    if hashes.is_sorted_by(|one, next| one < next) {
        return;
    }
    let mut last = HashMap::with_capacity(siblings.len());
    for (at, sibling) in siblings.iter().enumerate() {
        last.insert(&sibling.name, at);
    }
    if last.len() < siblings.len() {
        let mut at = 0..;
        siblings.retain(|sibling| last.get(&sibling.name).copied() == at.next());
    }
}

impl Object {
    /// The memory that the object uses while a command works on it.
    pub fn decoded_bytes(&self) -> u64 {
        if self.has_members() {
            return (self.encoded_bytes() + self.siblings.len() * DECODED_MEMBER_BYTES) as u64;
        }
        self.value_bytes() as u64
    }
}
