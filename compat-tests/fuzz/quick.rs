//! Runs the fuzz targets on any Rust toolchain. Each target receives its corpus and seeded mutations of it.
//!
//! `FUZZ_SEED` selects different mutations, and `FUZZ_ROUNDS` sets their number. `cargo test --test fuzz -- --ignored`
//! generates the corpus from data that this release encodes and from a fixed list of requests. The corpus of `files` is not
//! generated; most of it was saved by Redis. Nor are those of `json` and `binary_json`.

mod json;
mod properties;

use bytes::{Bytes, BytesMut};
use dynamis::command::rdb::payload;
use dynamis::domain::causality::{Actor, Context, Dot, Hlc, NodeId, NodeTag, token};
use dynamis::domain::key::Partitions;
use dynamis::domain::object::record::Record;
use dynamis::domain::object::value::Held;
use dynamis::domain::object::{Object, Sibling};
use dynamis::domain::policy::{Conflict, Policy};
use dynamis::dynamo::gossip::registers::Registers;
use dynamis::dynamo::gossip::state::ClusterState;
use dynamis::dynamo::message::control::{Announced, Control, JoinRequest, Reached, Summary};
use dynamis::peer::frame::{Kind, encode_into};
use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;

/// The default number of mutations per target, which takes a few seconds in a debug build. `FUZZ_ROUNDS` overrides it.
const ROUNDS: u64 = 100_000;

/// Boundary values that often expose bugs in length fields.
const BOUNDARY_VALUES: [u64; 8] = [0, 1, 0x7f, 0x80, 0xffff, 0x7fff_ffff, 0xffff_ffff, u64::MAX];

fn corpus(target: &str) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("compat-tests/fuzz/corpus").join(target)
}

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(default)
}

fn check_property(target: &str, property: fn(&[u8])) {
    let mut files: Vec<PathBuf> =
        std::fs::read_dir(corpus(target)).expect("there is a corpus").map(|entry| entry.unwrap().path()).collect();
    files.sort();
    let seeds: Vec<Vec<u8>> = files.iter().map(|path| std::fs::read(path).expect("a file can be read")).collect();
    assert!(!seeds.is_empty());
    let seed = setting("FUZZ_SEED", 1);
    let mut random = StdRng::seed_from_u64(seed);
    let changed = (0..setting("FUZZ_ROUNDS", ROUNDS)).map(|_| mutate(&seeds, &mut random));
    for bytes in seeds.iter().cloned().chain(changed) {
        if catch_unwind(AssertUnwindSafe(|| property(&bytes))).is_err() {
            let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
            panic!("{target} does not hold, with FUZZ_SEED={seed}, for {hex}");
        }
    }
}

/// Returns a random seed with a few mutations.
fn mutate(seeds: &[Vec<u8>], random: &mut StdRng) -> Vec<u8> {
    let mut bytes = seeds[random.random_range(0..seeds.len())].clone();
    for _ in 0..random.random_range(1..4) {
        let at = random.random_range(0..=bytes.len());
        match random.random_range(0..6) {
            0 if at < bytes.len() => bytes[at] ^= 1 << random.random_range(0..8),
            1 if at < bytes.len() => bytes[at] = random.random(),
            2 => bytes.truncate(at),
            3 => {
                let other = &seeds[random.random_range(0..seeds.len())];
                let (from, to) = (random.random_range(0..=other.len()), random.random_range(0..=other.len()));
                bytes.splice(at..at, other[from.min(to)..from.max(to)].iter().copied());
            }
            4 => {
                let boundary = BOUNDARY_VALUES[random.random_range(0..BOUNDARY_VALUES.len())].to_le_bytes();
                let width = [1, 2, 4, 8][random.random_range(0..4)];
                let end = (at + width).min(bytes.len());
                bytes.splice(at..end, boundary[..width].iter().copied());
            }
            _ => {
                let mut few = [0; 4];
                random.fill_bytes(&mut few);
                bytes.splice(at..at, few);
            }
        }
    }
    bytes
}

#[test]
fn requests() {
    check_property("requests", properties::requests);
}

#[test]
fn frames() {
    check_property("frames", properties::frames);
}

#[test]
fn records() {
    check_property("records", properties::records);
}

#[test]
fn cluster_state() {
    check_property("cluster_state", properties::cluster_state);
}

#[test]
fn files() {
    check_property("files", properties::files);
}

#[test]
fn json() {
    check_property("json", json::commands);
}

#[test]
fn binary_json() {
    check_property("binary_json", properties::binary_json);
}

#[test]
#[ignore = "regenerates the corpus"]
fn write_the_corpus() {
    let write = |target: &str, files: Vec<(&str, Vec<u8>)>| {
        std::fs::create_dir_all(corpus(target)).unwrap();
        files.into_iter().for_each(|(name, bytes)| std::fs::write(corpus(target).join(name), bytes).unwrap());
    };
    let request = |text: &str| text.as_bytes().to_vec();
    write(
        "requests",
        vec![
            ("set", request("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$5\r\nvalue\r\n")),
            ("pipeline", request("*1\r\n$4\r\nPING\r\n*2\r\n$3\r\nGET\r\n$0\r\n\r\nPING\r\n\r\n")),
            ("inline", request("SET \"a b\" 'c\\'d' \\x41\r\nget \"\\x00\\n\"\n")),
            ("empty", request("*0\r\n*-1\r\n\r\n*1\r\n$-1\r\n")),
            ("hello", request("*5\r\n$5\r\nHELLO\r\n$1\r\n3\r\n$4\r\nAUTH\r\n$7\r\ndefault\r\n$1\r\np\r\n")),
        ],
    );
    let node = |n: u8| NodeId([n; 20]);
    let join = |n: u8| JoinRequest {
        cluster_name: "town".into(),
        cluster_id: None,
        id: node(n),
        host: format!("10.0.0.{n}"),
        port: 6379,
        cluster_port: 16379,
        zone: "a".into(),
        weight: 1,
        start_number: 1,
        announced: Announced { port: 7379, hostname: "node.example".into() },
    };
    let mut state =
        ClusterState::found("town", 7, Partitions::new(16).unwrap(), &[Policy::default(); 16], node(1).tag());
    let founded = state.encode();
    state.admit(&join(1), false).unwrap();
    state.admit(&join(2), false).unwrap();
    state.flush([(0, node(1).tag(), Hlc(9 << 16))]);
    state.swap((0, 3), 5, node(2).tag()).unwrap();
    let mut registers = Registers::default();
    registers.set("user:alice", Some("on nopass ~app:* resetchannels -@all +@read".into()), 3, NodeTag(1));
    registers.set("user:bob", None, 4, NodeTag(2));
    let rules = b"on #ca978112ca1bbdcafac231b39a23dc4da786eff8147c4e72b9807785afee48bb ~a %R~b resetchannels &c -@all +get (%W~d \
        &* +@all -config|set)";
    write(
        "cluster_state",
        vec![
            ("founded", founded),
            ("grown", state.encode()),
            ("registers", registers.encode()),
            ("rules", rules.to_vec()),
        ],
    );
    let frame = |kind, payload: &[u8]| {
        let mut bytes = BytesMut::new();
        encode_into(&mut bytes, kind, 5, payload);
        bytes.to_vec()
    };
    let reached = Reached { own: Hlc(8), seen: vec![(0, NodeTag(1), Hlc(7))] };
    write(
        "frames",
        vec![
            ("ping", frame(Kind::Call, &Control::Ping.encode())),
            ("join", frame(Kind::Call, &Control::Join(join(3)).encode())),
            ("digest", Control::Digest(Summary { cluster_id: 1, epoch: 2, digest: 3 }).encode()),
            ("state", frame(Kind::Answer, &Control::State(state.encode()).encode())),
            ("reached", Control::Reached(reached).encode()),
            ("several", [frame(Kind::Tell, b"a"), frame(Kind::Answer, b"")].concat()),
        ],
    );
    let dot = |n: u64| Dot { actor: Actor { node: NodeTag(n), actor_epoch: Hlc(1 << 16) }, hlc: Hlc((10 + n) << 16) };
    let mut object = Object::<Held>::default();
    for (n, value) in [(1, Some("value")), (2, Some("another")), (3, None)] {
        let value = value.map(|value| Held::from(Bytes::from_static(value.as_bytes())));
        let sibling = Sibling::new(dot(n), NodeTag(n), value, (n == 2).then_some(99));
        object.put(&Context::new(), sibling, Conflict::Siblings);
    }
    let token = token::encode(&object.context).into_bytes();
    let mut bare = Vec::new();
    object.encode(&mut bare);
    let record = Record { actor_epoch: Some(Hlc(1 << 16)), object }.encode().to_vec();
    write(
        "records",
        vec![
            ("object", bare),
            ("record", record),
            ("empty", Record::default().encode().to_vec()),
            ("context", token),
            ("dump", payload::pack(b"value")),
            ("long-dump", payload::pack(&[b'a'; 300])),
        ],
    );
}
