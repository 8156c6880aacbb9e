//! What a migration needs from its two ends. One of them is a Dynamis cluster, and the other may be Redis or Valkey.

use crate::cli::loader::steps::Outcome;
use crate::cli::side::Side;
use crate::command::rdb::record::Record;
use bytes::Bytes;
use std::collections::BTreeSet;
use std::time::Duration;

/// How long the migration waits for one of its ends before it resumes copying.
pub const SHORT_WAIT: Duration = Duration::from_secs(3);

/// How often the target is checked for evictions and restarts.
pub const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The end that is read. It adds what it learns to the migration's [changes](super::changes::Changes).
pub trait SourceEnd {
    fn side(&mut self) -> &mut dyn Side;

    /// Starts or continues to follow the changes.
    fn watch(&mut self) -> Result<(), String>;

    /// Whether all changes from now on are expected to be reported.
    fn is_connected(&self) -> bool;

    /// Whether it can tell a write from expiry or repair. Otherwise only a comparison with the target reveals a write.
    fn identifies_writes(&self) -> bool;

    /// Waits until all changes so far have been reported. Returns false if that cannot be confirmed now.
    fn catch_up(&mut self) -> Result<bool, String>;

    /// Waits for the reports of the changes that a read has already seen in these keys. Returns false if some may be lost.
    fn await_reports(&mut self, _database: u64, _keys: &[Bytes]) -> Result<bool, String> {
        self.catch_up()
    }

    /// For a migration that does not follow the changes: whether there may have been a write since the last call, other
    /// than to the keys that it has now reported.
    fn may_have_unreported_writes(&mut self) -> Result<bool, String>;

    /// Notes that the target has all changes that were reported before the latest [`SourceEnd::watch`].
    fn acknowledge(&mut self) {}

    /// Why a cut-over would have to wait now, if it would.
    fn obstacle(&mut self) -> Result<Option<String>, String> {
        Ok(None)
    }

    /// Waits until reads see every earlier write.
    fn require_stable(&mut self) -> Result<(), String> {
        Ok(())
    }

    /// Fails if one of the named servers has writes that were not followed.
    fn require_no_split(&mut self) -> Result<(), String> {
        Ok(())
    }
}

/// The record that a key should have, and the one that it has now, if that was read.
pub type Write<'a> = (&'a Record, Option<Record>);

/// The end that is written.
pub trait TargetEnd {
    fn side(&mut self) -> &mut dyn Side;

    /// Replaces or deletes keys, and returns an outcome for each. After [`Outcome::Refused`], the key does not exist.
    fn write(&mut self, database: u64, writes: &[Write<'_>]) -> Result<Vec<Outcome>, String>;

    /// Whether a database would keep the older siblings that a record has.
    fn holds_siblings(&mut self, _database: u64, _record: &Record) -> Result<bool, String> {
        Ok(false)
    }

    /// The `--skip` kind that leaves out a key which was refused with this error.
    fn kind_of_refused(&self, _record: &Record, _error: &str) -> Option<&'static str> {
        None
    }

    /// Replaces all function libraries with these sources.
    fn set_functions(&mut self, wanted: &BTreeSet<Bytes>) -> Result<(), String>;

    /// Whether it may have lost writes since the last call. Fails if it has evicted keys.
    fn may_have_lost_writes(&mut self) -> Result<bool, String>;

    /// Whether no write is in doubt after at most [`SHORT_WAIT`].
    fn is_stable(&mut self) -> Result<bool, String> {
        Ok(true)
    }

    /// Why a cut-over would have to wait now, if it would.
    fn obstacle(&mut self) -> Result<Option<String>, String> {
        Ok(None)
    }

    /// Waits until no write is in doubt. Fails if the target has not kept its keys.
    fn require_stable(&mut self) -> Result<(), String>;
}
