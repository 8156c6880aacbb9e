//! Grants a group's locks at a home node.

use super::notes::{Note, note_key};
use super::{Participant, QUEUE_WAIT, tokens};
use crate::coordinator::transaction::calls::{Respond, spawn_work};
use crate::coordinator::transaction::footprint::LOCK_BYTES;
use crate::domain::key::StorageKey;
use crate::dynamo::message::transaction::{GroupHeader, Response, encode};
use std::sync::Arc;
use tokio::time::{Instant, sleep, timeout};

/// A key that expired less than this long ago may still be live by the clock of the executor.
const CLOCK_SKEW_MS: u64 = 1000;

impl Participant {
    /// Grants a lock, and adds the small copies of the keys at the positions `fetched` to the response.
    pub(super) fn lock(
        self: &Arc<Self>,
        group: GroupHeader,
        keys: Vec<StorageKey>,
        may_wait: bool,
        fetched: Vec<u32>,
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
            if participant.is_unsure()
                && let Err(response) = Box::pin(participant.compare_with_homes(group.id, &keys)).await
            {
                return respond(response);
            }
            if participant.locks.drafts.would_hide(keys.iter().map(StorageKey::token), group.id.timestamp) {
                return respond(Response::Refused);
            }
            let after_ms = participant.replica.clock.now_ms().saturating_sub(CLOCK_SKEW_MS);
            let (copies, deadline) = participant.inspect_with_deadline(&keys, after_ms).await;
            // A transaction's clock is frozen, so it may still extend a key or a field after its deadline. No read may
            // see it as expired in the meantime.
            if let Some(at_ms) = deadline {
                locks.iter().for_each(|lock| lock.fence(at_ms));
            }
            let response = participant.with_small_copies(copies, &keys, &fetched);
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
            participant.log(key, note, sync, response, respond);
        });
    }
}
