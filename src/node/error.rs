//! The reasons why a node can fail to start.

use super::listen::ListenError;
use crate::runtime::tls::credentials::TlsError;
use crate::storage::data_dir::checksummed_file::FileError;
use crate::storage::error::OpenError;

/// Why a node does not start. Nothing was changed for others.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A port cannot be bound.
    #[error(transparent)]
    Listen(#[from] ListenError),
    /// The data directory cannot be used.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// A file of the data directory cannot be read or written.
    #[error(transparent)]
    File(#[from] FileError),
    /// Reading the store failed.
    #[error("the records could not be read: {0}")]
    Count(#[from] crate::storage::error::StorageError),
    /// The saved cluster state cannot be used.
    #[error(transparent)]
    Membership(#[from] crate::membership::StartError),
    /// TLS cannot be spoken as the settings say.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// A setting that only the start can judge.
    #[error("{0}")]
    Setting(String),
    /// SHUTDOWN came before the cluster was found.
    #[error("the node was stopped while it was looking for its cluster")]
    ToldToStop,
    /// A background step ended badly.
    #[error("startup was interrupted: {0}")]
    Interrupted(#[from] tokio::task::JoinError),
}
