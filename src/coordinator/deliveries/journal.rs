//! Stores the popped elements that this node holds, and the pops that it has settled.
//!
//! # Format
//! The records are in the `Meta` keyspace. Their values, and their names after the prefix, are encoded with postcard.
//!
//! | name | value |
//! |---|---|
//! | `delivery/layout1/` and a [`Pop`] of this node's client | its elements |
//! | `pops/1/held/` and any other [`Pop`] | its elements |
//! | `pops/1/doubt/` and a [`PopId`] | `true`: this node has left the pop's commit in doubt |
//! | `pops/1/settled/` and a [`PopId`] | the [range](crate::dynamo::settled_pops::Range) that starts there |

use crate::domain::fault_injection::{Mutation, is_broken};
use crate::dynamo::message::pops::{OWN_POPS_PREFIX as OWN, Pop, PopId};
use crate::dynamo::message::transaction::{decode, encode};
use crate::dynamo::settled_pops::SettledPops;
use crate::replica::Replica;
use crate::storage::commit::batch::Batch;
use crate::storage::engine::Keyspace;
use bytes::Bytes;
use serde::Serialize;
use std::collections::BTreeMap;
use std::sync::Arc;

const HELD: &[u8] = b"pops/1/held/";
const DOUBT: &[u8] = b"pops/1/doubt/";
const SETTLED: &[u8] = b"pops/1/settled/";

/// The elements of one pop.
pub(super) struct Held {
    pub pop: Pop,
    pub elements: Bytes,
    /// Whether this node has executed the pop, and has left its commit in doubt.
    pub is_in_doubt: bool,
    /// Whether the elements were already here at the previous round of inquiries.
    pub is_overdue: bool,
    name: Bytes,
}

/// The records in memory. Each change is submitted to the store before its method returns, which keeps the log in order.
pub(super) struct Journal {
    replica: Arc<Replica>,
    pub held: BTreeMap<PopId, Held>,
    pub settled: SettledPops,
}

fn name(prefix: &[u8], rest: &impl Serialize) -> Bytes {
    [prefix, &encode(rest)].concat().into()
}

impl Journal {
    /// Reads the records from before a restart.
    pub fn open(replica: &Arc<Replica>) -> Journal {
        let (held, settled) = Default::default();
        let mut journal = Journal { replica: replica.clone(), held, settled };
        for prefix in [OWN, HELD, DOUBT, SETTLED] {
            let scanned = replica.store().scan_meta(prefix, |name, value| {
                if journal.restore(Bytes::copy_from_slice(name), Bytes::copy_from_slice(value)).is_none() {
                    tracing::warn!("ignored an unreadable record in the journal of pops; check this node's disk");
                }
            });
            if let Err(error) = scanned {
                tracing::warn!(%error, "could not read the journal of undelivered pops; check this node's disk and restart it");
            }
        }
        journal
    }

    fn restore(&mut self, name: Bytes, value: Bytes) -> Option<()> {
        if let Some(pop) = name.strip_prefix(OWN).or(name.strip_prefix(HELD)) {
            let pop: Pop = decode(pop)?;
            self.held.insert(pop.id, Held { pop, elements: value, is_in_doubt: false, is_overdue: true, name });
        } else if let Some(id) = name.strip_prefix(DOUBT) {
            self.held.get_mut(&decode::<PopId>(id)?)?.is_in_doubt = !is_broken(Mutation::RestartForgetsPops);
        } else if !is_broken(Mutation::RestartForgetsPops) {
            self.settled.restore(decode(name.strip_prefix(SETTLED)?)?, decode(&value)?);
        }
        Some(())
    }

    fn batch_with(&self, name: Bytes, value: Option<Bytes>) -> Batch {
        let mut batch = Batch::new();
        self.replica.store().put_meta(&mut batch, Keyspace::Meta, name, value);
        batch
    }

    /// Logs the elements of a pop, and then calls `done`, even after a failure.
    pub fn hold(&mut self, pop: Pop, elements: Bytes, is_own: bool, sync: bool, done: impl FnOnce() + Send + 'static) {
        let name = name(if is_own { OWN } else { HELD }, &pop);
        self.replica.submit(self.batch_with(name.clone(), Some(elements.clone())), sync, move |_| done());
        self.held.insert(pop.id, Held { pop, elements, is_in_doubt: false, is_overdue: false, name });
    }

    pub fn note_doubt(&mut self, id: PopId) {
        if let Some(held) = self.held.get_mut(&id) {
            held.is_in_doubt = true;
            self.replica.submit(self.batch_with(name(DOUBT, &id), Some(encode(&true).into())), false, drop);
        }
    }

    /// Deletes the elements of a pop. Returns the pop if they were here.
    pub fn forget(&mut self, id: PopId) -> Option<Pop> {
        self.forget_in(Batch::new(), id, false)
    }

    /// Like [`Journal::forget`], and records that the pop is settled.
    pub fn settle(&mut self, id: PopId, sync: bool) -> Option<Pop> {
        let (mut batch, store) = (Batch::new(), self.replica.store());
        self.settled.insert(id, |first, range| {
            store.put_meta(&mut batch, Keyspace::Meta, name(SETTLED, &first), range.map(|range| encode(&range).into()));
        });
        self.forget_in(batch, id, sync)
    }

    fn forget_in(&mut self, mut batch: Batch, id: PopId, sync: bool) -> Option<Pop> {
        let held = self.held.remove(&id);
        if let Some(held) = &held {
            for record in [held.name.clone()].into_iter().chain(held.is_in_doubt.then(|| name(DOUBT, &id))) {
                self.replica.store().put_meta(&mut batch, Keyspace::Meta, record, None);
            }
        }
        if !batch.is_empty() {
            self.replica.submit(batch, sync, drop);
        }
        held.map(|held| held.pop)
    }
}
