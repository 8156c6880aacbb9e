//! Grants a group's locks at a home node.

use super::notes::note_key;
use super::{Participant, QUEUE_WAIT};
use crate::coordinator::transaction::calls::{Respond, spawn_work};
use crate::coordinator::transaction::footprint::LOCK_BYTES;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::StorageKey;
use crate::dynamo::message::transaction::{GroupHeader, Response, encode};
use crate::dynamo::transaction::voter::granting::{LockRequest, NotQueued};
use crate::dynamo::transaction::voter::notes::Note;
use std::sync::Arc;
use tokio::time::{Instant, sleep, timeout};

/// A key that expired less than this long ago may still be live by the clock of the executor.
const CLOCK_SKEW_MS: u64 = 1000;

/// What a node does once it has granted a lock.
pub(super) enum Purpose {
    /// It describes its copies, and adds the small ones at the `fetched` positions. With `compares`, it first
    /// catches up with the other home nodes.
    Report { fetched: Vec<u32>, compares: bool },
    /// It describes its copies without an fsync. The group asks for the lock again before it relies on it.
    Reserve,
}

impl Participant {
    pub(super) fn lock(
        self: &Arc<Self>,
        group: GroupHeader,
        keys: Vec<StorageKey>,
        may_wait: bool,
        purpose: Purpose,
        respond: Respond,
    ) {
        // The executor has to know that only this group is refused, and that the next one can succeed.
        let too_late = Response::Declined;
        // The request joins the lock queues before this returns, because the next frame may release the group.
        let tokens = self.tokens(&group, &keys);
        let locks = {
            let mut state = self.state.lock();
            let request = LockRequest { header: &group, may_wait, is_large: tokens.is_wide() };
            let held = match state.enqueue(request, self.replica.gc_watermark(), self.hold()) {
                Ok(held) => held,
                Err(NotQueued::Ended) => return respond(too_late),
                Err(NotQueued::Barred) => {
                    drop(state);
                    // The executor repeats a queued request at once.
                    return spawn_work(async move {
                        sleep(QUEUE_WAIT).await;
                        respond(Response::Queued)
                    });
                }
            };
            held.heard = Instant::now();
            let locks = held.locks.request(&self.locks, &tokens);
            if !may_wait
                && locks.iter().any(|lock| lock.is_queued())
                && state.could_deadlock(Some(group.id), |other| other.locks.overlaps(&tokens))
            {
                return respond(Response::Queued);
            }
            locks
        };
        let participant = self.clone();
        spawn_work(async move {
            let granted = async {
                for lock in &locks {
                    lock.granted().await;
                }
            };
            if timeout(QUEUE_WAIT, granted).await.is_err() {
                return respond(Response::Queued);
            }
            let drafts = &participant.locks.drafts;
            debug_assert!(
                !tokens.iter().any(|token| drafts.is_open(*token))
                    || [Mutation::LockIgnoresDraft, Mutation::PlainWriteIgnoresLock].into_iter().any(is_broken),
                "a node with an open draft grants no lock"
            );
            let has_lost_vote = drafts.lost_votes() > 0 && keys.iter().any(|key| !drafts.lost_votes_on(key).is_empty());
            let compared = match purpose {
                Purpose::Report { compares, .. } if compares || has_lost_vote => {
                    Box::pin(participant.compare_locked(&group, &keys)).await
                }
                _ => Ok(()),
            };
            if let Err(response) = compared {
                return respond(response);
            }
            let response = match &purpose {
                Purpose::Report { fetched, .. } => {
                    let after_ms = participant.replica.clock.now_ms().saturating_sub(CLOCK_SKEW_MS);
                    let (copies, deadline) = participant.inspect_with_deadline(&keys, after_ms).await;
                    // A transaction's clock is frozen, so it may still extend a key or a field after its deadline. No
                    // read may see it as expired in the meantime.
                    if let Some(at_ms) = deadline {
                        locks.iter().for_each(|lock| lock.fence(at_ms));
                    }
                    participant.with_small_copies(copies, &keys, fetched)
                }
                Purpose::Reserve => Response::Copies(participant.inspect(&keys).await),
            };
            let keys: Arc<[StorageKey]> = keys.into();
            let note = encode(&Note::Lock(group.clone(), keys.clone()));
            let memory = participant.charge_group(group.id, note.len() + keys.len() * LOCK_BYTES / 2);
            let mut state = participant.state.lock();
            let Some((number, held)) = state.grant(group.id) else { return respond(too_late) };
            held.keys.push(keys);
            held.memory.extend(memory);
            let (key, sync) = (note_key(group.id, number), group.needs_fsync && !matches!(purpose, Purpose::Reserve));
            participant.log(key, note, sync, response, respond);
        });
    }
}
