//! The commands that read and set the deadlines of hash fields, and `HGETDEL`. Their replies match Redis 8.8.
//!
//! An evaluator never sees an expired field. Setting a deadline that has passed deletes the field.

use super::field_options::{AccessOptions, ExpireOptions, Fields, NewDeadline};
use super::held::{change, field_deadline, members};
use super::names::{Lookup, Names};
use super::{Call, Effect};
use crate::command::arguments::Form;
use crate::domain::collection::{Change, Held, Kind, Member};
use crate::resp::reply::Reply;
use bytes::Bytes;

/// The reply for a field that does not exist.
pub const NO_FIELD: i64 = -2;
/// The reply for a field that has no deadline.
const NO_DEADLINE: i64 = -1;
/// The reply for a field that does not meet the condition.
const UNCHANGED: i64 = 0;
/// The reply for a field whose deadline was set or removed.
pub const CHANGED: i64 = 1;
/// The reply for a field that was deleted, because its new deadline had passed.
const DELETED: i64 = 2;

/// Calls `visit` with the value and deadline of each named field, and writes the deadlines that it returns. A field that
/// is named twice has its new state the second time. A missing field gets the reply `missing`.
fn visit_fields(
    call: &Call<'_>,
    keys: &[Held],
    fields: Fields,
    missing: Reply,
    visit: impl Fn(&Bytes, Option<u64>) -> (Reply, NewDeadline),
) -> Result<Effect, Reply> {
    let names = fields.of(call.arguments);
    let lookup = Lookup::new(members(keys, 0, Kind::Hash)?, names.len());
    let has_passed = |deadline: Option<u64>| deadline.is_some_and(|at| at <= call.now_ms);
    let (mut changed, mut replies) = (Names::<Option<u64>>::with_capacity(0), Vec::with_capacity(names.len()));
    for name in names {
        let before = changed.get(name).copied().unwrap_or_else(|| field_deadline(keys, name));
        let (reply, new) = match lookup.get(name) {
            Some(member) if !has_passed(before) => visit(&member.value, before),
            _ => (missing.clone(), NewDeadline::Keep),
        };
        replies.push(reply);
        match new {
            // An equal deadline is written too, so that it wins over an earlier concurrent change.
            NewDeadline::At(at) => _ = changed.insert(name, Some(at)),
            NewDeadline::Clear if before.is_some() => _ = changed.insert(name, None),
            NewDeadline::Clear | NewDeadline::Keep => {}
        }
    }
    let changes = changed.into_entries().into_iter().map(|(name, deadline)| match has_passed(deadline) {
        true => Change::Remove(name.clone()),
        false => Change::Expire(name.clone(), deadline),
    });
    change(Reply::Array(replies), Kind::Hash, changes.collect())
}

/// Except for `HSETEX`, Redis reports a wrong type before invalid arguments.
fn check_type(keys: &[Held]) -> Result<(), Reply> {
    members(keys, 0, Kind::Hash).map(drop)
}

/// `HEXPIRE key seconds [NX | XX | GT | LT] FIELDS numfields field …`, and its variants, whose times have other forms.
pub fn expire(call: &Call<'_>, keys: &[Held], form: Form) -> Result<Effect, Reply> {
    check_type(keys)?;
    let ExpireOptions { fields, deadline: new, condition } = ExpireOptions::parse(call.arguments, form, call.now_ms)?;
    visit_fields(call, keys, fields, Reply::Integer(NO_FIELD), |_, deadline| {
        if condition.is_some_and(|condition| !condition.allows(deadline, new)) {
            return (Reply::Integer(UNCHANGED), NewDeadline::Keep);
        }

        (Reply::Integer(if new <= call.now_ms { DELETED } else { CHANGED }), NewDeadline::At(new))
    })
}

/// `HTTL`, `HPTTL`, `HEXPIRETIME` and `HPEXPIRETIME key FIELDS numfields field …`: the deadline of each field, in the given
/// form. Unlike `TTL`, these commands round up.
pub fn deadlines(call: &Call<'_>, keys: &[Held], form: Form) -> Result<Effect, Reply> {
    check_type(keys)?;
    let since_ms = if form.is_relative() { call.now_ms } else { 0 };
    let unit_ms = if form.in_seconds() { 1000 } else { 1 };
    visit_fields(call, keys, Fields::parse(call.arguments)?, Reply::Integer(NO_FIELD), |_, deadline| {
        (Reply::Integer(deadline.map_or(NO_DEADLINE, |at| (at - since_ms).div_ceil(unit_ms) as i64)), NewDeadline::Keep)
    })
}

/// `HPERSIST key FIELDS numfields field …`
pub fn hpersist(call: &Call<'_>, keys: &[Held]) -> Result<Effect, Reply> {
    check_type(keys)?;
    visit_fields(call, keys, Fields::parse(call.arguments)?, Reply::Integer(NO_FIELD), |_, deadline| {
        (Reply::Integer(deadline.map_or(NO_DEADLINE, |_| CHANGED)), NewDeadline::Clear)
    })
}

/// `HGETDEL key FIELDS numfields field …`: each value or nil.
pub fn hgetdel(call: &Call<'_>, keys: &[Held]) -> Result<Effect, Reply> {
    check_type(keys)?;
    visit_fields(call, keys, Fields::parse(call.arguments)?, Reply::Null, |value, _| {
        (Reply::Bulk(value.clone()), NewDeadline::At(0))
    })
}

/// `HGETEX key [EX | PX | EXAT | PXAT time | PERSIST] FIELDS numfields field …`: each value or nil.
pub fn hgetex(call: &Call<'_>, keys: &[Held]) -> Result<Effect, Reply> {
    check_type(keys)?;
    let options = AccessOptions::of_hgetex(call.arguments, call.now_ms)?;
    visit_fields(call, keys, options.fields, Reply::Null, |value, _| (Reply::Bulk(value.clone()), options.deadline))
}

/// `HSETEX key [NX | XX] [FNX | FXX] [EX | PX | EXAT | PXAT time | KEEPTTL] FIELDS numfields field value …`: returns 1
/// if it has set all the fields, and 0 if it has set none.
pub fn hsetex(call: &Call<'_>, keys: &[Held]) -> Result<Effect, Reply> {
    let options = AccessOptions::of_hsetex(call.arguments, call.now_ms)?;
    let (pairs, _) = options.fields.of(call.arguments).as_chunks::<2>();
    let lookup = Lookup::new(members(keys, 0, Kind::Hash)?, pairs.len());
    let exists = |name: &Bytes| lookup.get(name).is_some();
    if options.key_exists.is_some_and(|wanted| matches!(keys, [Held::Collection(_)]) != wanted)
        || options.fields_exist.is_some_and(|wanted| pairs.iter().any(|[name, _]| exists(name) != wanted))
    {
        return Effect::reply(Reply::Integer(0));
    }
    let mut values = Names::with_capacity(pairs.len());
    for [name, value] in pairs {
        values.insert(name, value);
    }
    let mut changes = Vec::with_capacity(pairs.len());
    for (name, value) in values.into_entries() {
        let put = |deadline| Some(Change::put(Member { name: name.clone(), value: value.clone() }, deadline));
        changes.extend(match options.deadline {
            NewDeadline::Keep => put(field_deadline(keys, name)),
            NewDeadline::Clear => put(None),
            NewDeadline::At(at) if at > call.now_ms => put(Some(at)),
            NewDeadline::At(_) => exists(name).then(|| Change::Remove(name.clone())),
        });
    }
    change(Reply::Integer(1), Kind::Hash, changes)
}
