//! Anti-entropy messages: the sums of token ranges, then the keys of the leaves that differ
//! ([`crate::dynamo::merkle`]).
//!
//! ```text
//! request   0 (data), 4 (exchange), u8 database, u8 requester's role (0 compares, 1 repairs, 2 copies), then
//!             u8 0 sums   u8 bits, list of u32 indexes
//!             u8 1 keys   after piece (a storage key; empty: from the start), list of u32 leaves
//! sums      u8 `Standing`, u16 databases held, list of sums (24 bytes each)
//! keys      flag more, list of: key piece, digest (16), u32 size of its object in bytes
//! ```

use super::data::{read_key, read_optional_key};
use super::data_plane::{DATA, RequestKind};
use super::keys::read_database;
use crate::domain::key::StorageKey;
use crate::domain::object::digest::Digest;
use crate::dynamo::merkle::exchange::{Entry, LEAVES_MAX, Listing, SUMS_MAX};
use crate::dynamo::merkle::sum::{SUM_BYTES, Sum};
use crate::dynamo::merkle::tree::{LEAF_BITS, Run};
use crate::util::codec::{Damaged, Reader, put_bytes, put_count, put_flag, put_u8, put_u16, put_u32};
use bytes::Bytes;

const SUMS: u8 = 0;
const KEYS: u8 = 1;

/// The minimum size of an entry: an empty piece, a digest and a length.
const ENTRY_BYTES_MIN: usize = 24;

/// An anti-entropy request for one database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExchangeRequest {
    pub database: u8,
    /// The requester's role.
    pub asker: Caller,
    pub asked: Asked,
}

/// The role of the requester in an exchange.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Caller {
    /// The requester is looking for differences, and has finished any earlier repair.
    Looks = 0,
    /// The requester is repairing differences. Only one node may do so at a time.
    Repairs = 1,
    /// The requester is copying in one direction for a ring change, which several nodes may do at once. Releases
    /// without ring changes do not know this role.
    Copies = 2,
}

/// A query in an anti-entropy exchange.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Asked {
    /// The sums of token ranges; at most [`SUMS_MAX`].
    Sums(Vec<Run>),
    /// The keys of leaves.
    Keys {
        /// The leaves; at most [`LEAVES_MAX`].
        leaves: Vec<u32>,
        /// Only keys after this one.
        after: Option<StorageKey>,
    },
}

impl ExchangeRequest {
    /// Encodes the message as a frame body.
    pub fn into_body(self) -> Vec<u8> {
        let mut out = vec![DATA, RequestKind::Exchange as u8, self.database];
        put_u8(&mut out, self.asker as u8);
        match self.asked {
            Asked::Sums(runs) => {
                put_u8(&mut out, SUMS);
                put_u8(&mut out, runs.first().map_or(0, |run| run.bits));
                put_count(&mut out, runs.len());
                runs.iter().for_each(|run| put_u32(&mut out, run.index));
            }
            Asked::Keys { leaves, after } => {
                put_u8(&mut out, KEYS);
                put_bytes(&mut out, after.as_ref().map_or(&[][..], StorageKey::as_bytes));
                put_count(&mut out, leaves.len());
                leaves.iter().for_each(|leaf| put_u32(&mut out, *leaf));
            }
        }
        out
    }

    /// Decodes a body without its first two bytes.
    pub fn read(body: &Bytes) -> Result<ExchangeRequest, Damaged> {
        let mut reader = Reader::over(body);
        let database = read_database(&mut reader)?;
        let asker = match reader.u8()? {
            0 => Caller::Looks,
            1 => Caller::Repairs,
            2 => Caller::Copies,
            _ => return Err(Damaged::Malformed("asker")),
        };
        let asked = match reader.u8()? {
            SUMS => {
                let bits = reader.u8()?;
                Asked::Sums(read_runs(&mut reader, bits, SUMS_MAX)?)
            }
            KEYS => {
                let after = read_optional_key(&mut reader)?;
                let leaves = read_runs(&mut reader, LEAF_BITS, LEAVES_MAX)?;
                Asked::Keys { leaves: leaves.into_iter().map(|leaf| leaf.index).collect(), after }
            }
            _ => return Err(Damaged::Malformed("kind of request")),
        };
        reader.finish()?;
        Ok(ExchangeRequest { database, asker, asked })
    }
}

fn read_runs(reader: &mut Reader<'_>, bits: u8, most: usize) -> Result<Vec<Run>, Damaged> {
    let count = reader.count(4)?;
    if count > most {
        return Err(Damaged::Malformed("number of token ranges"));
    }
    let run = |_| Run::new(bits, reader.u32()?).ok_or(Damaged::Malformed("token range"));
    (0..count).map(run).collect()
}

/// Whether the responder is available for an exchange.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Standing {
    /// The responder is available.
    Open = 0,
    /// The responder is rebuilding lost copies, so its sums are meaningless.
    Rebuilding = 1,
    /// The responder is taking part in another repair, purging flushed data or recomputing its sums. The requester
    /// should retry soon.
    Busy = 2,
}

/// The answer to [`Asked::Sums`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sums {
    /// Whether the responder is available. If it is not, there are no sums.
    pub standing: Standing,
    /// The databases in which the responder has data; bit 0 is database 0.
    pub databases: u16,
    /// The sums, in the order of the request.
    pub sums: Vec<Sum>,
}

impl Sums {
    /// Encodes the message as a frame body.
    pub fn into_body(self) -> Vec<u8> {
        let mut out = Vec::with_capacity(7 + self.sums.len() * SUM_BYTES);
        put_u8(&mut out, self.standing as u8);
        put_u16(&mut out, self.databases);
        put_count(&mut out, self.sums.len());
        self.sums.iter().for_each(|sum| sum.encode(&mut out));
        out
    }

    pub fn read(body: &Bytes) -> Result<Sums, Damaged> {
        let mut reader = Reader::over(body);
        let standing = match reader.u8()? {
            0 => Standing::Open,
            1 => Standing::Rebuilding,
            2 => Standing::Busy,
            _ => return Err(Damaged::Malformed("standing")),
        };
        let databases = reader.u16()?;
        let count = reader.count(SUM_BYTES)?;
        let sums = (0..count).map(|_| Sum::read(&mut reader)).collect::<Result<_, _>>()?;
        reader.finish()?;
        Ok(Sums { standing, databases, sums })
    }
}

/// The body that answers [`Asked::Keys`].
pub fn listing_body(listing: &Listing) -> Vec<u8> {
    let mut out = Vec::new();
    put_flag(&mut out, listing.more);
    put_count(&mut out, listing.entries.len());
    for entry in &listing.entries {
        put_bytes(&mut out, entry.key.as_bytes());
        out.extend_from_slice(&entry.digest.0.to_le_bytes());
        put_u32(&mut out, entry.bytes);
    }
    out
}

/// Reads the answer to [`Asked::Keys`].
pub fn read_listing(body: &Bytes) -> Result<Listing, Damaged> {
    let mut reader = Reader::over(body);
    let more = reader.flag()?;
    let count = reader.count(ENTRY_BYTES_MIN)?;
    let mut entries = Vec::with_capacity(count);
    for _ in 0..count {
        let key = read_key(&mut reader)?;
        let digest = Digest(u128::from_le_bytes(reader.array()?));
        entries.push(Entry { key, digest, bytes: reader.u32()? });
    }
    reader.finish()?;
    Ok(Listing { entries, more })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn requests_and_responses_round_trip() {
        let key = StorageKey::new(2, b"key").unwrap();
        let runs = [3, 255].into_iter().map(|index| Run::new(8, index).unwrap()).collect();
        for (asker, asked) in [
            (Caller::Looks, Asked::Sums(runs)),
            (Caller::Repairs, Asked::Keys { leaves: vec![1, 2, 262_143], after: Some(key.clone()) }),
            (Caller::Copies, Asked::Keys { leaves: vec![], after: None }),
        ] {
            let request = ExchangeRequest { database: 15, asker, asked };
            let body = Bytes::from(request.clone().into_body());
            assert_eq!(body[..2], [DATA, RequestKind::Exchange as u8]);
            assert_eq!(ExchangeRequest::read(&body.slice(2..)), Ok(request));
        }
        for standing in [Standing::Open, Standing::Rebuilding, Standing::Busy] {
            let sums = vec![Sum::of(Digest(u128::MAX - 7)), Sum::default()];
            let sums = Sums { standing, databases: 5, sums };
            assert_eq!(Sums::read(&Bytes::from(sums.clone().into_body())), Ok(sums));
        }
        let listing = Listing { entries: vec![Entry { key, digest: Digest(1 << 90), bytes: 7 }], more: true };
        assert_eq!(read_listing(&Bytes::from(listing_body(&listing))), Ok(listing));
    }

    #[test]
    fn requests_outside_the_tree_are_refused() {
        let refused = |database, bits, index| {
            let asked = Asked::Sums(vec![Run { bits, index }]);
            let body = Bytes::from(ExchangeRequest { database, asker: Caller::Looks, asked }.into_body());
            ExchangeRequest::read(&body.slice(2..)).is_err()
        };
        assert!(!refused(0, 8, 255));
        assert!(refused(16, 8, 255));
        assert!(refused(0, 8, 256));
        assert!(refused(0, LEAF_BITS + 1, 0));
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_are_an_error_not_a_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let body = Bytes::from(bytes);
            let _ = (ExchangeRequest::read(&body), Sums::read(&body), read_listing(&body));
        }
    }
}
