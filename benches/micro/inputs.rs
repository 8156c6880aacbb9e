//! Inputs for the hot-path benchmarks: requests as a client sends them, and the resulting keys and objects.
#![allow(dead_code, reason = "each bench uses some of it")]

use bytes::Bytes;
use dynamis::domain::causality::{Actor, Context, Dot, Hlc, NodeTag};
use dynamis::domain::key::StorageKey;
use dynamis::domain::object::{Object, Sibling};
use dynamis::domain::policy::Conflict;
use dynamis::dynamo::quorum::{Candidate, Candidates};

/// The number of commands in a client's pipeline, and of keys in one frame to a peer.
pub const PIPELINE: usize = 16;

/// Sixteen SETs of 100 bytes.
pub fn sets() -> String {
    let value = "v".repeat(100);
    format!("*3\r\n$3\r\nSET\r\n$16\r\nkey:000000000042\r\n$100\r\n{value}\r\n").repeat(PIPELINE)
}

/// Sixteen GETs.
pub fn gets() -> String {
    "*2\r\n$3\r\nGET\r\n$16\r\nkey:000000000042\r\n".repeat(PIPELINE)
}

/// One key.
pub fn key() -> StorageKey {
    StorageKey::new(0, b"key:000000000042").expect("the key is short")
}

/// Sixteen keys.
pub fn keys() -> Vec<StorageKey> {
    (0..PIPELINE).map(|n| StorageKey::new(0, format!("key:{n:012}").as_bytes()).expect("the key is short")).collect()
}

/// A value of 100 bytes that `node` wrote at the timestamp `hlc`.
pub fn sibling(node: u64, hlc: u64) -> Sibling {
    let dot = Dot { hlc: Hlc(hlc), actor: Actor { node: NodeTag(node), actor_epoch: Hlc(1) } };
    Sibling::new(dot, NodeTag(node), Some(Bytes::from(vec![b'v'; 100])), None)
}

/// The result of a `SET`: one value written by one actor.
pub fn plain() -> Object {
    let mut object = Object::default();
    object.overwrite(sibling(1, 5));
    object
}

/// A busy shopping cart: three nodes have written it, two values are waiting to be merged, one of them expires.
pub fn siblings() -> Object {
    let mut object = plain();
    object.overwrite(sibling(3, 7));
    object.put(&Context::new(), sibling(2, 9), Conflict::Siblings);
    object.siblings[0].expiry = (Hlc(10), Some(1 << 40));
    object
}

/// Three home nodes and two fallback nodes. The node at index `down` is unreachable.
pub fn candidates(down: Option<u16>) -> Candidates {
    (0..5)
        .map(|node| Candidate { node, home: node < 3, reachable: Some(node) != down, ..Candidate::default() })
        .collect()
}
