//! The commands on which [backups](crate::cli) are built: `DYN.SCAN`, `DYN.DUMP`, `DYN.SNAPSHOT`, `DYN.STABLE` and
//! `DYN.BACKEDUP`.
//!
//! # Contract
//! `DYN.SCAN` and `DYN.DUMP` read a majority of the home nodes, whatever the policy says. Fallback nodes never count,
//! because they would report a key as absent whose home nodes are down. After `DYN.SNAPSHOT`, they read that
//! [snapshot of the cluster](crate::coordinator::snapshot).

use crate::command::arguments::target::{Target, got_one};
use crate::command::arguments::{integer, is, syntax_error};
use crate::command::generic::scan::cover;
use crate::command::rdb::record::Record;
use crate::command::rdb::{large_record, module};
use crate::command::step::{Outcomes, Step, Then};
use crate::command::{CommandContext, Server, done, failure};
use crate::coordinator::scan::Scan;
use crate::coordinator::snapshot::{Snapshot, flush_digest};
use crate::domain::key::{SLOTS, Slots, StorageKey};
use crate::domain::object::digest::Digest;
use crate::dynamo::message::operation::{Failure, MAJORITY_OF_HOMES, OperationKind, Outcome};
use crate::dynamo::message::snapshot::{Obstacle, SnapshotId};
use crate::dynamo::scan::Position;
use crate::dynamo::scan::merge::Found;
use crate::dynamo::scan::slot_ranges::SlotRanges;
use crate::dynamo::snapshot::Coverage;
use crate::resp::reply::Reply;
use crate::session::dump::{Dump, RecordPiece};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use std::time::Duration;

/// The shared register with the start of the last complete backup, in Unix milliseconds.
pub const LAST_BACKUP: &str = "last-backup";

/// The shared register with the time at which a continuous backup should have reported again, in Unix milliseconds.
pub const BACKUP_DUE: &str = "backup-due";

/// The shared register with the ID of the cluster whose backup was last restored into this one.
pub const RESTORED_FROM: &str = "restored-from";

/// The maximum number of steps for a `DYN.SCAN` call that finds no key.
const STEPS_MAX: usize = 16;

/// The longest wait of `DYN.STABLE`.
const STABLE_MS_MAX: i64 = 3_600_000;

/// The cursor of `DYN.SCAN` for a position.
pub fn cursor_at(position: &Position) -> String {
    STANDARD.encode(position.as_bytes())
}

/// Identifies the contents of a database. It changes when the database is flushed or swapped.
fn generation(server: &Server, snapshot: Option<&Snapshot>, stored: u8) -> String {
    let coordinator = &server.coordinator;
    format!("{:x}-{stored}-{:x}", coordinator.view().cluster_id, flush_digest(coordinator.replica(), snapshot, stored))
}

/// The seconds since the last complete backup began.
pub fn last_backup_age_s(server: &Server) -> Option<u64> {
    let started_ms: u64 = server.coordinator.registers.get().get(LAST_BACKUP)?.parse().ok()?;
    Some(server.coordinator.now_ms().saturating_sub(started_ms) / 1000)
}

/// The seconds by which a continuous backup is late; 0 if it is not, or if there is none.
pub fn backup_overdue_s(server: &Server) -> u64 {
    let due_ms: Option<u64> = server.coordinator.registers.get().get(BACKUP_DUE).and_then(|text| text.parse().ok());
    due_ms.map_or(0, |due_ms| server.coordinator.now_ms().saturating_sub(due_ms) / 1000)
}

fn digest_reply(digest: Digest) -> Reply {
    Reply::Bulk(Bytes::copy_from_slice(&digest.0.to_le_bytes()))
}

/// `DYN.SCAN cursor [SLOTS first last] [COUNT count]`: the next cursor, the [`generation`], and keys with their digests.
pub fn scan(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    let from = match STANDARD.decode(&arguments[1]) {
        _ if arguments[1] == "0" => Position::token(0),
        Ok(bytes) if bytes.len() >= size_of::<u64>() => Position::before(bytes.into()),
        _ => return Err(Reply::error("ERR invalid cursor")),
    };
    let (mut slots, mut count, mut options) = (cover(context), 1000, &arguments[2..]);
    loop {
        options = match options {
            [] => break,
            [name, first, last, rest @ ..] if is(name, "SLOTS") => {
                let (first, last) = (integer(first)?, integer(last)?);
                if first < 0 || first > last || last >= SLOTS.into() {
                    return Err(Reply::error("ERR Invalid or out of range slot"));
                }
                slots = SlotRanges::of([Slots { first: first as u16, last: last as u16 }]);
                rest
            }
            [name, number, rest @ ..] if is(name, "COUNT") => {
                count = usize::try_from(integer(number)?).ok().filter(|count| *count > 0).ok_or_else(syntax_error)?;
                rest
            }
            _ => return Err(syntax_error()),
        };
    }
    let (server, snapshot) = (context.server.clone(), context.session.caller.snapshot());
    let stored = context.session.backup_databases().stored(context.session.scope.database);
    let mut scan = Scan::new(&server.coordinator, stored, Some(MAJORITY_OF_HOMES), slots, 0)
        .starting_at(from)
        .in_snapshot(snapshot.clone());
    Ok(Step::try_wait(async move {
        let mut keys = Vec::new();
        for _ in 0..STEPS_MAX {
            keys = scan.list(count).await.map_err(failure::reply_to_read)?.keys;
            if !keys.is_empty() || scan.is_over() {
                break;
            }
        }
        let listed = keys.into_iter().flat_map(|(key, found)| {
            let digest = if let Found::Live(digest) = found { digest_reply(digest) } else { Reply::Null };
            [Reply::Bulk(Bytes::copy_from_slice(key.user_key())), digest]
        });
        let cursor = scan.position().map_or_else(|| "0".to_owned(), cursor_at);
        Ok(Reply::Array(vec![
            Reply::text(cursor),
            Reply::text(generation(&server, snapshot.as_deref(), stored)),
            Reply::Array(listed.collect()),
        ]))
    }))
}

/// `DYN.DUMP key [SMALL | CURSOR cursor]`: the key's digest and its [`Record`], from one read; or nil.
pub fn dump(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    let target = Target::for_backup(context, &arguments[1])?;
    match &arguments[2..] {
        [] => Ok(dump_whole(target, OperationKind::Get, false)),
        [option] if is(option, "SMALL") => {
            let read = large_record::read_if_small(&context.server.coordinator, &context.session.caller, target.key());
            Ok(dump_whole(target, read, true))
        }
        [option, cursor] if is(option, "CURSOR") => dump_piece(context, target.key(), integer(cursor)?),
        _ => Err(syntax_error()),
    }
}

fn dump_whole(target: Target, read: OperationKind, only_if_small: bool) -> Step {
    let (key, allowance) = (target.key().clone(), target.allowance.clone());
    let reply = move |outcomes: Outcomes, now_ms| {
        if let [Outcome::Edited(_)] = outcomes[..] {
            return Ok(Reply::Status("LARGE".to_owned()));
        }
        let object = got_one(outcomes)?;
        let bytes = object.encoded_bytes();
        let mut claim = allowance.claim(bytes)?;
        let Some(record) = Record::of(Bytes::copy_from_slice(key.user_key()), &object, now_ms) else {
            return Ok(Reply::Null);
        };
        if only_if_small && large_record::expands_too_much(&record) {
            return Ok(Reply::Status("LARGE".to_owned()));
        }
        claim.join(allowance.claim(module::expanded_bytes(&record.held).saturating_sub(bytes))?);
        let mut encoded = Vec::with_capacity(bytes + record.key.len());
        record.encode(&mut encoded);
        Ok(Reply::Array(vec![digest_reply(object.digest(&key)), Reply::Bulk(claim.cover(encoded.into()))]))
    };
    let then = Then::try_with(move |outcomes, now_ms| reply(outcomes, now_ms).map(done));
    Step::Ask([target.operation(read)].into(), then)
}

/// Returns the digest, the next bytes of the record, and the next cursor, which is 0 at the end.
fn dump_piece(context: &mut CommandContext, key: &StorageKey, cursor: i64) -> Result<Step, Reply> {
    if cursor == 0 {
        context.session.dump = Some(Dump { key: key.clone(), cursor, pieces: Default::default() });
    }
    let dump = context.session.dump.as_mut().filter(|dump| dump.key == *key && dump.cursor == cursor);
    let dump = dump.ok_or_else(|| Reply::error("ERR invalid cursor"))?;
    dump.cursor += 1;
    let caller = context.session.caller.clone();
    caller.snapshot().inspect(|snapshot| snapshot.note_use());
    let (pieces, coordinator, key) = (dump.pieces.clone(), context.server.coordinator.clone(), key.clone());
    Ok(Step::Wait(Box::pin(async move {
        if let Some(slots) = coordinator.replica().lost_slots(&key) {
            return failure::reply_to_read(Failure::DataLost { slots });
        }
        // The read starts only now, so that it sees the connection's earlier writes.
        match pieces.lock().await.get_or_insert_with(|| large_record::start(&coordinator, &caller, &key)).recv().await {
            None => Reply::error(format!("TRYAGAIN {}; start again from cursor 0", large_record::INTERRUPTED)),
            Some(piece) if piece.bytes.is_empty() && cursor == 0 => Reply::Null,
            Some(RecordPiece { digest, bytes, is_last, .. }) => Reply::Array(vec![
                digest_reply(digest),
                Reply::Bulk(bytes),
                Reply::Integer(if is_last { 0 } else { cursor + 1 }),
            ]),
        }
    })))
}

/// `DYN.STABLE timeout-ms`: waits until every earlier write is on the disks of all its home nodes.
pub fn stable(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    let limit = match integer(&arguments[1])? {
        ms @ 1..=STABLE_MS_MAX => Duration::from_millis(ms.unsigned_abs()),
        _ => return Err(Reply::error(format!("ERR the timeout must be from 1 to {STABLE_MS_MAX} milliseconds"))),
    };
    let coordinator = context.server.coordinator.clone();
    Ok(Step::Wait(Box::pin(async move {
        match coordinator.wait_until_stable(limit).await {
            Ok(()) => Reply::Ok,
            Err(why) => {
                Reply::error(format!("TRYAGAIN some writes may not be on all their home nodes yet, because {why}"))
            }
        }
    })))
}

/// `DYN.BACKEDUP age-ms [EVERY interval-ms] | STOP`: records that a backup which began this long ago is complete, and when
/// the next one is due. `STOP` records that none is due.
pub fn backed_up(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    let milliseconds = |argument| integer(argument).map(|ms| ms.max(0).unsigned_abs());
    let started_ms = |age| milliseconds(age).map(|age_ms| context.now_ms.saturating_sub(age_ms));
    let times = match &arguments[1..] {
        [word] if is(word, "STOP") => vec![(BACKUP_DUE, None)],
        [age] => vec![(LAST_BACKUP, Some(started_ms(age)?))],
        [age, word, interval] if is(word, "EVERY") => {
            let started_ms = started_ms(age)?;
            vec![(LAST_BACKUP, Some(started_ms)), (BACKUP_DUE, Some(started_ms + milliseconds(interval)?))]
        }
        _ => return Err(syntax_error()),
    };
    let values = times.into_iter().map(|(name, ms)| (name, ms.map(|ms| ms.to_string())));
    Ok(set_registers(context, values.collect(), "record of the backup"))
}

/// The ID of the cluster whose backup was last restored into this one, or an empty string.
pub fn origin(server: &Server) -> String {
    server.coordinator.registers.get().get(RESTORED_FROM).unwrap_or_default().to_owned()
}

/// `DYN.RESTOREDFROM cluster-id`: records that a whole backup of that cluster has been restored into this one.
pub fn restored_from(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    match str::from_utf8(&arguments[1]).ok().and_then(|id| u64::from_str_radix(id, 16).ok()) {
        Some(id) => set_register(context, RESTORED_FROM, format!("{id:016x}"), "record of the restore"),
        None => done(Reply::error("ERR a cluster ID consists of up to 16 hexadecimal digits")),
    }
}

pub(super) fn set_register(context: &CommandContext, name: &'static str, value: String, noun: &'static str) -> Step {
    set_registers(context, vec![(name, Some(value))], noun)
}

fn set_registers(context: &CommandContext, values: Vec<(&'static str, Option<String>)>, noun: &'static str) -> Step {
    let (coordinator, now_ms) = (context.server.coordinator.clone(), context.now_ms);
    let by = coordinator.view().own().tag;
    Step::Wait(Box::pin(async move {
        let changed = coordinator.registers.change(|registers| {
            for (name, value) in values {
                registers.set(name, value, now_ms, by);
            }
        });
        failure::of_all_nodes(changed.await, noun, "recorded")
    }))
}

/// `DYN.SNAPSHOT CREATE [PARTIAL] | USE id [PARTIAL] | RELEASE id`
pub fn snapshot(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    let (coordinator, caller) = (context.server.coordinator.clone(), context.session.caller.clone());
    let id = arguments.get(2).and_then(|id| SnapshotId::from_str_radix(str::from_utf8(id).ok()?, 16).ok());
    let (arguments, coverage) = match &arguments[1..] {
        [rest @ .., last] if is(last, "PARTIAL") => (rest, Coverage::Partial),
        all => (all, Coverage::Full),
    };
    match (arguments, id) {
        ([action], _) if is(action, "CREATE") => Step::Wait(Box::pin(async move {
            match coordinator.snapshots.create(coverage).await {
                Ok(snapshot) => {
                    caller.set_snapshot(Some(snapshot.clone()));
                    Reply::text(format!("{:016x}", snapshot.id))
                }
                Err(obstacle) => {
                    let prefix = if obstacle.is_lasting() { "NOSNAPSHOT" } else { "TRYAGAIN" };
                    Reply::error(format!("{prefix} no snapshot was taken, because {obstacle}"))
                }
            }
        })),
        ([action, _], Some(id)) if is(action, "USE") => Step::Wait(Box::pin(async move {
            let Some(snapshot) = coordinator.snapshots.open(id, coverage).await else {
                return Reply::error(format!("NOSNAPSHOT the snapshot is gone, because {}", Obstacle::Gone));
            };
            caller.set_snapshot(Some(snapshot));
            Reply::Ok
        })),
        ([action, _], Some(id)) if is(action, "RELEASE") => Step::Wait(Box::pin(async move {
            caller.set_snapshot(caller.snapshot().filter(|snapshot| snapshot.id != id));
            coordinator.snapshots.release(id).await;
            Reply::Ok
        })),
        _ => done(syntax_error()),
    }
}
