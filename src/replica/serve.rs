//! Serves one frame from a coordinator: runs its reads and writes in order, commits them as one storage batch, and
//! returns one response.

pub mod keys;
pub mod page;

use super::separated_values::Copied;
use super::{Replica, refusal};
use crate::domain::key::StorageKey;
use crate::domain::object::Object;
use crate::domain::object::digest::Digest;
use crate::domain::object::patch::{expanded_bytes, is_patch};
use crate::domain::object::record::inline_collection_bytes_max;
use crate::domain::policy::Policy;
use crate::dynamo::message::data::{
    ONE_OF_SEVERAL, Refusal, Request, Response, SEND_ONCE_BYTES_MIN, looking, looks_for,
};
use crate::storage::commit::batch::Batch;
use crate::storage::commit::paged::deltas::IndexState;
use std::cell::LazyCell;
use std::sync::Arc;

/// A write that was refused because it may predate data that this node has garbage-collected ([`Refusal::Old`]).
#[derive(Clone, Debug, PartialEq)]
pub struct OldCopy {
    /// The write's position in the frame.
    pub at: usize,
    /// The key.
    pub key: StorageKey,
    /// The copy.
    pub object: Object,
    /// Whether the write is to be fsynced before it is acknowledged.
    pub sync: bool,
    /// Whether this is a new write, which is acknowledged only if its new version is stored.
    pub is_put: bool,
}

/// The conditions under which a frame is served.
#[derive(Clone, Copy)]
pub struct Terms<'a> {
    /// The policy of each database.
    pub policies: &'a [Policy; 16],
    /// Whether this node may act as a fallback node, which requires it to be in a ring.
    pub takes_hints: bool,
    /// Whether a key is still being transferred to this node, and so must not be read; `None` outside a transfer.
    pub is_copying: Option<&'a dyn Fn(&StorageKey) -> bool>,
    /// The memory that the copies read for one frame may take. Further reads of the frame are refused.
    pub read_bytes_max: u64,
    /// Whether there is memory for the objects that the frame's patches yield.
    pub takes_patches: bool,
}

impl<'a> Terms<'a> {
    /// The terms of a node in a stable ring, without memory limits.
    pub fn of(policies: &'a [Policy; 16]) -> Terms<'a> {
        Terms { policies, takes_hints: true, is_copying: None, read_bytes_max: u64::MAX, takes_patches: true }
    }
}

impl Replica {
    /// Serves one frame. Once its writes are committed, `reply` receives the responses and the old copies that still
    /// need checking. `reply` runs on the store's thread, or on the caller's if nothing was written. `are_puts` means
    /// that the sender has just made these writes.
    pub fn serve(
        self: &Arc<Self>,
        mut requests: Vec<Request>,
        are_puts: bool,
        terms: Terms<'_>,
        reply: impl FnOnce(Vec<Response>, Vec<OldCopy>) + Send + 'static,
    ) {
        let mut batch = Batch::new();
        let mut sync = false;
        let mut answers: Vec<Response> = Vec::with_capacity(requests.len());
        let mut old = Vec::new();
        let now_ms = LazyCell::new(|| self.clock.now_ms());
        let mut read_bytes = 0;
        for request in &mut requests {
            if let Request::Write { key, object, .. } = request
                && is_patch(object)
            {
                let Some(whole) = terms.takes_patches.then(|| self.expand(key, object)).flatten() else {
                    answers.push(Response::Refused(Refusal::Lacks));
                    continue;
                };
                *object = whole;
            }
            let request = &*request;
            sync |= matches!(
                request,
                Request::Write { sync: true, .. }
                    | Request::WriteMetadata { sync: true, .. }
                    | Request::WriteChanges { sync: true, .. }
            );
            let answer = match request {
                // The coordinator treats this as a copy that exists but cannot be read, and never as an absent key.
                Request::Read { .. } | Request::ReadSmall { .. } if read_bytes > terms.read_bytes_max => {
                    Response::Refused(Refusal::Rebuilding)
                }
                Request::Write { key, object, home: None, gc_watermark, .. }
                    if are_puts && self.merge_packed(&mut batch, key, (object, *gc_watermark), *now_ms) =>
                {
                    Response::Applied { durable: false }
                }
                _ => self.serve_one(&mut batch, request, are_puts, terms),
            };
            if let (Response::Refused(Refusal::Old), Request::Write { key, object, sync, .. }) = (&answer, request)
                && let Ok(object) = Object::decode(object)
            {
                old.push(OldCopy { at: answers.len(), key: key.clone(), object, sync: *sync, is_put: are_puts });
            }
            if let Response::Object(object) = &answer {
                read_bytes += object.decoded_bytes();
            }
            answers.push(answer);
        }
        if batch.is_empty() && (!sync || self.is_stalled()) {
            return reply(answers, old);
        }
        let done = move |result: Result<crate::storage::commit::store::Committed, _>| {
            for answer in &mut answers {
                if let Response::Applied { durable } = answer {
                    match &result {
                        Ok(committed) => *durable = committed.durable,
                        Err(error) => *answer = Response::Refused(refusal("could not store copies", error)),
                    }
                }
            }
            reply(answers, old);
        };
        self.submit(batch, sync, done);
    }

    /// Whether a request may need all members of a collection that is [slow](inline_collection_bytes_max) to process.
    /// The collection may be in the request, or stored on this node.
    pub fn is_slow(&self, request: &Request) -> bool {
        match request {
            Request::Write { key, object, .. } => {
                self.is_slow_to_merge(key, object)
                    || expanded_bytes(object).is_some_and(|bytes| crate::runtime::offload::is_large(0, bytes))
            }
            Request::Read { key, known } => {
                self.paged_bytes(key) > inline_collection_bytes_max() && !self.refuses_paged_copy(key, *known)
            }
            Request::ReadSmall { key, .. } => self.index_state(key) != IndexState::None,
            Request::WriteChanges { changes, .. } => crate::runtime::offload::is_large(0, changes.len()),
            Request::Compare { .. } | Request::WriteMetadata { .. } => false,
        }
    }

    fn serve_one(&self, batch: &mut Batch, request: &Request, are_puts: bool, terms: Terms<'_>) -> Response {
        let policies = terms.policies;
        match request {
            Request::Read { key, .. } | Request::ReadSmall { key, .. } | Request::Compare { key, .. }
                if terms.is_copying.is_some_and(|is_copying| is_copying(key)) =>
            {
                Response::Refused(Refusal::Rebuilding)
            }
            // This node is leaving the cluster, so its hints would be lost.
            Request::Write { home: Some(_), .. }
            | Request::WriteMetadata { home: Some(_), .. }
            | Request::WriteChanges { home: Some(_), .. }
                if !terms.takes_hints =>
            {
                Response::Refused(Refusal::Unwritable)
            }
            Request::Read { key, known } if self.refuses_paged_copy(key, *known) => Response::Refused(Refusal::Long),
            Request::Read { key, known } | Request::ReadSmall { key, known }
                if self.is_same_packed(key, *known) || self.is_same_by_index(key, *known) =>
            {
                Response::Same
            }
            Request::ReadSmall { key, .. } if !self.is_incomplete(key) && self.moves_in_pieces(key) => {
                Response::Refused(Refusal::Large)
            }
            Request::Read { key, .. } if are_puts && self.exceeds(key, terms.read_bytes_max) => {
                Response::Refused(Refusal::Large)
            }
            Request::Read { key, known } | Request::ReadSmall { key, known } => {
                self.peek_as_home(key).map_or_else(Response::Refused, |copy| self.read_response(key, copy, *known))
            }
            Request::Compare { key, known } => self.compare(key, known),
            Request::WriteChanges { key, changes, home, gc_watermark, .. } => {
                match self.merge_changes(batch, key, changes, *gc_watermark, *home) {
                    Ok(()) => Response::Applied { durable: false },
                    Err(Refusal::Behind) => Response::Behind(self.collectable_up_to()),
                    Err(refusal) => Response::Refused(refusal),
                }
            }
            Request::WriteMetadata { key, head, home, gc_watermark, .. } => {
                let conflict = policies[usize::from(key.database())].conflict;
                match self.merge_metadata(batch, key, (**head).clone(), (*gc_watermark, are_puts), conflict, *home) {
                    Ok(()) => Response::Applied { durable: false },
                    // The sender then sends the whole object, which can be checked.
                    Err(Refusal::Old) => Response::Refused(Refusal::Lacks),
                    Err(Refusal::Behind) => Response::Behind(self.collectable_up_to()),
                    Err(refusal) => Response::Refused(refusal),
                }
            }
            Request::Write { key, object, home, gc_watermark, .. } => {
                let conflict = policies[usize::from(key.database())].conflict;
                match self.merge_encoded(batch, key, object, (*gc_watermark, are_puts), conflict, *home) {
                    Ok(()) => Response::Applied { durable: false },
                    Err(Refusal::Behind) => Response::Behind(self.collectable_up_to()),
                    Err(refusal) => Response::Refused(refusal),
                }
            }
        }
    }

    /// Whether reading a collection whole would take more than `bytes_max` of memory.
    fn exceeds(&self, key: &StorageKey, bytes_max: u64) -> bool {
        self.paged_bytes(key) > inline_collection_bytes_max()
            && !self.is_incomplete(key)
            && self.moves_in_pieces(key)
            && self.decoded_bytes(key) as u64 > bytes_max
    }

    /// Whether the requester has no copy and is reading a large collection from several replicas. Such a read is
    /// refused without reading the collection's members.
    fn refuses_paged_copy(&self, key: &StorageKey, known: Digest) -> bool {
        (known == ONE_OF_SEVERAL || known == looking(ONE_OF_SEVERAL))
            && !self.is_incomplete(key)
            && matches!(self.index_state(key), IndexState::Cold | IndexState::Warm(SEND_ONCE_BYTES_MIN..))
    }

    /// Whether the requester has the same copy, if that can be determined without decoding.
    fn is_same_packed(&self, key: &StorageKey, known: Digest) -> bool {
        known != ONE_OF_SEVERAL
            && self
                .read_packed(key, |held| held.digest(key))
                .is_some_and(|(_, own)| looks_for(known, own).unwrap_or(own == known))
    }

    /// Whether a loaded index shows that the requester has the same copy.
    fn is_same_by_index(&self, key: &StorageKey, known: Digest) -> bool {
        let is_warm = self.has_index(key) && self.index_state(key) != IndexState::Cold;
        let own = is_warm.then(|| self.summary_indexed(key, self.clock.now_ms())).flatten();
        own.is_some_and(|own| looks_for(known, own.digest).unwrap_or(own.digest == known))
    }

    /// The response to a requester whose copy has the digest `known`.
    fn read_response(&self, key: &StorageKey, copy: Copied, known: Digest) -> Response {
        if known == ONE_OF_SEVERAL && copy.bytes() >= SEND_ONCE_BYTES_MIN {
            return Response::Refused(Refusal::Long);
        }
        let digest = copy.digest(key);
        match looks_for(known, digest) {
            Some(false) => Response::Metadata(Box::new(copy.into_metadata())),
            None if digest != known => self.complete(key, copy).map_or_else(Response::Refused, Response::Object),
            _ => Response::Same,
        }
    }
}
