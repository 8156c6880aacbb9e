//! The expiry of a single hash field: a last-writer-wins register in each of the field's siblings.
//!
//! # Contract
//! - A field ends at its own deadline or at the [key's](super::lifetime), whichever is earlier.
//! - Setting the register creates no sibling. A concurrent write or removal of the field therefore discards it, and a
//!   concurrent increment keeps it. Its timestamp is added to the context, so that a replica's summary shows whether
//!   the replica has seen it.
//! - An expired field is hidden, but writes to other fields keep it, because another replica may have extended it. It
//!   is [collected](super::gc) once its deadline is causally stable, dropped when the key is deleted or recreated, or
//!   [removed](crate::domain::collection::Change::RemoveExpired) by `HDEL` or during a long outage.
//! - A sibling whose register was never set has no trace of it in its encoding or its digest.

use crate::domain::causality::Hlc;
use crate::util::codec::{Damaged, Reader, put_u64};
use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_128;

/// The expiry register of a hash field. Of two registers, the greater one wins.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct FieldExpiry {
    /// When the register was set, or zero if it never was.
    pub set: Hlc,
    /// The deadline in Unix milliseconds, or zero if there is none.
    at_ms: u64,
}

impl FieldExpiry {
    /// The size of an encoded register.
    pub const BYTES: usize = 16;

    /// A register that sets or clears the deadline.
    pub fn new(set: Hlc, deadline: Option<u64>) -> FieldExpiry {
        FieldExpiry { set, at_ms: deadline.map_or(0, |at| at.clamp(1, u64::MAX - 1)) }
    }

    /// The register of a value that was just written. It stays unset unless there is a deadline.
    #[inline]
    pub fn initial(written: Hlc, deadline: Option<u64>) -> FieldExpiry {
        if deadline.is_some() { FieldExpiry::new(written, deadline) } else { FieldExpiry::default() }
    }

    /// Whether a deadline was ever set or cleared.
    #[inline]
    pub fn is_set(self) -> bool {
        self.set != Hlc(0)
    }

    /// The deadline in Unix milliseconds.
    #[inline]
    pub fn deadline(self) -> Option<u64> {
        (self.at_ms != 0).then_some(self.at_ms)
    }

    /// The deadline, or `u64::MAX` if there is none.
    #[inline]
    pub(super) fn end(self) -> u64 {
        self.deadline().unwrap_or(u64::MAX)
    }

    #[inline]
    pub fn has_passed(self, now_ms: u64) -> bool {
        self.deadline().is_some_and(|at| at <= now_ms)
    }

    /// The amount that the register adds to the digest of the sibling that was written at `written`.
    #[inline]
    pub(super) fn digest(self, written: Hlc) -> u128 {
        if self.is_set() {
            xxh3_128([written.0, self.set.0, self.at_ms].map(u64::to_le_bytes).as_flattened())
        } else {
            0
        }
    }

    #[inline]
    pub(super) fn encoded_bytes(self) -> usize {
        if self.is_set() { FieldExpiry::BYTES } else { 0 }
    }

    /// Appends the register if it is set.
    #[inline]
    pub(super) fn encode(self, out: &mut Vec<u8>) {
        if self.is_set() {
            put_u64(out, self.set.0);
            put_u64(out, self.at_ms);
        }
    }

    /// Reads a register if the sibling's flags say that it `is_set`.
    #[inline(always)]
    pub(super) fn read(reader: &mut Reader<'_>, is_set: bool) -> Result<FieldExpiry, Damaged> {
        if !is_set {
            return Ok(FieldExpiry::default());
        }
        let register = FieldExpiry { set: Hlc(reader.u64()?), at_ms: reader.u64()? };
        if register.is_set() { Ok(register) } else { Err(Damaged::Malformed("expiry of a field")) }
    }
}

/// The field deadlines of a hash that are nearest to some moment, in Unix milliseconds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NearestDeadlines {
    /// The latest deadline that has passed, and the name of one field that has it.
    pub passed: Option<(u64, Bytes)>,
    /// The earliest deadline that has not.
    pub next: Option<u64>,
}

impl NearestDeadlines {
    /// Takes the deadline of another field into account.
    pub(super) fn add(&mut self, name: &Bytes, register: FieldExpiry, now_ms: u64) {
        match register.deadline() {
            Some(at) if at > now_ms => self.next = earlier(self.next, Some(at)),
            Some(at) if self.passed.as_ref().is_none_or(|(last, _)| at > *last) => {
                self.passed = Some((at, name.clone()))
            }
            _ => {}
        }
    }
}

/// The earlier of two deadlines, where `None` means never.
#[inline]
pub fn earlier(one: Option<u64>, other: Option<u64>) -> Option<u64> {
    other.map_or(one, |other| Some(one.map_or(other, |one| one.min(other))))
}
