//! Decodes a large collection of an RDB file a few items at a time. Each chunk is decoded as a value of its own.

use super::expiring_hash;
use super::payload::{holds_stream, open_value};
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
}

impl Chunks {
    pub(super) fn new(number: u8) -> Chunks {
        let (stream, members) = Default::default();
        Chunks { number, start: None, kind: Kind::Stream, stream, members }
    }

    /// Decodes `count` items. The first chunk also contains the start of the value.
    pub(super) fn add(&mut self, count: u64, bytes: &mut Bytes, limits: &mut Limits<'_>) -> Option<()> {
        if self.start.is_none() {
            self.start = take_bytes(bytes, if self.number == expiring_hash::TYPE { 8 } else { 0 });
            take_length(bytes)?;
        }
        let mut value = self.start.as_ref()?.to_vec();
        put_length(&mut value, count);
        value.extend_from_slice(bytes);
        let mut value = Bytes::from(value);
        if holds_stream(&[self.number]) {
            return self.stream.nodes(&mut value, limits).map(|entries| self.members.extend(entries));
        }
        let Held::Collection(chunk) = open_value(self.number, &mut value, limits)? else { return None };
        self.kind = chunk.kind;
        self.members.extend_with_deadlines(chunk.members, &chunk.deadlines);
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
