//! The encodings of a [`MemberList`] and a [`DesiredState`].
//!
//! Without regions or an even ring, both have a short layout. It must not change, because nodes compare digests of it.
//! Otherwise a marker that the short layout never has announces the additional fields. For a list, it is an empty sequence
//! of positions, and for a desired state an impossible number of splits. This relies on postcard, which does not store
//! the length of a tuple.
//!
//! The kind of a database takes the two highest bits of its N, so [`Quorums`] without one take no extra byte.
//! Likewise, [`Quorums::first_homes`] takes the two highest bits of R, and [`Quorums::leases_reads`] the highest of W.

use super::desired_state::{DesiredState, RequestedChange};
use super::regions::DatabaseKind;
use super::{FirstHomes, MemberList, Quorums, RingPosition};
use serde::de::{Error, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fmt;

const REGIONS_FOLLOW: RequestedChange<u8> = RequestedChange { generation: 0, wanted: u8::MAX };

/// The kinds, in the order of their codes.
const KINDS: [Option<DatabaseKind>; 4] =
    [None, Some(DatabaseKind::Regional), Some(DatabaseKind::Exact), Some(DatabaseKind::Local)];
/// The choices of first homes, in the order of their codes. The last code is unused.
const FIRST_HOMES: [FirstHomes; 4] = [FirstHomes::Spread, FirstHomes::Auto, FirstHomes::Shared, FirstHomes::Spread];
const KIND_SHIFT: u8 = 6;
const OPTION_SHIFT: u8 = 7;

impl From<Quorums> for [u8; 3] {
    fn from(Quorums { n, r, w, kind, first_homes, leases_reads }: Quorums) -> [u8; 3] {
        let code = KINDS.iter().position(|known| *known == kind).unwrap_or_default() as u8;
        let homes_code = FIRST_HOMES.iter().position(|known| *known == first_homes).unwrap_or_default() as u8;
        [(code << KIND_SHIFT) | n, (homes_code << KIND_SHIFT) | r, (u8::from(leases_reads) << OPTION_SHIFT) | w]
    }
}

impl From<[u8; 3]> for Quorums {
    fn from([first, second, third]: [u8; 3]) -> Quorums {
        let (n, kind) = (first % (1 << KIND_SHIFT), KINDS[usize::from(first >> KIND_SHIFT)]);
        let (r, first_homes) = (second % (1 << KIND_SHIFT), FIRST_HOMES[usize::from(second >> KIND_SHIFT)]);
        let (w, leases_reads) = (third % (1 << OPTION_SHIFT), third >> OPTION_SHIFT == 1);
        Quorums { n, r, w, kind, first_homes, leases_reads }
    }
}

impl Serialize for MemberList {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let MemberList { positions, splits, quorums, is_even, regions } = self;
        match *is_even || !regions.is_empty() {
            true => (&positions[..0], (is_even, regions, positions), splits, quorums).serialize(serializer),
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
        let (is_even, regions, positions) =
            if first.is_empty() { field(&mut fields)? } else { (false, Default::default(), first) };
        Ok(MemberList { positions, splits: field(&mut fields)?, quorums: field(&mut fields)?, is_even, regions })
    }
}

impl Serialize for DesiredState {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let DesiredState { members, quorums, splits, regions } = self;
        match self.has_named_regions() {
            true => (members, quorums, REGIONS_FOLLOW, (splits, regions)).serialize(serializer),
            false => (members, quorums, splits).serialize(serializer),
        }
    }
}

impl<'de> Deserialize<'de> for DesiredState {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<DesiredState, D::Error> {
        deserializer.deserialize_tuple(4, DesiredStateVisitor)
    }
}

struct DesiredStateVisitor;

impl<'de> Visitor<'de> for DesiredStateVisitor {
    type Value = DesiredState;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a desired state")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut fields: A) -> Result<DesiredState, A::Error> {
        let (members, quorums) = (field(&mut fields)?, field(&mut fields)?);
        let (splits, regions) = match field(&mut fields)? {
            REGIONS_FOLLOW => field(&mut fields)?,
            splits => (splits, Default::default()),
        };
        Ok(DesiredState { members, quorums, splits, regions })
    }
}

fn field<'de, A: SeqAccess<'de>, T: Deserialize<'de>>(fields: &mut A) -> Result<T, A::Error> {
    fields.next_element()?.ok_or_else(|| A::Error::custom("a field is missing"))
}
