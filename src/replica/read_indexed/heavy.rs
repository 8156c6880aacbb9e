//! Recognizes heavy operations: those that process enough members of a collection, or enough JSON text, to
//! delay other clients.

use crate::domain::collection::{AccessPattern, MEMBER_BYTES, Request};
use crate::domain::key::StorageKey;
use crate::domain::object::indexed::Indexed;
use crate::domain::object::paged_bytes_min;
use crate::domain::update::{Content, KeyState, Update, evaluate_all};
use crate::dynamo::message::operation::{OperationKind, Work};
use crate::replica::Replica;
use crate::runtime::offload::SLOW_COPY_BYTES;
use crate::storage::commit::paged::deltas::IndexState;

/// Changing this many members takes tens of milliseconds.
const CHANGED_MEMBERS_MIN: usize = 16_384;

/// Reading this many members takes tens of milliseconds.
const READ_MEMBERS_MIN: usize = 65_536;

/// A command with this many arguments is heavy whatever its key holds.
const ARGUMENTS_MIN: usize = 131_072;

/// A typical item of a Bloom filter touches this many members.
const LOOKUPS_PER_ARGUMENT: usize = 8;

/// Scanning this much JSON text takes tens of milliseconds.
const SCANNED_BYTES_MIN: usize = 16 << 20;

/// An edit may scan this many times as much, because a transaction would also log and send the whole document.
const EDIT_FACTOR: usize = 6;

/// Parsing JSON text takes about as long as scanning it this many times.
const PARSING_PASSES: usize = 8;

impl Replica {
    /// Whether an operation is heavy, as far as its arguments and this node's cached index show.
    #[inline]
    pub fn is_heavy(&self, key: &StorageKey, kind: &OperationKind) -> bool {
        if let OperationKind::Edit(edit) = kind
            && matches!(&edit.work, Work::Run(requests) if requests.iter().any(|one| one.arguments.len() >= ARGUMENTS_MIN || looks_up_many(one)))
        {
            return true;
        }
        if matches!(kind, OperationKind::Query(request) if looks_up_many(request)) {
            return true;
        }
        let paged_bytes = self.paged_bytes(key);
        if scanned_bytes(kind, paged_bytes) >= SCANNED_BYTES_MIN {
            return true;
        }
        paged_bytes >= CHANGED_MEMBERS_MIN * MEMBER_BYTES / 2
            && self.index_state(key) != IndexState::Cold
            && matches!(
                self.store.read_indexed(key.as_bytes(), |index| self.is_heavy_on(key, index, kind)),
                Ok(Some(true))
            )
    }

    /// The size of the paged document that an edit rebuilds, however small its arguments are. It is zero for any other
    /// operation.
    #[inline]
    pub fn rebuilt_bytes(&self, key: &StorageKey, kind: &OperationKind) -> usize {
        if !kind.is_read() && scanned_bytes(kind, 0) > 0 { self.paged_bytes(key) } else { 0 }
    }

    fn is_heavy_on(&self, key: &StorageKey, indexed: &Indexed, kind: &OperationKind) -> bool {
        let Some(&evaluator) = self.evaluator.get() else { return false };
        let (now_ms, is_long) = (self.clock.now_ms(), indexed.len() >= READ_MEMBERS_MIN);
        match kind {
            // A collection that has expired or was flushed is read whole.
            _ if !self.is_current(key, indexed, now_ms) => is_long,
            OperationKind::Get | OperationKind::GetMetadata => is_long,
            OperationKind::Sequence(steps) => steps.iter().any(|step| self.is_heavy_on(key, indexed, &step.kind)),
            OperationKind::Query(request) => {
                is_long && indexed.reach(request, evaluator, now_ms) >= READ_MEMBERS_MIN && !indexed.is_listed(request)
            }
            OperationKind::Edit(edit) => match &edit.work {
                Work::Run(requests) => {
                    let reaches = requests.iter().map(|request| indexed.reach(request, evaluator, now_ms));
                    reaches.fold(0, usize::saturating_add) >= CHANGED_MEMBERS_MIN
                }
                Work::Update(requests) if is_long => {
                    let state = KeyState { content: Content::Collection, expiry: indexed.expiry() };
                    let update =
                        evaluate_all(evaluator.update, requests, state, now_ms).map(|evaluated| evaluated.update);
                    matches!(update, Some(Update::Expire(at)) if indexed.expiry_visits_all(at, now_ms))
                }
                _ => false,
            },
            _ => false,
        }
    }
}

/// Whether a request has many items or a large chunk for a Bloom filter. That is heavy even if the filter is still
/// empty.
#[inline]
fn looks_up_many(Request { needs, arguments, .. }: &Request) -> bool {
    matches!(needs, AccessPattern::Lookups(_))
        && (arguments.len() * LOOKUPS_PER_ARGUMENT >= CHANGED_MEMBERS_MIN
            || arguments.last().is_some_and(|chunk| chunk.len() >= SLOW_COPY_BYTES))
}

/// Estimates how much JSON text an operation scans while it holds a lock. A small document is read without one.
#[inline]
fn scanned_bytes(kind: &OperationKind, paged_bytes: usize) -> usize {
    let of_request = |request: &Request, document_bytes: usize| {
        let AccessPattern::Document { passes } = request.needs else { return 0 };
        let parsed: usize = request.arguments.iter().map(|argument| argument.len()).sum();
        document_bytes.saturating_mul(passes as usize).saturating_add(parsed * PARSING_PASSES)
    };
    match kind {
        OperationKind::Query(request) => of_request(request, paged_bytes),
        OperationKind::Edit(edit) => {
            let Work::Run(requests) = &edit.work else { return 0 };
            let document_bytes = (paged_bytes / EDIT_FACTOR).max(paged_bytes_min());
            requests.iter().map(|request| of_request(request, document_bytes)).fold(0, usize::saturating_add)
        }
        OperationKind::Sequence(steps) => {
            steps.iter().map(|step| scanned_bytes(&step.kind, paged_bytes)).fold(0, usize::saturating_add)
        }
        _ => 0,
    }
}
