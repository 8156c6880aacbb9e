//! The commands on which [backups](crate::cli) are built: `DYN.SCAN`, `DYN.DUMP`, `DYN.STABLE` and `DYN.BACKEDUP`.
//!
//! # Contract
//! `DYN.SCAN` and `DYN.DUMP` read a majority of the home nodes, whatever the policy says. Fallback nodes never count,
//! because they would report a key as absent while its home nodes are down.

use crate::command::arguments::target::{Target, or_reply};
use crate::command::arguments::{integer, is, syntax_error};
use crate::command::generic::scan::cover;
use crate::command::rdb::record::Record;
use crate::command::step::Step;
use crate::command::{CommandContext, Server, done, failure};
use crate::coordinator::scan::Scan;
use crate::domain::key::{SLOTS, Slots};
use crate::domain::object::digest::Digest;
use crate::dynamo::message::operation::MAJORITY_OF_HOMES;
use crate::dynamo::scan::Position;
use crate::dynamo::scan::merge::Found;
use crate::dynamo::scan::slot_ranges::SlotRanges;
use crate::resp::reply::Reply;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use std::time::Duration;

/// The shared register with the start of the last complete backup, in Unix milliseconds.
const LAST_BACKUP: &str = "last-backup";

/// One `DYN.SCAN` that finds no key ends after this many steps.
const STEPS_MAX: usize = 16;

/// The longest wait of `DYN.STABLE`.
const STABLE_MS_MAX: i64 = 3_600_000;

/// The cursor of `DYN.SCAN` for a position.
pub fn cursor_at(position: &Position) -> String {
    STANDARD.encode(position.as_bytes())
}

/// Identifies the contents of a database. It changes when the database is flushed or swapped.
pub fn generation(server: &Server, stored: u8) -> String {
    let coordinator = &server.coordinator;
    format!("{:x}-{stored}-{:x}", coordinator.view().cluster_id, coordinator.replica().flush_digest(stored))
}

/// The seconds since the last complete backup began.
pub fn last_backup_age_s(server: &Server) -> Option<u64> {
    let started_ms: u64 = server.coordinator.registers.get().get(LAST_BACKUP)?.parse().ok()?;
    Some(server.coordinator.now_ms().saturating_sub(started_ms) / 1000)
}

fn digest_reply(digest: Digest) -> Reply {
    Reply::Bulk(Bytes::copy_from_slice(&digest.0.to_le_bytes()))
}

/// `DYN.SCAN cursor [SLOTS first last] [COUNT count]`: the next cursor, the [`generation`], and keys with their digests.
pub fn scan(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    or_reply(scan_from(context, arguments))
}

fn scan_from(context: &CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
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
    let (server, stored) = (context.server.clone(), context.session.stored());
    let mut scan = Scan::new(&server.coordinator, stored, Some(MAJORITY_OF_HOMES), slots, 0).starting_at(from);
    Ok(Step::Wait(Box::pin(async move {
        let mut keys = Vec::new();
        for _ in 0..STEPS_MAX {
            match scan.list(count).await {
                Ok(merged) => keys = merged.keys,
                Err(failed) => return failure::reply_to_read(failed),
            }
            if !keys.is_empty() || scan.is_over() {
                break;
            }
        }
        let listed = keys.into_iter().flat_map(|(key, found)| {
            let digest = if let Found::Live(digest) = found { digest_reply(digest) } else { Reply::Null };
            [Reply::Bulk(Bytes::copy_from_slice(key.user_key())), digest]
        });
        let cursor = scan.position().map_or_else(|| "0".to_owned(), cursor_at);
        Reply::Array(vec![
            Reply::text(cursor),
            Reply::text(generation(&server, stored)),
            Reply::Array(listed.collect()),
        ])
    })))
}

/// `DYN.DUMP key`: the key's digest and its [`Record`], from one read; or nil.
pub fn dump(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    or_reply(Target::named(context, &arguments[1]).map(|mut target| {
        target.r = Some(MAJORITY_OF_HOMES);
        let (name, key, allowance) = (arguments[1].clone(), target.key().clone(), target.allowance.clone());
        target.get(move |object, now_ms| {
            let bytes = object.encoded_bytes();
            let claim = allowance.claim(bytes)?;
            let Some(record) = Record::of(name, &object, now_ms) else { return Ok(done(Reply::Null)) };
            let mut encoded = Vec::with_capacity(bytes + record.key.len());
            record.encode(&mut encoded);
            Ok(done(Reply::Array(vec![digest_reply(object.digest(&key)), Reply::Bulk(claim.cover(encoded.into()))])))
        })
    }))
}

/// `DYN.STABLE timeout-ms`: waits until every earlier write is on the disks of all its home nodes.
pub fn stable(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    let limit = match integer(&arguments[1]) {
        Ok(ms @ 1..=STABLE_MS_MAX) => Duration::from_millis(ms.unsigned_abs()),
        Ok(_) => return done(Reply::error(format!("ERR the timeout must be from 1 to {STABLE_MS_MAX} milliseconds"))),
        Err(reply) => return done(reply),
    };
    let coordinator = context.server.coordinator.clone();
    Step::Wait(Box::pin(async move {
        match coordinator.wait_until_stable(limit).await {
            Ok(()) => Reply::Ok,
            Err(why) => {
                Reply::error(format!("TRYAGAIN some writes may not be on all their home nodes yet, because {why}"))
            }
        }
    }))
}

/// `DYN.BACKEDUP age-ms`: records that a backup which began this long ago is complete.
pub fn backed_up(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    let (coordinator, now_ms) = (context.server.coordinator.clone(), context.now_ms);
    or_reply(integer(&arguments[1]).map(|age_ms| {
        let (started_ms, by) = (now_ms.saturating_sub(age_ms.max(0).unsigned_abs()), coordinator.view().own().tag);
        Step::Wait(Box::pin(async move {
            let changed = coordinator
                .registers
                .change(|registers| registers.set(LAST_BACKUP, Some(started_ms.to_string()), now_ms, by));
            failure::of_all_nodes(changed.await, "record of the backup", "recorded")
        }))
    }))
}
