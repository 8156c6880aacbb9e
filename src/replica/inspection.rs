//! Lets the simulation's checker observe a replica. A server never calls this module.

use super::Replica;
use super::clock::NodeClock;
use crate::domain::causality::{Context, Dot, Hlc};
use crate::domain::key::{DATABASES, StorageKey};
use crate::domain::object::packed::Packed;
use crate::domain::object::value::{Held, Value};
use crate::domain::object::{Object, Sibling};
use crate::dynamo::merkle::tree::Run;
use crate::runtime::env::simulation::{Minted, minted};

/// Records a write. `object` is the local copy before the write, and `given` and `written` are the context and the
/// client's last write that came with it.
pub(super) fn note_minted(
    key: &StorageKey,
    sibling: &Sibling<Held>,
    object: &Object<Held>,
    given: Option<&Context>,
    written: Option<Dot>,
) {
    let replaced = |dot: &Dot| given.is_none_or(|given| given.covers(dot));
    minted(Minted {
        key: key.as_bytes().to_vec(),
        dot: sibling.dot,
        value: sibling.value.as_ref().and_then(Held::at_hand).map(<[u8]>::to_vec),
        expires: sibling.expiry.1.is_some(),
        replaced: object.siblings.iter().map(|sibling| sibling.dot).filter(replaced).chain(written).collect(),
        given: given.cloned(),
    });
}

/// Records a write that replaces all local siblings.
pub(super) fn note_overwritten(
    key: &StorageKey,
    dot: Dot,
    (value, expiry): (&[u8], Option<u64>),
    held: Option<&Packed<&[u8]>>,
) {
    minted(Minted {
        key: key.as_bytes().to_vec(),
        dot,
        value: Some(value.to_vec()),
        expires: expiry.is_some(),
        replaced: held.into_iter().flat_map(Packed::dots).collect(),
        given: None,
    });
}

/// Records a write that was reissued with a new timestamp.
pub(super) fn note_restamped(key: &StorageKey, object: &Object<Held>, dots: Option<(Dot, Dot)>) {
    let Some((before, after)) = dots.filter(|(before, after)| before != after) else { return };
    let mut given = Context::new();
    given.add(before);
    let Some(sibling) = object.siblings.iter().find(|sibling| sibling.dot == after) else { return };
    note_minted(key, sibling, &Object::default(), Some(&given), Some(before));
}

impl Replica {
    /// Describes the first mismatch between the summaries and the records. Returns `None` if they match, or if a
    /// backfill is running.
    pub fn wrong_sums(&self) -> Option<String> {
        if self.is_backfilling() {
            return None;
        }
        let clock = NodeClock::new(Hlc(1), Hlc(u64::MAX), 500);
        let fresh = Replica::new(self.store.clone(), self.tag, clock, Hlc(0), u32::MAX);
        fresh.count_all().expect("a simulated disk can be read");
        let (ends, recounted) = (self.index_entries(), fresh.index_entries());
        if ends != recounted {
            return Some(format!("the due index has {ends:?}, not {recounted:?}"));
        }
        let sums = |replica: &Replica, database| {
            let whole = Run { bits: 0, index: 0 };
            (replica.keyspace(database), replica.trees.sums(database, &[whole]), replica.gc_candidates.tombstones())
        };
        let differs = |database: &u8| sums(self, *database) != sums(&fresh, *database);
        let database = (0..DATABASES).find(differs)?;
        Some(format!("database {database}: {:?}, not {:?}", sums(self, database), sums(&fresh, database)))
    }
}
