//! Records in the cluster itself what a load has left unfinished, so that a later run finds it without a checkpoint.
//!
//! Each database lists the keys that may be incomplete in a set. The set is flushed, swapped and backed up together with
//! those keys, and disappears when the last of them is complete.

use crate::cli::cluster::Cluster;
use crate::cli::side::pipelines;
use crate::domain::key::DATABASES;
use crate::resp::reply::Reply;
use bytes::Bytes;
use std::collections::BTreeSet;

/// The name of the set.
pub const SET: &str = "dynamis:incomplete-keys";

/// The keys that may have been written in part.
#[derive(Default)]
pub struct Unfinished {
    listed: [BTreeSet<Bytes>; DATABASES as usize],
    /// The keys that are complete, but stay in the sets until their writes are durable.
    completed: [Vec<Bytes>; DATABASES as usize],
}

impl Unfinished {
    /// Reads the keys that earlier runs have left.
    pub fn read(cluster: &mut Cluster) -> Result<Unfinished, String> {
        let mut unfinished = Unfinished::default();
        for (database, listed) in (0..).zip(&mut unfinished.listed) {
            listed.extend(cluster.call(database, &["SMEMBERS", SET])?.items().iter().map(Reply::bulk));
        }
        Ok(unfinished)
    }

    pub fn count(&self) -> usize {
        self.listed.iter().map(BTreeSet::len).sum()
    }

    pub fn contains(&self, database: u8, key: &[u8]) -> bool {
        self.listed[usize::from(database)].contains(key)
    }

    /// Lists a key before its first piece is written.
    pub fn begin(&mut self, cluster: &mut Cluster, database: u8, key: &Bytes) -> Result<(), String> {
        self.listed[usize::from(database)].insert(key.clone());
        cluster.call(database, &[b"SADD", SET.as_bytes(), key]).map(drop)
    }

    /// Notes that a key needs no further write.
    pub fn complete(&mut self, database: u8, key: &[u8]) {
        self.completed[usize::from(database)].extend(self.listed[usize::from(database)].take(key));
    }

    /// Removes the completed keys from the sets, and returns whether there were any. Call it after `DYN.STABLE`.
    pub fn remove_completed(&mut self, cluster: &mut Cluster) -> Result<bool, String> {
        let completed = std::mem::take(&mut self.completed);
        for (database, keys) in (0..).zip(&completed) {
            for keys in pipelines(keys) {
                cluster.call(database, &[&[Bytes::from("SREM"), Bytes::from(SET)], keys].concat())?;
            }
        }
        Ok(completed.iter().any(|keys| !keys.is_empty()))
    }
}

/// Whether a restore of this backup found the cluster empty, and has not finished.
pub fn is_restoring(cluster: &mut Cluster, id: &str) -> Result<bool, String> {
    Ok(cluster.try_call(0, &["DYN.RESTORING"])?.to_text() == id)
}

/// Sets the backup ID that [`is_restoring`] checks. An error reply is ignored, because a node that is down learns of
/// the change later, and because the restored ACL may no longer allow this user to run the command.
pub fn set_restoring(cluster: &mut Cluster, id: &str) -> Result<(), String> {
    cluster.connection(0)?.call(&["DYN.RESTORING", id]).map(drop).map_err(|error| cluster.fail_over(&error))
}
