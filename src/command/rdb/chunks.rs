//! Decodes a large collection of an RDB file a few items at a time. Each chunk is decoded as a value of its own.

use super::payload::{TYPE_EXPIRING_HASH, holds_stream, open_with_field_expiry};
use super::reader::{Limits, take_bytes, take_length};
use super::spool::{Collector, Spool};
use super::stream::Decoder;
use super::writer::put_length;
use crate::domain::collection::{Held, Kind};
use bytes::Bytes;

/// A collection that is being decoded. Its methods return `None` if the bytes are malformed.
pub(super) struct Chunks {
    /// The RDB type.
    number: u8,
    /// The bytes before the number of items, once the first chunk has been read.
    start: Option<Bytes>,
    kind: Kind,
    stream: Decoder,
    members: Collector,
    /// Fields that have expired by this time are dropped.
    now_ms: u64,
    pub(super) has_field_expiry: bool,
}

impl Chunks {
    pub(super) fn new(number: u8, now_ms: u64) -> Chunks {
        let (stream, members) = Default::default();
        Chunks { number, start: None, kind: Kind::Stream, stream, members, now_ms, has_field_expiry: false }
    }

    /// Decodes `count` items. The first chunk also contains the start of the value.
    pub(super) fn add(&mut self, count: u64, bytes: &mut Bytes, limits: &mut Limits<'_>) -> Option<()> {
        if self.start.is_none() {
            self.start = take_bytes(bytes, if self.number == TYPE_EXPIRING_HASH { 8 } else { 0 });
            take_length(bytes)?;
        }
        let mut value = self.start.as_ref()?.to_vec();
        put_length(&mut value, count);
        value.extend_from_slice(bytes);
        let mut value = Bytes::from(value);
        if holds_stream(&[self.number]) {
            return self.stream.nodes(&mut value, limits).map(|entries| self.members.extend(entries));
        }
        let (Held::Collection(mut chunk), times) = open_with_field_expiry(self.number, &mut value, limits)? else {
            return None;
        };
        self.has_field_expiry |= times.iter().any(Option::is_some);
        let mut times = times.into_iter();
        chunk.members.retain(|_| times.next().flatten().is_none_or(|at| at > self.now_ms));
        self.kind = chunk.kind;
        self.members.extend(chunk.members);
        Some(())
    }

    /// Decodes the part of a stream that follows its nodes.
    pub(super) fn end_stream(&mut self, bytes: &mut Bytes, limits: &mut Limits<'_>) -> Option<()> {
        std::mem::take(&mut self.stream).finish(self.number, bytes, limits, &mut |more| self.members.extend(more))
    }

    pub(super) fn spooled_bytes(&self) -> usize {
        self.members.spooled_bytes()
    }

    pub(super) fn finish(self) -> (Held, Spool) {
        self.members.finish(self.kind).map(|(first, rest)| (Held::Collection(first), rest)).unwrap_or_default()
    }
}
