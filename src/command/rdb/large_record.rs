//! Writes the [record](super::record) of a large collection in pieces, for backups and exports.
//!
//! RDB states each length before its items, and a merge of copies has no known length. The members are therefore read
//! twice from the same snapshots: once to count them, and once to encode them.

use super::expiring_hash;
use super::module::{
    self,
    format::{END, Format, Section},
};
use super::payload::{put_members, type_of};
use super::record::{Older, Record};
use super::stream::{self, put_consumer_start, put_counters, put_group_start, put_nodes, put_pending};
use super::stream_producers;
use super::writer::put_length;
use crate::command::types::stream::layout::{self, NODE_ENTRIES, Stream, id_of};
use crate::command::types::stream::producers::Idempotency;
use crate::coordinator::Coordinator;
use crate::coordinator::caller::CallerState;
use crate::domain::allowance::Allowance;
use crate::domain::causality::Dot;
use crate::domain::collection::{AccessPattern, Collection, FieldDeadlines, Held, Kind, Member, Request};
use crate::domain::key::StorageKey;
use crate::domain::object::digest::{Digest, of_members};
use crate::domain::object::indexed::pieces::whole_bytes_max;
use crate::domain::object::{Object, Sibling};
use crate::dynamo::message::operation::OperationKind;
use crate::repair::pieces::borrow::Failed;
use crate::repair::pieces::merged::{MergedCopies, Parts};
use crate::runtime::env::{boxed, spawn};
use crate::session::dump::{RecordPiece, RecordPieces};
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::timeout;

/// How long a read waits for its turn, and for the client to take the next piece.
const WAIT_MAX: Duration = Duration::from_secs(100);

/// Explains why the pieces of a record have ended early.
pub const INTERRUPTED: &str = "could not read all pieces of a large collection, because it was replaced, a node has failed, \
    or the client was too slow";

/// A read that returns the whole key, or an empty reply if the key has to be read in pieces.
pub fn read_if_small(coordinator: &Coordinator, caller: &CallerState, key: &StorageKey) -> OperationKind {
    let is_small = (1..=whole_bytes_max()).contains(&coordinator.replica().paged_bytes(key)) || !coordinator.asks(key);
    // The live copy says nothing about the size in a snapshot.
    if caller.snapshot().is_none() && is_small {
        return OperationKind::Get;
    }
    OperationKind::Query(Box::new(Request::excerpt(AccessPattern::AllIfSmall, [])))
}

/// Whether a record is so much larger in RDB than in storage that it has to be written in pieces. An example is a
/// large, empty Bloom filter.
pub fn expands_too_much(record: &Record) -> bool {
    module::expanded_bytes(&record.held) > whole_bytes_max()
}

/// Starts to read a key from a majority of its home nodes, in the connection's snapshot if it has one.
pub fn start(coordinator: &Arc<Coordinator>, caller: &CallerState, key: &StorageKey) -> RecordPieces {
    let (coordinator, key, (sender, receiver)) = (coordinator.clone(), key.clone(), mpsc::channel(1));
    let snapshot = caller.snapshot();
    spawn(boxed(async move {
        let Ok(_turn) = timeout(WAIT_MAX, coordinator.replica().loans.dumps.acquire()).await else { return };
        let view = coordinator.view();
        let copies = match &snapshot {
            Some(snapshot) => snapshot.borrow_copies(&view, &key).await,
            None => MergedCopies::of_majority(coordinator.replica(), &view, &key).await,
        };
        let written = match copies {
            Ok(copies) => write(&copies, &key, coordinator.now_ms(), sender).await,
            Err(error) => Err(error),
        };
        if let Err(error) = written {
            tracing::info!(%error, "a backup or an export has stopped reading a large collection");
        }
    }));
    receiver
}

/// Sends the record of merged copies as it is at `now_ms`.
pub async fn write(
    copies: &MergedCopies<'_>,
    key: &StorageKey,
    now_ms: u64,
    sender: mpsc::Sender<RecordPiece>,
) -> Result<(), Failed> {
    let (object, name) = (copies.object()?, Bytes::copy_from_slice(key.user_key()));
    let mut out = Output { bytes: Vec::new(), digest: object.digest(key), kind: None, sender };
    if let Some(kind) = copies.large_kind() {
        let mut source = Source { copies, kind, now_ms };
        let mut survey = source.survey(&[]).await?;
        // As for any reader, the newest sibling decides the key's type.
        if let Some((dot, kind, expiry)) = survey.newest
            && object.shown(now_ms).is_none_or(|string| string.dot < dot)
        {
            if std::mem::replace(&mut source.kind, kind) != kind {
                survey = source.survey(&[]).await?;
            }
            out.kind = Some(kind);
            out.digest = of_members(survey.digests.wrapping_add(object.digests()), object.lifetime, key);
            let extensions = if kind == Kind::Stream { stream_extensions(source).await? } else { Vec::new() };
            let held = Held::Collection(Collection::new(kind, extensions.clone()));
            let number = if survey.earliest.is_some() { expiring_hash::TYPE } else { type_of(&held) };
            Record { key: name, held, expiry, older: survey.older, rest: Default::default() }
                .encode_start(&mut out.bytes, number);
            match module::format_of(kind) {
                Some(format) => write_module(source, format, &mut out).await?,
                None if kind == Kind::Stream => write_stream(source, &extensions, &mut out).await?,
                None => write_members(source, survey.count, survey.earliest, &mut out).await?,
            }
            return out.send(true).await;
        }
    }
    let Some(record) = Record::of(name, &object, now_ms) else { return out.send(true).await };
    out.kind = record.kind();
    if let Held::Collection(collection) = &record.held
        && let Some(format) = module::format_of(collection.kind).filter(|_| expands_too_much(&record))
    {
        record.encode_start(&mut out.bytes, module::TYPE);
        write_module(Source { copies, kind: format.kind, now_ms }, format, &mut out).await?;
    } else {
        record.encode(&mut out.bytes);
    }
    out.send(true).await
}

struct Output {
    bytes: Vec<u8>,
    digest: Digest,
    kind: Option<Kind>,
    sender: mpsc::Sender<RecordPiece>,
}

impl Output {
    async fn send(&mut self, is_last: bool) -> Result<(), Failed> {
        let piece = RecordPiece {
            digest: self.digest,
            kind: self.kind,
            bytes: std::mem::take(&mut self.bytes).into(),
            is_last,
        };
        self.sender.send_timeout(piece, WAIT_MAX).await.map_err(|_| Failed::Abandoned)
    }

    async fn put_zeros(&mut self, mut count: usize) -> Result<(), Failed> {
        while count > 0 {
            let piece = count.min(whole_bytes_max());
            self.bytes.resize(self.bytes.len() + piece, 0);
            self.send_if_full().await?;
            count -= piece;
        }
        Ok(())
    }

    async fn send_if_full(&mut self) -> Result<(), Failed> {
        if self.bytes.len() >= whole_bytes_max() / 2 { self.send(false).await } else { Ok(()) }
    }
}

/// The totals that must be computed before the first of a sequence of members is written.
#[derive(Default)]
struct Survey {
    count: usize,
    /// The number of stream nodes needed if the members are stream entries. A node never spans two parts.
    nodes: usize,
    digests: u128,
    older: Vec<Older>,
    /// The deadlines of the hash fields of one part. The survey of several parts keeps only the earliest one.
    deadlines: FieldDeadlines,
    earliest: Option<u64>,
    /// The dot, type and expiry time of the newest live member.
    newest: Option<(Dot, Kind, Option<u64>)>,
}

/// The members of one type that readers see in a part, ordered by name.
fn shown(part: Object, kind: Kind, now_ms: u64) -> (Vec<Member>, Survey) {
    let newest = part.shown(now_ms).and_then(|newest| Some((newest.dot, newest.kind()?, part.expiry(now_ms))));
    let mut live: Vec<&Sibling> = part.live(now_ms).filter(|sibling| sibling.kind() == Some(kind)).collect();
    live.sort_by_key(|sibling| sibling.name.as_ref().map(|name| &name.name));
    let (mut members, mut older) = (Vec::with_capacity(live.len()), Vec::new());
    for siblings in live.chunk_by(|one, next| one.name == next.name) {
        if let [Sibling { name: Some(name), value: Some(value), increments, .. }] = siblings
            && increments.is_empty()
        {
            members.push(Member { name: name.name.clone(), value: value.clone() });
            continue;
        }
        let one_name = Object {
            siblings: siblings.iter().copied().cloned().collect(),
            lifetime: part.lifetime,
            ..Object::default()
        };
        if let Some(Record { held: Held::Collection(one), older: others, .. }) =
            Record::of(Bytes::new(), &one_name, now_ms)
        {
            members.extend(one.members);
            // A slice would keep its whole piece in memory.
            older.extend(others.iter().map(|one| Older {
                name: one.name.to_vec().into(),
                value: one.value.to_vec().into(),
                ..*one
            }));
        }
    }
    let count = members.len();
    let deadlines = if kind == Kind::Hash { part.field_deadlines(now_ms) } else { FieldDeadlines::default() };
    let earliest = expiring_hash::earliest(&deadlines);
    let (nodes, digests) = (count.div_ceil(NODE_ENTRIES), part.digests());
    (members, Survey { count, nodes, digests, older, deadlines, earliest, newest })
}

/// A collection as readers see it.
#[derive(Clone, Copy)]
struct Source<'a> {
    copies: &'a MergedCopies<'a>,
    kind: Kind,
    now_ms: u64,
}

impl<'a> Source<'a> {
    async fn next(self, parts: &mut Parts<'_>) -> Result<Option<(Vec<Member>, Survey)>, Failed> {
        let Source { kind, now_ms, .. } = self;
        parts.next(move |part| shown(part, kind, now_ms)).await
    }

    async fn survey(self, prefix: &[u8]) -> Result<Survey, Failed> {
        let (mut parts, mut all) = (self.copies.parts(prefix), Survey::default());
        while let Some((_, part)) = self.next(&mut parts).await? {
            all.count += part.count;
            all.nodes += part.nodes;
            all.digests = all.digests.wrapping_add(part.digests);
            all.older.extend(part.older);
            all.earliest = all.earliest.into_iter().chain(part.earliest).min();
            all.newest = all.newest.max(part.newest);
        }
        Ok(all)
    }

    /// Writes the number of members with a prefix, and starts to read them.
    async fn list(self, prefix: &[u8], out: &mut Output) -> Result<List<'a>, Failed> {
        let count = self.survey(prefix).await?.count;
        put_length(&mut out.bytes, count as u64);
        Ok(List { source: self, parts: self.copies.parts(prefix), members: Default::default() })
    }
}

/// Members that are read one at a time.
struct List<'a> {
    source: Source<'a>,
    parts: Parts<'a>,
    members: std::vec::IntoIter<Member>,
}

impl List<'_> {
    async fn next(&mut self, out: &mut Output) -> Result<Option<Member>, Failed> {
        out.send_if_full().await?;
        while self.members.as_slice().is_empty()
            && let Some((members, _)) = self.source.next(&mut self.parts).await?
        {
            self.members = members.into_iter();
        }
        Ok(self.members.next())
    }
}

async fn write_members(
    source: Source<'_>,
    count: usize,
    earliest: Option<u64>,
    out: &mut Output,
) -> Result<(), Failed> {
    match earliest {
        Some(earliest) => expiring_hash::put_start(&mut out.bytes, earliest, count),
        None => put_length(&mut out.bytes, count as u64),
    }
    let mut parts = source.copies.parts(&[]);
    while let Some((members, part)) = source.next(&mut parts).await? {
        out.send_if_full().await?;
        match earliest {
            Some(earliest) => expiring_hash::put_fields(&mut out.bytes, earliest, &members, &part.deadlines),
            None => put_members(&mut out.bytes, source.kind, &members),
        }
    }
    Ok(())
}

async fn write_module(source: Source<'_>, format: &Format, out: &mut Output) -> Result<(), Failed> {
    let mut parts = source.copies.parts(if format.kind == Kind::Bloom { module::bloom::HEADER } else { &[] });
    let mut members = Vec::new();
    while let Some((more, _)) = source.next(&mut parts).await? {
        members.extend(more);
    }
    module::put_id(&mut out.bytes, format);
    if format.kind == Kind::Bloom {
        for section in module::bloom::sections(&members) {
            write_section(source, section, out).await?;
        }
    } else {
        (format.write)(&mut out.bytes, &members);
    }
    out.bytes.push(END);
    Ok(())
}

async fn write_section(source: Source<'_>, section: Section, out: &mut Output) -> Result<(), Failed> {
    match section {
        Section::Encoded(bytes) => out.bytes.extend(bytes),
        Section::Blocks { prefix, block_bytes, bytes } => {
            let mut blocks = List { source, parts: source.copies.parts(&prefix), members: Default::default() };
            let mut written = 0;
            while let Some(Member { name, value }) = blocks.next(out).await? {
                let index = name[prefix.len()..].iter().fold(0, |index: usize, byte| index << 8 | usize::from(*byte));
                let start = (index * block_bytes).clamp(written, bytes);
                out.put_zeros(start - written).await?;
                written = bytes.min(start + value.len().min(block_bytes));
                out.bytes.extend_from_slice(&value[..written - start]);
            }
            out.put_zeros(bytes - written).await?;
        }
    }
    Ok(())
}

/// Returns one sample of each kind of record that requires a later RDB stream type, ordered by name.
async fn stream_extensions(source: Source<'_>) -> Result<Vec<Member>, Failed> {
    let mut records = Vec::new();
    for (tag, _) in stream::LATER_TYPES {
        let mut parts = source.copies.parts(tag);
        while let Some((mut members, _)) = source.next(&mut parts).await? {
            if let Some(record) = members.pop() {
                records.insert(0, record);
                break;
            }
        }
    }
    Ok(records)
}

async fn write_stream(source: Source<'_>, extensions: &[Member], out: &mut Output) -> Result<(), Failed> {
    let Survey { count, nodes, .. } = source.survey(&[layout::ENTRY]).await?;
    put_length(&mut out.bytes, nodes as u64);
    let (mut parts, mut first, mut last) = (source.copies.parts(&[layout::ENTRY]), None, None);
    while let Some((mut entries, _)) = source.next(&mut parts).await? {
        out.send_if_full().await?;
        put_nodes(&mut out.bytes, &entries);
        first = first.or(entries.first().map(|entry| id_of(&entry.name)));
        last = entries.pop().or(last);
    }
    let (mut ends, _) = source.next(&mut source.copies.parts(&[layout::HEADER])).await?.unwrap_or_default();
    ends.extend(last);
    let header = Stream::open(&ends.as_slice(), Allowance::default().meter()).header;
    put_counters(&mut out.bytes, header, first.unwrap_or_default(), count);
    let number = stream::type_of(extensions);
    let mut groups = source.list(&[layout::GROUP], out).await?;
    while let Some(Member { name, value }) = groups.next(out).await? {
        put_group_start(&mut out.bytes, &name[1..], layout::group_of(value));
        write_deliveries(source, &name[1..], number, out).await?;
    }
    if number >= stream::TYPE_WITH_PRODUCERS {
        let idempotency = Idempotency::of(&Stream::open(&extensions, Allowance::default().meter()));
        stream_producers::put_start(&mut out.bytes, idempotency);
        write_producers(source, out).await?;
        stream_producers::put_end(&mut out.bytes, idempotency);
    }
    Ok(())
}

async fn write_producers(source: Source<'_>, out: &mut Output) -> Result<(), Failed> {
    let mut producers = source.list(layout::PRODUCER, out).await?;
    while let Some(producer) = producers.next(out).await? {
        let prefix = stream_producers::put_name(&mut out.bytes, &producer.name);
        let mut history = source.list(&prefix, out).await?;
        while let Some(message) = history.next(out).await? {
            stream_producers::put_message(&mut out.bytes, &message.name, &prefix);
        }
    }
    Ok(())
}

/// Writes the pending entries and the consumers of a group.
async fn write_deliveries(source: Source<'_>, group: &[u8], number: u8, out: &mut Output) -> Result<(), Failed> {
    let mut pending = source.list(&layout::prefix(layout::PENDING, &[group]), out).await?;
    while let Some(Member { name, value }) = pending.next(out).await? {
        put_pending(&mut out.bytes, id_of(&name), &layout::pending_of(value));
    }
    let prefix = layout::prefix(layout::CONSUMER, &[group]);
    let mut consumers = source.list(&prefix, out).await?;
    while let Some(Member { name, value }) = consumers.next(out).await? {
        let consumer = &name[prefix.len()..];
        put_consumer_start(&mut out.bytes, consumer, layout::consumer_of(value), number);
        write_ids(source, &layout::prefix(layout::OWNED, &[group, consumer]), out).await?;
    }
    if number >= stream::TYPE_WITH_RELEASED {
        write_ids(source, &layout::sized(layout::RELEASED, group), out).await?;
    }
    Ok(())
}

/// Writes the IDs with which the names of some records end.
async fn write_ids(source: Source<'_>, prefix: &[u8], out: &mut Output) -> Result<(), Failed> {
    let mut records = source.list(prefix, out).await?;
    while let Some(record) = records.next(out).await? {
        out.bytes.extend_from_slice(&id_of(&record.name).0.to_be_bytes());
    }
    Ok(())
}
