//! Measures the cost of sending sixteen keys between two nodes: encoding, framing, reading and decoding the requests,
//! and returning the responses.
//!
//! Sixteen is a typical pipeline: the requests from one client's read buffer go to each peer in one frame.

mod inputs;

use bytes::{Bytes, BytesMut};
use criterion::{BatchSize, Criterion, Throughput, criterion_group, criterion_main};
use dynamis::domain::causality::Hlc;
use dynamis::domain::key::StorageKey;
use dynamis::domain::object::digest::Digest;
use dynamis::dynamo::message::data::{Requests, Response, read_requests, read_responses};
use dynamis::peer::frame::{FrameReader, Kind, encode_into};
use dynamis::util::codec::body::Body;
use inputs::{PIPELINE as KEYS, keys, plain};
use std::hint::black_box;

const FRAME_BYTES_MAX: usize = 1 << 20;

fn object_bytes() -> Bytes {
    let mut bytes = Vec::new();
    plain().encode(&mut bytes);
    bytes.into()
}

fn writes(keys: &[StorageKey], object: &Bytes) -> Body {
    let mut requests = Requests::default();
    keys.iter().for_each(|key| requests.write(key, object, false, None, Hlc(1)));
    requests.into_body()
}

fn reads(keys: &[StorageKey]) -> Body {
    let mut requests = Requests::default();
    keys.iter().for_each(|key| requests.read(key, Digest(7)));
    requests.into_body()
}

fn requests(c: &mut Criterion) {
    let keys = keys();
    let object_bytes = object_bytes();
    let mut group = c.benchmark_group("requests");
    group.throughput(Throughput::Elements(KEYS as u64));
    group.bench_function("pack writes", |bench| bench.iter(|| writes(black_box(&keys), &object_bytes)));
    group.bench_function("pack reads", |bench| bench.iter(|| reads(black_box(&keys))));
    for (name, body) in [("writes", writes(&keys, &object_bytes)), ("reads", reads(&keys))] {
        let body = Bytes::from(body.into_parts().concat()).slice(2..);
        group.bench_function(format!("unpack {name}"), |bench| {
            bench.iter(|| assert_eq!(read_requests(black_box(&body)).map(|all| all.len()), Ok(KEYS)));
        });
    }
    group.finish();
}

fn answers(c: &mut Criterion) {
    let mut group = c.benchmark_group("answers");
    group.throughput(Throughput::Elements(KEYS as u64));
    let cases = [
        ("applied", Response::Applied { durable: false }),
        ("same", Response::Same),
        ("object", Response::Object(plain())),
    ];
    for (name, answer) in cases {
        let pack = |answer: &Response| {
            let mut out = Vec::new();
            (0..KEYS).for_each(|_| answer.encode(&mut out));
            out
        };
        let body = Bytes::from(pack(&answer));
        group.bench_function(format!("pack {name}"), |bench| bench.iter(|| pack(black_box(&answer))));
        group.bench_function(format!("unpack {name}"), |bench| {
            bench.iter(|| assert_eq!(read_responses(black_box(&body), KEYS).map(|all| all.len()), Ok(KEYS)));
        });
    }
    group.finish();
}

fn frames(c: &mut Criterion) {
    let object_bytes = object_bytes();
    let payload = writes(&keys(), &object_bytes).into_parts().concat();
    let mut group = c.benchmark_group("frame");
    group.throughput(Throughput::Bytes(payload.len() as u64));
    let framed = || {
        let mut buffer = BytesMut::new();
        encode_into(&mut buffer, Kind::Call, 42, &payload);
        buffer
    };
    group.bench_function("encode", |bench| bench.iter(framed));
    let mut reader = FrameReader::new(FRAME_BYTES_MAX);
    group.bench_function("decode", |bench| {
        let decode =
            |buffer: &mut BytesMut| reader.next(buffer).expect("the input is valid").expect("the input is complete");
        bench.iter_batched_ref(framed, decode, BatchSize::SmallInput);
    });
    group.finish();
}

criterion_group!(benches, requests, answers, frames);
criterion_main!(benches);
