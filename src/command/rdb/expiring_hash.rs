//! The RDB types of a hash whose fields have deadlines. Dynamis reads all three, and writes the first.
//!
//! ```text
//! 24 (Redis)    u64 earliest deadline, a length, then for each field a length, its name and its value. That length is
//!               0 without a deadline, and otherwise 1 more than the milliseconds after the earliest deadline.
//! 25 (Redis)    u64 earliest deadline, then a listpack with each field's name, value and deadline (0: none)
//! 22 (Valkey)   a length, then for each field its name, value and deadline as an i64 (-1: none)
//! ```
//! Reading keeps expired fields, because a later command of an append-only file may extend them.

use super::containers;
use super::reader::{Limits, open_string, take, take_length};
use super::writer::{put_length, put_raw_string};
use crate::command::arguments::parse_integer;
use crate::command::types::field_options::DEADLINE_MS_MAX;
use crate::domain::collection::{Collection, FieldDeadlines, Held, Kind, Member};
use bytes::Bytes;

pub(super) const TYPE: u8 = 24;
pub(super) const TYPE_LISTPACK: u8 = 25;
pub(super) const TYPE_VALKEY: u8 = 22;

/// The RDB version of Redis 7.4, which introduced [`TYPE`].
pub(super) const VERSION: u16 = 12;

/// Reads a hash of type `number`.
pub(super) fn open(number: u8, bytes: &mut Bytes, limits: &mut Limits<'_>) -> Option<Collection> {
    let (mut items, mut times) = (Vec::new(), Vec::new());
    match number {
        TYPE_LISTPACK => {
            take::<8>(bytes)?;
            for field in containers::listpack(open_string(bytes, limits)?, limits)?.chunks(3) {
                let [name, value, time] = field else { return None };
                items.extend([name.clone(), value.clone()]);
                times.push(Some(u64::try_from(parse_integer(time)?).ok()?).filter(|time| *time != 0));
            }
        }
        TYPE_VALKEY => {
            for _ in 0..take_length(bytes)? {
                items.extend([open_string(bytes, limits)?, open_string(bytes, limits)?]);
                times.push(u64::try_from(i64::from_le_bytes(take(bytes)?)).ok());
            }
        }
        _ => {
            let earliest = u64::from_le_bytes(take(bytes)?);
            for _ in 0..take_length(bytes)? {
                times.push(take_length(bytes)?.checked_sub(1).map(|later| earliest.saturating_add(later)));
                items.extend([open_string(bytes, limits)?, open_string(bytes, limits)?]);
            }
        }
    }
    // Cap the deadlines. Valkey allows later ones than Redis, which would refuse an export that contains them.
    let named = items.iter().step_by(2).zip(times);
    let deadlines = named.filter_map(|(name, time)| Some((name.clone(), time?.min(DEADLINE_MS_MAX)))).collect();
    Some(Collection { deadlines, ..containers::collected(Kind::Hash, items)? })
}

/// The earliest of the deadlines, if there are any.
pub(super) fn earliest(deadlines: &FieldDeadlines) -> Option<u64> {
    deadlines.iter().map(|(_, at)| at).min()
}

/// Appends what precedes the fields.
pub(super) fn put_start(out: &mut Vec<u8>, earliest: u64, count: usize) {
    out.extend_from_slice(&earliest.to_le_bytes());
    put_length(out, count as u64);
}

/// Appends fields, none of which expires before `earliest`.
pub(super) fn put_fields(out: &mut Vec<u8>, earliest: u64, fields: &[Member], deadlines: &FieldDeadlines) {
    for Member { name, value } in fields {
        put_length(out, deadlines.get(name).map_or(0, |at| at - earliest + 1));
        put_raw_string(out, name);
        put_raw_string(out, value);
    }
}

/// Removes the fields that have expired by `now_ms`. A hash that loses all its fields becomes [`Held::Nothing`].
pub fn drop_expired(held: &mut Held, now_ms: u64) {
    if let Held::Collection(Collection { members, deadlines, .. }) = held
        && earliest(deadlines).is_some_and(|at| at <= now_ms)
    {
        members.retain(|member| deadlines.get(&member.name).is_none_or(|at| at > now_ms));
        *deadlines = deadlines.iter().filter(|(_, at)| *at > now_ms).map(|(name, at)| (name.clone(), at)).collect();
        if members.is_empty() {
            *held = Held::Nothing;
        }
    }
}
