//! The data plane: replica reads and writes, with many keys in one frame. A *piece* is a length-prefixed byte string
//! ([`crate::util::codec`]).
//!
//! ```text
//! request   0 (data), 0 (replicate), 9 (put) or 18 (put, locked), then until the end:
//!             u8 0 read     key piece, digest of the requester's copy (16; all ones: none, see `ONE_OF_SEVERAL`;
//!                           as returned by `looking`: values are not wanted)
//!             u8 1 write    key piece, object piece, flag sync, u64 home (0: the receiver is itself a home node),
//!                           u64 GC watermark of the complete home node that the object was read from, at the time
//!                           of that read (0: read elsewhere)
//!             u8 2 metadata like write, with metadata (values replaced by their `Length`) instead of the object
//!             u8 3 changes  like write, with changes (`encode_changes`) instead of the object
//!             u8 4 compare  key piece, `Summary` of the requester's copy; the response is same or refused
//!             u8 5 small    like read, but a collection that moves in pieces is refused
//!             u8 6 mutual   like compare, but a replica that is behind refuses too
//! responses one for each request, in order:
//!             u8 0 same     the replica has what the requester has
//!             u8 1 object   piece (an empty object if the replica holds nothing)
//!             u8 2 applied  flag durable
//!             u8 3 refused  u8 reason
//!             u8 4 behind   u64 timestamp up to which the replica treats everything as causally stable (puts only)
//!             u8 5 metadata piece (only if values are not wanted)
//! ```

use super::data_plane::{DATA, RequestKind};
use crate::domain::causality::{Hlc, NodeTag};
use crate::domain::key::StorageKey;
use crate::domain::object::Object;
use crate::domain::object::digest::Digest;
use crate::domain::object::summary::Summary;
use crate::domain::object::value::Metadata;
use crate::util::codec::body::{Body, blob_bytes_min};
use crate::util::codec::{Damaged, Reader, put_bytes, put_flag, put_u8, put_u64};
use bytes::Bytes;

const READ: u8 = 0;
const WRITE: u8 = 1;
const WRITE_METADATA: u8 = 2;
const WRITE_CHANGES: u8 = 3;
const COMPARE: u8 = 4;
const READ_SMALL: u8 = 5;
const COMPARE_MUTUALLY: u8 = 6;

const SAME: u8 = 0;
const OBJECT: u8 = 1;
const APPLIED: u8 = 2;
const REFUSED: u8 = 3;
const BEHIND: u8 = 4;
const HEAD: u8 = 5;

/// The size of a write, excluding its key and object.
const WRITE_HEAD_BYTES: usize = 26;

/// The digest that a requester without a copy sends when it reads several replicas. They then refuse to return a large
/// object ([`Refusal::Long`]), so that it is transferred only once.
pub const ONE_OF_SEVERAL: Digest = Digest(u128::MAX);

/// A reserved value for the upper half of a digest. It marks a read that wants only metadata.
const LOOKING: u64 = 0xffff_ffff_ffff_fffe;

/// Marks the requester's digest to request only metadata.
pub fn looking(own: Digest) -> Digest {
    Digest(u128::from(LOOKING) << 64 | u128::from(own.0 as u64))
}

/// Returns whether the requester's copy matches the digest `own`, or `None` if `known` is not a request for only
/// metadata.
pub fn looks_for(known: Digest, own: Digest) -> Option<bool> {
    ((known.0 >> 64) as u64 == LOOKING).then_some(known.0 as u64 == own.0 as u64)
}

/// The size from which a read fetches an object from only one replica, because a second copy costs more than a second
/// request.
pub const SEND_ONCE_BYTES_MIN: usize = 16 * 1024;

/// The initial capacity of a frame, which is enough for one or two small writes.
const BYTES_TYPICAL: usize = 512;

/// The maximum number of requests for which space is reserved in advance.
const REQUESTS_TYPICAL: usize = 64;

#[derive(Clone, Debug, PartialEq)]
pub enum Request {
    /// Returns the replica's copy, unless the requester has the same one.
    Read {
        key: StorageKey,
        /// The digest of the requester's copy.
        known: Digest,
    },
    /// Like [`Request::Read`], but a collection that moves in [pieces](super::pieces) gets [`Refusal::Large`].
    ReadSmall {
        key: StorageKey,
        /// The digest of the requester's copy.
        known: Digest,
    },
    /// Merges an object that is sent without its values. The replica must already have them.
    WriteMetadata {
        key: StorageKey,
        head: Box<Metadata>,
        /// See [`Request::Write`].
        sync: bool,
        /// See [`Request::Write`].
        home: Option<NodeTag>,
        /// See [`Request::Write`].
        gc_watermark: Hlc,
    },
    /// Applies deltas, provided that the replica has seen the state that they are based on.
    WriteChanges {
        key: StorageKey,
        /// The encoded changes, which are decoded when they are applied.
        changes: Bytes,
        /// See [`Request::Write`].
        sync: bool,
        /// See [`Request::Write`].
        home: Option<NodeTag>,
        /// See [`Request::Write`].
        gc_watermark: Hlc,
    },
    /// Asks whether the replica is ahead of the requester's copy.
    Compare {
        key: StorageKey,
        /// The summary of the requester's copy.
        known: Box<Summary>,
        /// Whether a replica that is behind responds with [`Refusal::Lacks`].
        is_mutual: bool,
    },
    /// Merges an object into the replica's copy.
    Write {
        key: StorageKey,
        /// The encoded object, or a [patch](crate::domain::object::patch) that yields it.
        object: Bytes,
        /// Whether the replica must fsync the write before it responds.
        sync: bool,
        /// If the receiver is a fallback node, the home node for which it keeps this copy (§4.6).
        home: Option<NodeTag>,
        /// The source's GC watermark when the copy was read ([`crate::dynamo::stability`]). It is zero if the source is
        /// not a complete home node, or did not report one.
        gc_watermark: Hlc,
    },
}

impl Request {
    /// The size of the object that the request's patch yields, if it has one.
    pub fn expanded_bytes(&self) -> Option<usize> {
        let Request::Write { object, .. } = self else { return None };
        crate::domain::object::patch::expanded_bytes(object)
    }

    pub fn key(&self) -> &StorageKey {
        match self {
            Request::Read { key, .. } | Request::ReadSmall { key, .. } | Request::Compare { key, .. } => key,
            Request::Write { key, .. } | Request::WriteMetadata { key, .. } | Request::WriteChanges { key, .. } => key,
        }
    }
}

/// A frame of requests under construction.
#[derive(Debug)]
pub struct Requests {
    body: Body,
    count: usize,
}

impl Default for Requests {
    fn default() -> Requests {
        let mut bytes = Vec::with_capacity(BYTES_TYPICAL);
        bytes.extend([DATA, RequestKind::Replicate as u8]);
        Requests { body: bytes.into(), count: 0 }
    }
}

impl Requests {
    pub fn read(&mut self, key: &StorageKey, known: Digest) {
        self.put_read(READ, key, known);
    }

    /// Appends a [`Request::ReadSmall`].
    pub fn read_small(&mut self, key: &StorageKey, known: Digest) {
        self.put_read(READ_SMALL, key, known);
    }

    fn put_read(&mut self, kind: u8, key: &StorageKey, known: Digest) {
        let out = self.body.end();
        put_u8(out, kind);
        put_bytes(out, key.as_bytes());
        out.extend_from_slice(&known.0.to_le_bytes());
        self.count += 1;
    }

    /// Appends a [`Request::Write`] of an encoded object.
    pub fn write(&mut self, key: &StorageKey, object: &Bytes, sync: bool, home: Option<NodeTag>, gc_watermark: Hlc) {
        self.put_write(WRITE, key, object, sync, home, gc_watermark);
    }

    /// Appends a write of encoded metadata.
    pub fn write_head(&mut self, key: &StorageKey, head: &Bytes, sync: bool, home: Option<NodeTag>, gc_watermark: Hlc) {
        self.put_write(WRITE_METADATA, key, head, sync, home, gc_watermark);
    }

    /// Appends a write of encoded changes.
    pub fn write_changes(
        &mut self,
        key: &StorageKey,
        changes: &Bytes,
        sync: bool,
        home: Option<NodeTag>,
        gc_watermark: Hlc,
    ) {
        self.put_write(WRITE_CHANGES, key, changes, sync, home, gc_watermark);
    }

    /// Appends a [`Request::Compare`].
    pub fn compare(&mut self, key: &StorageKey, known: &Summary, is_mutual: bool) {
        let out = self.body.end();
        put_u8(out, if is_mutual { COMPARE_MUTUALLY } else { COMPARE });
        put_bytes(out, key.as_bytes());
        known.encode(out);
        self.count += 1;
    }

    fn put_write(
        &mut self,
        kind: u8,
        key: &StorageKey,
        object: &Bytes,
        sync: bool,
        home: Option<NodeTag>,
        gc_watermark: Hlc,
    ) {
        let out = self.body.end();
        out.reserve(key.as_bytes().len() + object.len().min(blob_bytes_min()) + WRITE_HEAD_BYTES);
        put_u8(out, kind);
        put_bytes(out, key.as_bytes());
        self.body.put_bytes(object);
        let out = self.body.end();
        put_flag(out, sync);
        put_u64(out, home.map_or(0, |home| home.0));
        put_u64(out, gc_watermark.0);
        self.count += 1;
    }

    /// Reserves space, up to a limit, for `more` requests of the size of the first.
    pub fn reserve(&mut self, more: usize) {
        if self.count == 1 {
            let out = self.body.end();
            out.reserve((out.len() * more.min(REQUESTS_TYPICAL)).min(blob_bytes_min()));
        }
    }

    pub fn count(&self) -> usize {
        self.count
    }

    /// The body of a coordinator's frame, which is of kind [`RequestKind::Put`] or [`RequestKind::PutLocked`].
    pub fn into_body_as(mut self, kind: RequestKind) -> Body {
        self.body.end()[1] = kind as u8;
        self.into_body()
    }

    /// The frame's body, which shares large objects instead of copying them. It may be reordered, because replicas
    /// merge writes in any order.
    pub fn into_body(self) -> Body {
        self.body.unordered()
    }
}

/// Decodes the requests in a body without its first two bytes.
pub fn read_requests(body: &Bytes) -> Result<Vec<Request>, Damaged> {
    let mut reader = Reader::over(body);
    let mut requests = Vec::new();
    while reader.remaining() > 0 {
        let kind = reader.u8()?;
        let key = read_key(&mut reader)?;
        requests.push(match kind {
            READ => Request::Read { key, known: Digest(u128::from_le_bytes(reader.array()?)) },
            READ_SMALL => Request::ReadSmall { key, known: Digest(u128::from_le_bytes(reader.array()?)) },
            WRITE => {
                let object = reader.shared()?;
                let (sync, home, gc_watermark) = (reader.flag()?, reader.u64()?, Hlc(reader.u64()?));
                Request::Write { key, object, sync, home: (home != 0).then_some(NodeTag(home)), gc_watermark }
            }
            WRITE_METADATA => {
                let head = Box::new(Metadata::decode(&reader.shared()?)?);
                let (sync, home, gc_watermark) = (reader.flag()?, reader.u64()?, Hlc(reader.u64()?));
                Request::WriteMetadata { key, head, sync, home: (home != 0).then_some(NodeTag(home)), gc_watermark }
            }
            WRITE_CHANGES => {
                let changes = reader.shared()?;
                let (sync, home, gc_watermark) = (reader.flag()?, reader.u64()?, Hlc(reader.u64()?));
                Request::WriteChanges { key, changes, sync, home: (home != 0).then_some(NodeTag(home)), gc_watermark }
            }
            kind @ (COMPARE | COMPARE_MUTUALLY) => Request::Compare {
                key,
                known: Box::new(Summary::read(&mut reader)?),
                is_mutual: kind == COMPARE_MUTUALLY,
            },
            _ => return Err(Damaged::Malformed("kind of request")),
        });
        if requests.len() == 1 {
            // The requests of one frame usually have similar sizes.
            requests.reserve((reader.remaining() / (body.len() - reader.remaining())).min(REQUESTS_TYPICAL));
        }
    }
    Ok(requests)
}

pub(super) fn read_key(reader: &mut Reader<'_>) -> Result<StorageKey, Damaged> {
    StorageKey::from_bytes(reader.shared()?).ok_or(Damaged::Malformed("storage key"))
}

/// Takes a key, or the empty piece that stands for none.
pub(super) fn read_optional_key(reader: &mut Reader<'_>) -> Result<Option<StorageKey>, Damaged> {
    let bytes = Some(reader.shared()?).filter(|bytes| !bytes.is_empty());
    bytes.map(|bytes| StorageKey::from_bytes(bytes).ok_or(Damaged::Malformed("storage key"))).transpose()
}

/// A replica's response to one request.
#[derive(Clone, Debug, PartialEq)]
pub enum Response {
    /// The replica has the same copy as the requester.
    Same,
    /// What the replica holds.
    Object(Object),
    /// The replica's metadata, if no values were requested.
    Metadata(Box<Metadata>),
    /// The write has been merged and handed to the operating system.
    Applied {
        /// Whether it is fsynced.
        durable: bool,
    },
    /// Nothing was read or written.
    Refused(Refusal),
    /// Nothing was written, because the put's timestamp is not above this watermark of the replica. It would look like
    /// a copy of garbage-collected data, and writes that replace it would be collected too early. The put needs a
    /// higher timestamp.
    Behind(Hlc),
}

/// Why a replica refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Refusal {
    /// The replica's record of the key is damaged.
    Damaged = 0,
    /// The replica's storage failed, but the write may still have been stored.
    Storage = 1,
    /// The replica could not read the request.
    Malformed = 2,
    /// The replica has lost copies on disk, and serves no reads while it rebuilds them from the other home nodes.
    Rebuilding = 3,
    /// The replica's storage is refusing writes or could not be read; nothing was changed.
    Unwritable = 4,
    /// The copy may be older than something that was garbage-collected, and not every other home node could be asked.
    /// Nothing was stored ([`crate::dynamo::stability`]).
    Old = 5,
    /// The object is large, and the requester is reading several replicas. It should forward the read to one of them.
    Long = 6,
    /// The put's timestamp is already causally stable here. This is sent as [`Response::Behind`].
    Behind = 7,
    /// The replica needs the whole object, because it lacks a value that the metadata refers to, or the base state of
    /// the changes.
    Lacks = 8,
    /// The replica is ahead of the requester, which has to catch up.
    Ahead = 9,
    /// A transaction has held the key for too long.
    Locked = 10,
    /// The replica's copy differs, and has to be fetched in [pieces](super::pieces).
    Large = 11,
    /// The replica may have lost the key's latest write, and could not compare its copy with enough others.
    Uncompared = 12,
}

impl Response {
    pub fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Response::Same => put_u8(out, SAME),
            Response::Object(object) => {
                put_u8(out, OBJECT);
                object.encode_piece(out);
            }
            Response::Metadata(head) => {
                put_u8(out, HEAD);
                head.encode_piece(out);
            }
            Response::Applied { durable } => {
                put_u8(out, APPLIED);
                put_flag(out, *durable);
            }
            Response::Refused(refusal) => {
                put_u8(out, REFUSED);
                put_u8(out, *refusal as u8);
            }
            Response::Behind(settled) => {
                put_u8(out, BEHIND);
                put_u64(out, settled.0);
            }
        }
    }

    fn read(reader: &mut Reader<'_>) -> Result<Response, Damaged> {
        Ok(match reader.u8()? {
            SAME => Response::Same,
            OBJECT => Response::Object(Object::decode(&reader.shared()?)?),
            HEAD => Response::Metadata(Box::new(Metadata::decode(&reader.shared()?)?)),
            APPLIED => Response::Applied { durable: reader.flag()? },
            REFUSED => Response::Refused(match reader.u8()? {
                0 => Refusal::Damaged,
                1 => Refusal::Storage,
                3 => Refusal::Rebuilding,
                4 => Refusal::Unwritable,
                5 => Refusal::Old,
                6 => Refusal::Long,
                7 => Refusal::Behind,
                8 => Refusal::Lacks,
                9 => Refusal::Ahead,
                10 => Refusal::Locked,
                11 => Refusal::Large,
                12 => Refusal::Uncompared,
                _ => Refusal::Malformed,
            }),
            BEHIND => Response::Behind(Hlc(reader.u64()?)),
            _ => return Err(Damaged::Malformed("kind of response")),
        })
    }
}

/// Encodes responses as a frame's body.
pub fn responses_body(answers: &[Response]) -> Vec<u8> {
    let mut body = Vec::with_capacity(2 * answers.len());
    answers.iter().for_each(|answer| answer.encode(&mut body));
    body
}

/// Decodes a body of exactly `count` responses.
pub fn read_responses(body: &Bytes, count: usize) -> Result<Vec<Response>, Damaged> {
    let mut reader = Reader::over(body);
    let mut answers = Vec::with_capacity(count.min(body.len()));
    for _ in 0..count {
        answers.push(Response::read(&mut reader)?);
    }
    reader.finish()?;
    Ok(answers)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::causality::{Actor, Dot};
    use crate::domain::object::Sibling;
    use proptest::prelude::*;

    fn object() -> Object {
        let dot = Dot { hlc: Hlc(9), actor: Actor { node: NodeTag(3), actor_epoch: Hlc(4) } };
        let mut object = Object::default();
        object.overwrite(Sibling::new(dot, NodeTag(3), Some(Bytes::from_static(b"value")), Some(77)));
        object
    }

    #[test]
    fn a_frame_of_requests_round_trips() {
        let key = StorageKey::new(2, b"key").unwrap();
        let bytes = object().to_bytes();
        let mut requests = Requests::default();
        requests.read(&key, Digest(12));
        requests.write(&key, &bytes, true, Some(NodeTag(5)), Hlc(0));
        requests.write(&key, &bytes, false, None, Hlc(77));
        requests.write_head(&key, &object().into_metadata().to_bytes(), true, None, Hlc(7));
        let known = Summary::of(&object(), &key);
        requests.write_changes(&key, &bytes, false, Some(NodeTag(9)), Hlc(8));
        requests.compare(&key, &known, true);
        let body = Bytes::from(requests.into_body().into_parts().concat());
        assert_eq!(&body[..2], &[DATA, RequestKind::Replicate as u8]);
        let write = |sync, home, gc_watermark| Request::Write {
            key: key.clone(),
            object: bytes.clone(),
            sync,
            home,
            gc_watermark,
        };
        let (head, changes, home) = (Box::new(object().into_metadata()), bytes.clone(), Some(NodeTag(9)));
        let expected = vec![
            Request::Read { key: key.clone(), known: Digest(12) },
            write(true, Some(NodeTag(5)), Hlc(0)),
            write(false, None, Hlc(77)),
            Request::WriteMetadata { key: key.clone(), head, sync: true, home: None, gc_watermark: Hlc(7) },
            Request::WriteChanges { key: key.clone(), changes, sync: false, home, gc_watermark: Hlc(8) },
            Request::Compare { key: key.clone(), known: Box::new(known), is_mutual: true },
        ];
        assert_eq!(read_requests(&body.slice(2..)), Ok(expected));
    }

    #[test]
    fn responses_round_trip_and_their_count_must_match() {
        let answers = vec![
            Response::Same,
            Response::Object(object()),
            Response::Object(Object::default()),
            Response::Metadata(Box::new(object().into_metadata())),
            Response::Applied { durable: true },
            Response::Refused(Refusal::Storage),
            Response::Refused(Refusal::Unwritable),
            Response::Behind(Hlc(77)),
        ];
        let body = Bytes::from(responses_body(&answers));
        assert_eq!(read_responses(&body, 8), Ok(answers));
        assert!(read_responses(&body, 7).is_err());
        assert!(read_responses(&body, 9).is_err());
    }

    #[test]
    fn a_metadata_digest_identifies_the_copy_and_differs_from_a_plain_one() {
        let [own, other] = [Digest(u128::MAX / 3), Digest(7)];
        assert_eq!([looks_for(looking(own), own), looks_for(looking(own), other)], [Some(true), Some(false)]);
        assert_eq!([looks_for(own, own), looks_for(ONE_OF_SEVERAL, own)], [None, None]);
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_are_an_error_not_a_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200), count in 0usize..5) {
            let body = Bytes::from(bytes);
            let _ = read_requests(&body);
            let _ = read_responses(&body, count);
        }
    }
}
