//! Forwarded operations: a node passes them to a home node of their key (section 4.5 of the Dynamo paper). That node
//! forwards them again only if it knows that another node is the key's first home.
//!
//! ```text
//! request   0 (data), 1 (forward), then until the end, for each operation:
//!             key piece, u8 R, u8 W (0: use the database's policy), u8 kind:
//!               0 get
//!               1 put           u8 flags (1 value, 2 expiry, 4 id), [value piece], [u64 Unix ms], [id piece],
//!                               u8 basis: 0 local, 1 given (context as object piece), 2 nothing; 3 is retired;
//!                               4 as 1, then the last write as another such piece (level V8)
//!               2 (reserved)
//!               3 increment     list of i64
//!               4 get metadata  like get; the response is metadata
//!               5 (reserved)
//!               6 edit          piece (postcard)
//!               7 query         piece (postcard); like get, but the response is that of an edit if that is smaller
//!               8 probe         like get metadata, but one member may represent the whole collection
//!               9 get string    like get, but one member may represent the whole collection
//!              10 sequence      list of operations, none of which is a sequence
//!              11 settlement    like edit, then a piece (postcard) with the details of a resolve (level V8)
//! responses one for each operation, in order:
//!               0 got           object piece
//!               1 written       object piece (its context)
//!               2 raced
//!               3 failed        piece (postcard)
//!               4 counted       object piece (its context), list of numbers (flag, [i64]), then the counter entry:
//!                               sibling's actor, u64 HLC, actor, u64 HLC; an actor is node tag u64, epoch u64
//!               5 got metadata  metadata piece
//!               6 edited        object piece (its context), list of replies (flag, piece: a reply or an error line),
//!                               flag, then the counter entry as in 4, if there is one
//!               7 sequence      list of responses, none of which is a sequence
//! ```
//!
//! A context is encoded as an object without siblings. A query for an excerpt has an empty first argument, and its access
//! pattern (postcard) as the second. [`EditResult::Changed`] is encoded as no replies, and [`EditResult::Unchanged`] as
//! one empty reply.

use super::data::read_key;
use super::data_plane::{DATA, RequestKind};
use super::failover::{put_trailer, take_trailer};
use super::operation::{
    Basis, Counted, Edit, EditResult, Edited, Failure, LocalOptions, Operation, OperationKind, Outcome, Put, Work,
};
use super::transaction::RequestId;
use crate::domain::causality::{Actor, Context, Dot, Hlc, NodeTag};
use crate::domain::collection::{Query, Request};
use crate::domain::object::Object;
use crate::domain::object::counter::{Amounts, Entry, Numbers};
use crate::domain::object::edit::Settlement;
use crate::domain::object::value::Metadata;
use crate::util::codec::body::Body;
use crate::util::codec::{Damaged, Reader, put_bytes, put_count, put_flag, put_i64, put_u8, put_u64};
use bytes::Bytes;

const VALUE: u8 = 1;
const EXPIRY: u8 = 2;
const ID: u8 = 4;

/// The bit of W that marks the read of a `DYN.*` command. Release 0.8 caps W at N, and needs none for a read.
const DYNAMO: u8 = 0x80;

const AMOUNT_BYTES: usize = 8;
const NUMBER_BYTES_MIN: usize = 1;
const REPLY_BYTES_MIN: usize = 5;

/// The expected size of a forwarded write of a small value, with its request ID.
const REQUEST_BYTES: usize = 256;

/// The expected size of an outcome whose context has three actors.
const OUTCOME_BYTES: usize = 96;

/// The body that forwards these operations.
pub fn request_body<'a>(operations: impl Iterator<Item = &'a Operation>) -> Vec<u8> {
    let mut out = Vec::with_capacity(REQUEST_BYTES);
    out.extend([DATA, RequestKind::Forward as u8]);
    operations.for_each(|operation| put_operation(&mut out, operation));
    out
}

/// A [`request_body`] for a link. It shares large values instead of copying them, so they are sent in chunks, and it may
/// overtake the large values of other clients.
pub fn shared_request_body<'a>(operations: impl Iterator<Item = &'a Operation>) -> Body {
    let mut body = Body::from(request_body(std::iter::empty()));
    for operation in operations {
        if let OperationKind::Put(put) = &operation.kind {
            put_key_and_quorums(body.end(), operation);
            body.end().extend([1, flags(put)]);
            put.value.iter().for_each(|value| body.put_bytes(value));
            put_after_value(body.end(), put);
        } else {
            put_operation(body.end(), operation);
        }
    }
    body.unordered()
}

/// Decodes the operations in a body without its first two bytes.
pub fn read_request(body: &Bytes) -> Result<Vec<Operation>, Damaged> {
    let mut reader = Reader::over(body);
    let mut operations = Vec::new();
    while reader.remaining() > 0 {
        operations.push(read_operation(&mut reader, false)?);
    }
    Ok(operations)
}

/// Encodes outcomes as the body of a response.
pub fn answer_body(outcomes: &[Outcome]) -> Vec<u8> {
    let told_bytes = |outcome: &Outcome| match outcome {
        Outcome::Edited(edited) => {
            edited.result.replies().iter().flatten().map(|reply| REPLY_BYTES_MIN + reply.len()).sum()
        }
        _ => 0,
    };
    let mut out = Vec::with_capacity(outcomes.iter().map(|outcome| OUTCOME_BYTES + told_bytes(outcome)).sum());
    for outcome in outcomes {
        match outcome {
            Outcome::Got(object) => {
                put_u8(&mut out, 0);
                object.encode_piece(&mut out);
            }
            Outcome::GotMetadata(head) => {
                put_u8(&mut out, 5);
                head.encode_piece(&mut out);
            }
            Outcome::Written(context) => {
                put_u8(&mut out, 1);
                put_context(&mut out, context);
            }
            Outcome::Counted(counted) => {
                put_u8(&mut out, 4);
                put_counted(&mut out, counted);
            }
            Outcome::Edited(edited) => {
                put_u8(&mut out, 6);
                put_edited(&mut out, edited);
            }
            Outcome::Sequence(steps) => {
                put_u8(&mut out, 7);
                put_count(&mut out, steps.len());
                out.extend(answer_body(steps));
            }
            Outcome::Raced => put_u8(&mut out, 2),
            Outcome::Failed(failure) => put_failure(&mut out, failure),
            // The sender can retry on another node.
            Outcome::Deferred | Outcome::Listed(_) | Outcome::Packed(_) => put_failure(&mut out, &Failure::NotHome),
        }
    }
    out
}

/// Some outcomes of a [`RequestKind::SharedForward`] whose other writes are still running. They are encoded like a
/// response, with the other fields as its trailer.
#[derive(Debug)]
pub struct EarlyOutcomes {
    pub id: RequestId,
    /// The position of each outcome's operation in the forward.
    pub positions: Vec<u32>,
    pub outcomes: Vec<Outcome>,
}

impl EarlyOutcomes {
    /// Encodes the message.
    pub fn body(&self) -> Body {
        let mut body = Body::from([&[DATA, 0][..], &answer_body(&self.outcomes)].concat());
        put_trailer(&mut body, RequestKind::EarlyOutcomes, &(self.id, &self.positions));
        body.unordered()
    }

    /// Decodes a body without its first two bytes.
    pub fn read(mut body: Bytes) -> Result<EarlyOutcomes, Damaged> {
        let (id, positions): (RequestId, Vec<u32>) = take_trailer(&mut body)?;
        Ok(EarlyOutcomes { id, outcomes: read_answer(&body, positions.len())?, positions })
    }
}

fn put_failure(out: &mut Vec<u8>, failure: &Failure) {
    put_u8(out, 3);
    put_bytes(out, &postcard::to_allocvec(failure).unwrap_or_default());
}

/// Reads exactly `count` outcomes.
pub fn read_answer(body: &Bytes, count: usize) -> Result<Vec<Outcome>, Damaged> {
    let mut reader = Reader::over(body);
    let outcomes = (0..count).map(|_| read_outcome(&mut reader, false)).collect::<Result<_, _>>()?;
    reader.finish()?;
    Ok(outcomes)
}

fn read_outcome(reader: &mut Reader<'_>, is_step: bool) -> Result<Outcome, Damaged> {
    Ok(match reader.u8()? {
        0 => Outcome::Got(read_object(reader)?),
        5 => Outcome::GotMetadata(Box::new(Metadata::decode(&reader.shared()?)?)),
        1 => Outcome::Written(read_object(reader)?.context),
        2 => Outcome::Raced,
        7 if !is_step => {
            Outcome::Sequence((0..reader.count(1)?).map(|_| read_outcome(reader, true)).collect::<Result<_, _>>()?)
        }
        3 => {
            let failure = postcard::from_bytes::<Failure>(reader.bytes()?);
            Outcome::Failed(failure.map_err(|_| Damaged::Malformed("failure"))?)
        }
        4 => Outcome::Counted(Box::new(read_counted(reader)?)),
        6 => Outcome::Edited(Box::new(read_edited(reader)?)),
        _ => return Err(Damaged::Malformed("kind of outcome")),
    })
}

fn put_key_and_quorums(out: &mut Vec<u8>, operation: &Operation) {
    put_bytes(out, operation.key.as_bytes());
    put_u8(out, operation.r.unwrap_or(0));
    put_u8(out, operation.w.unwrap_or(0) | if operation.kind.is_read() && operation.is_dynamo() { DYNAMO } else { 0 });
}

fn put_operation(out: &mut Vec<u8>, operation: &Operation) {
    put_key_and_quorums(out, operation);
    match &operation.kind {
        OperationKind::Query(request) => {
            put_u8(out, 7);
            put_bytes(out, &encode_query(request).unwrap_or_default());
        }
        OperationKind::Sequence(steps) => {
            put_u8(out, 10);
            put_count(out, steps.len());
            steps.iter().for_each(|step| put_operation(out, step));
        }
        OperationKind::GetString => put_u8(out, 9),
        OperationKind::Get => put_u8(out, 0),
        OperationKind::Probe => put_u8(out, 8),
        OperationKind::GetMetadata => put_u8(out, 4),
        OperationKind::Put(put) => {
            out.extend([1, flags(put)]);
            put.value.iter().for_each(|value| put_bytes(out, value));
            put_after_value(out, put);
        }
        OperationKind::Increment(amounts) => {
            put_u8(out, 3);
            put_count(out, amounts.len());
            amounts.iter().for_each(|amount| put_i64(out, *amount));
        }
        OperationKind::Edit(edit) => {
            let settlement = match &edit.work {
                Work::Resolve { settlement, .. } if **settlement != Settlement::default() => Some(settlement),
                _ => None,
            };
            put_u8(out, if settlement.is_some() { 11 } else { 6 });
            put_bytes(out, &postcard::to_allocvec(edit).unwrap_or_default());
            settlement.iter().for_each(|details| put_bytes(out, &postcard::to_allocvec(details).unwrap_or_default()));
        }
    }
}

fn encode_query(request: &Request) -> postcard::Result<Vec<u8>> {
    match request.query {
        Query::Command => postcard::to_allocvec(request),
        Query::Excerpt => {
            let marker = [Bytes::new(), postcard::to_allocvec(&request.needs)?.into()];
            let arguments = marker.into_iter().chain(request.arguments.iter().skip(2).cloned()).collect();
            postcard::to_allocvec(&Request::new(arguments, request.needs))
        }
    }
}

fn decode_query(bytes: &[u8]) -> postcard::Result<Request> {
    let request: Request = postcard::from_bytes(bytes)?;
    // An access pattern from a later release is refused like an unknown command.
    if let [first, pattern, names @ ..] = &request.arguments[..]
        && first.is_empty()
        && let Ok(needs) = postcard::from_bytes(pattern)
    {
        return Ok(Request::excerpt(needs, names.iter().cloned()));
    }
    Ok(request)
}

fn put_edited(out: &mut Vec<u8>, edited: &Edited) {
    put_context(out, &edited.context);
    let unchanged = [Ok(Bytes::new())];
    let replies = if edited.result == EditResult::Unchanged { &unchanged[..] } else { edited.result.replies() };
    put_count(out, replies.len());
    for reply in replies {
        put_flag(out, reply.is_ok());
        match reply {
            Ok(reply) => put_bytes(out, reply),
            Err(line) => put_bytes(out, line.as_bytes()),
        }
    }
    put_flag(out, edited.entry.is_some());
    edited.entry.iter().for_each(|entry| put_entry(out, entry));
}

fn read_edited(reader: &mut Reader<'_>) -> Result<Edited, Damaged> {
    let context = read_object(reader)?.context;
    let count = reader.count(REPLY_BYTES_MIN)?;
    let read_reply = |_| {
        Ok(match reader.flag()? {
            true => Ok(reader.shared()?),
            false => Err(String::from_utf8_lossy(reader.bytes()?).into_owned()),
        })
    };
    let replies = (0..count).map(read_reply).collect::<Result<Vec<_>, Damaged>>()?;
    let result = match &replies[..] {
        [] => EditResult::Changed,
        [Ok(reply)] if reply.is_empty() => EditResult::Unchanged,
        _ => EditResult::Replies(replies),
    };
    let entry = if reader.flag()? { Some(read_entry(reader)?) } else { None };
    Ok(Edited { result, context, entry })
}

fn put_counted(out: &mut Vec<u8>, counted: &Counted) {
    put_context(out, &counted.context);
    put_count(out, counted.numbers.len());
    for number in &counted.numbers {
        put_flag(out, number.is_some());
        number.iter().for_each(|number| put_i64(out, *number));
    }
    put_entry(out, &counted.entry);
}

fn put_entry(out: &mut Vec<u8>, entry: &Entry) {
    let Entry { sibling, actor, hlc } = *entry;
    for (actor, hlc) in [(sibling.actor, sibling.hlc), (actor, hlc)] {
        put_u64(out, actor.node.0);
        put_u64(out, actor.actor_epoch.0);
        put_u64(out, hlc.0);
    }
}

fn flags(put: &Put) -> u8 {
    let flag = |bit: u8, on: bool| if on { bit } else { 0 };
    flag(VALUE, put.value.is_some()) | flag(EXPIRY, put.expiry.is_some()) | flag(ID, put.id.is_some())
}

fn put_after_value(out: &mut Vec<u8>, put: &Put) {
    put.expiry.iter().for_each(|at| put_u64(out, *at));
    put.id.iter().for_each(|id| put_bytes(out, id));
    match &put.basis {
        Basis::Local | Basis::Covering(_) => put_u8(out, 0),
        Basis::Given(context) => {
            put_u8(out, 1);
            put_context(out, context);
        }
        Basis::GivenAnd(given) => {
            put_u8(out, 4);
            put_context(out, &given.0);
            put_context(out, &Context::from_iter([(given.1.actor, given.1.hlc)]));
        }
        Basis::Nothing => put_u8(out, 2),
    }
}

fn put_context(out: &mut Vec<u8>, context: &Context) {
    Object::<Bytes> { context: context.clone(), ..Object::default() }.encode_piece(out);
}

fn read_operation(reader: &mut Reader<'_>, is_step: bool) -> Result<Operation, Damaged> {
    let key = read_key(reader)?;
    let quorum = |byte: u8| (byte != 0).then_some(byte);
    let (r, w) = (quorum(reader.u8()?), reader.u8()?);
    let (local, w) =
        (LocalOptions { allows_fallbacks: w & DYNAMO != 0, ..LocalOptions::default() }, quorum(w & !DYNAMO));
    let kind = match reader.u8()? {
        0 => OperationKind::Get,
        1 => OperationKind::Put(read_put(reader)?),
        4 => OperationKind::GetMetadata,
        8 => OperationKind::Probe,
        9 => OperationKind::GetString,
        10 if !is_step => OperationKind::Sequence(
            (0..reader.count(1)?).map(|_| read_operation(reader, true)).collect::<Result<_, _>>()?,
        ),
        kind @ (6 | 11) => {
            let malformed = |_| Damaged::Malformed("edit");
            let mut edit = postcard::from_bytes::<Edit>(reader.bytes()?).map_err(malformed)?;
            if let (11, Work::Resolve { settlement, .. }) = (kind, &mut edit.work) {
                *settlement = postcard::from_bytes(reader.bytes()?).map_err(malformed)?;
            }
            OperationKind::Edit(Box::new(edit))
        }
        7 => OperationKind::Query(Box::new(decode_query(reader.bytes()?).map_err(|_| Damaged::Malformed("request"))?)),
        3 => {
            let count = reader.count(AMOUNT_BYTES)?;
            OperationKind::Increment((0..count).map(|_| reader.i64()).collect::<Result<Amounts, _>>()?)
        }
        _ => return Err(Damaged::Malformed("act")),
    };
    Ok(Operation { key, kind, r, w, local })
}

fn read_counted(reader: &mut Reader<'_>) -> Result<Counted, Damaged> {
    let context = read_object(reader)?.context;
    let count = reader.count(NUMBER_BYTES_MIN)?;
    let number = |_| if reader.flag()? { reader.i64().map(Some) } else { Ok(None) };
    let numbers = (0..count).map(number).collect::<Result<Numbers, _>>()?;
    Ok(Counted { numbers, context, entry: read_entry(reader)? })
}

fn read_entry(reader: &mut Reader<'_>) -> Result<Entry, Damaged> {
    let mut named = || {
        let actor = Actor { node: NodeTag(reader.u64()?), actor_epoch: Hlc(reader.u64()?) };
        Ok((actor, Hlc(reader.u64()?)))
    };
    let ((of, at), (actor, hlc)) = (named()?, named()?);
    Ok(Entry { sibling: Dot { hlc: at, actor: of }, actor, hlc })
}

fn read_put(reader: &mut Reader<'_>) -> Result<Put, Damaged> {
    let flags = reader.u8()?;
    let value = if flags & VALUE != 0 { Some(reader.shared()?) } else { None };
    let expiry = if flags & EXPIRY != 0 { Some(reader.u64()?) } else { None };
    let id = if flags & ID != 0 { Some(Box::new(reader.shared()?)) } else { None };
    let basis = match reader.u8()? {
        0 => Basis::Local,
        1 => Basis::given(read_object(reader)?.context),
        2 => Basis::Nothing,
        4 => {
            let (seen, written) = (read_object(reader)?.context, read_object(reader)?.context);
            let &[(actor, hlc)] = written.entries() else { return Err(Damaged::Malformed("basis")) };
            Basis::GivenAnd(Box::new((seen, Dot { hlc, actor })))
        }
        _ => return Err(Damaged::Malformed("basis")),
    };
    Ok(Put { value, expiry, basis, id })
}

fn read_object(reader: &mut Reader<'_>) -> Result<Object, Damaged> {
    Object::decode(&reader.shared()?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::causality::{Actor, Dot, Hlc, NodeTag};
    use crate::domain::collection::{AccessPattern, Change, Held, Kind, Request, Write};
    use crate::domain::key::StorageKey;
    use crate::domain::object::Sibling;
    use crate::domain::object::watch_version::WatchVersion;
    use proptest::prelude::*;

    fn object() -> Object {
        let dot = Dot { hlc: Hlc(9), actor: Actor { node: NodeTag(3), actor_epoch: Hlc(4) } };
        let mut object = Object::default();
        object.overwrite(Sibling::new(dot, NodeTag(8), Some(Bytes::from_static(b"value")), None));
        object
    }

    fn counted() -> Counted {
        let actor = |node| Actor { node: NodeTag(node), actor_epoch: Hlc(node + 1) };
        let entry = Entry { sibling: Dot { hlc: Hlc(9), actor: actor(3) }, actor: actor(5), hlc: Hlc(11) };
        Counted { numbers: [Some(7), None, Some(i64::MAX)].into_iter().collect(), context: object().context, entry }
    }

    fn put(basis: Basis, full: bool) -> OperationKind {
        let value = full.then(|| Bytes::from_static(b"v"));
        let id = full.then(|| Box::new(Bytes::from_static(b"id")));
        OperationKind::Put(Put { value, expiry: full.then_some(5), basis, id })
    }

    fn request(needs: AccessPattern) -> Request {
        let arguments = vec![Bytes::from_static(b"hset"), Bytes::from_static(b"key")];
        Request { resp3: true, seed: 7, ..Request::new(arguments, needs) }
    }

    #[test]
    fn only_simple_access_patterns_are_sent() {
        let read = |needs| {
            let bytes = postcard::to_allocvec(&request(needs)).unwrap();
            postcard::from_bytes::<Request>(&bytes).unwrap().needs
        };
        use AccessPattern::{All, Drawn, First, Least, Number};
        assert_eq!([Number, First(7), Least(1), Drawn(1)].map(read), [Number, First(7), All, All]);
    }

    #[test]
    fn excerpts_and_edit_results_have_the_bytes_of_release_0_2() {
        let excerpt = Request::excerpt(AccessPattern::Least(3), [Bytes::from_static(b"m")]);
        let bytes = [3, 0, 2, 7, 3, 1, b'm', 0, 0, 0, 0, 0];
        assert_eq!(encode_query(&excerpt).unwrap(), bytes);
        assert_eq!(decode_query(&bytes).unwrap(), excerpt);

        for (result, replies) in [(EditResult::Changed, vec![]), (EditResult::Unchanged, vec![Ok(Bytes::new())])] {
            let body = Bytes::from(answer_body(&[Outcome::from_replies(replies)]));
            let outcomes = read_answer(&body, 1).unwrap();
            assert!(matches!(&outcomes[..], [Outcome::Edited(edited)] if edited.result == result), "{outcomes:?}");
            assert_eq!(answer_body(&outcomes), body);
        }
    }

    #[test]
    fn operations_round_trip() {
        let acts = [
            OperationKind::Get,
            OperationKind::GetString,
            OperationKind::GetMetadata,
            OperationKind::Probe,
            put(Basis::Local, true),
            put(Basis::given(object().context), false),
            put(Basis::Nothing, true),
            put(Basis::GivenAnd(Box::new((object().context, object().siblings[0].dot))), true),
            OperationKind::Increment([1, -2, i64::MIN].into_iter().collect()),
            Edit::kind(Work::Run(vec![request(AccessPattern::Last(3))])),
            OperationKind::Query(Box::new(request(AccessPattern::Named))),
            OperationKind::Edit(Box::new(Edit {
                work: Work::Write {
                    writes: vec![
                        Write::Change(Kind::List, vec![Change::PushTail(Bytes::from_static(b"v"))]),
                        Write::Replace(Held::Nothing),
                    ],
                    expiry: Some(9),
                    if_absent: true,
                },
                seen: Some(WatchVersion::of(&StorageKey::new(1, b"key").unwrap(), &object(), 7, Hlc(5))),
                is_atomic: false,
            })),
        ];
        let key = StorageKey::new(1, b"key").unwrap();
        let operations = acts.map(|kind| Operation { w: Some(2), ..Operation::new(key.clone(), kind) });
        let body = Bytes::from(request_body(operations.iter()));
        assert_eq!(shared_request_body(operations.iter()).into_bytes(), body);
        let read = read_request(&body.slice(2..)).unwrap();
        assert_eq!(format!("{read:?}"), format!("{operations:?}"));
    }

    #[test]
    fn outcomes_round_trip() {
        let outcomes = vec![
            Outcome::Got(object()),
            Outcome::GotMetadata(Box::new(object().into_metadata())),
            Outcome::Written(object().context),
            Outcome::Counted(Box::new(counted())),
            Outcome::Edited(Box::new(Edited {
                result: EditResult::Replies(vec![Ok(Bytes::from_static(b":1\r\n")), Err("ERR no".into())]),
                context: object().context,
                entry: Some(counted().entry),
            })),
            Outcome::Raced,
            Outcome::Failed(Failure::WriteUnsure { acknowledged: 1, needed: 2 }),
        ];
        let body = Bytes::from(answer_body(&outcomes));
        assert_eq!(format!("{:?}", read_answer(&body, 7).unwrap()), format!("{outcomes:?}"));
        assert!(read_answer(&body, 3).is_err());

        let early =
            EarlyOutcomes { id: RequestId { stream: 1, number: 9, floor: 4 }, positions: (2..9).collect(), outcomes };
        let read = EarlyOutcomes::read(early.body().into_bytes().slice(2..)).unwrap();
        assert_eq!(format!("{read:?}"), format!("{early:?}"));
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_are_an_error_not_a_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let body = Bytes::from(bytes);
            let _ = read_request(&body);
            let _ = read_answer(&body, 2);
            let _ = EarlyOutcomes::read(body);
        }
    }
}
