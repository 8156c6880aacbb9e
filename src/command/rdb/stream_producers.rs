//! Converts the idempotent IDs of a [stream](super::stream), with which the RDB types 26 and 27 end.
//!
//! ```text
//! all        the duration, the maximum size; a length, then that many producers; the IDs added, the duplicates
//! producer   name; a length, then that many pairs of an idempotent ID and an entry ID, oldest first
//! ```

use super::reader::{Limits, open_string, take_length};
use super::writer::{put_length, put_raw_string};
use crate::command::types::stream::id::Id;
use crate::command::types::stream::layout::{HISTORY, PRODUCER, Stream, sized};
use crate::command::types::stream::producers::{DURATION_S_MAX, IDS_MAX, Idempotency, Message, put_producer, split};
use bytes::Bytes;
use std::collections::HashSet;

/// Appends the limits, producers and counters of a stream.
pub(super) fn pack(out: &mut Vec<u8>, stream: &Stream<'_>) {
    let (idempotency, producers) = (Idempotency::of(stream), stream.within(PRODUCER));
    put_start(out, idempotency);
    put_length(out, producers.len() as u64);
    for name in stream.names(producers) {
        let prefix = put_name(out, &name);
        let history = stream.within(&prefix);
        put_length(out, history.len() as u64);
        stream.names(history).for_each(|name| put_message(out, &name, &prefix));
    }
    put_end(out, idempotency);
}

pub(super) fn put_start(out: &mut Vec<u8>, idempotency: Idempotency) {
    put_length(out, idempotency.duration_s);
    put_length(out, idempotency.max_size);
}

/// Appends the name in a producer record, and returns the prefix of that producer's history records.
pub(super) fn put_name(out: &mut Vec<u8>, record: &[u8]) -> Vec<u8> {
    let (_, producer) = split(record, PRODUCER);
    put_raw_string(out, producer);
    sized(HISTORY, producer)
}

/// Appends the two IDs in a history record.
pub(super) fn put_message(out: &mut Vec<u8>, record: &[u8], prefix: &[u8]) {
    let (id, idempotent_id) = split(record, prefix);
    put_raw_string(out, idempotent_id);
    put_length(out, id.ms());
    put_length(out, id.sequence());
}

pub(super) fn put_end(out: &mut Vec<u8>, idempotency: Idempotency) {
    put_length(out, idempotency.added);
    put_length(out, idempotency.duplicates);
}

/// Reads what [`pack`] writes into a stream; `None` if it is malformed.
pub(super) fn open(stream: &mut Stream<'_>, bytes: &mut Bytes, limits: &mut Limits<'_>) -> Option<()> {
    let duration_s = take_length(bytes).filter(|duration| (1..=DURATION_S_MAX).contains(duration))?;
    let max_size = take_length(bytes).filter(|size| (1..=IDS_MAX).contains(size))?;
    let mut producers = HashSet::new();
    for _ in 0..take_length(bytes)? {
        let producer = open_string(bytes, limits)?;
        let is_new = producers.insert(producer.clone());
        let (mut newest, mut seen) = (None, HashSet::new());
        for _ in 0..take_length(bytes)? {
            let idempotent_id = open_string(bytes, limits).filter(|id| seen.insert(id.clone()))?;
            let id = Id::new(take_length(bytes)?, take_length(bytes)?);
            limits.count_items(2)?;
            limits.meter.add(2 * (producer.len() + idempotent_id.len())).ok()?;
            Message { producer: &producer, idempotent_id: &idempotent_id }.put(stream, id);
            newest = newest.max(Some(id));
        }
        // A RESTORE that was concurrent with an XADD can leave two records of one producer, and both are exported.
        if let Some(newest) = newest.filter(|_| is_new) {
            put_producer(stream, &producer, newest);
        }
    }
    Idempotency { duration_s, max_size, added: take_length(bytes)?, duplicates: take_length(bytes)? }.store(stream);
    Some(())
}
