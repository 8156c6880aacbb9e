//! Loads a sequence of keys into a running cluster, for `restore` and `import`.
//!
//! # Contract
//! - Without `--replace`, the loader writes only keys that do not exist, and [compares](existing) the others.
//! - It reports success only if each key has arrived, was already there, or is left out by an option, and
//!   if the cluster has [evicted](super::evictions) no key meanwhile.
//! - A key whose write is in doubt is set aside, and written again after `DYN.STABLE`.
//! - The checkpoint advances only after `DYN.STABLE`, and success is reported only after it.
//! - A key that takes several requests is [listed in the cluster](unfinished) first, and any later run replaces it. Otherwise
//!   half a collection would pass for a client's value, and be kept.

pub mod existing;
pub mod steps;
pub mod unfinished;
pub mod writer;

use super::cluster::{Cluster, RetryBudget, STABLE_SOON};
use super::evictions::{self, Evictions};
use super::progress::{Summary, notice, seconds, shown};
use super::skipped::Skipped;
use crate::command::rdb::record::Record;
use crate::domain::collection::Held;
use crate::resp::reply::Reply;
use bytes::Bytes;
use clap::ArgMatches;
use existing::Siblings;
use serde_json::json;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use steps::Outcome;
use unfinished::Unfinished;
use xxhash_rust::xxh3::xxh3_64;

/// The maximum number of keys and bytes in one pipeline. Its replies must fit into the socket's buffer, because they
/// are read only after all requests have been sent.
pub const BATCH_KEYS_MAX: usize = 256;
pub const BATCH_BYTES_MAX: usize = 1 << 20;

/// Once this many bytes are set aside, the loader waits for the node that is down.
const ASIDE_BYTES_MAX: usize = 16 << 20;

/// The first and the longest interval between checkpoints. The interval doubles each time, because a checkpoint takes a
/// second or two.
const CHECKPOINT_INTERVALS: [Duration; 2] = [Duration::from_secs(10), Duration::from_secs(60)];

/// A key on its way to the cluster.
struct Pending {
    number: u64,
    database: u8,
    record: Record,
    was_in_doubt: bool,
}

/// What happens to a key or a function library that the cluster already has with another value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IfDifferent {
    /// It is kept and listed, and the load ends with a failure.
    Fail,
    /// It is kept and listed.
    Keep,
    Replace,
}

impl IfDifferent {
    /// What `--replace` and `--keep-existing` choose.
    pub fn of(options: &ArgMatches) -> IfDifferent {
        match (options.get_flag("replace"), options.get_flag("keep-existing")) {
            (true, _) => IfDifferent::Replace,
            (_, true) => IfDifferent::Keep,
            _ => IfDifferent::Fail,
        }
    }
}

#[derive(Default)]
struct Counts {
    written: u64,
    deleted: u64,
    existing: u64,
    /// The existing keys that have another value.
    differing: u64,
    /// Kept apart from the keys, because a resumed load checks all libraries again.
    differing_libraries: u64,
    expired: u64,
    skipped: u64,
    failed: u64,
    functions: u64,
}

/// A load in progress.
pub struct Loader {
    pub cluster: Cluster,
    pub checkpoint: Checkpoint,
    unfinished: Unfinished,
    evictions: Evictions,
    if_different: IfDifferent,
    skips_siblings: bool,
    /// The generation of each database when the load began, and the databases that it has keys for.
    generations: Vec<String>,
    databases: BTreeSet<u8>,
    /// The number of the next key.
    next: u64,
    /// Atomic records of one database, and their size.
    batch: (Vec<Pending>, usize),
    aside: (Vec<Pending>, usize),
    /// When the last checkpoint was tried, and the time until the next.
    checkpointed: (Instant, Duration),
    counts: Counts,
    /// The file that lists the skipped, refused and differing keys, once there is one.
    report: Option<File>,
}

impl Loader {
    /// Starts or resumes a load. `input` identifies the keys and their order, and must change whenever they do.
    pub fn open(cluster: Cluster, options: &ArgMatches, input: &str) -> Result<Loader, String> {
        let if_different = IfDifferent::of(options);
        Loader::open_in(cluster, super::arguments::state_dir(options), if_different, &Skipped::of(options), input)
    }

    /// As [`Loader::open`], with the checkpoint in `folder`.
    pub fn open_in(
        mut cluster: Cluster,
        folder: &Path,
        if_different: IfDifferent,
        skipped: &Skipped<'_>,
        input: &str,
    ) -> Result<Loader, String> {
        let (generations, skips_siblings) = (cluster.generations()?, skipped.contains("siblings"));
        // After a flush, or in another cluster, the keys before the checkpoint are missing.
        let identity = xxh3_64(format!("{input} {if_different:?} {skips_siblings} {generations:?}").as_bytes());
        let checkpoint = Checkpoint::open(folder.join(format!("dynamis-{identity:016x}.checkpoint")))?;
        let mut loader = Loader {
            evictions: Evictions::watch(&mut cluster, checkpoint.evicted)?,
            unfinished: Unfinished::read(&mut cluster)?,
            cluster,
            counts: Counts { failed: checkpoint.failed, differing: checkpoint.differing, ..Counts::default() },
            checkpoint,
            if_different,
            skips_siblings,
            generations,
            databases: BTreeSet::new(),
            next: 0,
            batch: Default::default(),
            aside: Default::default(),
            checkpointed: (Instant::now(), CHECKPOINT_INTERVALS[0]),
            report: None,
        };
        if loader.checkpoint.is_resumed {
            let Checkpoint { position, path, .. } = &loader.checkpoint;
            notice(&format!("continuing after key {position}; to start from the beginning, delete {}", path.display()));
        }
        if loader.checkpoint.is_resumed || loader.unfinished.count() > 0 {
            // The last write of the earlier run may still be in doubt.
            loader.cluster.require_stable()?;
        }
        Ok(loader)
    }

    /// Prepares for a load of only those keys of some databases that differ. Their numbers change from run to run, so
    /// the progress of an earlier run means nothing.
    pub fn expect_differences(&mut self, databases: impl Iterator<Item = u8>) {
        (self.checkpoint.position, self.counts) = (0, Counts::default());
        self.databases.extend(databases);
    }

    fn replaces(&self) -> bool {
        self.if_different == IfDifferent::Replace
    }

    /// Takes the number of the next key; `None` if an earlier run has loaded it.
    fn take_number(&mut self) -> Option<u64> {
        self.next += 1;
        Some(self.next - 1).filter(|number| *number >= self.checkpoint.position)
    }

    /// Loads the next key. A record without a value deletes its key.
    pub fn add(&mut self, database: u8, record: Record) -> Result<(), String> {
        let number = self.next;
        self.databases.insert(database);
        // Skip the keys before the checkpoint, unless another run has begun to replace one and left it unfinished.
        if self.take_number().is_none() && !self.unfinished.contains(database, &record.key) {
            return Ok(());
        }
        let key = record.key.clone();
        match steps::unexpired(record, self.cluster.clock.now_ms()) {
            Some(record) => self.add_live(Pending { number, database, record, was_in_doubt: false })?,
            None => {
                if self.unfinished.contains(database, &key) {
                    // Delete the partial key, because pieces written after it expired have recreated it without an
                    // expiry time.
                    self.cluster.call(database, &[&b"DEL"[..], &key])?;
                }
                self.unfinished.complete(database, &key);
                self.counts.expired += 1;
            }
        }
        if self.aside.1 >= ASIDE_BYTES_MAX {
            self.settle()?;
        } else if self.checkpointed.0.elapsed() >= self.checkpointed.1 {
            self.flush()?;
            if self.cluster.members_down() == 0 && self.cluster.wait_until_stable(STABLE_SOON)?.is_ok() {
                self.use_stability()?;
            }
            self.checkpointed = (Instant::now(), (self.checkpointed.1 * 2).min(CHECKPOINT_INTERVALS[1]));
        }
        Ok(())
    }

    fn add_live(&mut self, mut pending: Pending) -> Result<(), String> {
        if self.skips_siblings && !pending.record.older.is_empty() {
            pending.record.older.clear();
            self.counts.skipped += 1;
            self.report(pending.database, &pending.record.key, "skipped: siblings")?;
        }
        if self.cluster.holds_siblings(pending.database, &pending.record)? {
            return self.enqueue(pending);
        }
        let why = "it has siblings, which CONFLICT newest would drop; change the database's policy, or load only the \
                   value that readers see with --skip siblings";
        self.refuse(&pending, "refused", why)
    }

    /// Lists the next key as skipped.
    pub fn skip(&mut self, database: u8, key: &[u8], why: &str) -> Result<(), String> {
        self.counts.skipped += 1;
        self.take_number().map_or(Ok(()), |_| self.report(database, key, &format!("skipped: {why}")))
    }

    /// Loads a function library.
    pub fn add_library(&mut self, source: &Bytes) -> Result<(), String> {
        let request: &[&[u8]] =
            if self.replaces() { &[b"FUNCTION", b"LOAD", b"REPLACE", source] } else { &[b"FUNCTION", b"LOAD", source] };
        let name = source.split(|byte| *byte == b'\n').next().unwrap_or_default();
        match self.cluster.try_call(0, request)? {
            Reply::Error(line) if line.starts_with("ERR Library") && line.ends_with("already exists") => {
                if !self.cluster.functions()?.contains(source) {
                    self.counts.differing_libraries += 1;
                    self.report(0, name, "function library kept: it has other code")?;
                }
            }
            Reply::Error(line) => {
                self.counts.failed += 1;
                self.report(0, name, &format!("function library refused: {line}"))?;
            }
            _ => self.counts.functions += 1,
        }
        Ok(())
    }

    fn report_path(&self) -> PathBuf {
        self.checkpoint.path.with_extension("report")
    }

    fn report(&mut self, database: u8, key: &[u8], what: &str) -> Result<(), String> {
        let (path, is_resumed) = (self.report_path(), self.checkpoint.is_resumed);
        let opened = self.report.take().map_or_else(
            || File::options().create(true).write(true).append(is_resumed).truncate(!is_resumed).open(&path),
            Ok,
        );
        let line = format!("database {database}, key \"{}\": {what}\n", key.escape_ascii());
        let written = opened.and_then(|file| self.report.insert(file).write_all(line.as_bytes()));
        written.map_err(|error| format!("cannot write {}: {error}", path.display()))
    }

    fn enqueue(&mut self, pending: Pending) -> Result<(), String> {
        if !steps::is_atomic(&pending.record) || self.unfinished.contains(pending.database, &pending.record.key) {
            let outcome = self.write_in_steps(&pending)?;
            return self.count_all(vec![(pending, outcome)]);
        }
        if self.batch.0.first().is_some_and(|first| first.database != pending.database) {
            self.flush()?;
        }
        self.batch.1 += steps::bytes(&pending.record);
        self.batch.0.push(pending);
        if self.batch.0.len() >= BATCH_KEYS_MAX || self.batch.1 >= BATCH_BYTES_MAX { self.flush() } else { Ok(()) }
    }

    fn write_in_steps(&mut self, Pending { number, database, record, .. }: &Pending) -> Result<Outcome, String> {
        let replaces = self.replaces()
            || self.checkpoint.begun.contains(number)
            || self.unfinished.contains(*database, &record.key);
        if !replaces {
            // Check before recording the key as begun. Otherwise, a run after a crash would replace the existing key.
            self.cluster.wait_for_majority(*database)?;
            if self.cluster.call(*database, &[&b"EXISTS"[..], &record.key])?.integer() > 0 {
                return Ok(Outcome::Exists);
            }
            self.checkpoint.record("begun", *number)?;
        }
        self.unfinished.begin(&mut self.cluster, *database, &record.key)?;
        writer::write_in_steps(&mut self.cluster, *database, record, replaces)
    }

    fn flush(&mut self) -> Result<(), String> {
        let (batch, _) = std::mem::take(&mut self.batch);
        let Some(first) = batch.first() else { return Ok(()) };
        let records: Vec<&Record> = batch.iter().map(|pending| &pending.record).collect();
        let replaces = self.replaces();
        let outcomes = writer::write_batch(&mut self.cluster, first.database, &records, replaces)?;
        self.count_all(batch.into_iter().zip(outcomes).collect())
    }

    /// Counts the outcomes of some keys of one database, and compares those that exist.
    fn count_all(&mut self, mut outcomes: Vec<(Pending, Outcome)>) -> Result<(), String> {
        let found = outcomes.iter_mut().filter(|(_, outcome)| *outcome == Outcome::Exists);
        let found: Vec<&mut Pending> = found.map(|(pending, _)| pending).collect();
        if let Some(first) = found.first() {
            let records: Vec<&Record> = found.iter().map(|pending| &pending.record).collect();
            let are_present = existing::are_present(&mut self.cluster, first.database, &records, Siblings::AtLeast)?;
            for (pending, _) in found.into_iter().zip(are_present).filter(|(_, is_present)| !is_present) {
                // The value is a client's, so an earlier attempt of this load has not written it.
                pending.was_in_doubt = false;
                self.counts.differing += 1;
                self.report(pending.database, &pending.record.key, "kept: it has another value or deadline")?;
            }
        }
        outcomes.into_iter().try_for_each(|(pending, outcome)| self.count(pending, outcome))
    }

    fn count(&mut self, pending: Pending, outcome: Outcome) -> Result<(), String> {
        if matches!(outcome, Outcome::Written | Outcome::Exists) {
            self.unfinished.complete(pending.database, &pending.record.key);
        }
        match outcome {
            Outcome::Exists if !pending.was_in_doubt => self.counts.existing += 1,
            Outcome::Written if pending.record.held == Held::Nothing => self.counts.deleted += 1,
            Outcome::Written | Outcome::Exists => self.counts.written += 1,
            Outcome::InDoubt => {
                self.aside.1 += steps::bytes(&pending.record) + size_of::<Pending>();
                self.aside.0.push(Pending { was_in_doubt: true, ..pending });
            }
            Outcome::Refused(line) | Outcome::Unchanged(line) | Outcome::Fatal(line) => {
                let state =
                    if steps::is_atomic(&pending.record) { "refused" } else { "refused, and may be incomplete" };
                self.refuse(&pending, state, &line)?;
            }
        }
        Ok(())
    }

    fn refuse(&mut self, Pending { database, record, .. }: &Pending, state: &str, why: &str) -> Result<(), String> {
        if self.counts.failed == 0 {
            notice(&format!("the cluster refuses the key {}: {why}", shown(&record.key)));
        }
        self.counts.failed += 1;
        self.report(*database, &record.key, &format!("{state}: {why}"))
    }

    /// Call this after a successful `DYN.STABLE`. If any writes were in doubt, it repeats them and returns false.
    /// Otherwise it saves a checkpoint and returns true.
    fn use_stability(&mut self) -> Result<bool, String> {
        let (aside, _) = std::mem::take(&mut self.aside);
        if !aside.is_empty() {
            return aside.into_iter().try_for_each(|pending| self.enqueue(pending)).map(|()| false);
        }
        if self.unfinished.remove_completed(&mut self.cluster)? {
            self.cluster.require_stable()?;
        }
        self.evictions.poll_all(&mut self.cluster)?;
        self.checkpoint.record("evicted", self.evictions.total)?;
        self.checkpoint.record("failed", self.counts.failed)?;
        self.checkpoint.record("differing", self.counts.differing)?;
        self.checkpoint.record("position", self.next.max(self.checkpoint.position)).map(|()| true)
    }

    /// Waits until all keys so far are durable.
    pub fn settle(&mut self) -> Result<(), String> {
        let mut patience = RetryBudget::new(self.cluster.timeout);
        loop {
            self.flush()?;
            self.cluster.require_stable()?;
            if self.use_stability()? {
                return self.require_no_flush();
            }
            patience.wait("the nodes keep failing to confirm some writes; check their logs")?;
        }
    }

    /// Fails if a flush or a swap has taken away keys of this load.
    fn require_no_flush(&mut self) -> Result<(), String> {
        let generations = self.cluster.generations()?;
        let mut databases = self.databases.iter().copied().map(usize::from);
        let Some(database) = databases.find(|at| generations[*at] != self.generations[*at]) else { return Ok(()) };
        self.checkpoint.remove()?;
        Err(format!("database {database} was flushed or swapped during the load, so it lacks some keys"))
    }

    /// Whether the cluster has every key, apart from those that the operator's options leave out or keep.
    pub fn is_complete(&self) -> bool {
        let differs =
            self.if_different == IfDifferent::Fail && self.counts.differing + self.counts.differing_libraries > 0;
        self.counts.failed == 0 && self.evictions.total == 0 && self.unfinished.count() == 0 && !differs
    }

    /// Ends a load that has [settled](Loader::settle).
    pub fn finish(self, started: Instant) -> Result<Summary, String> {
        self.checkpoint.remove()?;
        let Counts { written, deleted, existing, differing, differing_libraries, expired, skipped, failed, functions } =
            &self.counts;
        let (differing, seconds) = (differing + differing_libraries, seconds(started));
        let mut fields = json!({
            "written": written, "deleted": deleted, "existing": existing, "expired": expired, "skipped": skipped, "failed": failed,
            "differing": differing, "functions": functions, "resumed": self.checkpoint.is_resumed, "seconds": seconds,
        });
        let mut text = format!("Wrote {written} keys and {functions} function libraries in {seconds} s.");
        let others = [
            (deleted, "were deleted"),
            (existing, "already existed"),
            (expired, "had expired"),
            (skipped, "were skipped"),
            (failed, "were refused"),
        ];
        others.iter().filter(|(count, _)| **count > 0).for_each(|(count, what)| text += &format!(" {count} {what}."));
        if differing > 0 {
            text += &format!("\n{differing} existing keys or function libraries have other values, and were kept.");
            if self.if_different == IfDifferent::Fail {
                text += " Overwrite them with --replace, or accept them with --keep-existing.";
            }
        }
        if let evicted @ 1.. = self.evictions.total {
            fields["evicted"] = json!(evicted);
            text += &format!(
                "\nThe cluster evicted {evicted} keys meanwhile, so it may lack some of these. To keep them all, {}, \
                 and run the command again.",
                evictions::REMEDY
            );
        }
        if let count @ 1.. = self.unfinished.count() {
            fields["incomplete"] = json!(count);
            text += &format!(
                "\n{count} keys are incomplete. In each database, the set {} lists them; \
                 load them again, or delete them and the set.",
                unfinished::SET
            );
        }
        if skipped + failed + differing > 0 {
            fields["report"] = json!(self.report_path().to_string_lossy());
            text += &format!("\n{} lists the skipped, refused and differing ones.", self.report_path().display());
        }
        Ok(Summary { text, fields, status: u8::from(!self.is_complete()) })
    }
}

/// Adds instructions for resuming to an error that has interrupted a load.
pub fn interrupted(error: String) -> String {
    format!("{error}\nSome keys may have been written. Run the same command again to continue.")
}

/// The local file from which an interrupted load continues. Keys are identified by their number in the input.
///
/// ```text
/// position N    the first N keys are done, and on the disks of all their home nodes
/// failed N      the cluster has refused N of them
/// differing N   N of them exist with another value
/// evicted N     the cluster has evicted N keys meanwhile
/// empty 1       the cluster was new when the load began
/// begun N       key N may have been written in part
/// ```
/// Later lines override earlier ones.
pub struct Checkpoint {
    path: PathBuf,
    file: File,
    /// Whether the file was left by an earlier run.
    is_resumed: bool,
    position: u64,
    failed: u64,
    differing: u64,
    evicted: u64,
    pub was_empty: bool,
    begun: BTreeSet<u64>,
}

impl Checkpoint {
    /// Opens or creates the checkpoint file. Fails if another process is using it.
    fn open(path: PathBuf) -> Result<Checkpoint, String> {
        let failed = |error: io::Error| {
            format!("cannot use the checkpoint file {}: {error}; choose another --state-dir", path.display())
        };
        let text = match fs::read_to_string(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            text => Some(text.map_err(failed)?),
        };
        let file = File::options().create(true).append(true).open(&path).map_err(failed)?;
        if matches!(file.try_lock(), Err(fs::TryLockError::WouldBlock)) {
            return Err(format!("another process is running the same load; it has locked {}", path.display()));
        }
        // A crash may have truncated the last line.
        let complete = text.as_deref().and_then(|text| Some(&text[..=text.rfind('\n')?])).unwrap_or_default();
        file.set_len(complete.len() as u64).map_err(failed)?;
        let mut checkpoint = Checkpoint {
            path,
            file,
            is_resumed: text.is_some(),
            position: 0,
            failed: 0,
            differing: 0,
            evicted: 0,
            was_empty: false,
            begun: BTreeSet::new(),
        };
        for (name, number) in complete.lines().filter_map(|line| line.split_once(' ')) {
            checkpoint.apply(name, number.parse().unwrap_or(0));
        }
        Ok(checkpoint)
    }

    fn apply(&mut self, name: &str, number: u64) {
        match name {
            "position" => (self.position, self.begun) = (number, self.begun.split_off(&number)),
            "failed" => self.failed = number,
            "differing" => self.differing = number,
            "evicted" => self.evicted = number,
            "empty" => self.was_empty = true,
            "begun" => _ = self.begun.insert(number),
            _ => {}
        }
    }

    /// Adds a line, and waits until it is on disk.
    pub fn record(&mut self, name: &str, number: u64) -> Result<(), String> {
        self.apply(name, number);
        let written = self.file.write_all(format!("{name} {number}\n").as_bytes()).and_then(|()| self.file.sync_data());
        written.map_err(|error| format!("cannot write the checkpoint file {}: {error}", self.path.display()))
    }

    /// Deletes the file, so that the same command starts from the beginning.
    fn remove(&self) -> Result<(), String> {
        fs::remove_file(&self.path)
            .map_err(|error| format!("the load has ended, but {} cannot be deleted: {error}", self.path.display()))
    }
}
