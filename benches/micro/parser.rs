//! Measures parsing requests and encoding replies, and compares both with `redis-protocol`.
//!
//! Each batch is a pipeline of sixteen commands. Dynamis keeps its own parser and encoder as long as these numbers
//! justify them.

mod inputs;

use bytes::{Bytes, BytesMut};
use criterion::{BatchSize, Criterion, Throughput, criterion_group, criterion_main};
use dynamis::resp::encode::Protocol;
use dynamis::resp::reply::Reply;
use dynamis::resp::request::{Limits, RequestParser};
use dynamis::util::codec::body::Body;
use inputs::PIPELINE;
use redis_protocol::resp2::decode::decode_bytes_mut;
use redis_protocol::resp2::encode::extend_encode;
use redis_protocol::resp2::types::BytesFrame;
use std::hint::black_box;

fn requests(c: &mut Criterion) {
    for (name, stream) in [("set", inputs::sets()), ("get", inputs::gets())] {
        let mut group = c.benchmark_group(format!("request/{name}"));
        group.throughput(Throughput::Elements(PIPELINE as u64));
        let fresh = || BytesMut::from(stream.as_str());
        group.bench_function("parser", |bench| {
            let mut parser = RequestParser::new(Limits::default());
            parser.set_authenticated(true);
            bench.iter_batched_ref(fresh, |buffer| through_parser(&mut parser, buffer), BatchSize::SmallInput);
        });
        group.bench_function("redis-protocol", |bench| {
            bench.iter_batched_ref(fresh, through_redis_protocol, BatchSize::SmallInput);
        });
        group.finish();
    }
}

fn through_parser(parser: &mut RequestParser, buffer: &mut BytesMut) {
    let mut taken = 0;
    while let Some(request) = parser.next(buffer).expect("the input is valid") {
        black_box(&request.arguments);
        taken += 1;
    }
    assert_eq!(taken, PIPELINE);
}

fn through_redis_protocol(buffer: &mut BytesMut) {
    let mut taken = 0;
    while let Some((frame, _, _)) = decode_bytes_mut(buffer).expect("the input is valid") {
        black_box(&frame);
        taken += 1;
    }
    assert_eq!(taken, PIPELINE);
}

fn replies(c: &mut Criterion) {
    let value = Bytes::from("v".repeat(100));
    let cases = [
        ("ok", Reply::Ok, BytesFrame::SimpleString("OK".into())),
        ("bulk", Reply::Bulk(value.clone()), BytesFrame::BulkString(value.clone())),
        ("integer", Reply::Integer(1234), BytesFrame::Integer(1234)),
        (
            "array of bulks",
            Reply::Array(vec![Reply::Bulk(value.clone()); PIPELINE]),
            BytesFrame::Array(vec![BytesFrame::BulkString(value); PIPELINE]),
        ),
    ];
    for (name, reply, frame) in cases {
        let mut group = c.benchmark_group(format!("reply/{name}"));
        group.throughput(Throughput::Elements(PIPELINE as u64));
        let mut out = Body::default();
        group.bench_function("encode", |bench| {
            bench.iter(|| {
                out.clear();
                for _ in 0..PIPELINE {
                    black_box(&reply).encode(Protocol::Resp2, &mut out);
                }
                out.len()
            });
        });
        let mut out = BytesMut::with_capacity(64 * 1024);
        group.bench_function("redis-protocol", |bench| {
            bench.iter(|| {
                out.clear();
                for _ in 0..PIPELINE {
                    extend_encode(&mut out, black_box(&frame), false).expect("room");
                }
                out.len()
            });
        });
        group.finish();
    }
}

criterion_group!(benches, requests, replies);
criterion_main!(benches);
