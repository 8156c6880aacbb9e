//! The encoding of a [`MemberList`].
//!
//! A list is its positions, splits and quorums, as in release 0.4. An even list starts with an additional empty
//! sequence. A valid list always has positions, so the two cannot be confused, and the digests that release 0.4
//! computes stay the same. This relies on postcard, which does not store the length of a tuple.

use super::{MemberList, RingPosition};
use serde::de::{Error, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fmt;

impl Serialize for MemberList {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let MemberList { positions, splits, quorums, is_even } = self;
        match is_even {
            true => (&positions[..0], positions, splits, quorums).serialize(serializer),
            false => (positions, splits, quorums).serialize(serializer),
        }
    }
}

impl<'de> Deserialize<'de> for MemberList {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<MemberList, D::Error> {
        deserializer.deserialize_tuple(4, ListVisitor)
    }
}

struct ListVisitor;

impl<'de> Visitor<'de> for ListVisitor {
    type Value = MemberList;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a member list")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut fields: A) -> Result<MemberList, A::Error> {
        let first: Vec<RingPosition> = field(&mut fields)?;
        let is_even = first.is_empty();
        let positions = if is_even { field(&mut fields)? } else { first };
        Ok(MemberList { positions, splits: field(&mut fields)?, quorums: field(&mut fields)?, is_even })
    }
}

fn field<'de, A: SeqAccess<'de>, T: Deserialize<'de>>(fields: &mut A) -> Result<T, A::Error> {
    fields.next_element()?.ok_or_else(|| A::Error::custom("the member list is incomplete"))
}
