//! The digest of an object, with which two replicas confirm that their copies are equal without sending them.

use super::Register;
use super::{Object, Sibling};
use crate::domain::causality::{Actor, Dot, Hlc};
use crate::domain::key::StorageKey;
use bytes::BufMut;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

/// What a sibling adds to what is hashed, without its increments, and each of those.
const SIBLING_BYTES: usize = 6 * size_of::<u64>();
const INCREMENT_BYTES: usize = 4 * size_of::<u64>();

/// As much as is hashed of nearly every object.
const BYTES_TYPICAL: usize = 192;

/// A 128-bit hash of key, dots, expiries and increments. Not of the context: contexts shrink at different times on
/// different nodes. Two objects with one digest hold the same siblings, and the same [lifetime](Object::lifetime), if they have members.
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
        with_key(self.siblings.len() * SIBLING_BYTES + increments * INCREMENT_BYTES, key, |mut rest| {
            self.siblings
                .iter()
                .for_each(|sibling| put_arguments(sibling.dot, sibling.expiry, &sibling.increments, &mut rest));
        })
    }

    /// The sum of its siblings' digests: what one of them adds can be taken away again without looking at the others.
    pub(super) fn digests(&self) -> u128 {
        self.siblings.iter().fold(0, |sum, sibling| sum.wrapping_add(sibling.digest()))
    }
}

impl<V> Sibling<V> {
    /// A hash of its dot, expiry and increments.
    pub(super) fn digest(&self) -> u128 {
        of_sibling(self.dot, self.expiry, &self.increments)
    }
}

/// The digest of an object whose only sibling is a string that was not added to.
pub(super) fn of_string(dot: Dot, expiry: Register, key: &StorageKey) -> Digest {
    with_key(SIBLING_BYTES, key, |mut rest| put_arguments(dot, expiry, &[], &mut rest))
}

/// Hashes so many bytes, and then the key. One pass over a small piece costs a third of feeding a streaming hasher.
#[inline]
fn with_key(bytes: usize, key: &StorageKey, fill: impl FnOnce(&mut [u8])) -> Digest {
    let key = key.as_bytes();
    let (mut here, mut apart) = ([0; BYTES_TYPICAL], Vec::new());
    let whole = match here.get_mut(..bytes + key.len()) {
        Some(whole) => whole,
        None => {
            apart.resize(bytes + key.len(), 0);
            &mut apart[..]
        }
    };
    fill(&mut whole[..bytes]);
    whole[bytes..].copy_from_slice(key);
    Digest(xxh3_128(whole))
}

/// The digest of a sibling that has these.
pub(super) fn of_sibling(dot: Dot, expiry: Register, increments: &[(Actor, Hlc, i64)]) -> u128 {
    if increments.is_empty() {
        let mut arguments = [0; SIBLING_BYTES];
        put_arguments(dot, expiry, increments, &mut &mut arguments[..]);
        return xxh3_128(&arguments);
    }
    let mut arguments = Vec::with_capacity(SIBLING_BYTES + increments.len() * INCREMENT_BYTES);
    put_arguments(dot, expiry, increments, &mut arguments);
    xxh3_128(&arguments)
}

#[inline]
fn put_arguments(dot: Dot, (set, at): Register, increments: &[(Actor, Hlc, i64)], out: &mut impl BufMut) {
    let at = at.map_or(0, |at| at.wrapping_add(1));
    let arguments = [dot.actor.node.0, dot.actor.actor_epoch.0, dot.hlc.0, set.0, at, increments.len() as u64];
    out.put_slice(arguments.map(u64::to_le_bytes).as_flattened());
    for (actor, hlc, sum) in increments {
        let arguments = [actor.node.0, actor.actor_epoch.0, hlc.0, *sum as u64];
        out.put_slice(arguments.map(u64::to_le_bytes).as_flattened());
    }
}

/// The digest of an object with members, by the sum of its siblings' digests. (Where no member is left, homes forget the lifetime by turns, and it
/// does not count.)
pub fn of_members(digests: u128, (set, at): Register, key: &StorageKey) -> Digest {
    let mut arguments = [0; 6 * size_of::<u64>()];
    let mut rest = &mut arguments[..];
    rest.put_u128_le(digests);
    rest.put_u64_le(set.0);
    rest.put_u64_le(at.map_or(0, |at| at.wrapping_add(1)));
    rest.put_u128_le(xxh3_128(key.as_bytes()));
    Digest(xxh3_128(&arguments))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::causality::{Actor, Dot, Hlc, NodeTag};
    use crate::domain::object::Sibling;
    use bytes::Bytes;
    use proptest::prelude::*;

    fn actor(node: u64) -> Actor {
        Actor { node: NodeTag(node), actor_epoch: Hlc(node + 1) }
    }

    /// Expiries, and how many increments each sibling has.
    fn object(siblings: &[(Option<u64>, u8)]) -> Object {
        let sibling = |(at, (expiry, increments)): (u64, &(Option<u64>, u8))| {
            let dot = Dot { hlc: Hlc(100 + at), actor: actor(at) };
            let mut sibling = Sibling::new(dot, NodeTag(at), Some(Bytes::from_static(b"v")), *expiry);
            let increment = |of: u8| (actor(u64::from(of) + 7), Hlc(u64::from(of) + 9), -i64::from(of));
            sibling.increments.extend((0..*increments).map(increment));
            sibling
        };
        Object { siblings: (0..).zip(siblings).map(sibling).collect(), ..Object::default() }
    }

    proptest! {
        /// Peers compare digests: what is hashed must stay what it is.
        #[test]
        fn all_words_of_all_siblings_and_then_the_key_are_hashed(
            siblings in proptest::collection::vec((any::<Option<u64>>(), 0u8..4), 1..8),
            key in proptest::collection::vec(any::<u8>(), 0..300),
        ) {
            let (key, object) = (StorageKey::new(1, &key).unwrap(), object(&siblings));
            let mut arguments = Vec::new();
            for sibling in &object.siblings {
                let Dot { hlc, actor } = sibling.dot;
                arguments.extend([actor.node.0, actor.actor_epoch.0, hlc.0, sibling.expiry.0.0]);
                arguments.extend([sibling.expiry.1.map_or(0, |at| at.wrapping_add(1)), sibling.increments.len() as u64]);
                for (actor, hlc, sum) in &sibling.increments {
                    arguments.extend([actor.node.0, actor.actor_epoch.0, hlc.0, *sum as u64]);
                }
            }
            let mut bytes: Vec<u8> = arguments.into_iter().flat_map(u64::to_le_bytes).collect();
            bytes.extend_from_slice(key.as_bytes());
            prop_assert_eq!(object.digest(&key), Digest(xxh3_128(&bytes)));
        }
    }
}
