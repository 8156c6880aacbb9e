//! `XDEL`, `XDELEX` and `XACKDEL`, and the policies for deleting an entry to which consumer groups still refer.

use super::event::Event;
use super::id::{self, Id};
use super::layout::Stream;
use crate::command::arguments::{is, syntax_error};
use crate::command::types::Call;
use crate::resp::reply::Reply;
use bytes::Bytes;

const NOT_FOUND: i64 = -1;
const DELETED: i64 = 1;
const STILL_REFERENCED: i64 = 2;

/// What happens to an entry that a group has not acknowledged.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub enum Policy {
    /// `KEEPREF`: it is deleted, and stays pending.
    #[default]
    KeepReferences,
    /// `DELREF`: it is deleted, and is no longer pending.
    DeleteReferences,
    /// `ACKED`: it is not deleted.
    OnlyAcknowledged,
}

impl Policy {
    pub fn parse(option: &[u8]) -> Option<Policy> {
        [("KEEPREF", Policy::KeepReferences), ("DELREF", Policy::DeleteReferences), ("ACKED", Policy::OnlyAcknowledged)]
            .into_iter()
            .find_map(|(name, policy)| is(option, name).then_some(policy))
    }
}

/// Applies a policy to the groups of a stream.
pub struct References {
    policy: Policy,
    /// The groups that have pending entries.
    groups: Vec<Bytes>,
    /// The policy keeps all entries after this one.
    pub last_deletable: Id,
    /// The policy keeps at most this many other entries.
    pub kept_max: usize,
}

impl References {
    /// Reads the groups, unless the policy ignores them.
    pub fn new(stream: &Stream<'_>, policy: Policy) -> References {
        let mut references = References { policy, groups: Vec::new(), last_deletable: Id::MAX, kept_max: 0 };
        if policy == Policy::KeepReferences {
            return references;
        }
        for (name, group) in stream.groups() {
            let pending = stream.all_pending_ranks(&name, None).len();
            references.groups.extend((pending > 0).then_some(name));
            if policy == Policy::OnlyAcknowledged {
                references.last_deletable = references.last_deletable.min(group.last_id);
                references.kept_max += pending;
            }
        }
        references
    }

    /// Removes the references to an entry if the policy says so, and returns whether the entry may be deleted.
    pub fn release(&self, stream: &mut Stream<'_>, id: Id) -> Result<bool, Reply> {
        for group in &self.groups {
            let Some(pending) = stream.pending(group, id) else { continue };
            if self.policy == Policy::OnlyAcknowledged {
                return Ok(false);
            }
            stream.reserve(3 * group.len() + pending.consumer.len())?;
            stream.remove_pending(group, id);
        }
        Ok(id <= self.last_deletable)
    }
}

/// Deletes an entry, and returns whether it existed.
fn delete(stream: &mut Stream<'_>, id: Id) -> bool {
    let exists = stream.entry(id).is_some();
    if exists {
        stream.remove_entry(id);
        stream.header.max_deleted_id = stream.header.max_deleted_id.max(id);
        stream.emit(Event::Delete);
    }
    exists
}

/// `XDEL key id [id ...]`
pub fn xdel(call: &Call<'_>, stream: &mut Stream<'_>) -> Result<Reply, Reply> {
    let mut deleted = 0;
    if stream.exists() {
        for id in &call.arguments[2..] {
            deleted += usize::from(delete(stream, Id::parse(id)?));
        }
    }
    Ok(Reply::number(deleted))
}

/// `XDELEX key [KEEPREF|DELREF|ACKED] IDS numids id [id ...]`
pub fn xdelex(call: &Call<'_>, stream: &mut Stream<'_>) -> Result<Reply, Reply> {
    delete_each(stream, None, &call.arguments[2..])
}

/// `XACKDEL key group [KEEPREF|DELREF|ACKED] IDS numids id [id ...]`
pub fn xackdel(call: &Call<'_>, stream: &mut Stream<'_>) -> Result<Reply, Reply> {
    delete_each(stream, Some(&call.arguments[2]), &call.arguments[3..])
}

/// Deletes the entries that `options` lists. With a group, it deletes only those that it can acknowledge there.
fn delete_each(stream: &mut Stream<'_>, group: Option<&Bytes>, options: &[Bytes]) -> Result<Reply, Reply> {
    let (policy, ids) = parse_options(options)?;
    if !stream.exists() || group.is_some_and(|group| stream.group(group).is_none()) {
        return Ok(Reply::Array(vec![Reply::Integer(NOT_FOUND); ids.len()]));
    }
    let (references, mut replies) = (References::new(stream, policy), Vec::new());
    for id in ids {
        let id = Id::parse(id)?;
        let result = if group.is_some_and(|group| !stream.remove_pending(group, id)) {
            NOT_FOUND
        } else if !references.release(stream, id)? {
            STILL_REFERENCED
        } else if delete(stream, id) || group.is_some() {
            DELETED
        } else {
            NOT_FOUND
        };
        replies.push(Reply::Integer(result));
    }
    Ok(Reply::Array(replies))
}

fn parse_options(mut rest: &[Bytes]) -> Result<(Policy, &[Bytes]), Reply> {
    let (mut policy, mut ids) = (None, None);
    while let Some(option) = rest.split_off_first() {
        if is(option, "IDS") && !rest.is_empty() {
            let too_few = "ERR The `numids` parameter must match the number of arguments";
            ids = Some(id::take_list(&mut rest, "ERR Number of IDs must be a positive integer", too_few)?);
        } else {
            policy = Some(Policy::parse(option).filter(|_| policy.is_none()).ok_or_else(syntax_error)?);
        }
    }
    Ok((policy.unwrap_or_default(), ids.ok_or_else(|| Reply::error("ERR IDS option is required"))?))
}
