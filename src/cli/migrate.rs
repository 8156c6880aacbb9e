//! `migrate`: copies a live Redis or cluster into a cluster, or a cluster into Redis, and follows the changes until the
//! cut-over.
//!
//! Replaying the source's commands would apply some twice after a failure. The source therefore only says which keys
//! are *dirty*, and their current values are copied, which is safe to repeat. The directions differ in their [ends].
//!
//! # Contract
//! - A pass starts only while the source is being followed, and starts again whenever changes may have been missed.
//! - Every key that differs is dirty, is waiting, is set aside, or lies ahead of a pass. The exception is a stream
//!   whose pending entries were delivered again, which Redis does not replicate. The cut-over checks such streams.
//! - The cut-over needs a verifying pass that has found no other difference, and no second primary among the
//!   named servers. It compares a sample of keys again, in case the target has been emptied since.
//! - Without `--follow`, it succeeds only after a verifying pass during which no key has changed.

mod changes;
mod copier;
mod direction;
mod ends;
mod from_dynamis;
mod from_redis;
mod listener;
mod prompt;
mod to_dynamis;
mod to_redis;

use super::arguments;
use super::cluster::RetryBudget;
use super::pass::{Page, Pass};
use super::progress::{StatusLine, Summary, notice, seconds, shown};
use super::skipped::Skipped;
use super::source::Source;
use bytes::Bytes;
use changes::{Keys, contains, count};
use clap::ArgMatches;
use copier::Copier;
use direction::Ends;
use ends::SHORT_WAIT;
use listener::Shared;
use prompt::Prompt;
use serde_json::json;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A changed key above `LARGE_BYTES` is queued. After copying one, the copier spends `LARGE_PAUSE_FACTOR` times as long
/// on other keys.
const LARGE_BYTES: usize = 1 << 20;
const LARGE_PAUSE_FACTOR: u32 = 9;

/// The shortest time between two rounds of copying, which lets the changes of a hot key coalesce.
const ROUND: Duration = Duration::from_millis(20);

/// How long the source must be quiet before the cut-over.
const QUIET: Duration = Duration::from_secs(1);

/// Once this many keys are set aside, the migration waits for the node that is down.
const ASIDE_KEYS_MAX: usize = 100_000;

/// A migration that should end fails after this many consecutive verifying passes have not confirmed the copy.
const FAILED_PASSES_MAX: u32 = 3;

/// How often a verifying pass without `--follow` asks the source for its writes, so that its list does not overflow.
const WRITES_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// What the migration is doing in addition to copying the dirty keys.
enum Phase {
    /// Waiting until the source is being followed, so that a pass can start.
    Connecting,
    Copying(Pass),
    /// A verifying pass, with the number of keys that it has repaired and one example.
    Verifying(Pass, u64, Option<Bytes>),
    Ready,
}

struct Migration<'a> {
    copier: Copier<'a>,
    shared: Shared,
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
    /// Bounds the verifying passes that have to repair keys before the prompt is answered.
    patience: RetryBudget,
    /// What the operator was last told after a successful verification: why a cut-over is impossible, or else the prompt.
    announced: Option<Option<String>>,
    repaired: u64,
}

pub fn run(options: &ArgMatches) -> Result<Summary, String> {
    let (started, follows, selection) = (Instant::now(), options.get_flag("follow"), arguments::selection(options)?);
    let prompt = if follows { Prompt::listen().map_err(|error| error.to_string())? } else { Arc::default() };
    let shared =
        Shared { changes: Arc::default(), history: Arc::default(), selection, timeout: arguments::timeout(options) };
    let (from, to) =
        (arguments::source_endpoints(options)?[0].to_string(), arguments::endpoints(options, "to")?[0].to_string());
    let Ends { source, target, is_way_back } = Ends::connect(options, &shared)?;
    let mut copier = Copier {
        source,
        target,
        selection: shared.selection.clone(),
        skipped_kinds: Skipped::of(options).keeping_streams(is_way_back),
        witnesses: Default::default(),
        aside: Keys::new(),
        consumed_streams: Keys::new(),
        written: 0,
        deleted: 0,
        skipped: Default::default(),
        refused: Default::default(),
        with_siblings: Default::default(),
    };
    // An earlier run may have left writes in doubt.
    copier.target.require_stable()?;
    let is_fresh = direction::check_target(&mut copier, (&from, &to), options.get_flag("mirror"))?;
    let mut migration = Migration {
        copier,
        patience: RetryBudget::new(shared.timeout),
        announced: None,
        shared,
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
    let result = match follows {
        true => migration.follow(),
        false => migration.copy_once().and_then(|()| migration.verify_once()),
    };
    result.map_err(|error| {
        format!("{error}\nThe source is unchanged, and the target is incomplete. To continue, run the command again with --mirror.")
    })?;
    let Migration { copier: Copier { written, deleted, skipped, with_siblings, .. }, passes, repaired, .. } = migration;
    let (skipped, siblings, seconds) = (skipped.len(), with_siblings.len(), seconds(started));
    let mut text = format!(
        "The migration is complete after {seconds} s, with {written} writes, {deleted} deletions and {skipped} skipped keys."
    );
    if siblings > 0 {
        text += &format!(" {siblings} keys have siblings, of which the target has only the values that readers see.");
    }
    Ok(Summary {
        text,
        fields: json!({
            "written": written, "deleted": deleted, "skipped": skipped, "passes": passes, "repaired": repaired, "seconds": seconds,
            "keys_with_siblings": siblings,
        }),
        status: 0,
    })
}

impl Migration<'_> {
    fn copy_once(&mut self) -> Result<(), String> {
        self.copier.source.require_stable()?;
        let mut pass = self.new_pass()?;
        while self.copy_page(&mut pass)?.is_some() {
            self.resolve_doubts()?;
            self.status.show(|| format!("copying: {} keys checked", self.listed));
        }
        self.copier.require_none_refused()?;
        if self.copier.aside.is_empty() { Ok(()) } else { self.settle_all() }
    }

    /// Compares all keys, and fails if one has changed since it was copied.
    fn verify_once(&mut self) -> Result<(), String> {
        // The pass sees the writes before this call, so only the later ones matter.
        self.copier.source.may_have_unreported_writes()?;
        for _ in 0..FAILED_PASSES_MAX {
            if self.try_to_verify()? {
                return self.copier.require_none_refused();
            }
        }
        Err("the source may have changed during the copy; stop all writers, or use --follow".to_owned())
    }

    /// Fails at the first difference. Returns false if a key may have changed after the pass had compared it.
    fn try_to_verify(&mut self) -> Result<bool, String> {
        let require_equal = |differing: Option<Bytes>| match differing.as_deref().map(shown) {
            Some(key) => Err(format!("the key {key} changed during the copy; stop all writers, or use --follow")),
            None => Ok(()),
        };
        let (mut pass, mut may_have_changed, mut checked_at) = (self.new_pass()?, false, Instant::now());
        while let Some((_, mut differing)) = self.copy_page(&mut pass)? {
            require_equal(differing.pop())?;
            if checked_at.elapsed() >= WRITES_CHECK_INTERVAL {
                may_have_changed |= self.copier.source.may_have_unreported_writes()?;
                checked_at = Instant::now();
            }
            self.status.show(|| format!("verifying: {} keys checked", self.listed));
        }
        self.copier.copy_functions(true)?;
        self.settle_all()?;
        if self.copier.target.may_have_lost_writes()? {
            return Err("the target has restarted, failed over or moved slots during the copy".to_owned());
        }
        self.copier.source.require_no_split()?;
        may_have_changed |= self.copier.source.may_have_unreported_writes()?;
        let (reported, _) = self.shared.changes.lock().take();
        require_equal(self.copier.copy_all(reported, true)?)?;
        Ok(!may_have_changed && self.copier.aside.is_empty())
    }

    /// Waits until the target is stable and no key is set aside.
    fn settle_all(&mut self) -> Result<(), String> {
        let mut patience = RetryBudget::new(self.shared.timeout);
        while !self.settle()? {
            patience.wait("the nodes keep failing to confirm some writes; check their logs")?;
        }
        Ok(())
    }

    fn follow(&mut self) -> Result<(), String> {
        let mut is_announced = false;
        loop {
            let (started, is_ending) = (Instant::now(), self.prompt.is_answered());
            if is_ending && !std::mem::replace(&mut is_announced, true) {
                notice("cutting over as soon as all keys are verified and the source is quiet");
            }
            self.watch()?;
            self.copy_dirty()?;
            self.resolve_doubts()?;
            if (is_ending && self.is_quiet()) || Instant::now() >= self.large.1 {
                self.copy_large()?;
            }
            // A pass gets at least a third of the time, so that it finishes under any load.
            let deadline = Instant::now() + started.elapsed() / 2;
            while self.advance()? && Instant::now() < deadline {}
            if matches!(self.phase, Phase::Verifying(..) | Phase::Ready) {
                self.copier.require_none_refused()?;
            }
            self.offer_cut_over()?;
            if is_ending && self.is_quiet() && self.is_complete() && self.cut_over()? {
                return self.copier.require_none_refused();
            }
            self.show();
            if matches!(self.phase, Phase::Connecting | Phase::Ready) {
                std::thread::sleep(ROUND.saturating_sub(started.elapsed()));
            }
        }
    }

    /// Shows the prompt once all keys are verified and a cut-over can succeed, and withdraws it if that changes.
    fn offer_cut_over(&mut self) -> Result<(), String> {
        if !matches!(self.phase, Phase::Ready) || self.prompt.is_answered() {
            return Ok(());
        }
        let obstacle = self.copier.source.obstacle()?.or(self.copier.target.obstacle()?);
        if self.announced.as_ref().is_none_or(|told| told.is_some() != obstacle.is_some()) {
            match &obstacle {
                Some(why) => notice(&format!("a cut-over is not possible now, so let the writers run: {why}")),
                None => self.prompt.show(),
            }
            self.announced = Some(obstacle);
        }
        Ok(())
    }

    /// Acts on what the two ends have reported.
    fn watch(&mut self) -> Result<(), String> {
        self.copier.source.watch()?;
        self.watch_target()?;
        let mut changes = self.shared.changes.lock();
        changes.failure.take().map_or(Ok(()), Err)?;
        if changes.needs_pass && !matches!(std::mem::replace(&mut self.phase, Phase::Connecting), Phase::Connecting) {
            notice("changes may have been missed, so all keys are compared again");
        }
        let has_new_functions = std::mem::take(&mut changes.has_new_functions);
        drop(changes);
        if has_new_functions { self.copier.copy_functions(false) } else { Ok(()) }
    }

    fn watch_target(&mut self) -> Result<(), String> {
        if self.copier.target.may_have_lost_writes()? {
            self.shared.changes.lock().needs_pass = true;
        }
        Ok(())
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
        let (dirty, since) = self.shared.changes.lock().take();
        self.round = (count(&dirty), since);
        for (database, keys) in dirty {
            for keys in Vec::from_iter(keys).chunks(1000) {
                let mut sized = self.copier.source.side().sized(database, keys.to_vec())?;
                for (key, _) in sized.extract_if(.., |(_, bytes)| *bytes > LARGE_BYTES) {
                    if !self.is_waiting(database, &key) {
                        self.large.0.push_back((database, key, since.unwrap_or_else(Instant::now)));
                    }
                }
                Source::batches(&sized).try_for_each(|(keys, _)| self.copy_changed(database, &keys, false))?;
                self.show();
                self.round.0 -= keys.len();
            }
        }
        self.round.1 = None;
        if self.is_complete() {
            self.copier.source.acknowledge();
        }
        Ok(())
    }

    /// Copies keys that the source has reported.
    fn copy_changed(&mut self, database: u64, keys: &[Bytes], compares: bool) -> Result<(), String> {
        let looks_for_writes = !self.copier.source.identifies_writes();
        if !self.copier.copy(database, keys, compares || looks_for_writes)?.is_empty() && looks_for_writes {
            self.shared.changes.lock().written_at = Some(Instant::now());
        }
        Ok(())
    }

    fn is_waiting(&self, database: u64, key: &Bytes) -> bool {
        self.large.0.iter().any(|waiting| waiting.0 == database && waiting.1 == key)
    }

    fn copy_large(&mut self) -> Result<(), String> {
        let (Some((database, key, _)), started) = (self.large.0.pop_front(), Instant::now()) else { return Ok(()) };
        self.copy_changed(database, &[key], true)?;
        self.large_cost = started.elapsed();
        self.large.1 = Instant::now() + self.large_cost * LARGE_PAUSE_FACTOR;
        Ok(())
    }

    /// Copies the keys that were set aside, once the target is stable.
    fn resolve_doubts(&mut self) -> Result<(), String> {
        if count(&self.copier.aside) >= ASIDE_KEYS_MAX {
            self.settle()?;
        } else if !self.copier.aside.is_empty() && self.stable_tried_at.elapsed() >= SHORT_WAIT {
            if self.copier.target.is_stable()? {
                self.copy_aside()?;
            }
            self.stable_tried_at = Instant::now();
        }
        Ok(())
    }

    /// Waits until the target is stable. Returns true if no key was set aside, and otherwise copies those keys.
    fn settle(&mut self) -> Result<bool, String> {
        self.copier.target.require_stable()?;
        let is_settled = self.copier.aside.is_empty();
        self.copy_aside().map(|()| is_settled)
    }

    fn copy_aside(&mut self) -> Result<(), String> {
        let aside = std::mem::take(&mut self.copier.aside);
        self.copier.copy_all(aside, false).map(drop)
    }

    fn new_pass(&mut self) -> Result<Pass, String> {
        (self.is_fresh, self.passes, self.listed) = (self.is_fresh && self.passes == 0, self.passes + 1, 0);
        self.copier.copy_functions(false)?;
        Pass::new(self.copier.source.side(), self.copier.target.side(), &self.copier.selection)
    }

    /// Copies the differing keys of the next page, and returns them with their database. Returns `None` at the end.
    fn copy_page(&mut self, pass: &mut Pass) -> Result<Option<(u64, Vec<Bytes>)>, String> {
        let Copier { source, target, selection, .. } = &mut self.copier;
        let Some(Page { databases: (database, _), keys, .. }) =
            pass.next_page(source.side(), target.side(), selection)?
        else {
            return Ok(None);
        };
        self.listed += keys.len();
        let mut differing = Vec::new();
        for (keys, _) in Source::batches(&source.side().sized(database, keys)?) {
            differing.extend(self.copier.copy(database, &keys, !self.is_fresh)?);
        }
        Ok(Some((database, differing)))
    }

    /// Takes one step of the current phase. Returns whether a pass is in progress.
    fn advance(&mut self) -> Result<bool, String> {
        self.phase = match std::mem::replace(&mut self.phase, Phase::Connecting) {
            Phase::Connecting if self.copier.source.is_connected() => {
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
        keys.retain(|key| !self.is_waiting(database, key));
        if keys.is_empty() || !self.copier.source.await_reports(database, &keys)? {
            return Ok(Vec::new());
        }
        let changes = self.shared.changes.lock();
        keys.retain(|key| !changes.needs_pass && !contains(&changes.dirty, database, key));
        Ok(keys)
    }

    fn end_verification(&mut self, repaired: u64, example: Option<Bytes>) -> Result<Phase, String> {
        let Some(example) = example else {
            (self.failed_passes, self.announced) = (0, None);
            self.patience.renew();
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
        self.patience.wait("keys keep differing after they have been copied")?;
        Ok(Phase::Verifying(self.new_pass()?, 0, None))
    }

    /// Copies the last changes. Returns false if the source has turned out not to be quiet.
    fn cut_over(&mut self) -> Result<bool, String> {
        let written_at = self.shared.changes.lock().written_at;
        self.copier.source.require_stable()?;
        if !self.copier.source.catch_up()? {
            return Ok(false);
        }
        self.copy_dirty()?;
        self.copier.copy_all(self.copier.consumed_streams.clone(), true)?;
        if !self.compare_witnesses()? {
            return Ok(false);
        }
        self.copier.copy_functions(true)?;
        let is_settled = self.settle()?;
        self.copier.source.require_no_split()?;
        if !is_settled || !self.copier.source.catch_up()? {
            return Ok(false);
        }
        if !self.copier.source.identifies_writes() {
            self.copy_dirty()?;
        }
        self.watch_target()?;
        Ok(self.is_complete() && self.shared.changes.lock().written_at == written_at)
    }

    /// Returns whether the target still has the [witnesses](Copier::witnesses). If it has lost one, a new pass starts.
    fn compare_witnesses(&mut self) -> Result<bool, String> {
        let mut are_equal = true;
        for (database, keys) in self.copier.witnesses.clone() {
            let mut sized = self.copier.source.side().sized(database, keys.into_values().collect())?;
            // One batch of the smallest keeps the pause short.
            sized.sort_by_key(|(_, bytes)| *bytes);
            let Some((keys, _)) = Source::batches(&sized).next() else { continue };
            let differing = self.copier.copy(database, &keys, true)?;
            if differing.is_empty() {
                continue;
            }
            are_equal = false;
            self.shared.changes.lock().written_at = Some(Instant::now());
            if let Some(key) = self.unexplained(database, differing)?.first() {
                notice(&format!("the key {} has changed on the target; check that nothing writes to it", shown(key)));
                self.shared.changes.lock().needs_pass = true;
            }
        }
        Ok(are_equal)
    }

    fn show(&mut self) {
        let phase = match self.phase {
            _ if !self.copier.source.is_connected() => "connecting".to_owned(),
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
