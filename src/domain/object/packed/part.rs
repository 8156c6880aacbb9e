//! Lets the [editor](crate::domain::object::edit) change a packed collection without decoding all of it.
//!
//! The editor works on a *part*: an [`Object`] with the collection's context, its tombstone, and the members that the
//! commands name. The other members stay [`Untouched`], and their bytes are copied into the new record.
//!
//! # Contract
//! The new record has the same bytes as if the whole collection had been decoded, edited and encoded.
//!
//! # Invariants
//! - Every sibling is either in the part or untouched.
//! - When the editor runs, the part has a live member if the collection has one. That member stands for the untouched
//!   ones, which have the same kind and register. If none is live, no member is untouched.

use super::selection::{NAMES_MAX, has_few_names};
use super::{Packed, Slot, Totals, put_head};
use crate::domain::causality::Hlc;
use crate::domain::collection::{self, Change, Request, Selection, Write};
use crate::domain::key::StorageKey;
use crate::domain::object::delta::{Delta, Removed};
use crate::domain::object::digest::of_members;
use crate::domain::object::encode::{COUNTER, EXPIRES, FIELD_EXPIRY, LAST, NAMED, REGISTER, VALUE, put_header};
use crate::domain::object::record::{Record, object_bytes, summed_behind};
use crate::domain::object::tracked::has_tracked;
use crate::domain::object::value::{Held, Length, Metadata, Value};
use crate::domain::object::{Name, Object, Register, Sibling};
use crate::util::codec::diff::Copies;
use bytes::Bytes;
use std::ops::Range;

/// The members of a packed collection that are not in its part.
pub struct Untouched {
    packed: Packed<Bytes>,
    /// For each slot, whether it has moved into the part.
    is_taken: Vec<bool>,
    /// The number of untouched members.
    left: usize,
    /// Their expiry register.
    register: Register,
    /// The sum of their digests under the register of `packed`.
    digests: u128,
    /// Whether the part may differ from `packed`.
    is_changed: bool,
    /// The ranges that `packed` shares with the stored object, unless it is that object.
    copies: Option<Copies>,
}

/// An edited collection.
pub struct Spliced {
    /// The key, followed by the new record.
    pub keyed: Bytes,
    /// The totals of the new object, unless they take decoding it.
    pub totals: Option<Totals>,
    /// The ranges that the new object shares with the old one.
    pub copies: Copies,
}

impl Packed<&[u8]> {
    /// Splits a [live](Packed::is_live) collection into a part and the rest. It must be a slice of `owner`.
    pub fn split(self, owner: &Bytes, now_ms: u64) -> (Object<Held>, Untouched) {
        let (digests, bytes) = (self.digests(), owner.slice_ref(self.bytes));
        let Packed { entries, slots, count, kind, register, fields, counted, digests: known, .. } = self;
        let mut part = Object { context: Default::default(), siblings: Vec::with_capacity(4), lifetime: register };
        let (is_taken, left) = (vec![false; slots.len()], slots.len());
        let packed = Packed { bytes, entries, slots, count, kind, register, fields, counted, digests: known };
        part.context = packed.context();
        let mut rest = Untouched { packed, is_taken, left, register, digests, is_changed: false, copies: None };
        // The last member is the cheapest to take, because its dot usually has to be encoded again anyway.
        (count - 1..left).for_each(|at| rest.take(at, &mut part));
        rest.keep_one_live(&mut part, now_ms);
        (part, rest)
    }

    /// Like [`Delta::between`], but decodes only the siblings that differ. Each collection is a slice of its owner.
    pub fn delta_to(&self, owner: &Bytes, (after, after_owner): (&Self, &Bytes)) -> Option<Delta> {
        let lifetime = self.kind.and(after.kind).map(|_| self.register).filter(|own| *own == after.register)?;
        let removed = self.not_in(after).map(|slot| Removed::of(&self.sibling(owner, slot, lifetime))).collect();
        let siblings = after.not_in(self).map(|slot| after.sibling(after_owner, slot, lifetime)).collect();
        Delta::if_small(removed, Object { context: after.context(), siblings, lifetime }, after.slots.len())
    }

    /// The siblings that a collection with the same register lacks, or has in another state.
    fn not_in<'s>(&'s self, other: &'s Self) -> impl Iterator<Item = &'s Slot> {
        let mut known = other.slots.iter().peekable();
        self.slots.iter().filter(move |slot| {
            while known.next_if(|next| other.dot(next) < self.dot(slot)).is_some() {}
            known.peek().is_none_or(|next| other.state(next) != self.state(slot))
        })
    }

    /// The object's metadata, in which one member stands for all, unless its fields have deadlines of their own.
    pub fn sample(&self) -> Option<Metadata> {
        let slot = self.members().last().filter(|_| self.fields.expiring == 0)?;
        let name = self.kind.map(|kind| Name { kind, name: Bytes::new() });
        let sibling = Sibling::new(self.dot(slot), self.writer(slot), Some(Length(slot.end - slot.value)), None);
        let (increments, counter) = (self.increments(slot).into_vec(), slot.flags & COUNTER != 0);
        let lifetime = if name.is_some() { self.register } else { Register::default() };
        Some(Object {
            context: self.context(),
            siblings: vec![Sibling { name, expiry: self.register, increments, counter, ..sibling }],
            lifetime,
        })
    }
}

impl<B: AsRef<[u8]>> Packed<B> {
    /// Decodes a member with this register, or a tombstone.
    fn sibling(&self, owner: &Bytes, slot: &Slot, register: Register) -> Sibling<Held> {
        let tombstone = Sibling::new(self.dot(slot), self.writer(slot), None, None);
        let Some(kind) = self.kind.filter(|_| slot.flags & VALUE != 0) else { return tombstone };
        Sibling {
            value: Some(Held::Here(owner.slice_ref(self.value(slot)))),
            name: Some(Name { kind, name: owner.slice_ref(self.name(slot)) }),
            expiry: register,
            field_expiry: self.field_expiry(slot),
            increments: self.increments(slot).into_vec(),
            counter: slot.flags & COUNTER != 0,
            ..tombstone
        }
    }
}

impl Untouched {
    /// A bound on the timestamps of the untouched members.
    pub fn highest(&self) -> Hlc {
        self.packed.counted.max(self.packed.fields.newest)
    }

    /// Selects what a request needs from the whole collection.
    pub fn select(&mut self, part: &mut Object<Held>, request: &Request, now_ms: u64) -> Selection {
        if let Some(names) = request.names().filter(|_| has_few_names(request)) {
            names.for_each(|name| self.take_named(name, part));
            self.keep_one_live(part, now_ms);
            return part.select(request, now_ms);
        }
        if self.is_changed && self.left > 0 {
            self.start_again(part, now_ms);
        }
        // A deletion also removes the expired fields that it names, and looks for them in the part.
        let needs_all = self.is_changed || (self.packed.has_expired_fields(now_ms) && request.is_deletion());
        if !needs_all && let Some(selection) = self.packed.select(&self.packed.bytes, request, now_ms) {
            return selection;
        }
        self.take_all(part);
        part.select(request, now_ms)
    }

    /// Moves the members that these writes may change into the part.
    pub fn prepare(&mut self, part: &mut Object<Held>, writes: &[Write], now_ms: u64) {
        self.is_changed = true;
        self.keep_one_live(part, now_ms);
        if let [Write::Replace(collection::Held::Nothing)] = writes {
            // A deletion does not look at what it removes.
            self.is_taken.fill(true);
            (self.left, self.digests) = (0, 0);
            return;
        }
        for write in writes {
            match write {
                Write::Change(kind, changes) if Some(*kind) == self.packed.kind => {
                    let names = changes.iter().filter_map(Change::name);
                    match names.clone().count() <= NAMES_MAX {
                        true => names.for_each(|name| self.take_named(name, part)),
                        false => self.take_all(part),
                    }
                }
                _ => self.take_all(part),
            }
        }
        let sets_passed = |write: &Write| matches!(write, Write::Change(_, changes) if changes.iter().filter_map(Change::deadline).any(|at| at <= now_ms));
        // The editor drops the expired fields, and a later write recreates the key, unless a live member remains.
        if writes.len() > 1
            || writes.iter().any(sets_passed)
            || self.packed.has_expired_fields(now_ms)
            || part.first_field_deadline().is_some_and(|at| at <= now_ms)
        {
            self.take_live(part, now_ms);
        }
    }

    /// Gives the untouched members the register that the part has just got.
    pub fn expire(&mut self, register: Register) {
        (self.register, self.is_changed) = (register, true);
    }

    /// Returns the part after a delta that another replica has made from the same siblings. Returns `None` if the delta
    /// does more than add, replace and remove ordinary members, or leaves none.
    pub fn apply(&mut self, mut part: Object<Held>, delta: Delta) -> Option<Object<Held>> {
        for Removed { dot, .. } in &delta.removed {
            if let Ok(at) = self.packed.slots.binary_search_by_key(dot, |slot| self.packed.dot(slot)) {
                self.take(at, &mut part);
            }
        }
        let (written, newest) = (&delta.written, self.packed.dot(self.packed.slots.last()?));
        let fits = |new: &Sibling<Held>| {
            // New siblings are encoded after the untouched ones.
            let is_placed =
                if part.context.covers(&new.dot) { part.sibling(&new.dot).is_some() } else { new.dot > newest };
            let is_member = |name: &Name| Some(name.kind) == self.packed.kind && new.expiry == self.register;
            is_placed && new.value.is_some() == new.name.is_some() && new.name.as_ref().is_none_or(is_member)
        };
        let is_tracked = has_tracked(&part.context) || has_tracked(&written.context);
        if is_tracked || written.lifetime != self.register || !written.siblings.iter().all(fits) {
            return None;
        }
        // As in an index, a change removes every tombstone that its writer has seen.
        part.siblings.retain(|own| own.value.is_some() || !written.context.covers(&own.dot));
        Some(part.changed_by(vec![delta])).filter(|part| self.left > 0 || part.has_members())
    }

    /// Builds the record of the whole collection.
    pub fn splice(&self, key: &StorageKey, Record { actor_epoch, object: part }: &Record) -> Spliced {
        let (head, sum, mut copies) = (key.as_bytes(), self.sum_with(part), Copies::default());
        let header = (*actor_epoch, sum);
        let keyed = summed_behind(head, header, self.bytes_with(part), |out| copies = self.encode(part, out));
        let scanned = || Packed::with_sum(&object_bytes(&keyed.slice(head.len()..)), sum).map(|new| new.totals(key));
        let totals = sum.and_then(|sum| self.totals(key, part, sum)).or_else(scanned);
        Spliced { keyed, totals, copies }
    }

    /// The totals of the whole collection, if they follow from the part and the sum of the other digests.
    fn totals(&self, key: &StorageKey, part: &Object<Held>, sum: u128) -> Option<Totals> {
        let is_uniform = |sibling: &Sibling<Held>| {
            sibling.name.is_none() || (sibling.expiry == self.register && !sibling.field_expiry.is_set())
        };
        let is_plain = self.packed.fields.expiring == 0 && !has_tracked(&part.context);
        (is_plain && part.siblings.iter().all(is_uniform)).then(|| Totals {
            digest: of_members(sum, self.register, key),
            expiry: self.register.1,
            end: self.register.1,
            first_field_deadline: None,
            highest: part.highest().max(self.highest()),
            has_tombstone: part.siblings.iter().any(|sibling| sibling.value.is_none()),
            spare_entries: part.context.entries().len().saturating_sub(self.left + part.siblings.len()),
        })
    }

    fn take(&mut self, at: usize, part: &mut Object<Held>) {
        if std::mem::replace(&mut self.is_taken[at], true) {
            return;
        }
        let (packed, slot) = (&self.packed, &self.packed.slots[at]);
        (self.left, self.digests) = (self.left - 1, self.digests.wrapping_sub(packed.digest_of(slot)));
        let sibling = packed.sibling(&packed.bytes, slot, self.register);
        part.siblings.insert(part.siblings.partition_point(|other| other.dot < sibling.dot), sibling);
    }

    fn take_named(&mut self, name: &[u8], part: &mut Object<Held>) {
        let mut from = 0;
        while let Some(found) = self.packed.find(name, from) {
            self.take(found, part);
            from = found + 1;
        }
    }

    fn take_all(&mut self, part: &mut Object<Held>) {
        part.siblings.reserve(self.left);
        (0..self.packed.count).for_each(|at| self.take(at, part));
    }

    fn keep_one_live(&mut self, part: &mut Object<Held>, now_ms: u64) {
        // While any member is untouched, all of them have the key's register.
        let is_live = |own: &Sibling<Held>| own.value.is_some() && !own.field_expiry.has_passed(now_ms);
        if !part.siblings.iter().any(is_live) {
            self.take_live(part, now_ms);
        }
    }

    /// Takes another live member, or all the expired ones if there is none.
    fn take_live(&mut self, part: &mut Object<Held>, now_ms: u64) {
        let is_live = |at: &usize| !self.packed.field_expiry(&self.packed.slots[*at]).has_passed(now_ms);
        match (0..self.packed.count).rfind(|at| !self.is_taken[*at] && is_live(at)) {
            Some(at) => self.take(at, part),
            None => self.take_all(part),
        }
    }

    /// Encodes the changes so far and splits the result, so that the next command finds all members in one place.
    fn start_again(&mut self, part: &mut Object<Held>, now_ms: u64) {
        let mut bytes = Vec::with_capacity(self.bytes_with(part));
        let copies = Some(self.encode(part, &mut bytes));
        let bytes = Bytes::from(bytes);
        if let Some(new) = Packed::with_sum(&bytes, self.sum_with(part)).filter(|new| new.is_live(now_ms)) {
            let rest;
            (*part, rest) = new.split(&bytes, now_ms);
            *self = Untouched { copies, ..rest };
        }
    }

    /// The sum of all digests, if there are untouched members and they have kept theirs.
    fn sum_with(&self, part: &Object<Held>) -> Option<u128> {
        (self.left > 0 && self.register == self.packed.register).then(|| self.digests.wrapping_add(part.digests()))
    }

    /// An estimate of the size of the whole collection.
    fn bytes_with(&self, part: &Object<Held>) -> usize {
        part.encoded_bytes() + if self.left > 0 { self.packed.bytes.len() } else { 0 }
    }

    /// Appends the whole collection, and returns the ranges that it shares with the stored one.
    fn encode(&self, part: &Object<Held>, out: &mut Vec<u8>) -> Copies {
        let (packed, context) = (&self.packed, &part.context);
        let has_members = self.left > 0 || part.lifetime != Register::default() || part.has_members();
        let (start, mut copies) = (out.len(), Copies::default());
        let mut copy = |out: &mut Vec<u8>, range: Range<usize>| {
            copies.push(range.clone(), out.len() - start);
            out.extend_from_slice(&packed.bytes[range]);
        };
        put_header(out, has_members.then_some(part.lifetime), context, self.left + part.siblings.len());
        // A sibling refers to its actor by position, which a new actor may shift.
        let has_same_actors = context.entries().len() == packed.entries().len();
        let (mut taken, mut before) = (part.siblings.iter().peekable(), None);
        let (members, mut at) = (packed.members(), 0);
        while let Some(slot) = members.get(at) {
            at += 1;
            if !self.is_taken[at - 1] {
                let register = (before != Some(self.register)).then_some(self.register);
                let bits = if slot.has(FIELD_EXPIRY) { NAMED | FIELD_EXPIRY } else { NAMED };
                put_head(out, context, (packed.dot(slot), bits, slot.flags & !(REGISTER | EXPIRES)), register);
                // The following members keep their bytes. Only the timestamp of an actor's last write is in the context,
                // which may have advanced.
                let is_same = |(next, is_taken): &(&Slot, &bool)| has_same_actors && !**is_taken && !next.has(LAST);
                at += members[at..].iter().zip(&self.is_taken[at..]).take_while(is_same).count();
                copy(out, slot.tail as usize..members[at - 1].end as usize);
                before = Some(self.register);
            } else if let Some(sibling) = taken.next_if(|sibling| sibling.dot == packed.dot(slot)) {
                // Only the removal of a tracked counter changes the value of a sibling.
                if sibling
                    .value
                    .as_ref()
                    .and_then(Value::at_hand)
                    .is_some_and(|own| std::ptr::eq(own, packed.value(slot)))
                {
                    sibling.encode_head(context, before, out);
                    copy(out, slot.body()..slot.end as usize);
                } else {
                    sibling.encode(context, before, out);
                }
                before = has_members.then_some(sibling.expiry);
            }
        }
        for sibling in taken {
            sibling.encode(context, before, out);
            before = has_members.then_some(sibling.expiry);
        }
        self.copies.as_ref().map(|earlier| earlier.then(&copies)).unwrap_or(copies)
    }
}
