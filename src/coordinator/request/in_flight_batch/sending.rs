//! The I/O of a batch in flight: commits its local writes, sends its frames and read repairs, and turns the responses into
//! events.

use super::InFlightBatch;
use crate::coordinator::previous_release;
use crate::coordinator::request::outbound::{Frame, Outbound, ReadRepair};
use crate::coordinator::request::waits::Cause;
use crate::dynamo::message::data::{Refusal, Requests, Response, looking, read_responses};
use crate::dynamo::message::data_plane::RequestKind;
use crate::dynamo::quorum::Verdict;
use crate::peer::link::CallError;
use crate::runtime::env::spawn;
use crate::storage::commit::batch::Batch;
use crate::storage::commit::store::Committed;
use crate::storage::commit::unsynced::UnsyncedReads;
use crate::storage::error::StorageError;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// When a frame was sent, how long its response took, and whether it contained reads.
struct Timing {
    sent: Instant,
    took: Duration,
    reads: bool,
}

impl InFlightBatch {
    /// Commits this node's own writes.
    pub(super) fn commit(self: &Arc<Self>, batch: Batch, sync: bool, ops: Vec<u32>) {
        let in_flight = self.clone();
        let me = self.view.me as u16;
        let epoch = self.epoch.upgrade();
        let done = move |result: Result<Committed, StorageError>| {
            let _epoch = epoch;
            let cause = Cause::Own { fsync_us: result.as_ref().map_or(0, |committed| committed.fsync_us) };
            in_flight.event(&ops, cause, |op, ctx, outbound, at| op.committed(me, &result, at, ctx, outbound));
        };
        self.coordinator.replica.submit(batch, sync, done);
    }

    /// Continues a quorum read once this node's copy is fsynced.
    fn await_own_fsync(self: &Arc<Self>, at: u32, unsynced: UnsyncedReads) {
        let (in_flight, epoch, begun) = (self.clone(), self.epoch.upgrade(), Instant::now());
        spawn(async move {
            let _epoch = epoch;
            // The operation looks at the outcome itself, because it may have started again meanwhile.
            let _ = unsynced.synced().await;
            let cause = Cause::Own { fsync_us: begun.elapsed().as_micros() as u64 };
            in_flight.event(&[at], cause, |op, ctx, outbound, at| op.own_fsync_ended(at, ctx, outbound));
        });
    }

    /// Sends the collected messages. The caller must not hold the batch's lock.
    pub(super) fn send(self: &Arc<Self>, outbound: Outbound) {
        if outbound.is_empty() {
            return;
        }
        for (node, ops) in outbound.away {
            self.forward(node, ops);
        }
        outbound.unsynced.into_iter().for_each(|(at, unsynced)| self.await_own_fsync(at, unsynced));
        let now = Instant::now();
        let _ = self.sent.set(now);
        if !outbound.drafts.is_empty() {
            self.coordinator.queue_for_drafts(self, outbound.drafts);
        }
        let left = self.deadline().saturating_duration_since(now);
        for (node, frame) in outbound.frames {
            let Frame { requests, ops, hurry, reads } = frame;
            let (in_flight, epoch) = (self.clone(), self.epoch.upgrade());
            self.unanswered.fetch_add(1, Ordering::Relaxed);
            // Leave time to try another node, if there is one.
            let timeout = if hurry { left * 2 / 5 } else { left };
            let done = move |result: Result<Bytes, CallError>| {
                let (timing, takes_long) =
                    (Timing { sent: now, took: now.elapsed(), reads }, in_flight.reads_long && result.is_ok());
                let if_long = takes_long.then(|| in_flight.coordinator.replica.clone());
                let answered = move || {
                    let _epoch = epoch;
                    in_flight.answered(node, &ops, result, timing);
                    in_flight.unanswered.fetch_sub(1, Ordering::Release);
                };
                match if_long {
                    Some(replica) => drop(spawn(async move { replica.large_work.run(0, answered).await })),
                    None => answered(),
                }
            };
            let kind = match (self.only_reads, self.may_overtake) {
                (true, _) if self.is_shared => RequestKind::SharedRead,
                (true, true) => RequestKind::SloppyRead,
                (true, false) => RequestKind::ReadOnly,
                (false, true) => RequestKind::SloppyPut,
                (false, false) => RequestKind::Put,
            };
            match &self.view.node(node).link {
                Some(link) => {
                    let kind = previous_release::replica_request(kind, link, self.in_place);
                    link.call_from(now, requests.into_body_as(kind), timeout, Box::new(done))
                }
                None => done(Err(CallError::NotSent)),
            }
        }
        if !outbound.repairs.is_empty() {
            self.start_repairs(outbound.repairs);
        }
    }

    /// Handles a peer's response to a frame, or the failure of the call.
    fn answered(self: &Arc<Self>, node: u16, ops: &[u32], result: Result<Bytes, CallError>, timing: Timing) {
        let health = &self.view.node(node).health;
        if !matches!(result, Err(CallError::NotSent | CallError::Lost)) {
            match timing.reads {
                true => health.took(timing.took, self.coordinator.hedge_percentile()),
                false => health.heard(timing.took),
            }
        }
        match result {
            Ok(_) => health.answered(),
            // A call to a fallback node gets only the time that a silent home node has left, which can be none at all.
            Err(CallError::Late) if timing.took >= self.coordinator.peers.request_timeout() / 4 => health.late(),
            Err(_) => {}
        }
        if result.is_ok() && timing.reads {
            self.extend_deadline(timing.sent + timing.took, 0);
        }
        let was_sent = result != Err(CallError::NotSent);
        let mut answers = result.ok().and_then(|body| read_responses(&body, ops.len()).ok()).into_iter().flatten();
        let cause = Cause::Peer(self.ctx().tag(node), Some(timing.sent + timing.took));
        self.event(ops, cause, |op, ctx, outbound, at| match answers.next() {
            Some(answer) => op.answered(node, answer, at, ctx, outbound),
            None => op.failed(node, was_sent, at, ctx, outbound),
        });
    }
}

/// The repairs for each node.
type Frames = BTreeMap<u16, Vec<Arc<ReadRepair>>>;

/// Sends a batch's [read repairs](crate::dynamo::quorum::repair), and releases or fails the reads that wait for them.
impl InFlightBatch {
    /// Sends the results of reads to the stale replicas.
    fn start_repairs(self: &Arc<Self>, repairs: Vec<ReadRepair>) {
        let mut frames = Frames::new();
        for repair in repairs.into_iter().map(Arc::new) {
            repair.stale.iter().for_each(|node| frames.entry(*node).or_default().push(repair.clone()));
        }
        self.send_repairs(frames, false);
    }

    fn send_repairs(self: &Arc<Self>, frames: Frames, are_spares: bool) {
        for (node, repairs) in frames {
            if usize::from(node) == self.view.me {
                self.repair_own(repairs);
            } else {
                self.repair_peer(node, repairs, are_spares);
            }
        }
    }

    fn repair_peer(self: &Arc<Self>, node: u16, repairs: Vec<Arc<ReadRepair>>, is_spare: bool) {
        self.coordinator.stats.read_repairs.fetch_add(repairs.len() as u64, Ordering::Relaxed);
        let mut requests = Requests::default();
        for repair in &repairs {
            requests.write(&repair.key, &repair.object, false, None, repair.gc_watermark);
            if is_spare {
                // A node with a full disk refuses even a copy that it already has.
                requests.read(&repair.key, looking(repair.digest));
            }
        }
        let (in_flight, epoch, count, body) =
            (self.clone(), self.epoch.upgrade(), requests.count(), requests.into_body());
        let time = self.coordinator.peers.time_for(body.len());
        self.extend_deadline(Instant::now() + time, 0);
        let done = move |result: Result<Bytes, CallError>| {
            let _epoch = epoch;
            let responses = result.ok().and_then(|body| read_responses(&body, count).ok()).unwrap_or_default();
            let results = responses.chunks(count / repairs.len()).map(|responses| responses.iter().any(has_result));
            in_flight.repaired(repairs, results.chain(std::iter::repeat(false)));
        };
        match &self.view.node(node).link {
            Some(link) => link.call(body, time, Box::new(done)),
            None => done(Err(CallError::NotSent)),
        }
    }

    /// This node's disk may stall, so another home node gets the result if the fsync takes too long.
    fn repair_own(self: &Arc<Self>, repairs: Vec<Arc<ReadRepair>>) {
        let (replica, mut batch) = (&self.coordinator.replica, Batch::new());
        let results = Vec::from_iter(repairs.iter().map(|repair| {
            let ReadRepair { key, object, gc_watermark, .. } = &**repair;
            let conflict = self.view.policy_of(key).conflict;
            let merged = replica.merge_encoded(&mut batch, key, object, (*gc_watermark, false), conflict, None);
            self.coordinator.stats.read_repairs.fetch_add(merged.is_ok().into(), Ordering::Relaxed);
            merged.err().is_none_or(|refusal| has_result(&Response::Refused(refusal)))
        }));
        let mut unsynced = UnsyncedReads::default();
        repairs.iter().for_each(|repair| replica.store().note_read(&mut unsynced, repair.key.as_bytes()));
        replica.submit(batch, false, |_| {});
        if unsynced.is_empty() {
            return self.repaired(repairs, results.into_iter());
        }
        let (in_flight, epoch, patience) = (self.clone(), self.epoch.upgrade(), self.coordinator.request_timeout() / 2);
        self.extend_deadline(Instant::now() + patience, 0);
        spawn(async move {
            let (_epoch, is_synced) = (epoch, timeout(patience, unsynced.synced()).await == Ok(Ok(())));
            in_flight.repaired(repairs, results.into_iter().map(|has_result| has_result && is_synced));
        });
    }

    /// Counts one node's responses. Each of the `results` is true if that node has the result of the read.
    fn repaired(self: &Arc<Self>, repairs: Vec<Arc<ReadRepair>>, results: impl Iterator<Item = bool>) {
        let (mut state, mut spares) = (self.state.lock(), Frames::new());
        for (repair, has_result) in repairs.iter().zip(results) {
            let mut machine = repair.machine.lock();
            if let Some(spare) = machine.answered(has_result) {
                spares.entry(spare).or_default().push(repair.clone());
            } else if machine.verdict() != Verdict::Pending {
                let is_lost = machine.verdict() == Verdict::Lost;
                if is_lost {
                    self.coordinator.stats.quorums_missed.fetch_add(1, Ordering::Relaxed);
                    tracing::warn!(
                        "refused a read, because too few home nodes could store the key's newest version; check the \
                         other nodes' disks and links; DYN.GET still reads the key"
                    );
                }
                state.ops.get_mut(repair.at as usize).into_iter().for_each(|op| op.end_repair(is_lost));
                state.repairs = state.repairs.saturating_sub(1);
            }
        }
        if let Some(waiter) = state.settle() {
            let _ = waiter.send(());
        }
        drop(state);
        self.send_repairs(spares, true);
    }
}

/// A replica that refuses a copy as old has collected what it lacks, so it is ahead.
fn has_result(response: &Response) -> bool {
    matches!(response, Response::Applied { .. } | Response::Same | Response::Refused(Refusal::Old))
}
