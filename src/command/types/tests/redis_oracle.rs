//! Differential test against Redis 7. It runs random sequences of all collection commands through the evaluators on an
//! in-memory map, and on a real Redis server, and requires the same replies.
//!
//! The tests need `--include-ignored` and `COMPAT_ORACLE=host:port`, and they empty databases 8 and 9 of that server.
//! `COLLECTIONS_SEQUENCES` sets the number of sequences, and `COLLECTIONS_SEED` selects the first one.

pub(super) mod model;
pub(super) mod requests;
pub(super) mod wire;

use crate::resp::encode::Protocol;
use bytes::Bytes;
use model::Model;
use rand::SeedableRng;
use rand::rngs::StdRng;
use requests::{Order, Request};
use wire::{Oracle, Value};

const SEQUENCES: u64 = 300;
const REQUESTS: usize = 150;

fn number(name: &str, default: u64) -> u64 {
    std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(default)
}

#[test]
#[ignore = "needs a Redis server at COMPAT_ORACLE"]
fn replies_to_random_sequences_match_redis() {
    let address = std::env::var("COMPAT_ORACLE").expect("COMPAT_ORACLE is host:port");
    let first = number("COLLECTIONS_SEED", 1);
    let mut differences = Vec::new();
    for seed in first..first + number("COLLECTIONS_SEQUENCES", SEQUENCES) {
        let protocol = if seed % 2 == 0 { Protocol::Resp2 } else { Protocol::Resp3 };
        differences.extend(try_sequence(&address, protocol, seed));
        if differences.len() >= 10 {
            break;
        }
    }
    assert!(differences.is_empty(), "{} sequences differ:\n{}", differences.len(), differences.join("\n"));
}

/// Adds thousands of elements, so that the sketches outgrow the sparse encoding.
#[test]
#[ignore = "needs a Redis server at COMPAT_ORACLE"]
fn large_sketches_match_redis() {
    let address = std::env::var("COMPAT_ORACLE").expect("COMPAT_ORACLE is host:port");
    let (mut oracle, mut model) = (Oracle::connect(&address, Protocol::Resp2, "8"), Model::default());
    for round in 0..400 {
        let mut arguments = vec![Bytes::from("PFADD"), Bytes::from(format!("p{}", round % 3))];
        arguments.extend((0..round % 50).map(|number| Bytes::from(format!("{}", round * number * 7919))));
        let merge = ["PFMERGE", "p2", "p0"].map(Bytes::from);
        let requests: &[&[Bytes]] = &[
            &arguments,
            if round % 40 == 39 { &merge } else { &arguments },
            &["GETRANGE".into(), arguments[1].clone(), "16".into(), "-1".into()],
            &["PFCOUNT".into(), arguments[1].clone()],
            &["PFCOUNT".into(), "p0".into(), "p1".into()],
        ];
        for request in requests {
            assert_eq!(model.run(request, Protocol::Resp2, 0), oracle.run(request), "round {round}, {:?}", request[0]);
        }
    }
}

/// Runs one sequence, and describes the first difference, if any.
fn try_sequence(address: &str, protocol: Protocol, seed: u64) -> Option<String> {
    let mut oracle = Oracle::connect(address, protocol, "9");
    let (mut random, mut model) = (StdRng::seed_from_u64(seed), Model::default());
    let mut last = Vec::new();
    for at in 0..REQUESTS {
        let mut request = Request::any(&mut random);
        if request.arguments[0].starts_with(b"SORT") && request.arguments.get(1).is_some_and(|key| model.is_set(key)) {
            // Elements that are equal, or not sorted at all, come in any order.
            let has = |argument: &str| request.arguments.iter().any(|other| other == argument);
            request.order = if has("BY") && (has("ALPHA") || has("nosort")) { Order::Open } else { request.order };
        }
        let (ours, redis) =
            (model.run(&request.arguments, protocol, seed << 32 | at as u64), oracle.run(&request.arguments));
        let text = format!("{request}");
        let [shown, wanted] = [&ours, &redis].map(|value| request.order.normal(value.clone()));
        if shown != wanted {
            last.push(format!("{text}\n    Redis {wanted:?}\n    ours  {shown:?}"));
            let first_shown = last.len().saturating_sub(12);
            return Some(format!("seed {seed}, {protocol:?}:\n  {}", last[first_shown..].join("\n  ")));
        }
        last.push(text);
        if request.order == Order::Random && request.arguments[0] == "SPOP" {
            // The model and Redis may have popped different members.
            let arguments = ["DEL".into(), request.arguments[1].clone()];
            model.forget(&request.arguments[1]);
            oracle.run(&arguments);
        }
    }
    None
}

impl Order {
    /// Removes the parts of a reply that are allowed to differ.
    pub(super) fn normal(self, value: Value) -> Value {
        match (self, value) {
            (Order::Random, Value::Items(kind, items)) => {
                Value::Items(kind, items.into_iter().map(|item| self.normal(item)).collect())
            }
            (Order::Random, Value::Bulk(kind, _)) => Value::Bulk(kind, "…".into()),
            (Order::Open, Value::Items(kind, _)) => Value::Items(kind, Vec::new()),
            // A scan reply consists of a cursor and the results.
            (Order::Any | Order::AnyPairs, Value::Items(kind, items)) if matches!(items[..], [_, Value::Items(..)]) => {
                Value::Items(kind, items.into_iter().map(|item| self.normal(item)).collect())
            }
            (Order::Any, Value::Items(kind, mut items)) => {
                items.sort();
                Value::Items(kind, items)
            }
            (Order::AnyPairs, Value::Items(kind, items)) => {
                let mut pairs: Vec<Vec<Value>> = items.chunks(2).map(<[Value]>::to_vec).collect();
                pairs.sort();
                Value::Items(kind, pairs.into_iter().flatten().collect())
            }
            (_, value) => value,
        }
    }
}
