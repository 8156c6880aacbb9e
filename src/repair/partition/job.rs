//! What to fetch of a partition, why, and how that can fail.

use crate::domain::key::slot_set::DatabaseMask;
use crate::domain::key::{Partition, StorageKey};
use crate::membership::view::View;
use crate::peer::link::Link;
use crate::repair::pieces::fetch::Fetch;
use crate::replica::Replica;
use crate::runtime::throttle::task::Task;
use std::sync::Arc;

/// Selects keys, on any thread.
pub type KeyFilter = Arc<dyn Fn(&StorageKey) -> bool + Send + Sync>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// This node gains the partition. Only complete home nodes are sources.
    Transfer,
    /// This node has lost data. The `orphaned` databases have no complete home node, and their loss has been accepted.
    Rebuild { orphaned: DatabaseMask },
}

#[derive(Clone)]
pub struct Job {
    pub replica: Arc<Replica>,
    /// The ring that numbers the partition.
    pub view: Arc<View>,
    pub partition: Partition,
    /// Other keys are left alone.
    pub is_wanted: KeyFilter,
    pub purpose: Purpose,
}

impl Job {
    /// The background task whose budget pays for the job.
    pub(super) fn task(&self) -> Task {
        if self.purpose == Purpose::Transfer { Task::Transfer } else { Task::Rebuild }
    }

    /// A throttled fetch of a large collection.
    pub(super) fn fetch<'a>(&'a self, link: &'a Link, key: &'a StorageKey) -> Fetch<'a> {
        let conflict = self.view.policies[usize::from(key.database())].conflict;
        Fetch { task: Some(self.task()), ..Fetch::new(&self.replica, link, key, conflict) }
    }
}

/// Why a step has failed. What was stored until then is kept.
#[derive(Debug, thiserror::Error)]
pub enum Failed {
    /// The text names the other node.
    #[error("{0}")]
    Source(String),
    #[error("this node's disk is full or failing; free some space, and copying will resume automatically")]
    NoSpace,
    #[error("storing copies failed on this node: {0}")]
    Storage(String),
}

impl Failed {
    pub(super) fn storage(error: impl std::fmt::Display) -> Failed {
        Failed::Storage(error.to_string())
    }
}
