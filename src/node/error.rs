//! The reasons why a node can fail to start.

use crate::runtime::tls::credentials::TlsError;
use crate::storage::data_dir::checksummed_file::FileError;
use crate::storage::error::{OpenError, StorageError};
use crate::storage::open::Opened;

/// What the process of a node that may no longer serve has to do.
#[derive(Debug, thiserror::Error)]
pub enum Exit {
    /// Shut down cleanly.
    #[error("this node is no longer a member of its cluster")]
    Stop,
    /// End at once, as in a crash, and start again.
    #[error("this node has to restart")]
    Restart,
    /// End at once with this error.
    #[error("{0}")]
    Fail(String),
}

/// Why a node failed to start. Nothing that other nodes can see has changed.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A port cannot be bound.
    #[error("{0}")]
    Listen(String),
    /// The data directory cannot be used.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// A file of the data directory cannot be read or written.
    #[error(transparent)]
    File(#[from] FileError),
    /// The saved cluster state cannot be used.
    #[error(transparent)]
    Membership(#[from] crate::membership::StartError),
    /// The TLS settings or files are invalid.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// A setting is invalid in a way that can be detected only at startup.
    #[error("{0}")]
    Setting(String),
    #[error("the node was stopped while it was looking for its cluster")]
    ToldToStop,
    /// The node may not serve.
    #[error(transparent)]
    Dismissed(#[from] Exit),
    /// A startup task panicked or was cancelled.
    #[error("startup was interrupted: {0}")]
    Interrupted(#[from] tokio::task::JoinError),
}

impl StartError {
    /// Describes a failed read of the open store, with its directory and the disk error behind it.
    pub(super) fn of_store(opened: &Opened, error: StorageError) -> StartError {
        OpenError::of_engine(&opened.data_dir.engine_folder(), opened.store.cause_of(error)).into()
    }
}
