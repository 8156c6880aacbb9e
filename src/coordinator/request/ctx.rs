//! The context of a running batch: its coordinator, its view of the cluster, and its budget for large values.

use super::read_budget::ReadBudget;
use crate::coordinator::Coordinator;
use crate::domain::causality::NodeTag;
use crate::domain::collection::{EncodedReply, Request};
use crate::domain::key::StorageKey;
use crate::domain::object::Object;
use crate::domain::object::digest::Digest;
use crate::domain::object::packed::Packed;
use crate::domain::policy::Policy;
use crate::dynamo::message::operation::{Failure, Operation, OperationKind, Outcome};
use crate::membership::view::View;
use crate::replica::separated_values::Copied;
use crate::runtime::memory_budget::BUDGETED_BYTES_MIN;
use crate::runtime::memory_budget::policy::Lane;
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The coordinator, view and budget with which a batch runs.
#[derive(Clone, Copy)]
pub struct Ctx<'a> {
    pub coordinator: &'a Arc<Coordinator>,
    /// The coordinator's view when the batch started.
    pub view: &'a Arc<View>,
    /// The memory budget for large values; `None` if they are not counted.
    pub read_budget: Option<&'a Arc<ReadBudget>>,
    /// Whether the batch is [shared](super::shared_batch). Its reads are deferred unless their values are small.
    pub is_shared: bool,
    /// The time at which a transaction began. No key may expire between its commands.
    pub frozen_ms: Option<u64>,
}

impl Ctx<'_> {
    /// The time by which the batch's keys and fields expire, in Unix milliseconds.
    pub fn now_ms(&self) -> u64 {
        self.frozen_ms.unwrap_or_else(|| self.coordinator.now_ms())
    }

    pub fn tag(&self, node: u16) -> NodeTag {
        self.view.node(node).tag
    }

    /// Whether another node has forwarded the batch.
    pub fn is_forwarded(&self) -> bool {
        self.read_budget.is_some_and(|read_budget| read_budget.holder.lane() == Lane::Forwarded)
    }

    /// Whether an operation is a `SET` that stays available without a read quorum. A version that it has not seen then
    /// becomes a sibling.
    pub fn may_overwrite_unread(&self, operation: &Operation, policy: Policy) -> bool {
        operation.kind.overwrites() && !self.coordinator.needs_majority(self.view, operation, policy)
    }

    /// Whether this node's copy may contain a write that is not on a quorum yet. `agreed` is a state that a quorum had.
    pub fn needs_confirming(&self, key: &StorageKey, policy: Policy, agreed: Option<Digest>) -> bool {
        let own = || self.coordinator.replica.summary_as_home(key);
        policy.r > 1 && policy.quorums_overlap() && own().is_ok_and(|own| Some(own.digest) != agreed)
    }

    /// Answers a read of a paged collection, after the replicas have compared their copies with this node's.
    pub fn read_compared(
        &self,
        key: &StorageKey,
        kind: &OperationKind,
        others: Option<Object>,
        started_ms: u64,
    ) -> Outcome {
        let at_ms = self.coordinator.replica.time_of_indexed_read(key, started_ms);
        self.read_local_at(key, kind, others, Some(at_ms)).unwrap_or(Outcome::Failed(Failure::Damaged))
    }

    /// Answers a read from this node's copy, and decodes no more of the copy than necessary. Returns `None` if the copy
    /// is incomplete or cannot be read.
    pub fn read_local(&self, Operation { key, kind, local, .. }: &Operation) -> Option<Outcome> {
        let is_evaluated = local.takes_packed || matches!(kind, OperationKind::Query(_));
        if is_evaluated && !self.is_over() {
            let answer =
                |record: &Bytes, held: &Packed<&[u8]>| self.read_packed(kind, (record, held), || self.now_ms());
            match self.coordinator.replica.read_packed(key, answer) {
                Some((_, Some(outcome))) => return Some(outcome),
                Some((None, _)) if !matches!(kind, OperationKind::Probe) => {
                    return Some(Outcome::Got(Object::default()));
                }
                _ => {}
            }
        }
        if local.needs_only_length
            && let Some(Copied::Held(copy)) = self.unpaged_copy(key)
            && !copy.has_counted_value()
        {
            return Some(Outcome::GotMetadata(Box::new(copy.into_metadata())));
        }
        self.read_local_at(key, kind, None, None)
    }

    /// Answers a read from a packed record, as of `at_ms`. Returns `None` if the record has to be decoded.
    pub fn read_packed(
        &self,
        kind: &OperationKind,
        (record, held): (&Bytes, &Packed<&[u8]>),
        at_ms: impl Fn() -> u64,
    ) -> Option<Outcome> {
        match kind {
            OperationKind::GetString => {
                let is_free = || self.read_budget.is_none_or(|read_budget| read_budget.is_free(record.len() as u64));
                held.string(record).filter(|_| is_free()).map(Outcome::Packed)
            }
            OperationKind::Query(request) => {
                self.coordinator.replica.answer_packed(record, held, request, at_ms()).map(|reply| self.answered(reply))
            }
            OperationKind::Probe => Some(Outcome::GotMetadata(Box::new(held.sample()?))),
            _ => None,
        }
    }

    /// Whether this node stores the key's value in a blob file, or has no copy and so cannot know its size.
    pub fn may_be_large_string(&self, key: &StorageKey) -> bool {
        self.unpaged_copy(key).is_some_and(|copy| matches!(copy, Copied::Held(_)) || copy.is_empty())
    }

    fn unpaged_copy(&self, key: &StorageKey) -> Option<Copied> {
        let replica = &self.coordinator.replica;
        if replica.has_index(key) { None } else { replica.peek_as_home(key).ok() }
    }

    /// Like [`Ctx::read_local`], but merges the copy with `others` if given. If `at_ms` is given, a query checks
    /// the deadlines of fields against it.
    pub fn read_local_at(
        &self,
        key: &StorageKey,
        kind: &OperationKind,
        others: Option<Object>,
        at_ms: Option<u64>,
    ) -> Option<Outcome> {
        let now_ms = || at_ms.unwrap_or_else(|| self.now_ms());
        let replica = &self.coordinator.replica;
        let is_metadata = matches!(kind, OperationKind::GetMetadata | OperationKind::Probe);
        if !is_metadata && self.is_over() {
            return Some(Outcome::Deferred);
        }
        let by_index = match kind {
            _ if others.is_some() => None,
            OperationKind::Probe => replica.probe_indexed(key).map(|head| Outcome::GotMetadata(Box::new(head))),
            OperationKind::Query(request) => match replica.answer_indexed(key, request, now_ms()) {
                Some(reply) => Some(self.answered(reply)),
                None => self.listed(key, request, now_ms()),
            },
            _ => None,
        };
        if by_index.is_some() {
            return by_index;
        }
        let is_string = matches!(kind, OperationKind::GetString);
        if !is_metadata && !is_string && self.is_too_large(key) {
            return Some(Outcome::Failed(Failure::NoMemory));
        }
        let object = match others {
            Some(others) => {
                let conflict = self.view.policy_of(key).conflict;
                replica.glance_as_home(key)?.merge(others, conflict)
            }
            None if is_metadata => {
                return Some(Outcome::GotMetadata(Box::new(replica.peek_as_home(key).ok()?.into_metadata())));
            }
            None => is_string.then(|| replica.sample_indexed(key)).flatten().or_else(|| replica.glance_as_home(key))?,
        };
        if is_metadata {
            return Some(Outcome::GotMetadata(Box::new(object.into_metadata())));
        }
        Some(self.keep(object).map_or(Outcome::Deferred, |object| Outcome::Got(self.shown(object))))
    }

    /// Starts a streamed reply from a large local collection, for a client of this node. Returns `None` if the
    /// collection has to be read whole.
    fn listed(&self, key: &StorageKey, request: &Request, now_ms: u64) -> Option<Outcome> {
        let read_budget = self.read_budget.filter(|read_budget| read_budget.is_clients())?;
        let listing = self.coordinator.replica.list_indexed(key, request, now_ms)?;
        let kept = if read_budget.is_over() { None } else { read_budget.keep_listing(listing) };
        Some(kept.map_or(Outcome::Deferred, |listing| Outcome::Listed(Box::new(listing))))
    }

    /// The outcome of a read that was evaluated here. If its claim for memory was deferred, so is the read.
    fn answered(&self, reply: EncodedReply) -> Outcome {
        if reply.is_err() && self.is_over() { Outcome::Deferred } else { Outcome::from_replies(vec![reply]) }
    }

    /// Whether decoding this node's copy of a large collection would take more memory than a request may use.
    fn is_too_large(&self, key: &StorageKey) -> bool {
        let replica = &self.coordinator.replica;
        self.read_budget
            .is_some_and(|read_budget| replica.decoded_bytes(key) as u64 > read_budget.holder.request_bytes_max())
    }

    /// Whether the read budget is exhausted, so that further reads must be deferred.
    pub fn is_over(&self) -> bool {
        self.read_budget.is_some_and(|read_budget| read_budget.is_over())
    }

    /// Whether responses from other nodes have pushed the client over the memory limit of one request.
    pub fn exceeds_limit(&self) -> bool {
        self.read_budget.is_some_and(|read_budget| read_budget.is_over() && !read_budget.is_within_limit(0))
    }

    /// Charges a locally read object to the budget. Returns `None` if it does not fit.
    pub fn keep(&self, object: Object) -> Option<Object> {
        match self.read_budget {
            Some(read_budget) => read_budget.keep(object),
            None => Some(object),
        }
    }

    /// Charges an outgoing object to the budget until it is no longer needed for any replica.
    pub fn sent(&self, object: Bytes) -> Bytes {
        match self.read_budget {
            Some(read_budget) if object.len() >= BUDGETED_BYTES_MIN => {
                read_budget.holder.take(object.len() as u64).cover(object)
            }
            _ => object,
        }
    }

    /// Whether the budget allows requesting a large value from another node.
    pub fn expects_long(&self) -> bool {
        !self.is_shared && self.read_budget.is_none_or(|read_budget| read_budget.expects_long())
    }

    /// Charges an object from another node to the budget.
    pub fn take_in(&self, object: Object) -> Object {
        match self.read_budget {
            Some(read_budget) => read_budget.take_in(object),
            None => object,
        }
    }

    /// Charges another coordinator's outcome to the budget. A read is deferred if its result would put the client over
    /// its limit.
    pub fn take_in_outcome(&self, outcome: Outcome, is_read: bool) -> Outcome {
        match self.read_budget {
            Some(read_budget) => read_budget.take_in_outcome(outcome, is_read),
            None => outcome,
        }
    }

    /// Returns the result of a read, and counts it in the statistics if it has siblings.
    pub fn shown(&self, object: Object) -> Object {
        if object.strings() > 1 && object.shown_values(self.coordinator.now_ms()).count() > 1 {
            self.coordinator.stats.reads_with_siblings.fetch_add(1, Ordering::Relaxed);
        }
        object
    }
}
