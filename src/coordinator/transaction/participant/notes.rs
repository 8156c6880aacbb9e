//! Logs a home node's locks and votes, and restores them after a restart.
//!
//! # Format
//! The `Meta` keyspace holds a [`Note`] under `transaction/`, the group's timestamp and executor, and a number (all
//! big-endian). Number 0 is the vote or outcome, and each later one has the keys of one lock request or one
//! [staged](super::staging) write. A barred executor has a note under `transaction/barred/` and its tag.

use super::Participant;
use crate::coordinator::transaction::calls::Respond;
use crate::domain::causality::NodeTag;
use crate::dynamo::message::transaction::{GroupId, Response, decode, encode};
use crate::dynamo::transaction::voter::{Note, Restored};
use crate::storage::commit::batch::Batch;
use crate::storage::error::StorageError;
use bytes::Bytes;

const PREFIX: &[u8] = b"transaction/";

/// The key under which a node logs that it abstains.
pub(super) const ABSTAINS: Bytes = Bytes::from_static(PREFIX);

pub(super) fn note_key(id: GroupId, number: u32) -> Bytes {
    [PREFIX, &id.timestamp.0.to_be_bytes(), &id.executor.0.to_be_bytes(), &number.to_be_bytes()].concat().into()
}

pub(super) fn bar_key(executor: NodeTag) -> Bytes {
    [PREFIX, b"barred/", &executor.0.to_be_bytes()].concat().into()
}

impl Participant {
    /// Adds a note to a batch. `None` deletes the note.
    pub(in crate::coordinator) fn put_note(&self, batch: &mut Batch, key: Bytes, note: Option<Bytes>) {
        self.replica.store().put_note(batch, key, note);
    }

    /// Logs a note and then responds. The caller holds the state's lock, which keeps the log in order.
    pub(super) fn log(&self, key: Bytes, note: Vec<u8>, sync: bool, response: Response, respond: Respond) {
        let mut batch = Batch::new();
        self.put_note(&mut batch, key, Some(note.into()));
        self.log_batch(batch, sync, response, respond);
    }

    /// Like [`Participant::log`], for the notes in a batch.
    pub(super) fn log_batch(&self, batch: Batch, sync: bool, response: Response, respond: Respond) {
        self.replica.submit(batch, sync, |logged| respond(if logged.is_ok() { response } else { Response::Refused }));
    }

    pub(in crate::coordinator) fn forget_notes(&self, keys: impl Iterator<Item = Bytes>) {
        let mut batch = Batch::background();
        keys.for_each(|key| self.put_note(&mut batch, key, None));
        if !batch.is_empty() {
            self.replica.submit(batch, false, drop);
        }
    }

    /// Restores the locks and votes from before a restart. Call it before anything else uses the coordinator. Those in
    /// an outdated store are dropped, because recovery could commit a group again that the others ended long ago.
    pub fn restore_groups(&self, is_outdated: bool) -> Result<(), StorageError> {
        self.ledger.restore()?;
        let (mut notes, mut dropped) = (Vec::new(), Vec::new());
        self.replica.store().scan_meta(PREFIX, |key, note| {
            let number = key.last_chunk().map_or(0, |number| u32::from_be_bytes(*number));
            // A note that cannot be read is lost data.
            let note = decode(note).unwrap_or(Note::Abstains);
            match is_outdated && !matches!(note, Note::Abstains | Note::Barred(_)) {
                true => dropped.push(Bytes::copy_from_slice(key)),
                false => notes.push((number, note)),
            }
        })?;
        self.forget_notes(dropped.into_iter());
        notes.extend(self.replica.is_rebuilding().then_some((0, Note::Abstains)));
        let mut state = self.state.lock();
        for (number, note) in notes {
            match state.restore(number, note, self.hold()) {
                Some(Restored::Lock(held, header, keys)) => {
                    held.locks.request(&self.locks, &self.tokens(&header, &keys));
                    held.keys.push(keys);
                    held.locks.fence();
                }
                Some(Restored::Writes(held, header, writes)) => {
                    self.lock_written(&header, held, &writes);
                    held.locks.fence();
                }
                Some(Restored::Staged(held, patch, whole)) => drop(held.expansions.insert(patch, whole)),
                None => {}
            }
        }
        if state.abstention.is_active() {
            self.first_homes.set_abstains(true);
            self.log(ABSTAINS, encode(&Note::Abstains), true, Response::Done, Box::new(drop));
        }
        Ok(())
    }
}
