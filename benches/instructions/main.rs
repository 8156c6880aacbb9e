//! Counts the instructions that the hot paths execute. The counts do not depend on the machine's load, so they reveal a
//! regression on any machine.
//!
//! ```text
//! benches/instructions/run            counts, and fails if a count has grown by more than 5%
//! benches/instructions/run --accept   counts, and saves the counts as the new baseline
//! ```
//!
//! The baseline is in `expected.txt`. Each part runs the code that the benchmark of the same name times. Its input is
//! prepared beforehand and is not counted.

#![allow(missing_docs, reason = "the macros make items that nobody can document")]

#[path = "../micro/inputs.rs"]
mod inputs;

use bytes::{Bytes, BytesMut};
use dynamis::domain::causality::{Context, Hlc};
use dynamis::domain::key::StorageKey;
use dynamis::domain::object::Object;
use dynamis::domain::object::digest::Digest;
use dynamis::domain::object::record::Record;
use dynamis::domain::policy::Conflict;
use dynamis::dynamo::message::data::{Requests, read_requests};
use dynamis::dynamo::quorum::{get, put};
use dynamis::peer::frame::{Frame, FrameReader, Kind, encode_into};
use dynamis::resp::request_parser::{Limits, RequestParser};
use dynamis::util::codec::body::Body;
use gungraun::prelude::*;
use inputs::{PIPELINE, candidates, gets, key, keys, plain, sibling, siblings};
use std::hint::black_box;

/// A timestamp after all those in the inputs.
const LATER: u64 = 1000;
const FRAME_BYTES_MAX: usize = 1 << 20;

fn parser_with(stream: String) -> (RequestParser, BytesMut) {
    let mut parser = RequestParser::new(Limits::default());
    parser.set_authenticated(true);
    (parser, BytesMut::from(stream.as_str()))
}

#[library_benchmark]
#[bench::sets_16(parser_with(inputs::sets()))]
#[bench::gets_16(parser_with(gets()))]
fn parser((mut parser, mut buffer): (RequestParser, BytesMut)) -> usize {
    let mut taken = 0;
    while let Some(request) = parser.next(&mut buffer).expect("the input is valid") {
        black_box(&request.arguments);
        taken += 1;
    }
    assert_eq!(taken, PIPELINE);
    taken
}

fn newer() -> Object {
    let mut object = plain();
    object.overwrite(sibling(1, LATER));
    object
}

fn beside() -> Object {
    let mut object = plain();
    object.put(&Context::new(), sibling(2, LATER), Conflict::Siblings);
    object
}

#[library_benchmark]
#[bench::the_same((siblings(), siblings()))]
#[bench::newer_arrives((plain(), newer()))]
#[bench::older_arrives((newer(), plain()))]
#[bench::concurrent((newer(), beside()))]
fn merge((held, arriving): (Object, Object)) -> Object {
    black_box(held).merge(black_box(arriving), Conflict::Siblings)
}

fn record(object: Object) -> Record {
    Record { actor_epoch: Some(Hlc(1)), object: object.into_held() }
}

#[library_benchmark]
#[bench::plain(record(plain()))]
#[bench::siblings(record(siblings()))]
fn record_encode(record: Record) -> Bytes {
    black_box(&record).encode()
}

#[library_benchmark]
#[bench::plain(record(plain()).encode())]
#[bench::siblings(record(siblings()).encode())]
fn record_decode(bytes: Bytes) -> Record {
    Record::decode(black_box(&bytes)).expect("the input is valid")
}

fn bytes_of_an_object() -> Bytes {
    let mut bytes = Vec::new();
    plain().encode(&mut bytes);
    bytes.into()
}

fn writes((keys, object): (Vec<StorageKey>, Bytes)) -> Body {
    let mut requests = Requests::default();
    keys.iter().for_each(|key| requests.write(key, &object, false, None, Hlc(1)));
    requests.into_body()
}

fn reads(keys: Vec<StorageKey>) -> Body {
    let mut requests = Requests::default();
    keys.iter().for_each(|key| requests.read(key, Digest(7)));
    requests.into_body()
}

fn flat(body: Body) -> Bytes {
    body.into_parts().concat().into()
}

#[library_benchmark]
#[bench::keys_16((keys(), bytes_of_an_object()))]
fn pack_writes(input: (Vec<StorageKey>, Bytes)) -> Body {
    writes(black_box(input))
}

#[library_benchmark]
#[bench::keys_16(keys())]
fn pack_reads(keys: Vec<StorageKey>) -> Body {
    reads(black_box(keys))
}

#[library_benchmark]
#[bench::writes_16(flat(writes((keys(), bytes_of_an_object()))).slice(2..))]
#[bench::reads_16(flat(reads(keys())).slice(2..))]
fn unpack(body: Bytes) -> usize {
    read_requests(black_box(&body)).expect("the input is valid").len()
}

#[library_benchmark]
#[bench::writes_16(flat(writes((keys(), bytes_of_an_object()))))]
fn frame_encode(payload: Bytes) -> BytesMut {
    framed(black_box(payload))
}

fn framed(payload: Bytes) -> BytesMut {
    let mut buffer = BytesMut::new();
    encode_into(&mut buffer, Kind::Call, 42, &payload);
    buffer
}

#[library_benchmark]
#[bench::writes_16(framed(flat(writes((keys(), bytes_of_an_object())))))]
fn frame_decode(mut buffer: BytesMut) -> Frame {
    FrameReader::new(FRAME_BYTES_MAX)
        .next(black_box(&mut buffer))
        .expect("the input is valid")
        .expect("the input is complete")
}

#[library_benchmark]
#[bench::all_up(None)]
#[bench::one_home_down(Some(2))]
fn quorum_put(down: Option<u16>) -> put::Put {
    let wanted = put::Wanted { needs: put::Thresholds { n: 3, w: 2, dw: 0 }, other: None, sloppy: true };
    let (mut put, sends) = put::Put::start(0, candidates(black_box(down)), wanted).expect("enough nodes");
    for send in &sends {
        put.applied(send.to, false);
    }
    put
}

fn held() -> (StorageKey, Object, Digest) {
    let (key, object) = (key(), plain());
    let digest = object.digest(&key);
    (key, object, digest)
}

#[library_benchmark]
#[bench::all_agree((None, held()))]
#[bench::one_home_down((Some(1), held()))]
fn quorum_get((down, (key, object, own)): (Option<u16>, (StorageKey, Object, Digest))) -> get::Get {
    let wanted = get::Wanted { n: 3, r: 2, sloppy: true, conflict: Conflict::Siblings, gc_watermark: Hlc(0) };
    let (mut get, asks) = get::Get::start(0, candidates(black_box(down)), wanted).expect("enough nodes");
    let mut local = Some(object);
    for node in &asks {
        get.answered(&key, *node, own, local.take());
    }
    assert!(get.stale(&key).is_empty());
    get
}

library_benchmark_group!(
    name = parts,
    benchmarks = [
        parser,
        merge,
        record_encode,
        record_decode,
        pack_writes,
        pack_reads,
        unpack,
        frame_encode,
        frame_decode,
        quorum_put,
        quorum_get
    ]
);

main!(library_benchmark_groups = parts);
