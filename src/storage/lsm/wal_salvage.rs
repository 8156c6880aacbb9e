//! Finds out which keys a damaged log record changed, so that the replay loses only the slots of those keys instead of
//! the rest of the log.
//!
//! The record's checksum has failed, so no value in it is trusted. Its keys can be checked on their own, because a
//! storage key starts with the hash of the user's key.

use bytes::Bytes;

use super::wal_record;
use crate::domain::key::{Slots, StorageKey, Token};
use crate::storage::damage::{HINTS_LOST_KEY, LogDamage, slot_of};
use crate::storage::data_dir::commit_id::{COMMIT_ID_KEY, CommitId};
use crate::storage::engine::{Keyspace, Write};

/// Distinguishes damage from a torn write during a replay, and collects the damage. A record that was fsynced cannot be
/// torn.
#[derive(Debug, Default)]
pub(super) struct Salvager {
    /// The last commit that is known to be fsynced.
    synced: CommitId,
    /// The number of the last commit whose id has been replayed.
    replayed: u64,
    pub damage: LogDamage,
    /// Whether a segment is damaged, in which case the memtables should be flushed soon.
    pub has_found_damage: bool,
    /// Whether the replay ended at an fsynced record, so that later commits are missing.
    pub has_cut_log: bool,
}

impl Salvager {
    /// `flushed` is the commit id in the tables.
    pub(super) fn new(synced: Option<CommitId>, flushed: Option<CommitId>) -> Salvager {
        let replayed = flushed.unwrap_or_default().number;
        Salvager { synced: synced.unwrap_or_default(), replayed, ..Salvager::default() }
    }

    /// Whether the next record was fsynced.
    pub(super) fn is_next_synced(&self) -> bool {
        self.replayed < self.synced.number
    }

    /// Notes the writes of a record that is being replayed.
    pub(super) fn replayed(&mut self, writes: &[Write]) {
        let id = writes.iter().rev().find(|write| write.space == Keyspace::Meta && write.key() == COMMIT_ID_KEY);
        if let Some(id) = id.and_then(Write::value).and_then(CommitId::decode) {
            self.replayed = id.number;
        }
    }

    /// Notes that a key is lost, because its diff builds on a value in a damaged record.
    pub(super) fn lose(&mut self, key: &[u8]) {
        let slots = Slots { first: slot_of(key), last: slot_of(key) };
        if !self.damage.lost.contains(&slots) {
            self.damage.lost.push(slots);
        }
    }

    /// The writes to replay instead of a damaged record; `None` if its keys are unknown.
    pub(super) fn salvage(&mut self, record: &[u8]) -> Option<Vec<Write>> {
        let Salvaged { writes, lost } = salvage(record, &self.synced.encode())?;
        self.damage.lost.extend(lost);
        Some(writes)
    }
}

/// What replaces a damaged record.
#[derive(Debug, PartialEq, Eq)]
struct Salvaged {
    /// Removals of the record's objects, so that their older versions stay hidden.
    writes: Vec<Write>,
    /// The slots of those objects.
    lost: Vec<Slots>,
}

/// Returns `None` if the damage has hit the record's structure, so that its keys are unknown. `synced_id` is the
/// encoded id of the last commit that is known to be fsynced.
fn salvage(record: &[u8], synced_id: &[u8]) -> Option<Salvaged> {
    let (found, _) =
        wal_record::writes(record, &mut |_, _| None, &mut |_, _| None).filter(|(found, _)| !found.is_empty())?;
    let mut salvaged = Salvaged { writes: vec![Write::put(Keyspace::Meta, HINTS_LOST_KEY, [])], lost: Vec::new() };
    let mut damaged_keys = 0;
    for write in found {
        let key = StorageKey::from_bytes(Bytes::copy_from_slice(write.key()));
        let tokens = key.map(|key| (key.token(), Token::of(key.user_key())));
        match (write.space, tokens) {
            // A key whose token matches its hash belongs to an object, regardless of the keyspace byte.
            (_, Some((stored, computed))) if stored == computed => {
                salvaged.writes.push(Write::remove(Keyspace::Objects, write.key()));
                salvaged.lost.push(only(stored));
            }
            // Either the stored token or the user's key is damaged. Unless both are, one of the two tokens gives the
            // right slot.
            (Keyspace::Objects, Some((stored, computed))) if damaged_keys == 0 => {
                damaged_keys += 1;
                salvaged.lost.extend([only(stored), only(computed)]);
            }
            (Keyspace::Objects, _) => return None,
            (Keyspace::Meta, _) if write.key() == COMMIT_ID_KEY && write.value() == Some(synced_id) => {
                salvaged.writes.push(write);
            }
            (Keyspace::Meta | Keyspace::Hints, _) => {}
        }
    }
    Some(salvaged)
}

fn only(token: Token) -> Slots {
    Slots { first: token.slot(), last: token.slot() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn salvage_after_a_bit_flip_reports_every_slot_and_keeps_no_value() {
        let keys = ["first", "second"].map(|key| StorageKey::any(0, key.as_bytes()));
        let writes = keys.each_ref().map(|key| Write::put(Keyspace::Objects, key.as_bytes(), [7; 100]));
        let mut record = Vec::new();
        wal_record::encode(1, &writes, &mut record, &mut |_| None, &|_| None);
        let mut salvaged = 0;
        for bit in 0..record.len() * 8 {
            let mut damaged = record.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            let Some(Salvaged { writes, lost }) = salvage(&damaged, &[]) else { continue };
            assert!(keys.iter().all(|key| lost.contains(&only(key.token()))), "bit {bit}");
            assert!(writes.iter().all(|write| write.space != Keyspace::Objects || write.value().is_none()));
            salvaged += 1;
        }
        assert!(salvaged > record.len() * 7, "too few damaged records were salvaged: {salvaged}");
    }
}
