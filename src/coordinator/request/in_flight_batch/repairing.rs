//! Sends a batch's [read repairs](crate::dynamo::quorum::repair), and releases or fails the reads that wait for them.

use super::InFlightBatch;
use crate::coordinator::request::outbound::ReadRepair;
use crate::dynamo::message::data::{Refusal, Requests, Response, looking, read_responses};
use crate::dynamo::quorum::Verdict;
use crate::peer::link::CallError;
use crate::storage::commit::batch::Batch;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::time::Instant;

/// The repairs for each node.
type Frames = BTreeMap<u16, Vec<Arc<ReadRepair>>>;

impl InFlightBatch {
    /// Sends the results of reads to the stale replicas.
    pub(super) fn start_repairs(self: &Arc<Self>, repairs: Vec<ReadRepair>) {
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
        match &self.view.nodes[usize::from(node)].link {
            Some(link) => link.call(body, time, Box::new(done)),
            None => done(Err(CallError::NotSent)),
        }
    }

    /// Reads do not wait for the commit, because this node's disk may have stalled.
    fn repair_own(self: &Arc<Self>, repairs: Vec<Arc<ReadRepair>>) {
        let (replica, mut batch) = (&self.coordinator.replica, Batch::new());
        let results = Vec::from_iter(repairs.iter().map(|repair| {
            let ReadRepair { key, object, gc_watermark, .. } = &**repair;
            let conflict = self.view.policies[usize::from(key.database())].conflict;
            let merged = replica.merge_encoded(&mut batch, key, object, (*gc_watermark, false), conflict, None);
            self.coordinator.stats.read_repairs.fetch_add(merged.is_ok().into(), Ordering::Relaxed);
            merged.err().is_none_or(|refusal| has_result(&Response::Refused(refusal)))
        }));
        replica.submit(batch, false, |_| {});
        self.repaired(repairs, results.into_iter());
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
