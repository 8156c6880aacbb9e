//! The counters of the coordinator, for INFO.

use crate::util::striped::StripedCounter;
use std::sync::atomic::AtomicU64;

/// Counters of the work that this node has coordinated since it started.
#[derive(Debug, Default)]
pub struct CoordinatorStats {
    /// Reads coordinated here.
    pub gets: StripedCounter,
    /// Writes coordinated here.
    pub puts: StripedCounter,
    /// Operations that ran on a draft, in one round trip.
    pub drafted: StripedCounter,
    /// Operations that shared a batch with those of other connections.
    pub shared: StripedCounter,
    /// Plain writes that got no draft and were run as transactions.
    pub transaction_writes: StripedCounter,
    /// Writes that read a quorum and then stored their result without a vote.
    pub direct_writes: StripedCounter,
    /// Batches that were moved to a transaction on another thread.
    pub heavy_batches: StripedCounter,
    /// Batches that stored a very large collection in chunks.
    pub chunked_batches: StripedCounter,
    /// Batches whose many reads ran one slice at a time.
    pub sliced_batches: StripedCounter,
    /// Batches that read several keys atomically.
    pub validated_batches: StripedCounter,
    /// Batches that read from a snapshot.
    pub backup_batches: StripedCounter,
    /// Operations and transactions forwarded to another coordinator.
    pub forwarded: AtomicU64,
    /// Operations and transactions coordinated here for another node.
    pub forwarded_in: AtomicU64,
    /// Replicas repaired after a read.
    pub read_repairs: AtomicU64,
    /// Reads that found more than one live value.
    pub reads_with_siblings: AtomicU64,
    /// Writes and reads that did not reach their quorum.
    pub quorums_missed: AtomicU64,
    /// Copies placed on a fallback node for a home node that was down.
    pub hints_placed: AtomicU64,
    /// Writes retried with a new timestamp, because the first was below a replica's GC watermark.
    pub restamped_copy: AtomicU64,
    /// Reads sent to an additional home node because the others were slow.
    pub hedged_reads: AtomicU64,
    /// Transactions that committed.
    pub transactions: StripedCounter,
    /// Batches of transactions that changed nothing, and needed no locks.
    pub unlocked_batches: StripedCounter,
    /// Transactions whose written keys had different home nodes.
    pub transactions_spread: AtomicU64,
    /// Transactions that held their locks but did not commit.
    pub transactions_aborted: AtomicU64,
    /// Transactions that ran as plain commands, because their keys could not be locked at a majority.
    pub transactions_unisolated: AtomicU64,
    /// Batches of plain commands that bypassed a transaction's locks, because no majority was left to decide it.
    pub locks_overtaken: AtomicU64,
}
