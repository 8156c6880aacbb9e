//! Serves one frame from a coordinator: runs its reads and writes in order, commits them as one storage batch, and
//! returns one response. That response waits for the fsync of every write that it shows or acknowledges.

pub mod keys;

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
use crate::runtime::env::boxed;
use crate::storage::commit::batch::Batch;
use crate::storage::commit::paged::deltas::IndexState;
use crate::storage::commit::unsynced::UnsyncedReads;
use std::sync::Arc;
use tokio::runtime::Handle;

/// A write that was refused because it may predate data that this node has garbage-collected ([`Refusal::Old`]).
#[derive(Clone, Debug, PartialEq)]
pub struct OldCopy {
    /// The write's position in the frame.
    pub at: usize,
    pub key: StorageKey,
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

/// A frame that is being served. Each of its requests gets one response, in order.
pub struct Serving<'a> {
    replica: &'a Arc<Replica>,
    are_puts: bool,
    terms: Terms<'a>,
    batch: Batch,
    sync: bool,
    responses: Vec<Response>,
    old: Vec<OldCopy>,
    /// Most frames of reads never need the time.
    now_ms: Option<u64>,
    read_bytes: u64,
    unsynced: UnsyncedReads,
}

impl<'a> Serving<'a> {
    /// Starts a frame of about `count` requests. `are_puts` means that the sender has just made its writes.
    pub fn new(replica: &'a Arc<Replica>, count: usize, are_puts: bool, terms: Terms<'a>) -> Serving<'a> {
        let (batch, responses) = (Batch::new(), Vec::with_capacity(count));
        Serving {
            replica,
            are_puts,
            terms,
            batch,
            sync: false,
            responses,
            old: Vec::new(),
            now_ms: None,
            read_bytes: 0,
            unsynced: UnsyncedReads::default(),
        }
    }

    /// Adds the response to a request that is not run.
    pub fn respond(&mut self, response: Response) {
        self.responses.push(response);
    }

    /// The batch whose commit the responses wait for. With `sync`, it is fsynced.
    pub fn batch(&mut self, sync: bool) -> &mut Batch {
        self.sync |= sync;
        &mut self.batch
    }

    /// Makes the responses wait for the fsync of a key that the caller has read.
    pub fn note_read(&mut self, key: &StorageKey) {
        self.replica.store.note_read(&mut self.unsynced, key.as_bytes());
    }

    /// Runs the write of a draft if it is [packed](Replica::accept_packed), this node holds its base, and `admit` agrees.
    /// Otherwise it returns false and adds no response.
    pub fn try_accept(&mut self, write: &Request, base: Digest, now_ms: u64, admit: &dyn Fn() -> bool) -> bool {
        let Request::Write { key, object, sync, home: None, gc_watermark } = write else { return false };
        let is_stored = self.replica.accept_packed(&mut self.batch, key, (object, *gc_watermark), base, now_ms, admit);
        if is_stored {
            self.sync |= *sync;
            self.respond(Response::Applied { durable: false });
        }
        is_stored
    }

    /// Runs a request.
    pub fn run(&mut self, request: &mut Request) {
        let Serving { replica, are_puts, terms, .. } = *self;
        if let Request::Write { key, object, .. } = request
            && is_patch(object)
        {
            let Some(whole) = terms.takes_patches.then(|| replica.expand(key, object)).flatten() else {
                return self.respond(Response::Refused(Refusal::Lacks));
            };
            *object = whole;
        }
        let request = &*request;
        self.sync |= matches!(
            request,
            Request::Write { sync: true, .. }
                | Request::WriteMetadata { sync: true, .. }
                | Request::WriteChanges { sync: true, .. }
        );
        let mut now_ms = || *self.now_ms.get_or_insert_with(|| replica.clock.now_ms());
        let response = match request {
            // The coordinator treats this as a copy that exists but cannot be read, and never as an absent key.
            Request::Read { .. } | Request::ReadSmall { .. } if self.read_bytes > terms.read_bytes_max => {
                Response::Refused(Refusal::Rebuilding)
            }
            Request::Write { key, object, home: None, gc_watermark, .. }
                if are_puts && replica.merge_packed(&mut self.batch, key, (object, *gc_watermark), now_ms()) =>
            {
                Response::Applied { durable: false }
            }
            _ => replica.serve_one(&mut self.batch, request, are_puts, terms),
        };
        if let (Response::Refused(Refusal::Old), Request::Write { key, object, sync, .. }) = (&response, request)
            && let Ok(object) = Object::decode(object)
        {
            self.old.push(OldCopy {
                at: self.responses.len(),
                key: key.clone(),
                object,
                sync: *sync,
                is_put: are_puts,
            });
        }
        if let Response::Object(object) = &response {
            self.read_bytes += object.decoded_bytes();
        }
        // A write that this node already had adds nothing to the batch, but may not be fsynced either.
        if !matches!(response, Response::Refused(_)) {
            replica.store.note_read(&mut self.unsynced, request.key().as_bytes());
        }
        self.respond(response);
    }

    /// Commits the writes. `reply` then receives the responses and the old copies that still need checking. It runs on
    /// the store's thread, on a task, or on the caller's thread if there is nothing to wait for.
    pub fn commit(self, reply: impl FnOnce(Vec<Response>, Vec<OldCopy>) + Send + 'static) {
        let Serving { replica, batch, sync, mut responses, old, mut unsynced, .. } = self;
        batch.exclude_from(&mut unsynced);
        let runtime = (!unsynced.is_empty()).then(Handle::current);
        let reply = move |mut responses: Vec<Response>, old| match runtime {
            Some(runtime) if unsynced.outcome() != Some(Ok(())) => drop(runtime.spawn(boxed(async move {
                if unsynced.synced().await.is_err() {
                    let given = responses.iter_mut().filter(|response| !matches!(response, Response::Refused(_)));
                    given.for_each(|response| *response = Response::Refused(Refusal::Storage));
                }
                reply(responses, old);
            }))),
            _ => reply(responses, old),
        };
        if batch.is_empty() && (!sync || replica.is_stalled()) {
            return reply(responses, old);
        }
        replica.submit(batch, sync, move |result| {
            for response in &mut responses {
                if let Response::Applied { durable } = response {
                    match &result {
                        Ok(committed) => *durable = committed.durable,
                        Err(error) => *response = Response::Refused(refusal("could not store copies", error)),
                    }
                }
            }
            reply(responses, old);
        });
    }
}

impl Replica {
    /// Runs all requests of a [frame](Serving), and [commits](Serving::commit) it.
    pub fn serve(
        self: &Arc<Self>,
        mut requests: Vec<Request>,
        are_puts: bool,
        terms: Terms<'_>,
        reply: impl FnOnce(Vec<Response>, Vec<OldCopy>) + Send + 'static,
    ) {
        let mut serving = Serving::new(self, requests.len(), are_puts, terms);
        requests.iter_mut().for_each(|request| serving.run(request));
        serving.commit(reply);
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

    /// The memory for the stored collection that a [slow](Replica::is_slow) request loads whole.
    pub fn whole_bytes(&self, request: &Request) -> usize {
        match request {
            Request::Read { key, known } if !self.is_same_by_index(key, *known) => self.decoded_bytes(key),
            Request::Write { key, .. } => self.decoded_bytes(key),
            _ => 0,
        }
    }

    fn serve_one(&self, batch: &mut Batch, request: &Request, are_puts: bool, terms: Terms<'_>) -> Response {
        let conflict = |key: &StorageKey| terms.policies[usize::from(key.database())].conflict;
        let to_response = |merged: Result<(), Refusal>| match merged {
            Ok(()) => Response::Applied { durable: false },
            Err(Refusal::Behind) => Response::Behind(self.collectable_up_to()),
            Err(refusal) => Response::Refused(refusal),
        };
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
            Request::Compare { key, known, is_mutual } => self.compare(key, known, *is_mutual),
            Request::WriteChanges { key, changes, home, gc_watermark, .. } => {
                to_response(self.merge_changes(batch, key, changes, *gc_watermark, *home))
            }
            Request::WriteMetadata { key, head, home, gc_watermark, .. } => {
                match self.merge_metadata(batch, key, (**head).clone(), (*gc_watermark, are_puts), conflict(key), *home)
                {
                    // The sender then sends the whole object, which can be checked.
                    Err(Refusal::Old) => Response::Refused(Refusal::Lacks),
                    merged => to_response(merged),
                }
            }
            Request::Write { key, object, home, gc_watermark, .. } => {
                to_response(self.merge_encoded(batch, key, object, (*gc_watermark, are_puts), conflict(key), *home))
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
                .read_packed(key, |_, held| held.digest(key))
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
