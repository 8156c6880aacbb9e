//! Chunked writes of a very large collection: the first chunk replaces the key's value, and the others are added to it.
//!
//! Writing a million members in one step would block each home node for seconds, and take ten times their size in
//! memory.
//!
//! # Contract
//! - The key is locked until the last chunk is written. The result equals that of a single write, except for the order
//!   of members in an unordered collection.
//! - Conditions apply to the first chunk.
//! - The chunks go to a transaction's draft, which commits all of them or none. Only if the command runs
//!   unisolated can a failure leave some of them, and it then returns [`Failure::InPart`].
//! - A chunk with an unknown outcome is not retried, because it could take effect after the command, and after a later
//!   removal of its members.

use crate::coordinator::request::waits::Times;
use crate::coordinator::{Caller, Coordinator};
use crate::domain::causality::Context;
use crate::domain::collection::{Change, Collection, FieldDeadlines, Held, Kind, Member, Write};
use crate::dynamo::message::operation::{Edit, Failure, NewExpiry, Operation, OperationKind, Outcome, Work};
use crate::replica::write::edit::{COLLECTION_BYTES_MAX, COLLECTION_MEMBERS_MAX};
use std::sync::Arc;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

/// The maximum number of members stored in one write. Such a write blocks a home node for about 100 ms.
pub const WHOLE_MEMBERS_MAX: usize = 65_536;

/// The number of members in each chunk of a larger collection.
const CHUNK_MEMBERS: usize = 4096;

/// The maximum number of attempts for a chunk that races with other changes to its key.
const ATTEMPTS_MAX: usize = 16;

/// The members that remain to be written after the first chunk.
struct Rest {
    kind: Kind,
    members: std::vec::IntoIter<Member>,
    deadlines: FieldDeadlines,
    chunk_members: usize,
    /// The key's expiry. It is set again after the last chunk, because if the key expires during the write, the next
    /// chunk creates a collection without an expiry.
    expiry: Option<u64>,
}

/// Whether an operation must be split into chunks. An operation that exceeds the size limits of a collection is not
/// split, so that it is refused as a whole.
pub fn needs_chunks(operation: &Operation) -> bool {
    let OperationKind::Edit(edit) = &operation.kind else { return false };
    let Edit { work: Work::Write { writes, .. }, is_atomic: false, .. } = &**edit else { return false };
    let [write @ Write::Replace(Held::Collection(Collection { members, .. }))] = &writes[..] else { return false };
    (WHOLE_MEMBERS_MAX + 1..=COLLECTION_MEMBERS_MAX).contains(&members.len()) && write.bytes() <= COLLECTION_BYTES_MAX
}

/// Leaves the first chunk in an operation that [needs chunks](needs_chunks), and returns the rest, which yields chunks
/// of the given size.
fn cut(operation: &mut Operation, chunk_members: usize) -> Option<Rest> {
    if !needs_chunks(operation) {
        return None;
    }
    let OperationKind::Edit(edit) = &mut operation.kind else { return None };
    let Work::Write { writes, expiry, .. } = &mut edit.work else { return None };
    let [Write::Replace(Held::Collection(Collection { kind, members, deadlines }))] = &mut writes[..] else {
        return None;
    };
    let mut first = Vec::new();
    if *kind != Kind::List {
        // Sorts the members in page order, so that each page is written once. A stream is already in that order.
        if !kind.is_ordered() {
            members.sort_by_cached_key(|member| xxh3_64(&member.name));
        }
        // Siblings of one name would replace each other in a later chunk.
        let has_sibling = |same: &[Member]| std::iter::repeat_n(same.len() > 1, same.len());
        let mut has_sibling =
            members.chunk_by(|one, next| one.name == next.name).flat_map(has_sibling).collect::<Vec<_>>().into_iter();
        first.extend(
            members.extract_if(.., |_| has_sibling.next() == Some(true)).take(WHOLE_MEMBERS_MAX - CHUNK_MEMBERS),
        );
    }
    let mut rest = std::mem::take(members).into_iter();
    first.extend(rest.by_ref().take(CHUNK_MEMBERS));
    let of_first =
        first.iter().filter_map(|member| deadlines.get(&member.name).map(|at| (member.name.clone(), at))).collect();
    let deadlines = std::mem::replace(deadlines, of_first);
    *members = first;
    Some(Rest { kind: *kind, members: rest, deadlines, chunk_members, expiry: *expiry })
}

impl Iterator for Rest {
    type Item = Work;

    fn next(&mut self) -> Option<Work> {
        let kind = self.kind;
        let change = |member: Member| {
            let deadline = self.deadlines.get(&member.name);
            if kind == Kind::List { Change::PushTail(member.value) } else { Change::put(member, deadline) }
        };
        let changes: Vec<Change> = self.members.by_ref().take(self.chunk_members).map(change).collect();
        match changes.is_empty() {
            true => self.expiry.take().map(|at| Work::Expire(NewExpiry::At(at))),
            false => Some(Work::Write { writes: vec![Write::Change(kind, changes)], expiry: None, if_absent: false }),
        }
    }
}

/// Runs a batch in which an operation [needs chunks](needs_chunks).
pub async fn run(
    coordinator: &Arc<Coordinator>,
    mut operations: Vec<Operation>,
    caller: Caller<'_>,
) -> (Vec<Outcome>, Times) {
    if caller.transaction().is_none() {
        match coordinator.run_isolated(operations, caller).await {
            Ok(ran) => return ran,
            Err(all) => operations = all,
        }
    } else if let Err(failure) = coordinator.lock_keys(&operations, caller).await {
        return (vec![Outcome::Failed(failure); operations.len()], Times::at(Instant::now()));
    }
    write_chunks(coordinator, operations, caller).await
}

async fn write_chunks(
    coordinator: &Arc<Coordinator>,
    mut operations: Vec<Operation>,
    caller: Caller<'_>,
) -> (Vec<Outcome>, Times) {
    let (count, now) = (operations.len(), Instant::now());
    // Large chunks suit a draft: an edit holds no mutex of the store, but copies each leaf that it touches, which
    // in an index of scores or deadlines can be every leaf.
    let chunk_members = if caller.transaction().is_some() { WHOLE_MEMBERS_MAX } else { CHUNK_MEMBERS };
    let cutting = coordinator.replica.large_work.run(0, move || {
        let with_target =
            |operation: &mut Operation| cut(operation, chunk_members).map(|rest| (rest, operation.clone()));
        let rests: Vec<_> = operations.iter_mut().map(with_target).collect();
        (operations, rests)
    });
    let Ok((operations, rests)) = cutting.await else {
        return (vec![Outcome::Failed(Failure::NoMemory); count], Times::at(now));
    };
    let (mut outcomes, times) = coordinator.run_part(operations, caller).await;
    for (outcome, rest) in outcomes.iter_mut().zip(rests) {
        let Some((rest, first)) = rest else { continue };
        let stored = match outcome {
            Outcome::Edited(edited) => {
                add_rest(coordinator, first, rest, caller).await.map(|context| edited.context.join(&context))
            }
            Outcome::Failed(doubt @ (Failure::WriteUnsure { .. } | Failure::ForwardLost)) => Err(doubt.clone()),
            _ => continue,
        };
        if let Err(failure) = stored {
            *outcome = Outcome::Failed(match caller.transaction() {
                Some(open) => {
                    // The earlier chunks must not commit.
                    open.fail(failure.clone());
                    failure
                }
                None => Failure::InPart(Box::new(failure)),
            });
        }
    }
    (outcomes, Times { begun: now, ended: Instant::now(), ..times })
}

/// Writes the remaining chunks, and returns the context of the last write.
async fn add_rest(
    coordinator: &Arc<Coordinator>,
    first: Operation,
    rest: Rest,
    caller: Caller<'_>,
) -> Result<Context, Failure> {
    let (Operation { key, r, w, .. }, mut context) = (first, Context::new());
    for work in rest {
        let (chunk, mut attempts) =
            (Operation { key: key.clone(), kind: Edit::kind(work), r, w, local: Default::default() }, 1..ATTEMPTS_MAX);
        context = loop {
            match coordinator.run_part(vec![chunk.clone()], caller).await.0.pop() {
                Some(Outcome::Edited(edited)) => break edited.context,
                Some(Outcome::Failed(failure)) => return Err(failure),
                _ if attempts.next().is_some() => {}
                _ => return Err(Failure::RacedOut),
            }
        };
    }
    Ok(context)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::key::StorageKey;

    fn member(name: usize, value: &'static str) -> Member {
        Member { name: name.to_string().into(), value: value.into() }
    }

    fn storing(kind: Kind, members: Vec<Member>, expiry: Option<u64>) -> Operation {
        let writes = vec![Write::Replace(Held::Collection(Collection::new(kind, members)))];
        let kind = Edit::kind(Work::Write { writes, expiry, if_absent: true });
        Operation::new(StorageKey::new(0, b"key").unwrap(), kind)
    }

    #[test]
    fn chunks_contain_each_member_once_with_siblings_first_and_the_expiry_last() {
        let mut members: Vec<Member> = (0..WHOLE_MEMBERS_MAX).map(|name| member(name, "older")).collect();
        assert!(cut(&mut storing(Kind::Hash, members.clone(), None), CHUNK_MEMBERS).is_none());
        members.extend((0..50).map(|name| member(name, "newer")));
        let mut operation = storing(Kind::Hash, members.clone(), Some(7));
        let mut rest: Vec<Work> = cut(&mut operation, CHUNK_MEMBERS).unwrap().collect();
        assert!(matches!(rest.pop(), Some(Work::Expire(NewExpiry::At(7)))));

        let OperationKind::Edit(first) = operation.kind else { panic!() };
        let Work::Write { writes, expiry: Some(7), if_absent: true } = first.work else { panic!() };
        let [Write::Replace(Held::Collection(Collection { members: first, .. }))] = &writes[..] else { panic!() };
        assert_eq!(first.iter().filter(|member| member.value == "newer").count(), 50);
        let mut stored = first.clone();
        for chunk in rest {
            let Work::Write { writes, expiry: None, if_absent: false } = chunk else { panic!() };
            let [Write::Change(Kind::Hash, changes)] = &writes[..] else { panic!() };
            assert!(changes.len() <= CHUNK_MEMBERS);
            stored.extend(
                changes.iter().map(|change| if let Change::Put(put) = change { put.clone() } else { panic!() }),
            );
        }
        // The sort is stable, so siblings keep their order.
        for all in [&mut stored, &mut members] {
            all.sort_by(|one, other| one.name.cmp(&other.name));
        }
        assert!(stored == members);
    }
}
