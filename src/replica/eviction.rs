//! Lists this node's live keys with the properties that [eviction](crate::dynamo::eviction) uses.

use super::Replica;
use crate::domain::causality::Context;
use crate::domain::key::{DATABASES, StorageKey, Token};
use crate::domain::object::Object;
use crate::domain::object::record::{self, Record};
use crate::domain::object::value::Value;
use crate::dynamo::eviction::Usage;
use crate::dynamo::message::keys::State;
use crate::dynamo::scan::page::key_of;
use crate::dynamo::scan::slot_ranges::SlotRanges;
use crate::runtime::env::random_u64;
use crate::storage::commit::paged::deltas::Skip;
use crate::storage::error::StorageError;
use bytes::Bytes;
use std::ops::ControlFlow;

/// The overhead of a table entry, in addition to its key and record.
const ENTRY_BYTES: usize = 16;

/// A live key.
pub struct Candidate {
    pub key: StorageKey,
    /// The key's usage, or `None` for a large collection, whose index has to be [loaded](Replica::usage_of_large)
    /// first.
    pub usage: Option<Usage>,
    /// If the key holds one plain string, the context for a delete that removes exactly this version.
    pub context: Option<Context>,
}

/// The usage of an object with this size; `None` if it has no live value.
pub fn usage_of<V: Value>(key: &StorageKey, object: &Object<V>, bytes: u64, now_ms: u64) -> Option<Usage> {
    let State { digest, until_ms } = Some(State::of(key, object)).filter(|state| state.is_live(now_ms))?;
    Some(Usage {
        written: object.highest().0,
        score: 0,
        expiry: (until_ms < u64::MAX && object.has_expiry()).then_some(until_ms),
        hash: digest.0 as u64,
        bytes,
    })
}

impl Replica {
    /// The number of live keys in all databases.
    pub fn live_keys(&self) -> u64 {
        (0..DATABASES).map(|database| self.keyspace(database).0).sum()
    }

    /// Picks a random slot, weighted by the number of keys in it.
    pub fn random_slot(&self) -> Option<Token> {
        let mut left = random_u64().checked_rem(self.live_keys())?;
        let database = (0..DATABASES)
            .find(|database| left.checked_sub(self.keyspace(*database).0).map(|rest| left = rest).is_none())?;
        self.slot_of_key(database, &SlotRanges::all(), random_u64()).map(Token::first_of)
    }

    /// The live keys among the next `records` records before `to`, and the key at which to continue. Reads the disk.
    pub fn candidates(
        &self,
        from: &[u8],
        to: Option<&[u8]>,
        records: usize,
    ) -> Result<(Vec<Candidate>, Option<Bytes>), StorageError> {
        let (mut found, mut next, mut left, now_ms) = (Vec::new(), None, records, self.clock.now_ms());
        self.store.scan_objects(from, to, Skip::Slow, &mut |key, value| {
            if left == 0 {
                next = Some(Bytes::copy_from_slice(key));
                return ControlFlow::Break(());
            }
            left -= 1;
            found.extend(key_of(key).and_then(|key| match value {
                Some(value) => self.candidate(key, value, now_ms),
                None => Some(Candidate { key, usage: None, context: None }),
            }));
            ControlFlow::Continue(())
        })?;
        Ok((found, next))
    }

    fn candidate(&self, key: StorageKey, value: &[u8], now_ms: u64) -> Option<Candidate> {
        let bytes = (key.as_bytes().len() + value.len() + ENTRY_BYTES) as u64;
        if let Some((_, packed)) =
            record::packed(value).filter(|(_, packed)| self.flushes.spares(key.database(), packed.lowest()))
        {
            let usage = Usage {
                written: packed.highest().0,
                score: 0,
                expiry: packed.register().1,
                hash: packed.digest(&key).0 as u64,
                bytes,
            };
            let context = packed.is_plain_string().then(|| packed.context());
            return usage.expiry.is_none_or(|at| at > now_ms).then_some(Candidate { key, usage: Some(usage), context });
        }
        // A damaged record is left to the scrub.
        let mut record = Record::decode(&Bytes::copy_from_slice(value)).ok()?;
        self.drop_flushed_siblings(key.database(), &mut record.object);
        let usage = usage_of(&key, &record.object, bytes + record.blob_bytes() as u64, now_ms)?;
        Some(Candidate { key, usage: Some(usage), context: None })
    }

    /// Returns the usage of a large collection, reading only its root.
    pub async fn usage_of_large(&self, key: &StorageKey) -> Option<Usage> {
        self.load_index(key).await;
        let summary = self.summary_indexed(key, self.clock.now_ms())?;
        let written = summary.seen.highest().max(summary.newest.0).0;
        Some(Usage {
            written,
            score: 0,
            expiry: summary.newest.1,
            hash: summary.digest.0 as u64,
            bytes: self.paged_bytes(key) as u64,
        })
    }
}
