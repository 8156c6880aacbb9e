//! Runs a command on the decoded draft of a small collection without copying the draft.
//!
//! Results are the same as on the general path, which copies the draft so that a failed write leaves it unchanged. Here,
//! everything that can fail happens before the first change.

use crate::domain::causality::Hlc;
use crate::domain::collection::{AccessPattern, Change, EncodedReply, Evaluation, Query, Request, Write};
use crate::domain::object::Object;
use crate::domain::object::edit::Editor;
use crate::domain::object::record::Record;
use crate::domain::object::value::Held;
use crate::dynamo::message::operation::{EditResult, Edited, Outcome};
use crate::replica::Replica;
use crate::replica::write::NotStored;
use crate::replica::write::edit::Size;
use crate::replica::write::update::unchanged;
use smallvec::SmallVec;

/// A command with more arguments takes much longer than the copy.
const ARGUMENTS_MAX: usize = 64;

fn evaluate(replica: &Replica, object: &Object<Held>, request: &Request, now_ms: u64) -> Option<Evaluation> {
    let is_suitable = matches!(request.query, Query::Command)
        && request.arguments.len() <= ARGUMENTS_MAX
        && object.siblings.iter().all(|sibling| sibling.name.is_some() || sibling.value.is_none())
        && object.live(now_ms).next().is_some()
        && replica.expired_removals(object, request, now_ms).is_empty();
    let evaluator = replica.evaluator.get().filter(|_| is_suitable)?;
    Some((evaluator.evaluate)(request, &object.select(request, now_ms), now_ms))
}

/// Answers a read of named members. Returns `None` if the read needs the general path.
pub(super) fn read(replica: &Replica, object: &Object<Held>, request: &Request, now_ms: u64) -> Option<EncodedReply> {
    (request.needs == AccessPattern::Named).then(|| evaluate(replica, object, request, now_ms))?.map(|read| read.reply)
}

/// Runs a write. Returns `None` if nothing was changed and the general path has to run it.
pub(super) fn write(
    replica: &Replica,
    Record { actor_epoch, object }: &mut Record,
    (database, request): (u8, &Request),
    now_ms: u64,
) -> Option<Result<Outcome, NotStored>> {
    let Evaluation { reply, mut writes } = evaluate(replica, object, request, now_ms)?;
    replica.make_mergeable(database, request, &mut writes);
    let (write, changes) = match &writes[..] {
        [] => return Some(Err(unchanged(vec![reply]))),
        [write @ Write::Change(_, changes)] => (write, changes),
        _ => return None,
    };
    if changes.iter().any(|change| matches!(change, Change::Insert { .. })) || !Size::of(object).has_room(write.bytes())
    {
        return None;
    }
    let highest = object.highest();
    let actor = replica.actor(*actor_epoch, now_ms, highest).ok()?;
    // Removals share one tombstone.
    let needed = changes.iter().filter(|change| !matches!(change, Change::Remove(_))).count().max(1);
    let timestamps: Option<SmallVec<[Hlc; 8]>> = (0..needed).map(|_| replica.timestamp(now_ms, highest).ok()).collect();
    let mut timestamps = timestamps?.into_iter();
    let mut editor = Editor {
        actor,
        writer: replica.tag,
        now_ms,
        timestamp: &mut |_| timestamps.next(),
        doubtful: &|_| false,
        tracks: replica.tracks_increments(database),
    };
    let edited = object.edit(write, None, &mut editor).expect("each change has a timestamp, and none needs a position");
    if !edited.is_changed {
        return Some(Err(unchanged(vec![reply])));
    }
    *actor_epoch = Some(actor.actor_epoch);
    let result = EditResult::Replies(vec![reply]);
    Some(Ok(Outcome::Edited(Box::new(Edited { result, context: object.context.clone(), entry: edited.entry }))))
}
