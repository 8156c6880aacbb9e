//! A Dynamis cluster as the target of a migration.

use super::ends::{CHECK_INTERVAL, SHORT_WAIT, TargetEnd, Write};
use crate::cli::cluster::Cluster;
use crate::cli::difference;
use crate::cli::evictions::{self, Evictions};
use crate::cli::loader::steps::{self, Outcome};
use crate::cli::loader::{BATCH_KEYS_MAX, writer};
use crate::cli::side::{Side, index};
use crate::command::rdb::libraries;
use crate::command::rdb::record::Record;
use crate::domain::collection::{Held, Kind};
use bytes::Bytes;
use std::collections::BTreeSet;
use std::time::Instant;

/// A key that expires sooner is replaced instead of edited, because it could vanish between two edits.
const EDITED_LIFE_MS_MIN: u64 = 3_600_000;

pub struct ToDynamis {
    cluster: Cluster,
    evictions: Evictions,
    checked_at: Instant,
}

impl ToDynamis {
    pub fn new(mut cluster: Cluster) -> Result<ToDynamis, String> {
        Ok(ToDynamis { evictions: Evictions::watch(&mut cluster, 0)?, cluster, checked_at: Instant::now() })
    }

    fn require_no_eviction(&self) -> Result<(), String> {
        match self.evictions.total {
            0 => Ok(()),
            count => Err(format!("the target has evicted {count} keys; {}", evictions::REMEDY)),
        }
    }

    fn write_large(&mut self, database: u8, (wanted, present): &Write<'_>) -> Result<Outcome, String> {
        let lasts = |present: &&Record| present.expiry.is_none_or(|at| at > self.cluster.now_ms() + EDITED_LIFE_MS_MIN);
        // An edit changes only the values that readers see.
        let has_no_siblings = |present: &&Record| present.older.is_empty() && wanted.older.is_empty();
        match (&wanted.held, present.as_ref().filter(lasts).filter(has_no_siblings).map(|present| &present.held)) {
            (Held::Collection(new), Some(Held::Collection(old)))
                if new.kind == old.kind && matches!(new.kind, Kind::Hash | Kind::Set | Kind::SortedSet) =>
            {
                let (changed, removed) = difference::edits(new, old);
                writer::write_each(&mut self.cluster, database, |send| {
                    steps::edit(wanted, new, &changed, &removed, send)
                })
            }
            _ => writer::write_in_steps(&mut self.cluster, database, wanted, true),
        }
    }
}

impl TargetEnd for ToDynamis {
    fn side(&mut self) -> &mut dyn Side {
        &mut self.cluster
    }

    fn write(&mut self, database: u64, writes: &[Write<'_>]) -> Result<Vec<Outcome>, String> {
        let (database, mut outcomes) = (index(database)?, vec![Outcome::InDoubt; writes.len()]);
        let (small, large): (Vec<usize>, Vec<usize>) =
            (0..writes.len()).partition(|at| steps::is_atomic(writes[*at].0));
        for at in large {
            outcomes[at] = self.write_large(database, &writes[at])?;
        }
        for positions in small.chunks(BATCH_KEYS_MAX) {
            let batch: Vec<&Record> = positions.iter().map(|at| writes[*at].0).collect();
            for (at, outcome) in positions.iter().zip(writer::write_batch(&mut self.cluster, database, &batch, true)?) {
                outcomes[*at] = outcome;
            }
        }
        // The copier has left out what Dynamis cannot store, so any refusal ends the migration.
        let strict = |outcome| if let Outcome::Refused(line) = outcome { Outcome::Fatal(line) } else { outcome };
        Ok(outcomes.into_iter().map(strict).collect())
    }

    fn holds_siblings(&mut self, database: u64, record: &Record) -> Result<bool, String> {
        self.cluster.holds_siblings(index(database)?, record)
    }

    fn set_functions(&mut self, wanted: &BTreeSet<Bytes>) -> Result<(), String> {
        if *wanted != BTreeSet::from_iter(self.cluster.functions()?) {
            self.cluster.call(0, &[&b"FUNCTION"[..], b"RESTORE", &libraries::pack(wanted.iter()), b"FLUSH"])?;
        }
        Ok(())
    }

    fn is_stable(&mut self) -> Result<bool, String> {
        self.cluster.poll()?;
        Ok(self.cluster.members_down() == 0 && self.cluster.wait_until_stable(SHORT_WAIT)?.is_ok())
    }

    fn obstacle(&mut self) -> Result<Option<String>, String> {
        self.cluster.missing_node()
    }

    fn may_have_lost_writes(&mut self) -> Result<bool, String> {
        if self.checked_at.elapsed() >= CHECK_INTERVAL {
            self.evictions.poll(&mut self.cluster)?;
            self.checked_at = Instant::now();
        }
        self.require_no_eviction().map(|()| false)
    }

    fn require_stable(&mut self) -> Result<(), String> {
        self.cluster.require_stable()?;
        self.evictions.poll_all(&mut self.cluster)?;
        self.require_no_eviction()
    }
}
