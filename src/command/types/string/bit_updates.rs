//! `SETBIT` and `BITFIELD`. They keep the key's expiry, and write the value even if no bit changes.
//!
//! A *field* is an integer of any width at any offset in a bitmap.

use crate::command::arguments::{integer, is, parse_integer, syntax_error};
use crate::command::types::string::bits::bitmap;
use crate::command::types::update::{Updated, string};
use crate::domain::update::{KeyState, Request, Update};
use crate::resp::reply::Reply;
use bytes::Bytes;
use std::collections::BTreeMap;

/// `SETBIT key offset value`: the previous bit.
pub fn setbit(request: &Request, state: &KeyState, _now_ms: u64) -> Updated {
    let at = offset(&request.arguments[2], None, request.value_bytes_max)?;
    let is_set = match parse_integer(&request.arguments[3]) {
        Some(bit @ (0 | 1)) => bit == 1,
        _ => return Err(Reply::error("ERR bit is not an integer or out of range")),
    };
    let old = string(state)?.unwrap_or_default();
    let offset = (at / 8) as usize;
    let byte = bitmap::with_bit(old.get(offset..=offset).unwrap_or_default(), at % 8, is_set);
    Ok((Reply::Integer(bitmap::bit(&old, at).into()), Update::Patch(vec![(offset, byte.into())])))
}

/// `BITFIELD` with at least one `SET` or `INCRBY`.
pub fn bitfield(request: &Request, state: &KeyState, _now_ms: u64) -> Updated {
    let operations = operations(&request.arguments[2..], request.value_bytes_max)?;
    last_written(&operations).ok_or_else(syntax_error)?;
    let (old, mut written, mut parts) = (string(state)?.unwrap_or_default(), BTreeMap::new(), Vec::new());
    let run = |operation: &FieldOperation| {
        let offsets = (operation.at / 8) as usize..(operation.at + u64::from(operation.kind.bits)).div_ceil(8) as usize;
        let mut part: Vec<u8> = offsets.clone().map(|at| *written.get(&at).or(old.get(at)).unwrap_or(&0)).collect();
        let reply = FieldOperation { at: operation.at % 8, ..*operation }.run(&mut part);
        // As in Redis, an operation that fails still extends the string.
        if operation.action != FieldAction::Get {
            written.extend(offsets.clone().zip(part.iter().copied()));
            parts.push((offsets.start, part.into()));
        }
        reply
    };
    let replies = operations.iter().map(run).collect();
    Ok((Reply::Array(replies), Update::Patch(parts)))
}

/// Parses a bit offset. If `width` is given, `#n` stands for `n` times that width.
pub fn offset(word: &[u8], width: Option<u8>, limit: u64) -> Result<u64, Reply> {
    let (digits, scale) = match (word, width) {
        ([b'#', digits @ ..], Some(width)) => (digits, u64::from(width)),
        _ => (word, 1),
    };
    let bits = parse_integer(digits).and_then(|number| u64::try_from(number).ok());
    let bits = bits.and_then(|number| number.checked_mul(scale)).filter(|bits| bits / 8 < limit);
    bits.ok_or_else(|| Reply::error("ERR bit offset is not an integer or out of range"))
}

/// One subcommand of `BITFIELD`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct FieldOperation {
    kind: Kind,
    at: u64,
    action: FieldAction,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum FieldAction {
    Get,
    Set(i64, Overflow),
    Add(i64, Overflow),
}

/// Parses the subcommands of `BITFIELD`. `limit` is the longest value, in bytes.
pub fn operations(arguments: &[Bytes], limit: u64) -> Result<Vec<FieldOperation>, Reply> {
    let (mut operations, mut overflow, mut at) = (Vec::new(), Overflow::default(), 0);
    while let Some(word) = arguments.get(at) {
        let left = arguments.len() - at - 1;
        if is(word, "OVERFLOW") && left >= 1 {
            overflow = overflow_named(&arguments[at + 1])?;
            at += 2;
            continue;
        }
        let make: Option<fn(i64, Overflow) -> FieldAction> = match word {
            word if is(word, "GET") && left >= 2 => None,
            word if is(word, "SET") && left >= 3 => Some(FieldAction::Set),
            word if is(word, "INCRBY") && left >= 3 => Some(FieldAction::Add),
            _ => return Err(syntax_error()),
        };
        let kind = Kind::named(&arguments[at + 1]).ok_or_else(|| {
            let example = "Use something like i16 u8. Note that u64 is not supported but i64 is.";
            Reply::error(format!("ERR Invalid bitfield type. {example}"))
        })?;
        let place = offset(&arguments[at + 2], Some(kind.bits), limit)?;
        let action = match make {
            None => FieldAction::Get,
            Some(make) => make(integer(&arguments[at + 3])?, overflow),
        };
        at += if make.is_some() { 4 } else { 3 };
        operations.push(FieldOperation { kind, at: place, action });
    }
    Ok(operations)
}

fn overflow_named(word: &[u8]) -> Result<Overflow, Reply> {
    let names = [("WRAP", Overflow::Wrap), ("SAT", Overflow::Saturate), ("FAIL", Overflow::Fail)];
    let named = names.iter().find(|(name, _)| is(word, name)).map(|(_, overflow)| *overflow);
    named.ok_or_else(|| Reply::error("ERR Invalid OVERFLOW type specified"))
}

/// The last bit that a list of operations may write; `None` if it only reads.
pub fn last_written(operations: &[FieldOperation]) -> Option<u64> {
    let written = operations.iter().filter(|operation| operation.action != FieldAction::Get);
    written.map(|operation| operation.at + u64::from(operation.kind.bits) - 1).max()
}

impl FieldOperation {
    /// The field's current number.
    pub fn get(&self, row: &[u8]) -> Reply {
        number(self.kind.read(row, self.at))
    }

    /// Applies the subcommand, and returns its reply.
    fn run(&self, row: &mut [u8]) -> Reply {
        let old = self.kind.read(row, self.at);
        let (wanted, overflow) = match self.action {
            FieldAction::Get => return number(old),
            FieldAction::Set(value, overflow) => (self.kind.given(value), overflow),
            FieldAction::Add(step, overflow) => (old + i128::from(step), overflow),
        };
        let Some(new) = self.kind.fitted(wanted, overflow) else { return Reply::Null };
        self.kind.write(row, self.at, new);
        number(if matches!(self.action, FieldAction::Set(..)) { old } else { new })
    }
}

/// The reply for a field's value. A field has at most 63 unsigned or 64 signed bits, so it fits into an `i64`.
fn number(number: i128) -> Reply {
    Reply::Integer(number as i64)
}

/// The type of a field: how many bits, and whether the highest one is a sign.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Kind {
    signed: bool,
    /// The width in bits: 1 to 64 if signed, or 1 to 63 if unsigned.
    bits: u8,
}

/// How to handle a number that does not fit in its field.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Overflow {
    /// The number wraps around, losing its highest bits.
    #[default]
    Wrap,
    /// The number is clamped to the field's range.
    Saturate,
    /// Nothing is written.
    Fail,
}

impl Kind {
    /// Reads `i16`, `u8` and the like.
    fn named(word: &[u8]) -> Option<Kind> {
        let (sign, digits) = word.split_first()?;
        let signed = match sign {
            b'i' => true,
            b'u' => false,
            _ => return None,
        };
        let bits = u8::try_from(parse_integer(digits)?).ok()?;
        (1..=if signed { 64 } else { 63 }).contains(&bits).then_some(Kind { signed, bits })
    }

    /// The least and the greatest number that fit.
    fn bounds(self) -> (i128, i128) {
        let bits = u32::from(self.bits);
        if self.signed { (-(1 << (bits - 1)), (1 << (bits - 1)) - 1) } else { (0, (1 << bits) - 1) }
    }

    /// Interprets the low bits of `bits` as a number of this type.
    fn number(self, bits: u64) -> i128 {
        let unused = 64 - u32::from(self.bits);
        if self.signed { i128::from((bits << unused) as i64 >> unused) } else { i128::from(bits << unused >> unused) }
    }

    /// Applies the overflow rule to `wanted`. Returns the number to write, or `None` if nothing is written.
    fn fitted(self, wanted: i128, overflow: Overflow) -> Option<i128> {
        let (least, greatest) = self.bounds();
        match overflow {
            _ if (least..=greatest).contains(&wanted) => Some(wanted),
            Overflow::Wrap => Some(self.number(wanted as u64)),
            Overflow::Saturate => Some(wanted.clamp(least, greatest)),
            Overflow::Fail => None,
        }
    }

    /// Converts the argument of `SET`. As in Redis, a negative value counts as a very large one in an unsigned field.
    fn given(self, value: i64) -> i128 {
        if self.signed { i128::from(value) } else { i128::from(value as u64) }
    }

    /// Reads the field at bit `at`.
    fn read(self, row: &[u8], at: u64) -> i128 {
        let bits = (at..at + u64::from(self.bits)).fold(0, |bits, at| bits << 1 | u64::from(bitmap::bit(row, at)));
        self.number(bits)
    }

    /// Writes the field at bit `at`. The bitmap must include the field's last bit.
    fn write(self, row: &mut [u8], at: u64, number: i128) {
        for place in 0..u64::from(self.bits) {
            let on = number >> (u64::from(self.bits) - 1 - place) & 1 == 1;
            let mask = 0x80 >> ((at + place) % 8);
            let byte = &mut row[((at + place) / 8) as usize];
            *byte = if on { *byte | mask } else { *byte & !mask };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn kind() -> impl Strategy<Value = Kind> {
        (any::<bool>(), 1u8..=64).prop_filter_map("u64 is none", |(signed, bits)| {
            Kind::named(format!("{}{bits}", if signed { 'i' } else { 'u' }).as_bytes())
        })
    }

    proptest! {
        #[test]
        fn a_field_round_trips_and_leaves_other_bits_unchanged(
            kind in kind(), row in proptest::collection::vec(any::<u8>(), 20), at in 0u64..90, value: i64
        ) {
            let number = kind.fitted(kind.given(value), Overflow::Wrap).unwrap();
            let mut new = row.clone();
            kind.write(&mut new, at, number);
            prop_assert_eq!(kind.read(&new, at), number);
            for place in (0..160).filter(|place| !(at..at + u64::from(kind.bits)).contains(place)) {
                prop_assert_eq!(bitmap::bit(&new, place), bitmap::bit(&row, place));
            }
        }

        #[test]
        fn out_of_range_numbers_follow_the_overflow_rule(kind in kind(), value: i64, step: i64) {
            let (least, greatest) = kind.bounds();
            let wanted = i128::from(value) + i128::from(step);
            let fits = least <= wanted && wanted <= greatest;
            prop_assert_eq!(kind.fitted(wanted, Overflow::Fail), fits.then_some(wanted));
            let saturated = kind.fitted(wanted, Overflow::Saturate).unwrap();
            prop_assert_eq!(saturated, if wanted < least { least } else if wanted > greatest { greatest } else { wanted });
            let wrapped = kind.fitted(wanted, Overflow::Wrap).unwrap();
            prop_assert!(least <= wrapped && wrapped <= greatest);
            prop_assert_eq!((wanted - wrapped) % (1 << kind.bits), 0);
        }
    }

    #[test]
    fn type_names_are_parsed_strictly() {
        assert_eq!(Kind::named(b"i64"), Some(Kind { signed: true, bits: 64 }));
        assert_eq!(Kind::named(b"u63"), Some(Kind { signed: false, bits: 63 }));
        for wrong in ["", "i", "u0", "u64", "i65", "I8", "i+8", "i08", "8", "u-1", "u256", "i99999999999999999999"] {
            assert_eq!(Kind::named(wrong.as_bytes()), None, "{wrong}");
        }
    }

    #[test]
    fn the_bit_layout_matches_redis() {
        let mut row = [0, 0];
        Kind::named(b"u5").unwrap().write(&mut row, 7, 23);
        assert_eq!(row, [0b0000_0001, 0b0111_0000]);
        assert_eq!(Kind::named(b"i5").unwrap().read(&row, 7), -9);
        assert_eq!(Kind::named(b"u8").unwrap().read(&row, 12), 0, "bits after the end are zero");
    }
}
