//! Changes a packed string, which may be a [counter](crate::domain::object::counter), and encodes the result.
//!
//! # Contract
//! The new object has the same bytes as if the old one had been decoded, changed and encoded.

use super::{Increments, Packed, Totals, put_head};
use crate::domain::causality::{Context, Dot, Hlc, NodeTag};
use crate::domain::key::StorageKey;
use crate::domain::object::Register;
use crate::domain::object::counter::{BASE, Numbers, add_to_entry, add_up};
use crate::domain::object::digest::of_string;
use crate::domain::object::encode::{
    COUNTER, ENTRY_BYTES, INCREMENTS, VALUE, WRITER, increments_bytes, put_header, put_increments,
};
use crate::domain::object::sum::Total;
use crate::util::codec::{put_bytes, put_u64};

/// An upper bound on the size of an object's fixed fields plus the extra fields of its only sibling.
const HEADER_BYTES: usize = 54;

/// The only sibling of a packed string. Its fields are those of a [`Sibling`](crate::domain::object::Sibling).
pub struct SoleString<'a> {
    pub dot: Dot,
    writer: NodeTag,
    pub register: Register,
    is_counter: bool,
    increments: Increments,
    value: &'a [u8],
}

impl Packed<&[u8]> {
    /// The sibling of an object that is a string.
    #[inline]
    pub fn sole_string(&self) -> SoleString<'_> {
        let slot = &self.slots[0];
        SoleString {
            dot: self.dot(slot),
            writer: self.writer(slot),
            register: self.register,
            is_counter: slot.flags & COUNTER != 0,
            increments: self.increments(slot),
            value: self.value(slot),
        }
    }
}

impl<'a> SoleString<'a> {
    /// A value that has just been written.
    #[inline]
    pub fn new(dot: Dot, writer: NodeTag, value: &'a [u8], expiry: Option<u64>) -> SoleString<'a> {
        SoleString { dot, writer, register: (dot.hlc, expiry), is_counter: false, increments: Increments::new(), value }
    }

    /// A counter that starts from zero.
    pub fn counter(dot: Dot, writer: NodeTag) -> SoleString<'a> {
        SoleString { is_counter: true, ..SoleString::new(dot, writer, BASE, None) }
    }

    /// Adds the amounts to the entry of a write's actor. Returns `None` unless the value consists of integers and some
    /// amount fits. [`Object::increment`](crate::domain::object::Object::increment) handles the other cases.
    pub fn increment(&mut self, amounts: &[i64], write: Dot) -> Option<Numbers> {
        let before = Total::from_iter(self.increments.iter().map(|(_, _, sum)| sum)).added_to_integer(self.value)?;
        let (numbers, after) = add_up(before, amounts);
        let sum = i64::try_from(after - before).ok().filter(|_| numbers.iter().any(Option::is_some))?;
        if let Some((at, entry)) = add_to_entry(&mut self.increments, write, sum.into()).ok()? {
            self.increments.insert(at, entry);
        }
        Some(numbers)
    }

    /// The most bytes that [`SoleString::encode`] appends.
    #[inline]
    pub fn bytes(&self, context: &Context) -> usize {
        HEADER_BYTES + context.entries().len() * ENTRY_BYTES + increments_bytes(&self.increments) + self.value.len()
    }

    /// Appends the object. `highest` is the timestamp of its last change.
    #[inline]
    pub fn encode(&self, key: &StorageKey, (context, highest): (&Context, Hlc), out: &mut Vec<u8>) -> Totals {
        let SoleString { dot, writer, register: register @ (_, expiry), .. } = *self;
        let flag = |bit: u8, is_set: bool| if is_set { bit } else { 0 };
        let (has_writer, has_increments) = (writer != dot.actor.node, !self.increments.is_empty());
        let flags =
            VALUE | flag(WRITER, has_writer) | flag(COUNTER, self.is_counter) | flag(INCREMENTS, has_increments);
        put_header(out, None, context, 1);
        put_head(out, context, (dot, 0, flags), Some(register));
        if has_writer {
            put_u64(out, writer.0);
        }
        if has_increments {
            put_increments(out, &self.increments);
        }
        put_bytes(out, self.value);
        let (digest, spare_entries) = (of_string(dot, register, &self.increments, key), context.entries().len() - 1);
        Totals { digest, expiry, end: expiry, highest, spare_entries, ..Totals::default() }
    }
}
