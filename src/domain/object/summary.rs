//! The causal summary of an object, with which two replicas determine which of them has seen more without sending any
//! member.
//!
//! # Contract
//! If a replica's summary [includes](Summary::includes) the summary of another copy, merging that copy would add
//! no write. The copies may still differ in their records of [removed counters](super::tracked), so repair merges copies
//! that include each other but have different digests.
//!
//! ```text
//! 16 bytes  the digest
//! u64 u64   the newest expiry register of the key and its members: its HLC, then absolute Unix milliseconds; 0: none
//! list      the writes seen, 24 bytes each: node tag u64, epoch u64, HLC u64
//! ```

use super::digest::Digest;
use super::encode::{entry, put_context, put_register, read_entries, read_register};
use super::tracked::increment_dots;
use super::{Object, Register};
use crate::domain::causality::{Actor, Context, Hlc};
use crate::domain::key::StorageKey;
use crate::util::codec::{Damaged, Reader};
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Summary {
    pub digest: Digest,
    /// The context, extended with the timestamps of the siblings' increments.
    pub seen: Context,
    /// The newest expiry register of the key and its members.
    pub newest: Register,
}

impl Summary {
    /// Summarizes the object that is stored under `key`.
    pub fn of<V>(object: &Object<V>, key: &StorageKey) -> Summary {
        Summary { digest: object.digest(key), seen: object.seen(), newest: object.deadlines().newest() }
    }

    /// Like [`Summary::of`], but `newest` also covers strings, whose expiry can change without a new dot. A string's
    /// register counts as set no earlier than its value, so that an overwrite supersedes the previous expiry.
    pub fn with_string_expiry<V>(object: &Object<V>, key: &StorageKey) -> Summary {
        let summary = Summary::of(object, key);
        if object.siblings.iter().any(|sibling| sibling.name.is_some()) {
            return summary;
        }
        let registers = object.siblings.iter().map(|sibling| (sibling.expiry.0.max(sibling.dot.hlc), sibling.expiry.1));
        Summary { newest: registers.fold(summary.newest, Register::max), ..summary }
    }

    /// Whether the copy with this summary has seen everything that the other copy has.
    pub fn includes(&self, other: &Summary) -> bool {
        self.digest == other.digest || (self.seen.descends(&other.seen) && self.newest >= other.newest)
    }

    /// Like [`Summary::includes`], for a home node that may have collected the garbage up to `settled`.
    pub fn includes_above(&self, other: &Summary, settled: Hlc) -> bool {
        let has_seen = |(actor, hlc): &(Actor, Hlc)| *hlc <= settled || self.seen.get(actor) >= Some(*hlc);
        self.digest == other.digest || other.seen.entries().iter().all(has_seen)
    }

    pub fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.digest.0.to_le_bytes());
        put_register(out, self.newest);
        put_context(out, &self.seen);
    }

    pub fn read(reader: &mut Reader<'_>) -> Result<Summary, Damaged> {
        let digest = Digest(u128::from_le_bytes(reader.array()?));
        let newest = read_register(reader)?;
        Ok(Summary { digest, seen: read_entries(reader)?.iter().map(entry).collect(), newest })
    }
}

impl<V> Object<V> {
    /// The context, extended with the timestamps of the siblings' increments.
    pub(super) fn seen(&self) -> Context {
        let mut seen = self.context.clone();
        self.siblings.iter().flat_map(|sibling| increment_dots(&sibling.increments)).for_each(|dot| seen.add(dot));
        seen
    }
}
