//! The commands that `restore` and `import` need in addition to Redis's own.

use super::backup::set_register;
use crate::command::arguments::target::Target;
use crate::command::arguments::{integer, invalid_expire_time, is, syntax_error};
use crate::command::rdb::payload;
use crate::command::step::Step;
use crate::command::types::field_options::DEADLINE_MS_MAX;
use crate::command::types::stream::layout::is_record;
use crate::command::types::string::substrings::value_bytes_max;
use crate::command::{CommandContext, done, failure, text};
use crate::domain::collection::{Change, Held, Kind, Member, Write};
use crate::dynamo::message::operation::{Edit, Work};
use crate::resp::reply::Reply;
use bytes::Bytes;

/// The shared register with the ID of the backup that is being restored into a cluster that was empty.
const RESTORING: &str = "restoring";
const ID_BYTES_MAX: usize = 64;

/// `DYN.RESTORE key name value [name value ...]`: adds records to a stream. Redis's commands cannot recreate all of a
/// stream's state, such as a pending entry that was deleted, and `RESTORE` needs the whole stream at once.
pub fn restore(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    if let [_, key, keyword, payload] = arguments
        && is(keyword, "FIELDS")
    {
        return restore_fields(context, key, payload.clone());
    }
    if let [_, key, keyword, name, value, deadline] = arguments
        && is(keyword, "SIBLING")
    {
        return restore_sibling(context, key, Member { name: name.clone(), value: value.clone() }, deadline);
    }
    let record = |pair: &[Bytes]| Some(Member { name: pair[0].clone(), value: pair.get(1)?.clone() }).filter(is_record);
    let Some(changes) = arguments[2..].chunks(2).map(|pair| record(pair).map(Change::Put)).collect() else {
        return Err(Reply::error("ERR Bad data format: the arguments are not the records of a stream"));
    };
    let work = Work::Write { writes: vec![Write::Change(Kind::Stream, changes)], expiry: None, if_absent: false };
    let target = Target::named(context, &arguments[1])?;
    Ok(target.clone().probe(move |found, now_ms| match found.shown(now_ms) {
        Some(shown) if shown.kind() != Some(Kind::Stream) => Err(Reply::error(failure::WRONG_TYPE)),
        _ => Ok(target.change(Edit::kind(work), Reply::Ok)),
    }))
}

/// `DYN.RESTORE key FIELDS payload`: adds the fields of a `DUMP` payload to a hash. `HSETEX` would need a request for each
/// distinct deadline.
fn restore_fields(context: &mut CommandContext, key: &Bytes, payload: Bytes) -> Result<Step, Reply> {
    let (target, limit) = (Target::named(context, key)?, value_bytes_max(context));
    Ok(target.clone().probe(move |found, now_ms| {
        if found.shown(now_ms).is_some_and(|shown| shown.kind() != Some(Kind::Hash)) {
            return Err(Reply::error(failure::WRONG_TYPE));
        }
        let mut meter = target.allowance.meter();
        let opened = payload::open_metered(&payload, limit, &mut meter);
        let claim = meter.finish()?;
        let hash = match opened.map_err(|error| Reply::error(format!("ERR {error}")))? {
            Held::Collection(hash) if hash.kind == Kind::Hash => hash,
            _ => return Err(Reply::error("ERR Bad data format: the payload does not hold a hash")),
        };
        let changes = hash.into_puts().map(|change| match change {
            Change::PutExpiring(field, at) if at <= now_ms => Change::Remove(field.name),
            put => put,
        });
        let writes = vec![Write::Change(Kind::Hash, changes.collect())];
        Ok(target.change(Edit::kind(Work::Write { writes, expiry: None, if_absent: false }), Reply::Ok).holding(claim))
    }))
}

/// `DYN.RESTORE key SIBLING field value deadline`: adds a sibling to a hash field, unless its deadline has passed. The
/// deadline is in Unix milliseconds, and 0 means none.
fn restore_sibling(context: &mut CommandContext, key: &Bytes, field: Member, deadline: &[u8]) -> Result<Step, Reply> {
    let deadline = match u64::try_from(integer(deadline)?) {
        Ok(0) => None,
        Ok(at @ 1..=DEADLINE_MS_MAX) => Some(at),
        _ => return Err(invalid_expire_time("dyn.restore")),
    };
    let target = Target::named(context, key)?;
    let writes = vec![Write::Change(Kind::Hash, vec![Change::PutSibling(field, deadline)])];
    Ok(target.clone().probe(move |found, now_ms| match found.shown(now_ms) {
        Some(shown) if shown.kind() != Some(Kind::Hash) => Err(Reply::error(failure::WRONG_TYPE)),
        _ if deadline.is_some_and(|at| at <= now_ms) => Ok(done(Reply::Ok)),
        _ => Ok(target.change(Edit::kind(Work::Write { writes, expiry: None, if_absent: false }), Reply::Ok)),
    }))
}

/// `DYN.RESTORING [backup-id]`: returns or sets the ID of an unfinished restore. An empty ID means that there is none.
pub fn restoring(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    match &arguments[1..] {
        [] => done(Reply::text(context.server.coordinator.registers.get().get(RESTORING).unwrap_or_default())),
        [id] if id.len() <= ID_BYTES_MAX => {
            set_register(context, RESTORING, text(id).into_owned(), "state of the restore")
        }
        _ => done(syntax_error()),
    }
}
