//! `migrate`: copies a live Redis into a cluster, and follows its changes until the cut-over.
//!
//! Replaying the source's commands would apply some twice after a failure. The replication stream therefore only says
//! which keys are *dirty*, and their current values are copied, which is safe to repeat.
//!
//! # Contract
//! - A pass starts only while every primary is being followed, and starts again whenever changes may have been missed.
//! - Every key that differs is dirty, is waiting, is set aside, or lies ahead of a pass. The exception is a stream
//!   whose pending entries were delivered again, which Redis does not replicate. The cut-over checks such streams.
//! - The cut-over needs a verifying pass that has found no other difference, and no second primary among the
//!   named servers.

mod changes;
mod copier;
mod link;
mod listener;
mod prompt;

use super::arguments;
use super::cluster::RetryBudget;
use super::connection::Shapes;
use super::pass::{Page, Pass};
use super::progress::{StatusLine, Summary, notice, seconds, shown};
use super::side::{Cursor, Side};
use super::skipped::Skipped;
use super::source::Source;
use super::source::identity::require_one_data_set;
use bytes::Bytes;
use changes::{Keys, contains, count};
use clap::ArgMatches;
use copier::Copier;
use link::Offsets;
use listener::Shared;
use prompt::Prompt;
use serde_json::json;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

/// A changed key above `LARGE_BYTES` is queued. After copying one, the copier spends `LARGE_PAUSE_FACTOR` times as long
/// on other keys.
const LARGE_BYTES: usize = 1 << 20;
const LARGE_PAUSE_FACTOR: u32 = 9;

/// The shortest time between two rounds of copying, which lets the changes of a hot key coalesce.
const ROUND: Duration = Duration::from_millis(20);

/// How long the source must be quiet before the cut-over.
const QUIET: Duration = Duration::from_secs(1);

/// How long the migration waits for the listeners or for `DYN.STABLE` before it resumes copying.
const SHORT_WAIT: Duration = Duration::from_secs(3);

/// Once this many keys are set aside, the migration waits for the node that is down.
const ASIDE_KEYS_MAX: usize = 100_000;

/// A cut-over fails after this many consecutive verifying passes have had to repair keys.
const FAILED_PASSES_MAX: u32 = 3;

/// What the migration is doing in addition to copying the dirty keys.
enum Phase {
    /// Waiting for the listeners to connect, so that a pass can start.
    Connecting,
    Copying(Pass),
    /// A verifying pass, with the number of keys that it has repaired and one example.
    Verifying(Pass, u64, Option<Bytes>),
    Ready,
}

struct Migration<'a> {
    copier: Copier<'a>,
    shared: Shared,
    listeners: HashMap<String, Arc<Offsets>>,
    phase: Phase,
    /// Whether the target has no keys other than those of the current pass, so that it need not be read.
    is_fresh: bool,
    /// The queued large keys, each with the time of its change, and the earliest time to copy the next one.
    large: (VecDeque<(u64, Bytes, Instant)>, Instant),
    /// How long it took to copy the latest large key.
    large_cost: Duration,
    /// The number of keys left in the current round, and when the oldest of them changed.
    round: (usize, Option<Instant>),
    stable_tried_at: Instant,
    prompt: Arc<Prompt>,
    status: StatusLine,
    passes: u64,
    /// The number of keys that the current pass has listed.
    listed: usize,
    failed_passes: u32,
    repaired: u64,
}

/// Whether the selected part of the target has neither keys nor function libraries.
fn is_empty(copier: &mut Copier<'_>) -> Result<bool, String> {
    for database in copier.target.databases()?.into_iter().filter(|database| copier.selection.has_target(*database)) {
        let mut cursor = Cursor::default();
        while let Some(mut keys) = copier.target.page(database, &mut cursor)? {
            keys.retain(|key| copier.selection.matches(key));
            // A scan also lists keys that have just been flushed.
            if copier.target.has_any(database, &keys)? {
                return Ok(false);
            }
        }
    }
    Ok(!copier.copies_functions() || copier.target_functions()?.is_empty())
}

/// Runs the subcommand.
pub fn run(options: &ArgMatches) -> Result<Summary, String> {
    let (started, follows, selection) = (Instant::now(), options.get_flag("follow"), arguments::selection(options)?);
    let prompt = if follows { Prompt::listen().map_err(|error| error.to_string())? } else { Arc::default() };
    let shared =
        Shared { changes: Arc::default(), history: Arc::default(), selection, timeout: arguments::timeout(options) };
    let sources = arguments::source_endpoints(options)?;
    require_one_data_set(&sources)?;
    let mut copier = Copier {
        source: Source::connect(sources, shared.timeout, Some(shared.history.clone()))?,
        target: arguments::cluster(options, "to")?,
        selection: shared.selection.clone(),
        skipped_kinds: Skipped::of(options),
        aside: Keys::new(),
        consumed_streams: Keys::new(),
        written: 0,
        deleted: 0,
        skipped: Default::default(),
    };
    // An earlier run may have left writes in doubt.
    copier.target.require_stable()?;
    let is_fresh = is_empty(&mut copier)?;
    if !is_fresh && !options.get_flag("mirror") {
        return Err(
            "the target is not empty, so nothing was changed. With --mirror, the migration overwrites its keys and \
                    deletes those that the source lacks; never do that after the cut-over"
                .to_owned(),
        );
    }
    let mut migration = Migration {
        copier,
        shared,
        listeners: HashMap::new(),
        phase: Phase::Connecting,
        is_fresh,
        large: (VecDeque::new(), started),
        large_cost: Duration::ZERO,
        round: (0, None),
        stable_tried_at: started,
        prompt,
        status: StatusLine::new(),
        passes: 0,
        listed: 0,
        failed_passes: 0,
        repaired: 0,
    };
    if follows { migration.follow() } else { migration.copy_once() }.map_err(|error| {
        format!("{error}\nThe source is unchanged, and the target is incomplete. To continue, run the command again with --mirror.")
    })?;
    let Migration { copier: Copier { written, deleted, skipped, .. }, passes, repaired, .. } = migration;
    let (skipped, seconds) = (skipped.len(), seconds(started));
    Ok(Summary {
        text: format!(
            "The migration is complete after {seconds} s, with {written} writes, {deleted} deletions and {skipped} skipped keys."
        ),
        fields: json!({
            "written": written, "deleted": deleted, "skipped": skipped, "passes": passes, "repaired": repaired, "seconds": seconds,
        }),
        status: 0,
    })
}

impl Migration<'_> {
    fn copy_once(&mut self) -> Result<(), String> {
        let mut pass = self.new_pass()?;
        while self.copy_page(&mut pass)?.is_some() {
            self.resolve_doubts()?;
            self.status.show(|| format!("copying: {} keys checked", self.listed));
        }
        self.copier.copy_functions(true)?;
        let mut patience = RetryBudget::new(self.shared.timeout);
        while !self.settle()? {
            patience.wait("the nodes keep failing to confirm some writes; check their logs")?;
        }
        self.copier.source.require_no_split()
    }

    fn follow(&mut self) -> Result<(), String> {
        let mut is_announced = false;
        loop {
            let (started, is_ending) = (Instant::now(), self.prompt.is_answered());
            if is_ending && !std::mem::replace(&mut is_announced, true) {
                notice("cutting over as soon as all keys are verified and the source is quiet");
            }
            self.watch_primaries()?;
            self.copy_dirty()?;
            self.resolve_doubts()?;
            if (is_ending && self.is_quiet()) || Instant::now() >= self.large.1 {
                self.copy_large()?;
            }
            // A pass gets at least a third of the time, so that it finishes under any load.
            let deadline = Instant::now() + started.elapsed() / 2;
            while self.advance()? && Instant::now() < deadline {}
            if is_ending && self.is_quiet() && self.is_complete() && self.cut_over()? {
                return Ok(());
            }
            self.show();
            if matches!(self.phase, Phase::Connecting | Phase::Ready) {
                std::thread::sleep(ROUND.saturating_sub(started.elapsed()));
            }
        }
    }

    /// Keeps one listener on each primary, and acts on what they have reported.
    fn watch_primaries(&mut self) -> Result<(), String> {
        let (primaries, mut has_changed) = (self.copier.source.primaries()?, false);
        for (_, offsets) in self.listeners.extract_if(|address, _| !primaries.contains(address)) {
            offsets.is_cancelled.store(true, SeqCst);
            has_changed = true;
        }
        for address in primaries {
            let start = |address: &String| listener::start(self.shared.clone(), self.copier.source.endpoint(address));
            has_changed |= !self.listeners.contains_key(&address);
            self.listeners.entry(address).or_insert_with_key(start);
        }
        let mut changes = self.shared.changes.lock();
        changes.failure.take().map_or(Ok(()), Err)?;
        if (has_changed || changes.needs_pass)
            && !matches!(std::mem::replace(&mut self.phase, Phase::Connecting), Phase::Connecting)
        {
            notice("changes may have been missed, so all keys are compared again");
        }
        let has_new_functions = std::mem::take(&mut changes.has_new_functions);
        drop(changes);
        if has_new_functions { self.copier.copy_functions(false) } else { Ok(()) }
    }

    fn is_connected(&self) -> bool {
        self.listeners.values().all(|offsets| offsets.is_connected.load(SeqCst))
    }

    fn is_quiet(&self) -> bool {
        self.shared.changes.lock().written_at.is_none_or(|at| at.elapsed() >= QUIET)
    }

    /// Whether only the dirty keys can differ.
    fn is_complete(&self) -> bool {
        matches!(self.phase, Phase::Ready)
            && self.large.0.is_empty()
            && self.copier.aside.is_empty()
            && !self.shared.changes.lock().needs_pass
    }

    /// Copies all dirty keys, except that the large ones are queued.
    fn copy_dirty(&mut self) -> Result<(), String> {
        let received: Vec<u64> = self.listeners.values().map(|offsets| offsets.received.load(SeqCst)).collect();
        let (dirty, since) = self.shared.changes.lock().take();
        self.round = (count(&dirty), since);
        for (database, keys) in dirty {
            for keys in Vec::from_iter(keys).chunks(1000) {
                let mut sized = self.copier.source.sized(database, keys.to_vec())?;
                for (key, _) in sized.extract_if(.., |(_, bytes)| *bytes > LARGE_BYTES) {
                    if !self.is_waiting(database, &key) {
                        self.large.0.push_back((database, key, since.unwrap_or_else(Instant::now)));
                    }
                }
                Source::batches(&sized).try_for_each(|(keys, _)| self.copier.copy(database, &keys, false).map(drop))?;
                self.round.0 -= keys.len();
                self.show();
            }
        }
        self.round.1 = None;
        if self.is_complete() {
            self.listeners
                .values()
                .zip(received)
                .for_each(|(offsets, received)| offsets.copied.store(received, SeqCst));
        }
        Ok(())
    }

    fn is_waiting(&self, database: u64, key: &Bytes) -> bool {
        self.large.0.iter().any(|waiting| waiting.0 == database && waiting.1 == key)
    }

    fn copy_large(&mut self) -> Result<(), String> {
        let (Some((database, key, _)), started) = (self.large.0.pop_front(), Instant::now()) else { return Ok(()) };
        self.copier.copy(database, &[key], true)?;
        self.large_cost = started.elapsed();
        self.large.1 = Instant::now() + self.large_cost * LARGE_PAUSE_FACTOR;
        Ok(())
    }

    /// Copies the keys that were set aside, once the target is stable.
    fn resolve_doubts(&mut self) -> Result<(), String> {
        if count(&self.copier.aside) >= ASIDE_KEYS_MAX {
            self.settle()?;
        } else if !self.copier.aside.is_empty() && self.stable_tried_at.elapsed() >= SHORT_WAIT {
            self.copier.target.poll()?;
            if self.copier.target.members_down() == 0 && self.copier.target.wait_until_stable(SHORT_WAIT)?.is_ok() {
                self.copy_aside()?;
            }
            self.stable_tried_at = Instant::now();
        }
        Ok(())
    }

    /// Waits for `DYN.STABLE`. Returns true if no key was set aside, and otherwise copies those keys.
    fn settle(&mut self) -> Result<bool, String> {
        self.copier.target.require_stable()?;
        let is_settled = self.copier.aside.is_empty();
        self.copy_aside().map(|()| is_settled)
    }

    fn copy_aside(&mut self) -> Result<(), String> {
        let aside = std::mem::take(&mut self.copier.aside);
        self.copier.copy_all(aside, false)
    }

    fn new_pass(&mut self) -> Result<Pass, String> {
        (self.is_fresh, self.passes, self.listed) = (self.is_fresh && self.passes == 0, self.passes + 1, 0);
        self.copier.copy_functions(false)?;
        Pass::new(&mut self.copier.source, &mut self.copier.target, &self.copier.selection)
    }

    /// Copies the differing keys of the next page, and returns them with their database. Returns `None` at the end.
    fn copy_page(&mut self, pass: &mut Pass) -> Result<Option<(u64, Vec<Bytes>)>, String> {
        let Copier { source, target, selection, .. } = &mut self.copier;
        let Some(Page { databases: (database, _), is_of_target, mut keys }) =
            pass.next_page(source, target, selection)?
        else {
            return Ok(None);
        };
        if is_of_target {
            keys = source.absent(database, &keys)?;
        }
        self.listed += keys.len();
        let mut differing = Vec::new();
        for (keys, _) in Source::batches(&source.sized(database, keys)?) {
            differing.extend(self.copier.copy(database, &keys, !self.is_fresh)?);
        }
        Ok(Some((database, differing)))
    }

    /// Takes one step of the current phase. Returns whether a pass is in progress.
    fn advance(&mut self) -> Result<bool, String> {
        self.phase = match std::mem::replace(&mut self.phase, Phase::Connecting) {
            Phase::Connecting if self.is_connected() => {
                self.shared.changes.lock().needs_pass = false;
                Phase::Copying(self.new_pass()?)
            }
            Phase::Copying(mut pass) => match self.copy_page(&mut pass)? {
                Some(_) => Phase::Copying(pass),
                None => Phase::Verifying(self.new_pass()?, 0, None),
            },
            Phase::Verifying(mut pass, repaired, example) => match self.copy_page(&mut pass)? {
                Some((database, differing)) => {
                    let mut keys = self.unexplained(database, differing)?;
                    Phase::Verifying(pass, repaired + keys.len() as u64, example.or(keys.pop()))
                }
                None => self.end_verification(repaired, example)?,
            },
            waiting => waiting,
        };
        Ok(matches!(self.phase, Phase::Copying(_) | Phase::Verifying(..)))
    }

    /// Returns the differing keys that no known change on the source explains.
    fn unexplained(&mut self, database: u64, mut keys: Vec<Bytes>) -> Result<Vec<Bytes>, String> {
        if keys.is_empty() || !self.catch_up()? {
            return Ok(Vec::new());
        }
        let changes = self.shared.changes.lock();
        keys.retain(|key| {
            !changes.needs_pass && !contains(&changes.dirty, database, key) && !self.is_waiting(database, key)
        });
        Ok(keys)
    }

    fn end_verification(&mut self, repaired: u64, example: Option<Bytes>) -> Result<Phase, String> {
        let Some(example) = example else {
            self.failed_passes = 0;
            self.prompt.show();
            return Ok(Phase::Ready);
        };
        let message = format!(
            "{repaired} keys differed although the source had not changed them, such as {}; check that nothing writes to the target",
            shown(&example)
        );
        self.repaired += repaired;
        self.failed_passes += u32::from(self.prompt.is_answered());
        if self.failed_passes >= FAILED_PASSES_MAX {
            return Err(message);
        }
        notice(&format!("{message}. They were copied again, and all keys are verified once more"));
        Ok(Phase::Verifying(self.new_pass()?, 0, None))
    }

    /// Waits until the listeners have received all of the source's changes so far. Returns false on a timeout or
    /// disconnect.
    fn catch_up(&mut self) -> Result<bool, String> {
        let (primaries, deadline) =
            (self.copier.source.ask_all(&["INFO", "replication"])?, Instant::now() + SHORT_WAIT);
        for (address, info) in &primaries {
            let offset = info.info_fields().get("master_repl_offset").and_then(|offset| offset.parse::<u64>().ok());
            let (Some(offsets), Some(offset)) = (self.listeners.get(address), offset) else { return Ok(false) };
            while offsets.received.load(SeqCst) < offset && offsets.is_connected.load(SeqCst) {
                if Instant::now() >= deadline {
                    return Ok(false);
                }
                std::thread::sleep(Duration::from_millis(1));
            }
        }
        Ok(self.is_connected())
    }

    /// Copies the last changes. Returns false if the source has turned out not to be quiet.
    fn cut_over(&mut self) -> Result<bool, String> {
        let written_at = self.shared.changes.lock().written_at;
        if !self.catch_up()? {
            return Ok(false);
        }
        self.copy_dirty()?;
        self.copier.copy_all(self.copier.consumed_streams.clone(), true)?;
        self.copier.copy_functions(true)?;
        let is_settled = self.settle()?;
        self.copier.source.require_no_split()?;
        Ok(is_settled && self.catch_up()? && self.is_complete() && self.shared.changes.lock().written_at == written_at)
    }

    fn show(&mut self) {
        let phase = match self.phase {
            _ if !self.is_connected() => "connecting".to_owned(),
            Phase::Copying(_) => format!("copying (pass {}, {} keys checked)", self.passes, self.listed),
            Phase::Verifying(..) => format!("verifying (pass {}, {} keys checked)", self.passes, self.listed),
            Phase::Ready if self.prompt.is_answered() => "cutting over".to_owned(),
            Phase::Connecting | Phase::Ready => "following".to_owned(),
        };
        self.status.show(|| {
            let changes = self.shared.changes.lock();
            let waiting = count(&changes.dirty) + self.round.0 + self.large.0.len() + count(&self.copier.aside);
            let oldest = [changes.since, self.round.1, self.large.0.front().map(|(.., since)| *since)]
                .into_iter()
                .flatten()
                .min();
            let lag = oldest.map_or(0.0, |since| since.elapsed().as_secs_f64());
            let line = format!("{phase}: {waiting} keys waiting, lag {lag:.2} s");
            // `DYN.STABLE` takes about two seconds.
            let pause = (QUIET + self.large_cost * self.large.0.len() as u32).as_secs_f64() + 2.0 + lag;
            if matches!(self.phase, Phase::Ready) { format!("{line}, expected pause {pause:.0} s") } else { line }
        });
    }
}
