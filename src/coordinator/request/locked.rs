//! The locked commit: plain operations that run as a [transaction](crate::coordinator::transaction). Each file serves one
//! reason for that.
//!
//! # Contract
//! - Only the operations of Redis commands take this route. Backups and `DYN.*` commands choose their own quorums and
//!   versions, and a transaction would check no condition of a write.
//! - The caller holds no locks, so it cannot wait for itself.

pub mod chunked_write;
pub(super) mod heavy;
pub(super) mod ordered_write;
pub(super) mod validated_read;
