//! Scan messages: pages of keys without their values, and key counts.
//!
//! ```text
//! keys       0 (data), 8 (keys), u8 database, from piece (the first key; empty: the start), u32 maximum keys, slots
//!   response empty if refused. Otherwise: u64 digest of the responder's flush vector for the database, until piece
//!            (the exclusive end of the page; empty: the end of the requested slots), then until the end:
//!            key piece, u8 state
//!              0 damaged
//!              1 no value              digest (16)
//!              2 never expires         digest (16)
//!              3 expires               digest (16), u64 Unix ms
//! sparse     like keys, with 60 in place of 8
//! count      0 (data), 2 (count), u8 database, slots
//!   response empty if refused. Otherwise a u64 for each slot range
//! slots      list of: u16 first, u16 last; in order, without overlap
//! ```

use super::data::read_key;
use super::data_plane::{DATA, RequestKind};
use crate::domain::key::{DATABASES, SLOTS, Slots, StorageKey};
use crate::domain::object::Object;
use crate::domain::object::digest::Digest;
use crate::domain::object::value::Value;
use crate::util::codec::{Damaged, Reader, put_bytes, put_count, put_u8, put_u16, put_u32, put_u64};
use bytes::Bytes;

const DAMAGED: u8 = 0;
const VOID: u8 = 1;
const LASTING: u8 = 2;
const PASSING: u8 = 3;

/// The encoded size of a slot range.
const SLOTS_BYTES: usize = 4;

/// Asks for a page of keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeysRequest {
    pub database: u8,
    /// The start of the page, in the order of storage keys.
    pub from: Bytes,
    /// The number of keys to return. The page may have a few more, because the keys of one token stay together.
    pub keys_max: u32,
    /// The slots to list.
    pub slots: Vec<Slots>,
    /// Whether the node may skip the slots in which none of its keys has a value. The request's kind carries this.
    pub is_sparse: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeysPage {
    /// The digest of the flush vector that was applied.
    pub flush_digest: u64,
    /// The exclusive end of the page; `None` if the page covers the rest of the requested slots.
    pub until: Option<Bytes>,
    /// The keys in order, including those that have only tombstones or only a context.
    pub keys: Vec<Listed>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listed {
    pub key: StorageKey,
    /// Its state; `None` if the record is damaged.
    pub state: Option<State>,
}

/// The state of a key on one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct State {
    pub digest: Digest,
    /// The time until which the key has a value, in Unix milliseconds. It is 0 without a value, and `u64::MAX` if a
    /// value never expires.
    pub until_ms: u64,
}

impl State {
    pub fn of<V: Value>(key: &StorageKey, object: &Object<V>) -> State {
        State { digest: object.digest(key), until_ms: State::until_ms_of(object) }
    }

    /// The time until which an object has a visible value; see [`State::until_ms`].
    pub fn until_ms_of<V>(object: &Object<V>) -> u64 {
        let deadlines = object.deadlines();
        let values = object.siblings.iter().filter(|sibling| sibling.value.is_some());
        values.map(|sibling| deadlines.of(sibling).unwrap_or(u64::MAX)).max().unwrap_or(0)
    }

    /// Whether a reader at `now_ms` sees a value.
    pub fn is_live(&self, now_ms: u64) -> bool {
        self.until_ms > now_ms
    }
}

impl KeysRequest {
    /// Encodes the message as a frame body.
    pub fn into_body(self) -> Vec<u8> {
        let kind = if self.is_sparse { RequestKind::SparseKeys } else { RequestKind::Keys };
        let mut out = vec![DATA, kind as u8, self.database];
        put_bytes(&mut out, &self.from);
        put_u32(&mut out, self.keys_max);
        put_slots(&mut out, &self.slots);
        out
    }

    /// Decodes a body without its first two bytes.
    pub fn read(body: &Bytes) -> Result<KeysRequest, Damaged> {
        let mut reader = Reader::over(body);
        let database = read_database(&mut reader)?;
        let (from, keys_max) = (reader.shared()?, reader.u32()?);
        let slots = read_slots(&mut reader)?;
        reader.finish()?;
        Ok(KeysRequest { database, from, keys_max, slots, is_sparse: false })
    }
}

impl KeysPage {
    /// Encodes the message as a frame body.
    pub fn into_body(self) -> Vec<u8> {
        let mut out = Vec::with_capacity(16 + self.keys.iter().map(Listed::bytes).sum::<usize>());
        put_u64(&mut out, self.flush_digest);
        put_bytes(&mut out, self.until.as_deref().unwrap_or_default());
        for listed in &self.keys {
            put_bytes(&mut out, listed.key.as_bytes());
            let Some(State { digest, until_ms }) = listed.state else {
                put_u8(&mut out, DAMAGED);
                continue;
            };
            let kind = match until_ms {
                0 => VOID,
                u64::MAX => LASTING,
                _ => PASSING,
            };
            put_u8(&mut out, kind);
            out.extend_from_slice(&digest.0.to_le_bytes());
            if kind == PASSING {
                put_u64(&mut out, until_ms);
            }
        }
        out
    }

    /// Decodes a body. Returns `None` if the node refused the request.
    pub fn read(body: &Bytes) -> Result<Option<KeysPage>, Damaged> {
        if body.is_empty() {
            return Ok(None);
        }
        let mut reader = Reader::over(body);
        let flush_digest = reader.u64()?;
        let until = Some(reader.shared()?).filter(|until| !until.is_empty());
        let mut keys: Vec<Listed> = Vec::with_capacity(reader.remaining() / 48);
        while reader.remaining() > 0 {
            let key = read_key(&mut reader)?;
            let state = read_state(&mut reader)?;
            let in_order = keys.last().is_none_or(|last| last.key < key);
            if !in_order || until.as_ref().is_some_and(|until| key.as_bytes() >= &until[..]) {
                return Err(Damaged::Malformed("order of keys"));
            }
            keys.push(Listed { key, state });
        }
        Ok(Some(KeysPage { flush_digest, until, keys }))
    }
}

impl Listed {
    /// Its maximum encoded size in a page.
    pub fn bytes(&self) -> usize {
        self.key.as_bytes().len() + 29
    }
}

fn read_state(reader: &mut Reader<'_>) -> Result<Option<State>, Damaged> {
    let kind = reader.u8()?;
    if kind == DAMAGED {
        return Ok(None);
    }
    let digest = Digest(u128::from_le_bytes(reader.array()?));
    let until_ms = match kind {
        VOID => 0,
        LASTING => u64::MAX,
        PASSING => reader.u64()?,
        _ => return Err(Damaged::Malformed("state of a key")),
    };
    Ok(Some(State { digest, until_ms }))
}

/// Asks how many keys of a database a node holds in each of some slot ranges.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Count {
    pub database: u8,
    /// The slot ranges in which to count keys.
    pub slots: Vec<Slots>,
}

impl Count {
    /// Encodes the message as a frame body.
    pub fn into_body(self) -> Vec<u8> {
        let mut out = vec![DATA, RequestKind::Count as u8, self.database];
        put_slots(&mut out, &self.slots);
        out
    }

    /// Decodes a body without its first two bytes.
    pub fn read(body: &Bytes) -> Result<Count, Damaged> {
        let mut reader = Reader::over(body);
        let database = read_database(&mut reader)?;
        let slots = read_slots(&mut reader)?;
        reader.finish()?;
        Ok(Count { database, slots })
    }
}

/// Encodes one count for each slot range.
pub fn counts_body(counts: &[u64]) -> Vec<u8> {
    counts.iter().flat_map(|count| count.to_le_bytes()).collect()
}

/// Decodes the counts of `runs` slot ranges. Returns `None` if the node has refused.
pub fn read_counts(body: &Bytes, runs: usize) -> Result<Option<Vec<u64>>, Damaged> {
    if body.is_empty() {
        return Ok(None);
    }
    let mut reader = Reader::over(body);
    let counts = (0..runs).map(|_| reader.u64()).collect::<Result<_, _>>()?;
    reader.finish()?;
    Ok(Some(counts))
}

pub(super) fn read_database(reader: &mut Reader<'_>) -> Result<u8, Damaged> {
    let database = reader.u8()?;
    if database < DATABASES { Ok(database) } else { Err(Damaged::Malformed("database")) }
}

fn put_slots(out: &mut Vec<u8>, slots: &[Slots]) {
    put_count(out, slots.len());
    for run in slots {
        put_u16(out, run.first);
        put_u16(out, run.last);
    }
}

fn read_slots(reader: &mut Reader<'_>) -> Result<Vec<Slots>, Damaged> {
    let runs = reader.count(SLOTS_BYTES)?;
    let mut slots: Vec<Slots> = Vec::with_capacity(runs);
    for _ in 0..runs {
        let run = Slots { first: reader.u16()?, last: reader.u16()? };
        let after = slots.last().is_none_or(|before| before.last < run.first);
        if !after || run.first > run.last || run.last >= SLOTS {
            return Err(Damaged::Malformed("slot range"));
        }
        slots.push(run);
    }
    Ok(slots)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn listed(key: &str, state: Option<(u128, u64)>) -> Listed {
        let state = state.map(|(digest, until_ms)| State { digest: Digest(digest), until_ms });
        Listed { key: StorageKey::new(2, key.as_bytes()).unwrap(), state }
    }

    fn page(until: Option<&'static [u8]>) -> KeysPage {
        let states = [("a", Some((1, 0))), ("b", Some((2, u64::MAX))), ("c", Some((3, 77))), ("d", None)];
        let mut keys = Vec::from(states.map(|(key, state)| listed(key, state)));
        keys.sort_by(|a, b| a.key.cmp(&b.key));
        KeysPage { flush_digest: 9, until: until.map(Bytes::from_static), keys }
    }

    #[test]
    fn requests_and_pages_round_trip() {
        let slots = vec![Slots { first: 0, last: 0 }, Slots { first: 3, last: SLOTS - 1 }];
        let request =
            KeysRequest { database: 3, from: "from".into(), keys_max: 10, slots: slots.clone(), is_sparse: false };
        assert_eq!(KeysRequest::read(&Bytes::from(request.clone().into_body()).slice(2..)), Ok(request));
        let count = Count { database: 15, slots };
        assert_eq!(Count::read(&Bytes::from(count.clone().into_body()).slice(2..)), Ok(count));
        for until in [None, Some(&[255; 9][..])] {
            assert_eq!(KeysPage::read(&Bytes::from(page(until).into_body())), Ok(Some(page(until))));
        }
        assert_eq!(KeysPage::read(&Bytes::new()), Ok(None));
        let counts = Bytes::from(counts_body(&[7, u64::MAX]));
        assert_eq!(read_counts(&counts, 2), Ok(Some(vec![7, u64::MAX])));
        assert!(read_counts(&counts, 1).is_err() && read_counts(&counts, 3).is_err());
        assert_eq!(read_counts(&Bytes::new(), 3), Ok(None));
    }

    #[test]
    fn invalid_slot_ranges_and_unordered_pages_are_refused() {
        let count = |database, slots: &[(u16, u16)]| {
            let slots = slots.iter().map(|&(first, last)| Slots { first, last }).collect();
            Count::read(&Bytes::from(Count { database, slots }.into_body()).slice(2..))
        };
        assert!(count(DATABASES - 1, &[(3, 5), (6, 6)]).is_ok());
        assert!(count(DATABASES, &[(3, 5)]).is_err());
        for wrong in [&[(3, 5), (5, 6)][..], &[(6, 6), (3, 5)], &[(5, 3)], &[(3, SLOTS)]] {
            assert!(count(0, wrong).is_err(), "{wrong:?}");
        }
        let mut unordered = page(None);
        unordered.keys.swap(0, 1);
        assert!(KeysPage::read(&Bytes::from(unordered.into_body())).is_err());
        assert!(KeysPage::read(&Bytes::from(page(Some(b"\0")).into_body())).is_err(), "keys beyond the page's end");
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_are_an_error_not_a_panic(bytes in proptest::collection::vec(any::<u8>(), 0..100), runs in 0usize..4) {
            let body = Bytes::from(bytes);
            let _ = (KeysRequest::read(&body), KeysPage::read(&body), Count::read(&body), read_counts(&body, runs));
        }
    }
}
