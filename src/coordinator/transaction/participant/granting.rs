//! Grants a group's locks at a home node.

use super::notes::{Note, note_key};
use super::{Participant, QUEUE_WAIT, tokens};
use crate::coordinator::transaction::calls::{Respond, spawn_work};
use crate::coordinator::transaction::footprint::LOCK_BYTES;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::StorageKey;
use crate::dynamo::message::change::Ballot;
use crate::dynamo::message::transaction::{Conditional, Decision, GroupHeader, Response, encode};
use std::sync::Arc;
use tokio::time::{Instant, sleep, timeout};

/// A key that expired less than this long ago may still be live by the clock of the executor.
const CLOCK_SKEW_MS: u64 = 1000;

/// What a node does once it has granted a lock.
pub(super) enum Purpose {
    /// It describes its copies, and adds the small ones at these positions.
    Report(Vec<u32>),
    /// It accepts this proposal if the conditions are met.
    Accept(Box<Conditional>),
}

impl Participant {
    /// Grants a lock.
    pub(super) fn lock(
        self: &Arc<Self>,
        group: GroupHeader,
        keys: Vec<StorageKey>,
        may_wait: bool,
        purpose: Purpose,
        respond: Respond,
    ) {
        // The request joins the lock queues before this returns, because the next frame may release the group.
        let locks = {
            let tokens = tokens(&keys);
            let mut state = self.state.lock();
            let is_late = tokens.is_wide() && state.released.contains(&group.id);
            if is_late || state.votes.ended(group.id, self.replica.gc_watermark()).is_some() {
                return respond(Response::Refused);
            }
            if state.bars.contains(group.id) {
                drop(state);
                // The executor repeats a queued request at once.
                return spawn_work(async move {
                    sleep(QUEUE_WAIT).await;
                    respond(Response::Queued)
                });
            }
            let entry = self.open_group(&mut state, &group);
            if entry.is_unlocked {
                return respond(Response::Refused);
            }
            entry.heard = Instant::now();
            entry.waits_for_any |= may_wait;
            let locks = entry.locks.request(&self.locks, &tokens);
            if !may_wait && locks.iter().any(|lock| lock.is_queued()) && state.could_deadlock(Some(group.id), &tokens) {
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
            if participant.is_unsure() && matches!(purpose, Purpose::Accept(_)) {
                return respond(Response::Declined);
            }
            if participant.is_unsure()
                && let Err(response) = Box::pin(participant.compare_with_homes(group.id, &keys)).await
            {
                return respond(response);
            }
            if participant.locks.drafts.would_hide(keys.iter().map(StorageKey::token), group.id.timestamp) {
                return respond(Response::Refused);
            }
            let response = match &purpose {
                Purpose::Report(fetched) => {
                    let after_ms = participant.replica.clock.now_ms().saturating_sub(CLOCK_SKEW_MS);
                    let (copies, deadline) = participant.inspect_with_deadline(&keys, after_ms).await;
                    // A transaction's clock is frozen, so it may still extend a key or a field after its deadline. No
                    // read may see it as expired in the meantime.
                    if let Some(at_ms) = deadline {
                        locks.iter().for_each(|lock| lock.fence(at_ms));
                    }
                    participant.with_small_copies(copies, &keys, fetched)
                }
                Purpose::Accept(proposal) if participant.meets(proposal, &keys).await => Response::Done,
                Purpose::Accept(_) => return respond(Response::Declined),
            };
            let keys: Arc<[StorageKey]> = keys.into();
            let note = encode(&Note::Lock(group.clone(), keys.clone()));
            let memory = participant.charge_group(group.id, note.len() + keys.len() * LOCK_BYTES / 2);
            let mut state = participant.state.lock();
            let Some(entry) = state.groups.get_mut(&group.id).filter(|entry| !entry.has_ended && !entry.is_unlocked)
            else {
                return respond(Response::Refused);
            };
            entry.notes += 1;
            entry.keys.push(keys);
            entry.memory.extend(memory);
            let (key, sync) = (note_key(group.id, entry.notes), group.needs_fsync);
            let Purpose::Accept(proposal) = purpose else { return participant.log(key, note, sync, response, respond) };
            // The vote follows in the same log.
            participant.log(key, note, sync, response, Box::new(drop));
            drop(state);
            let decision = Some(Decision::Commit(proposal.writes));
            participant.vote(group, Ballot::default(), decision, (true, &proposal.records), respond);
        });
    }

    /// Whether this node's locked copies equal the executor's, and no read can have seen any of them expire since.
    async fn meets(&self, proposal: &Conditional, keys: &[StorageKey]) -> bool {
        let (copies, deadline) = self.inspect_with_deadline(keys, proposal.locked_ms).await;
        let digests = copies.summaries.iter().map(|copy| copy.as_ref().map(|copy| copy.digest));
        copies.is_writable
            && deadline.is_none_or(|at_ms| at_ms > self.replica.clock.now_ms())
            && (digests.eq(proposal.bases.iter().map(|(_, base)| Some(*base)))
                || is_broken(Mutation::ProposalBaseUnchecked))
    }

    /// Whether one of these keys or their fields has expired after the given Unix millisecond.
    pub async fn has_expired_since(&self, keys: &[StorageKey], since_ms: u64) -> bool {
        self.inspect_with_deadline(keys, since_ms).await.1.is_some_and(|at_ms| at_ms <= self.replica.clock.now_ms())
    }
}
