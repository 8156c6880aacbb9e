//! The scrub: reads all stored data once per `scrub-interval-ms`, to find damage in data that no client reads.
//!
//! # Contract
//! - A pass checks the small files, the log and the metadata, then every table against the checksum of its file, and
//!   then every record with its blobs and pages. [`damage`](super::damage) repairs what it finds.
//! - It also [audits](crate::replica::summary::audit) the index, and the summaries of the slots that it has just read.
//! - It waits for its share of the background budget after each step, and an operator can pause it between steps.
//! - Its position is saved every second, so a restart continues the pass.
//! - A step that keeps failing is skipped, so that one unreadable sector does not hide the rest.

use crate::domain::key::{SLOTS, Slots, Token};
use crate::replica::Replica;
use crate::replica::clock::wall_ms;
use crate::replica::summary::audit::Audit;
use crate::runtime::env::{Instant, spawn_blocking};
use crate::runtime::throttle::task::Task;
use crate::runtime::ticks;
use crate::storage::damage::{Checked, TableCheck};
use crate::storage::data_dir::{DataDir, checksummed_file};
use crate::storage::error::StorageError;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// The file that holds the [`Progress`].
const SCRUB_FILE: &str = "scrub";

/// How often an idle scrub reads its setting and the clock, and how often a running one saves its position.
const TICK: Duration = Duration::from_secs(1);

/// How many times a step is tried before it is skipped.
const TRIES: u32 = 3;

/// The scrub's progress. The order of the fields and variants is a stored format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Progress {
    /// When the latest pass began, in milliseconds since the Unix epoch.
    began_ms: u64,
    next: Step,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Step {
    Done,
    SmallFiles,
    /// The tables whose ids are in `from..=last`. Tables written during this pass are left to the next pass.
    Tables {
        from: u64,
        last: u64,
    },
    /// The records from this storage key on.
    Records {
        from: Bytes,
    },
}

impl Progress {
    /// Whether the next pass should begin. A start time in the future means that the clock was wrong.
    fn is_due(&self, now_ms: u64, interval_ms: u64) -> bool {
        now_ms.abs_diff(self.began_ms) >= interval_ms
    }
}

impl Step {
    /// The share of the pass that is left. Tables and records count as one half each.
    fn percent_left(&self, tables: &[u64]) -> u64 {
        match self {
            Step::Done => 0,
            Step::SmallFiles => 100,
            Step::Tables { from, last } => {
                let left = tables.iter().filter(|id| (*from..=*last).contains(id)).count();
                50 + (50 * left / tables.len().max(1)) as u64
            }
            Step::Records { from } => (50 * u64::from(SLOTS - slot_of(from))).div_ceil(SLOTS.into()),
        }
    }
}

fn slot_of(key: &[u8]) -> u16 {
    key.first_chunk().map_or(0, |token| Token(u64::from_be_bytes(*token)).slot())
}

/// Scrubs forever. `interval_ms` returns the current setting; 0 turns the scrub off.
pub async fn run(replica: Arc<Replica>, data_dir: Arc<DataDir>, interval_ms: impl Fn() -> u64) {
    let scrubbed = replica.clone();
    let mut scrub = off_runtime(move || Scrub::resume(scrubbed, data_dir)).await;
    loop {
        let (interval_ms, is_done) = (interval_ms(), scrub.progress.next == Step::Done);
        if interval_ms == 0 || (is_done && !scrub.progress.is_due(wall_ms(), interval_ms)) {
            ticks::pause(TICK).await;
            continue;
        }
        replica.throttle.allowed(Task::Scrub).await;
        let begun = Instant::now();
        let bytes;
        (bytes, scrub) = off_runtime(move || (scrub.advance(), scrub)).await;
        match bytes {
            Some(bytes) => replica.throttle.take_time(Task::Scrub, bytes, begun.elapsed()).await,
            None => ticks::pause(TICK).await,
        }
    }
}

/// Runs blocking work. A panic in it is passed on, so that the scrub is restarted from its saved position.
async fn off_runtime<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match spawn_blocking(work).await.map_err(|error| error.try_into_panic()) {
        Ok(result) => result,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        // The runtime is shutting down.
        Err(Err(_)) => std::future::pending().await,
    }
}

struct Scrub {
    replica: Arc<Replica>,
    data_dir: Arc<DataDir>,
    progress: Progress,
    /// The ids of the tables when this process began to check them.
    tables: Vec<u64>,
    /// The check in progress for the first table of [`Step::Tables`].
    table: Option<TableCheck>,
    /// The audit in progress, and the step that follows it.
    audit: Option<(Audit, Step)>,
    failures: u32,
    saved: Instant,
}

impl Scrub {
    fn resume(replica: Arc<Replica>, data_dir: Arc<DataDir>) -> Scrub {
        let progress = match data_dir.read_checksummed(SCRUB_FILE) {
            Ok(None) => Some(Progress { began_ms: data_dir.created_ms(), next: Step::Done }),
            saved => saved.ok().flatten().and_then(|saved| postcard::from_bytes(&saved).ok()),
        };
        let progress = progress.unwrap_or(Progress { began_ms: 0, next: Step::Done });
        let tables = replica.store().engine().table_ids();
        let scrub =
            Scrub { replica, data_dir, progress, tables, table: None, audit: None, failures: 0, saved: Instant::now() };
        scrub.publish();
        scrub
    }

    /// Takes one step and returns the number of bytes that it read, or `None` if it should be retried after a pause.
    fn advance(&mut self) -> Option<u64> {
        let bytes = match self.step() {
            Ok(bytes) => bytes,
            // These errors are temporary: the engine is being reopened, or a damaged table is being replaced.
            Err(StorageError::Closed) => return None,
            Err(StorageError::Corrupt { .. }) if self.replica.has_damage() => return None,
            Err(_) if self.failures + 1 < TRIES => {
                self.failures += 1;
                return None;
            }
            Err(error) => {
                self.replica.stats.damaged.fetch_add(1, Relaxed);
                tracing::error!(%error, "the scrub could not read some data and skips it; check this node's disk");
                self.skip();
                0
            }
        };
        self.failures = 0;
        if self.progress.next == Step::Done || self.saved.elapsed() >= TICK {
            self.save();
        }
        if self.progress.next == Step::Done {
            self.replica.stats.scrubs.fetch_add(1, Relaxed);
            let seconds = wall_ms().saturating_sub(self.progress.began_ms) / 1000;
            tracing::info!(seconds, "the scrub has read all data");
        }
        self.publish();
        Some(bytes)
    }

    fn step(&mut self) -> Result<u64, StorageError> {
        let replica = self.replica.clone();
        let engine = replica.store().engine();
        let unreadable = |error: &dyn std::fmt::Display| StorageError::Read { why: error.to_string() };
        let bytes = match self.progress.next.clone() {
            Step::Done => {
                self.progress.began_ms = wall_ms();
                0
            }
            Step::SmallFiles => {
                if let (bytes, true) = replica.audit_index()? {
                    return Ok(bytes);
                }
                checksummed_file::check_all(self.data_dir.dir()).map_err(|error| unreadable(&error))?;
                engine.check_log_and_metadata()?
            }
            Step::Tables { from, .. } => {
                if self.table.is_none() {
                    self.table = engine.check_table(from)?;
                }
                match self.table.as_mut().map(TableCheck::step).transpose().map_err(|error| unreadable(&error))? {
                    Some(Checked::Bytes(bytes)) => return Ok(bytes),
                    Some(Checked::Damaged) => engine.mark_table_damaged(from),
                    Some(Checked::Intact) | None => {}
                }
                0
            }
            Step::Records { from } => {
                if let Some((audit, _)) = &mut self.audit {
                    let (bytes, has_more) = replica.audit_page(audit)?;
                    if let Some((_, next)) = self.audit.take_if(|_| !has_more) {
                        self.progress.next = next;
                    }
                    return Ok(bytes);
                }
                let page = replica.check_page(&from, None)?;
                let (first, end) = (slot_of(&from), page.next.as_deref().map_or(SLOTS, slot_of));
                let next = page.next.map_or(Step::Done, |from| Step::Records { from });
                match end > first {
                    true => self.audit = Some((replica.begin_audit(Slots { first, last: end - 1 }), next)),
                    false => self.progress.next = next,
                }
                return Ok(page.bytes);
            }
        };
        self.skip();
        Ok(bytes)
    }

    /// Moves on to the next stage, table or slot.
    fn skip(&mut self) {
        (self.table, self.audit) = (None, None);
        let tables_from =
            |tables: &[u64], from: u64, last: u64| match tables.iter().find(|id| (from..=last).contains(id)) {
                Some(from) => Step::Tables { from: *from, last },
                None => Step::Records { from: Bytes::new() },
            };
        self.progress.next = match &self.progress.next {
            Step::Done => Step::SmallFiles,
            Step::SmallFiles => {
                self.tables = self.replica.store().engine().table_ids();
                tables_from(&self.tables, 0, self.tables.last().copied().unwrap_or_default())
            }
            Step::Tables { from, last } => tables_from(&self.tables, from + 1, *last),
            Step::Records { from } if slot_of(from) + 1 == SLOTS => Step::Done,
            Step::Records { from } => {
                Step::Records { from: Bytes::copy_from_slice(&Token::first_of(slot_of(from) + 1).0.to_be_bytes()) }
            }
        };
    }

    fn save(&mut self) {
        self.saved = Instant::now();
        let Ok(bytes) = postcard::to_allocvec(&self.progress) else { return };
        if let Err(error) = self.data_dir.write_checksummed(SCRUB_FILE, &bytes) {
            tracing::warn!(%error, "could not save the scrub's position; a restart will repeat some of its work");
        }
    }

    fn publish(&self) {
        self.replica.stats.scrub_percent_left.store(self.progress.next.percent_left(&self.tables), Relaxed);
    }
}
