//! The digest of an object, with which two replicas confirm that their copies are equal without sending them.

use super::Register;
use super::sum::Sum;
use super::{Object, Sibling};
use crate::domain::causality::{Actor, Dot, Hlc};
use crate::domain::key::StorageKey;
use bytes::BufMut;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

/// The size of the hash input for a sibling, excluding its increments.
const SIBLING_BYTES: usize = 6 * size_of::<u64>();
const INCREMENT_BYTES: usize = 4 * size_of::<u64>();

/// The size of the stack buffer, which fits the hash input of nearly every object.
const BYTES_TYPICAL: usize = 192;

/// A 128-bit hash of the key, dots, expiries and increments. It excludes the context, because nodes prune contexts at
/// different times. Objects with equal digests have the same siblings and, if they have members, the same
/// [lifetime](Object::lifetime).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Digest(pub u128);

impl<V> Object<V> {
    /// The digest of this object under its key. An object without siblings, present or absent, has the digest zero.
    pub fn digest(&self, key: &StorageKey) -> Digest {
        if self.siblings.is_empty() {
            return Digest(0);
        }
        if self.has_members() {
            return of_members(self.digests(), self.lifetime, key);
        }
        let increments: usize = self.siblings.iter().map(|sibling| sibling.increments.len()).sum();
        with_key(self.siblings.len() * SIBLING_BYTES + increments * INCREMENT_BYTES, key.as_bytes(), |mut rest| {
            self.siblings
                .iter()
                .for_each(|sibling| put_words(sibling.dot, sibling.expiry, &sibling.increments, &mut rest));
        })
    }

    /// The sum of the siblings' digests. A sum can be updated for one sibling without visiting the others.
    pub fn digests(&self) -> u128 {
        self.siblings.iter().fold(0, |sum, sibling| sum.wrapping_add(sibling.digest()))
    }
}

impl<V> Sibling<V> {
    /// A hash of the sibling's dot, expiry and increments.
    pub(super) fn digest(&self) -> u128 {
        of_sibling(self.dot, self.expiry, &self.increments).wrapping_add(self.field_expiry.digest(self.dot.hlc))
    }
}

/// The digest of an object whose only sibling is a string.
pub(super) fn of_string(dot: Dot, expiry: Register, increments: &[(Actor, Hlc, Sum)], key: &StorageKey) -> Digest {
    of_words(dot, expiry, increments, key.as_bytes())
}

#[inline(never)]
fn of_words(dot: Dot, expiry: Register, increments: &[(Actor, Hlc, Sum)], key: &[u8]) -> Digest {
    let bytes = SIBLING_BYTES + increments.len() * INCREMENT_BYTES;
    with_key(bytes, key, |mut rest| put_words(dot, expiry, increments, &mut rest))
}

/// Hashes the `bytes` bytes that `fill` writes, followed by the key. Hashing a small buffer in one pass costs a third
/// as much as using a streaming hasher.
#[inline]
fn with_key(bytes: usize, key: &[u8], fill: impl FnOnce(&mut [u8])) -> Digest {
    let (mut stack, mut heap) = ([0; BYTES_TYPICAL], Vec::new());
    let whole = match stack.get_mut(..bytes + key.len()) {
        Some(whole) => whole,
        None => {
            heap.resize(bytes + key.len(), 0);
            &mut heap[..]
        }
    };
    fill(&mut whole[..bytes]);
    whole[bytes..].copy_from_slice(key);
    Digest(xxh3_128(whole))
}

/// Computes a sibling's digest from its fields.
#[inline(always)]
pub(super) fn of_sibling(dot: Dot, expiry: Register, increments: &[(Actor, Hlc, Sum)]) -> u128 {
    if increments.is_empty() {
        let mut words = [0; SIBLING_BYTES];
        put_words(dot, expiry, increments, &mut &mut words[..]);
        return xxh3_128(&words);
    }
    of_words(dot, expiry, increments, &[]).0
}

#[inline]
fn put_words(dot: Dot, (set, at): Register, increments: &[(Actor, Hlc, Sum)], out: &mut impl BufMut) {
    let at = at.map_or(0, |at| at.wrapping_add(1));
    let words = [dot.actor.node.0, dot.actor.actor_epoch.0, dot.hlc.0, set.0, at, increments.len() as u64];
    out.put_slice(words.map(u64::to_le_bytes).as_flattened());
    for (actor, hlc, sum) in increments {
        let words = [actor.node.0, actor.actor_epoch.0, hlc.0, sum.fingerprint()];
        out.put_slice(words.map(u64::to_le_bytes).as_flattened());
    }
}

/// The digest of an object with members, given the sum of its siblings' digests. Only such objects include the lifetime
/// in their digest: once no member remains, home nodes garbage-collect it at different times.
pub fn of_members(digests: u128, (set, at): Register, key: &StorageKey) -> Digest {
    let mut words = [0; 6 * size_of::<u64>()];
    let mut rest = &mut words[..];
    rest.put_u128_le(digests);
    rest.put_u64_le(set.0);
    rest.put_u64_le(at.map_or(0, |at| at.wrapping_add(1)));
    rest.put_u128_le(xxh3_128(key.as_bytes()));
    Digest(xxh3_128(&words))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::causality::NodeTag;
    use bytes::Bytes;
    use proptest::prelude::*;

    fn actor(node: u64) -> Actor {
        Actor { node: NodeTag(node), actor_epoch: Hlc(node + 1) }
    }

    /// Builds an object from each sibling's expiry and number of increments.
    fn object(siblings: &[(Option<u64>, u8)]) -> Object {
        let sibling = |(at, (expiry, increments)): (u64, &(Option<u64>, u8))| {
            let dot = Dot { hlc: Hlc(100 + at), actor: actor(at) };
            let mut sibling = Sibling::new(dot, NodeTag(at), Some(Bytes::from_static(b"v")), *expiry);
            let increment = |of: u8| (actor(u64::from(of) + 7), Hlc(u64::from(of) + 9), Sum::Integer(-i64::from(of)));
            sibling.increments.extend((0..*increments).map(increment));
            sibling
        };
        Object { siblings: (0..).zip(siblings).map(sibling).collect(), ..Object::default() }
    }

    proptest! {
        /// Peers compare digests, so the hash input must never change.
        #[test]
        fn digest_hashes_sibling_metadata_followed_by_the_key(
            siblings in proptest::collection::vec((any::<Option<u64>>(), 0u8..4), 1..8),
            key in proptest::collection::vec(any::<u8>(), 0..300),
        ) {
            let (key, object) = (StorageKey::new(1, &key).unwrap(), object(&siblings));
            let mut words = Vec::new();
            for sibling in &object.siblings {
                let Dot { hlc, actor } = sibling.dot;
                words.extend([actor.node.0, actor.actor_epoch.0, hlc.0, sibling.expiry.0.0]);
                words.extend([sibling.expiry.1.map_or(0, |at| at.wrapping_add(1)), sibling.increments.len() as u64]);
                for (actor, hlc, sum) in &sibling.increments {
                    let Sum::Integer(sum) = sum else { unreachable!("the object has only integers") };
                    words.extend([actor.node.0, actor.actor_epoch.0, hlc.0, *sum as u64]);
                }
            }
            let mut bytes: Vec<u8> = words.into_iter().flat_map(u64::to_le_bytes).collect();
            bytes.extend_from_slice(key.as_bytes());
            prop_assert_eq!(object.digest(&key), Digest(xxh3_128(&bytes)));
        }
    }
}
