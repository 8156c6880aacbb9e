//! Makes a flush part of a transaction's commit.
//!
//! The transaction writes its [flush line](FlushLine) as the value of one more key, the *record*, in each flushed database.
//! Once that write has committed, the executor, a recovery or a restarting node publishes the line. The line covers the
//! record too, so no key is left behind.
//!
//! A client can write a key with the same name, but cannot give it the record's deadline.

use super::participant::Participant;
use crate::domain::causality::{Hlc, NodeTag};
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::{DATABASES, StorageKey};
use crate::domain::object::Object;
use crate::dynamo::message::operation::{Basis, Operation, OperationKind, Put};
use crate::dynamo::message::transaction::{NewState, Write, decode, encode};
use crate::membership::FlushLine;
use crate::membership::NotDone;
use bytes::Bytes;

const NAME: &[u8] = b"\0dynamis:flush";
/// Clients give deadlines as signed numbers.
const DEADLINE_MS: u64 = 1 << 63;

/// The keys of the records of these stored databases (bit 0 is database 0).
pub fn keys(databases: u16) -> impl Iterator<Item = StorageKey> {
    let databases = (0..DATABASES).filter(move |database| databases >> database & 1 == 1);
    databases.map(|database| StorageKey::any(database, &Bytes::from_static(NAME)))
}

/// Whether a key has the name of a record.
pub fn is_record(key: &StorageKey) -> bool {
    key.user_key() == NAME
}

/// The writes that record a flush.
pub fn operations(databases: u16, line: &FlushLine) -> Vec<Operation> {
    let write = |key: StorageKey| {
        let own = line.iter().filter(|(database, ..)| *database == key.database());
        let value = encode(&Vec::from_iter(own.map(|(_, node, up_to)| (*node, *up_to))));
        let put = Put { value: Some(value.into()), expiry: Some(DEADLINE_MS), basis: Basis::Local, id: None };
        Operation::new(key, OperationKind::Put(put))
    };
    keys(databases).map(write).collect()
}

/// The line that a group's writes record. It is empty unless the group flushes.
pub fn in_writes(writes: &[Write]) -> FlushLine {
    let line_of = |Write { key, state, .. }: &Write| match state {
        NewState::Object(object) if is_record(key) => Some(line_in(key, &Object::decode(object).ok()?)),
        _ => None,
    };
    writes.iter().filter_map(line_of).flatten().collect()
}

fn line_in(key: &StorageKey, object: &Object) -> FlushLine {
    let mut line = FlushLine::new();
    for record in object.siblings.iter().filter(|sibling| sibling.expiry.1 == Some(DEADLINE_MS)) {
        let entries: Vec<(NodeTag, Hlc)> = record.value.as_ref().and_then(|value| decode(value)).unwrap_or_default();
        let entries = entries.into_iter().chain([(record.writer, record.dot.hlc)]);
        line.extend(entries.map(|(node, up_to)| (key.database(), node, up_to)));
    }
    line
}

impl Participant {
    /// Puts the flushes of a committed group into effect. Returns false if this node could not save them.
    pub(super) async fn publish_flushes(&self, line: FlushLine) -> bool {
        line.is_empty()
            || is_broken(Mutation::CommitForgetsFlush)
            || !matches!(self.peers.membership.flush(line).await, Err(NotDone::NothingChanged(_)))
    }

    /// Like [`Participant::publish_flushes`], for the records in this node's store.
    pub async fn publish_stored_flushes(&self) -> bool {
        let lines = keys(u16::MAX).filter_map(|key| Some(line_in(&key, &self.replica.read(&key).ok()?)));
        self.publish_flushes(lines.flatten().collect()).await
    }
}
