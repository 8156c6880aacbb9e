//! Supervises a script: opens its transaction, enforces the time limit, commits, and starts it again if necessary.
//!
//! A script has no effect before its commit, so it can always start again. It does so if an undeclared key is locked, if
//! a node fails, if its [heap](super::heap) needs a reservation, and if it has run for [`LONG`] as a draft or in a shared
//! group. Each attempt declares the keys that the earlier ones have found, and the
//! [busy keys](super::busy_keys) that other runs have found.
//!
//! In a cluster, the first attempt is [optimistic](TransactionKind::OptimisticScripts), and so are a few more if the
//! script finds many keys. Such an attempt may see an impossible state and loop forever, so its reads are confirmed
//! when it stops finding keys, and whenever their number has multiplied. The remaining attempts lock each key before
//! they use it. That costs a round trip per key, so a script that turns out to have many keys becomes optimistic again,
//! unless it has used up those attempts. A script within an `EXEC` makes its attempts from a savepoint of that
//! transaction.
//!
//! Each attempt starts [inline], and moves to a script thread if necessary.

use super::cache::{LONG, LongRun};
use super::calls::{Calls, Place};
use super::heap::{Growth, Heap};
use super::inline::{self, Budget};
use super::invocation::{FIRST_KEY, Invocation};
use crate::command::recording::may_be_recorded;
use crate::command::{SCRIPT_BYTES_MAX, Server, failure};
use crate::coordinator::transaction::mode::TransactionKind;
use crate::coordinator::transaction::open::{MANY_KEYS, Open};
use crate::coordinator::transaction::{Transaction, TransactionOptions};
use crate::domain::key::StorageKey;
use crate::dynamo::message::operation::Failure;
use crate::dynamo::transaction::queue::Sharing;
use crate::lua::interpreter::{Ended, Interpreter};
use crate::resp::encode::Protocol;
use crate::resp::reply::Reply;
use crate::runtime::env::poll_once;
use crate::runtime::{env, offload};
use crate::session::Session;
use std::cell::RefCell;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::time::{Instant, timeout};

/// How many times an optimistic script with many undeclared keys may fail before it locks them one by one.
const OPTIMISTIC_FAILURES_MAX: u32 = 4;

/// The reads of an optimistic script are confirmed when it has found no new key for this long, plus a quarter of its age.
/// The time doubles with each failed attempt, because a script whose thread waits for a core also finds no keys.
const QUIET: Duration = Duration::from_millis(100);

/// A script's reads are also confirmed whenever its number of keys has grown by this factor, and by at least
/// [`BATCH_KEYS_MIN`].
const BATCH_GROWTH: usize = 4;

/// The fewest keys for which a script that is still finding keys is interrupted.
const BATCH_KEYS_MIN: usize = 8192;

/// A script with this many keys is likely to run for [`LONG`], so it gets a group of its own from the start.
const SHARED_KEYS_MAX: usize = 2048;

/// How many times a script may wait again for undeclared keys on which other runs keep committing. Until the nodes have
/// learned those keys, the runs commit one by one, so their queue can be long although none holds a key for long.
const FURTHER_WAITS_MAX: u32 = 3;

/// How long a script may take to stop. One that is inside a library function cannot, and its thread is abandoned.
const STOP_MAX: Duration = Duration::from_secs(1);

/// One or more scripts of a connection, which run in the same transaction.
#[derive(Clone, Copy)]
pub struct Supervisor<'a> {
    pub server: &'a Arc<Server>,
    pub session: &'a Session,
    /// The scripts to run. There is always at least one.
    pub invocations: &'a [Invocation],
}

/// The conditions of one attempt.
#[derive(Clone, Copy)]
struct Attempt {
    /// Whether other transactions or commands are waiting, so that the attempt has to end within [`LONG`].
    must_be_short: bool,
    growth: Growth,
    /// The number of undeclared keys that the transaction had locked before this attempt.
    locked_undeclared: usize,
    /// The number of earlier optimistic attempts that count as failed.
    failures: u32,
    /// Whether the attempt locks its keys one by one only because the script seemed to have few.
    expects_few_keys: bool,
}

/// An attempt that other commands wait for.
const SHORT: Attempt = Attempt {
    must_be_short: true,
    growth: Growth::Gradual,
    locked_undeclared: 0,
    failures: 0,
    expects_few_keys: false,
};

/// Why a run has no reply to commit.
enum Interrupted {
    /// The script's transaction has failed.
    Failed(Failure),
    /// The script is delaying the other transactions in its group.
    TooLong,
    /// The script has more undeclared keys than it should lock one by one.
    ManyKeys,
    /// Lua was refused memory; this is the error line.
    OutOfMemory(String),
    /// The script has exceeded another limit of the interpreter; this is the error line.
    Aborted(String),
    /// The script was killed or has run out of time; this is the error line.
    Stopped(String),
}

/// A script without declared keys may lock any key, so others do not join its group.
fn sharing_for(keys: &[StorageKey]) -> Sharing {
    if keys.is_empty() || keys.len() > SHARED_KEYS_MAX { Sharing::Never } else { Sharing::Freely }
}

/// How many more keys a script with this many locks may use before its reads are confirmed.
fn next_batch(locked: usize) -> usize {
    ((BATCH_GROWTH - 1) * locked).max(BATCH_KEYS_MIN)
}

impl Supervisor<'_> {
    /// Makes one attempt to run all the scripts, and returns the replies of those that may have had an effect.
    pub async fn run_together(self) -> Vec<Reply> {
        let mut keys = self.declared_keys();
        keys.extend(self.predicted_keys());
        let sharing = sharing_for(&keys);
        let Ok((transaction, open)) = self.begin(keys, TransactionKind::OptimisticScripts, sharing, None, false).await
        else {
            return Vec::new();
        };
        let Ok(replies) = self.run_once(&open, SHORT).await else {
            self.server.coordinator.stats.transactions_aborted.fetch_add(1, Relaxed);
            transaction.discard().await;
            return Vec::new();
        };
        match self.commit(transaction, &replies).await {
            Ok(_) => replies,
            Err(Failure::Busy | Failure::Aborted) => Vec::new(),
            Err(failed) => replies.iter().map(|_| failure::reply(failed.clone())).collect(),
        }
    }

    /// Runs a script on a single node. Returns `None`, and changes nothing, if it would wait for a lock or a thread.
    pub async fn run_without_waiting(self) -> Option<Reply> {
        let (transaction, open) =
            poll_once(self.begin(self.declared_keys(), TransactionKind::Script, Sharing::Never, None, false))?.ok()?;
        let reply = self.run_inline(&open)?.pop()?;
        Some(transaction.commit().await.await.map_or_else(failure::reply, |_| reply))
    }

    /// Runs a read-only script in a cluster without locks. Returns `None` if it has to run as usual.
    pub async fn run_unlocked(self) -> Option<Reply> {
        let (coordinator, Session { caller, read_budget, .. }) = (&self.server.coordinator, self.session);
        let transaction = coordinator.begin_unlocked(caller, read_budget.holder.clone())?;
        let reply = self.run_inline(&caller.transaction()?)?.pop()?;
        transaction.confirm().await.then_some(reply).inspect(|_| coordinator.stats.transactions.add(1))
    }

    /// Runs a single script and returns its reply.
    pub async fn run(self) -> Reply {
        let client = &self.session.client;
        let shown = (client.last_command.load(Relaxed), client.database.load(Relaxed));
        let reply = match self.session.caller.transaction() {
            // The reply to the enclosing `EXEC` reports the cause of the failure.
            Some(open) => Box::pin(self.run_within(&open)).await.map_err(|_| failure::reply(Failure::ScriptStopped)),
            None => self.run_as_transaction().await,
        };
        client.last_command.store(shown.0, Relaxed);
        client.database.store(shown.1, Relaxed);
        reply.map_or_else(|error| error, |mut replies| replies.pop().unwrap_or_else(failure::out_of_step))
    }

    /// Runs the script in the transaction of an `EXEC` or of a pipeline.
    async fn run_within(&self, open: &Arc<Open>) -> Result<Vec<Reply>, Interrupted> {
        if open.kind == TransactionKind::OptimisticScripts {
            // If this fails, the commands of the pipeline run separately.
            return self.run_once(open, SHORT).await;
        }
        let attempt = Attempt { must_be_short: false, growth: Growth::Reserved(0), ..SHORT };
        let mut failures = 0;
        while failures < OPTIMISTIC_FAILURES_MAX
            && let Some(savepoint) = open.begin_speculation().await
        {
            let known = open.discovered_count();
            let ran = self.run_once(open, Attempt { locked_undeclared: known, failures, ..attempt }).await;
            if !open.end_speculation(savepoint).await {
                return ran;
            }
            failures += u32::from(open.discovered_count() - known < next_batch(open.declared_count + known));
        }
        self.run_once(open, attempt).await
    }

    async fn commit(&self, mut transaction: Transaction, replies: &[Reply]) -> Result<Option<usize>, Failure> {
        if transaction.is_forwarded() && may_be_recorded(replies.iter()) {
            transaction.record_replies(replies.iter().map(|reply| reply.encoded(self.session.protocol)), None, (0, 0));
        }
        transaction.commit().await.await
    }

    fn declared_keys(&self) -> Vec<StorageKey> {
        let names = self.invocations.iter().flat_map(|invocation| &invocation.request[FIRST_KEY..][..invocation.keys]);
        names.map(|key| StorageKey::any(self.session.stored(), key)).collect()
    }

    fn predicted_keys(&self) -> Vec<StorageKey> {
        let (busy, database) = (self.server.scripts.busy_keys.read(), self.session.stored());
        let mut keys: Vec<_> = self.invocations.iter().flat_map(|one| busy.predict(database, &one.request)).collect();
        keys.sort_unstable();
        keys.dedup();
        keys
    }

    /// Learns from a run that has committed. `contended` has the undeclared keys of its first attempt, if that failed.
    fn learn(&self, open: &Open, contended: Option<Vec<StorageKey>>, started: Instant) {
        // A node without a copy waits for the lock instead of failing, so it cannot tell whether it has competed.
        let distant = || {
            let keys = (open.declared_count == 0 && open.discovered_count() <= MANY_KEYS).then(|| open.discovered())?;
            (!self.server.coordinator.routing.stores_all(&keys)).then_some(keys)
        };
        if let Some(keys) = contended.or_else(distant).filter(|keys| !keys.is_empty()) {
            let request = &self.invocations[0].request;
            self.server.scripts.busy_keys.write().learn(self.session.stored(), request, &keys, started..Instant::now());
        }
    }

    async fn begin(
        &self,
        keys: Vec<StorageKey>,
        kind: TransactionKind,
        sharing: Sharing,
        first_attempt: Option<Instant>,
        writes_stream: bool,
    ) -> Result<(Transaction, Arc<Open>), Failure> {
        let Session { caller, scope, .. } = self.session;
        let options = TransactionOptions {
            keys,
            kind,
            quorums: (scope.r, scope.w),
            writes: true,
            writes_stream,
            may_repeat: kind == TransactionKind::OptimisticScripts,
            resets: 0,
            sharing,
            first_attempt,
            holder: self.session.read_budget.holder.clone(),
        };
        let transaction = self.server.coordinator.begin(caller, options).await?;
        transaction.zip(caller.transaction()).ok_or(Failure::Aborted)
    }

    async fn run_as_transaction(&self) -> Result<Vec<Reply>, Reply> {
        let coordinator = &self.server.coordinator;
        let mut keys = self.declared_keys();
        let (mut kind, mut predicted) = match coordinator.is_single_node() {
            true => (TransactionKind::Script, Vec::new()),
            false => (TransactionKind::OptimisticScripts, self.predicted_keys()),
        };
        let (mut sharing, mut growth, mut failures, mut contended) = (Sharing::Freely, Growth::Gradual, 0, None);
        let (first_attempt, mut writes_stream) = (Instant::now(), false);
        let mut deadline = first_attempt + coordinator.lock_wait_max();
        let (busy_keys, request) = (&self.server.scripts.busy_keys, &self.invocations[0].request);
        let (database, mut further_waits, mut waiting_since) = (self.session.stored(), 0, first_attempt);
        let mut may_wait_again = |keys: &[StorageKey], predicted: &[StorageKey]| {
            let since = std::mem::replace(&mut waiting_since, Instant::now());
            further_waits += 1;
            further_waits <= FURTHER_WAITS_MAX
                && !self.session.caller.has_declined()
                && [keys, predicted].into_iter().any(|keys| busy_keys.read().has_moved(database, request, keys, since))
        };
        loop {
            let locked = [&keys[..], &predicted[..]].concat();
            let allowed = sharing.min(sharing_for(&locked));
            let (transaction, open) = match self.begin(locked, kind, allowed, Some(first_attempt), writes_stream).await
            {
                Err(Failure::Busy) if may_wait_again(&keys, &predicted) => {
                    deadline = Instant::now() + coordinator.lock_wait_max();
                    continue;
                }
                // The script may not need the key that is unavailable. If this node has declined a forwarded script,
                // its origin runs it instead.
                Err(_) if !predicted.is_empty() && !self.session.caller.has_declined() => {
                    busy_keys.write().forget(database, request);
                    predicted.clear();
                    continue;
                }
                begun => begun.map_err(failure::reply)?,
            };
            let (is_optimistic, started) = (kind == TransactionKind::OptimisticScripts, Instant::now());
            let must_be_short = !coordinator.is_single_node() && transaction.shares_group().await;
            // A single node counts no failures, because it never runs a script optimistically.
            let expects_few_keys = !is_optimistic && (1..OPTIMISTIC_FAILURES_MAX).contains(&failures);
            let attempt = Attempt { must_be_short, growth, failures, expects_few_keys, ..SHORT };
            let ran = self.run_once(&open, attempt).await;
            offload::begin_if(offload::is_large(open.discovered_count(), 0)).await;
            coordinator.stats.transactions_aborted.fetch_add(u64::from(ran.is_err()), Relaxed);
            let failed = match ran {
                Ok(replies) => match self.commit(transaction, &replies).await {
                    Ok(_) => {
                        if is_optimistic || contended.is_some() {
                            self.learn(&open, contended, first_attempt);
                        }
                        if !predicted.is_empty() {
                            busy_keys.write().note_commit(database, request, &predicted, Instant::now());
                        }
                        return Ok(replies);
                    }
                    Err(failed @ (Failure::Busy | Failure::Aborted)) => Some(failed),
                    Err(failed) => return Err(failure::reply(failed)),
                },
                Err(Interrupted::TooLong) => {
                    // The later members may be just as long, and would all have their first attempt before any finished.
                    transaction.close_group().await;
                    transaction.discard().await;
                    sharing = Sharing::Never;
                    None
                }
                Err(Interrupted::ManyKeys) => {
                    transaction.discard().await;
                    kind = TransactionKind::OptimisticScripts;
                    None
                }
                Err(Interrupted::OutOfMemory(_)) if growth == Growth::Gradual => {
                    // The other half is left for the values that the script reads.
                    growth = Growth::Reserved((open.footprint.limit() / 2).min(SCRIPT_BYTES_MAX as usize));
                    sharing = Sharing::Never;
                    None
                }
                Err(Interrupted::Stopped(line)) => return Err(Reply::Error(line)),
                Err(Interrupted::OutOfMemory(line) | Interrupted::Aborted(line)) => match open.confirm_reads().await {
                    true => return Err(Reply::Error(line)),
                    false => Some(Failure::Aborted),
                },
                Err(Interrupted::Failed(failed @ Failure::TransactionTooLarge)) if open.confirm_reads().await => {
                    return Err(failure::reply(failed));
                }
                Err(Interrupted::Failed(failed)) => Some(failed),
            };
            keys.extend(open.discovered());
            match failed {
                _ if open.has_found_stream() && !writes_stream => writes_stream = true,
                None => deadline += started.elapsed(),
                Some(_) if is_optimistic => {
                    deadline += started.elapsed();
                    contended.get_or_insert_with(|| open.discovered().into_iter().take(MANY_KEYS).collect());
                    // An attempt that has multiplied the number of known keys counts as progress. The memory limit
                    // bounds that number.
                    failures += u32::from(open.discovered_count() < next_batch(open.declared_count));
                    let has_few_keys = keys.len() - self.invocations[0].keys <= MANY_KEYS;
                    if (has_few_keys && !self.session.caller.needs_locks.load(Relaxed))
                        || failures >= OPTIMISTIC_FAILURES_MAX
                    {
                        kind = TransactionKind::Script;
                    }
                }
                Some(Failure::Busy | Failure::Aborted) if Instant::now() < deadline => {}
                Some(Failure::Busy | Failure::Aborted) if may_wait_again(&keys, &predicted) => {
                    deadline = Instant::now() + coordinator.lock_wait_max();
                }
                Some(failed) => return Err(failure::reply(failed)),
            }
        }
    }

    /// Runs the first script, and as many of the others as the limits allow. If this returns an error, the transaction
    /// has failed or its speculation has.
    async fn run_once(&self, open: &Arc<Open>, attempt: Attempt) -> Result<Vec<Reply>, Interrupted> {
        let savepoint = open.savepoint();
        let ran = match savepoint.and_then(|_| self.run_inline(open)) {
            Some(replies) => Ok(replies),
            None => {
                if let Some(savepoint) = savepoint {
                    Box::pin(open.roll_back(savepoint)).await;
                }
                Box::pin(self.run_on_thread(open, attempt)).await
            }
        };
        if open.is_speculating() && (open.must_stop() || !Box::pin(open.confirm_reads()).await) {
            return Err(Interrupted::Failed(Failure::Aborted));
        }
        ran.inspect_err(|_| open.fail(Failure::ScriptStopped))
    }

    /// Returns `None` if the scripts need a thread. The caller then has to roll the transaction back, or drop it.
    fn run_inline(&self, open: &Arc<Open>) -> Option<Vec<Reply>> {
        self.invocations.iter().all(Invocation::may_run_inline).then_some(())?;
        inline::run(open.footprint.limit(), |interpreter| {
            let place = Place::Inline(Budget::default());
            let calls = Calls::new(self.server, self.session, open, place);
            run_job(interpreter, calls, self.invocations).ok()
        })?
    }

    async fn run_on_thread(&self, open: &Arc<Open>, attempt: Attempt) -> Result<Vec<Reply>, Interrupted> {
        let (server, invocations) = (self.server, self.invocations.to_vec());
        let place = Place::Thread(Handle::current(), Heap::new(attempt.growth));
        let calls = Calls::new(server, self.session, open, place);
        let mut running =
            pin!(server.scripts.threads.run(move |interpreter| run_job(interpreter, calls, &invocations)));
        let (mut long_run, mut elapsed) = (None::<Arc<LongRun>>, Duration::ZERO);
        let (mut discovered, mut discovered_at) = (0, Duration::ZERO);
        let mut confirmed = attempt.locked_undeclared;
        let interrupted = loop {
            if let Ok(ran) = timeout(LONG, &mut running).await {
                open.footprint.update(|usage| (usage.heap, usage.spare) = (0, 0));
                if let Some(failed) = open.failure() {
                    return Err(Interrupted::Failed(failed.clone()));
                }
                return ran.map_err(Interrupted::Stopped)?;
            }
            if elapsed.is_zero() && !attempt.must_be_short {
                // The script holds the transaction's state during each call, which may wait for a lock.
                let _ = timeout(STOP_MAX, open.abort_if_draft()).await;
            }
            elapsed += LONG;
            if open.discovered_count() > discovered {
                (discovered, discovered_at) = (open.discovered_count(), elapsed);
            }
            let is_due = elapsed >= discovered_at * 5 / 4 + QUIET * (1 << attempt.failures)
                || discovered - confirmed >= next_batch(open.declared_count + confirmed);
            if is_due && discovered > confirmed && open.is_optimistic() {
                open.confirm_reads().await;
                confirmed = discovered;
            }
            let limit_ms = server.config.load().script_timeout_ms;
            if let Some(failed) = open.failure() {
                break Interrupted::Failed(failed.clone());
            } else if attempt.must_be_short && !open.is_counting() {
                break Interrupted::TooLong;
            } else if long_run.get_or_insert_with(|| self.make_killable()).is_killed.load(Relaxed) {
                break Interrupted::Stopped("ERR Script killed by user with SCRIPT KILL...".to_owned());
            } else if server.is_stopping() && elapsed >= server.shutdown_grace() {
                break Interrupted::Stopped(failure::STOPPING.to_owned());
            } else if elapsed >= Duration::from_millis(limit_ms) {
                break Interrupted::Stopped(format!(
                    "ERR the script ran for {limit_ms} ms and was stopped; nothing was changed; check it for an endless loop, \
                     or raise script-timeout-ms"
                ));
            } else if attempt.expects_few_keys && discovered > MANY_KEYS {
                break Interrupted::ManyKeys;
            }
        };
        open.fail(Failure::ScriptStopped);
        let restarts = matches!(interrupted, Interrupted::TooLong | Interrupted::ManyKeys);
        if timeout(STOP_MAX, running).await.is_err() && !restarts {
            let sha = String::from_utf8_lossy(&self.invocations[0].script.sha);
            tracing::warn!(%sha, "a script did not stop, and uses a thread until it does; check its string patterns");
        }
        Err(interrupted)
    }

    fn make_killable(&self) -> Arc<LongRun> {
        let Invocation { function, request, .. } = &self.invocations[0];
        let function = function.clone().map(|function| (function, request.clone()));
        self.server.scripts.make_killable(&self.session.caller, function)
    }
}

/// A job starts no further script after this time, so that it does not count as long-running.
const JOB_TIME_MAX: Duration = Duration::from_millis(10);

/// A job starts no further script once its replies reach this size.
const JOB_REPLY_BYTES_MAX: usize = 1 << 20;

/// Runs a *job*: the first script of a transaction, and as many of the others as the limits allow. After an error, its
/// writes have to be discarded.
fn run_job(interpreter: &mut Interpreter, calls: Calls, invocations: &[Invocation]) -> Result<Vec<Reply>, Interrupted> {
    let (scope, is_resp3) = (calls.session.scope, calls.session.protocol == Protocol::Resp3);
    let host = Rc::new(RefCell::new(calls));
    let (started, mut took, mut bytes) = (env::Instant::now(), Duration::ZERO, 0);
    let mut replies = Vec::with_capacity(invocations.len());
    for Invocation { script, function, request, keys, is_read_only } in invocations {
        host.borrow_mut().begin_script(scope, *is_read_only);
        let (keys, arguments) = request[FIRST_KEY..].split_at(*keys);
        let ended = match function {
            Some(function) => interpreter.call((script, &function.name), [keys, arguments], is_resp3, host.clone()),
            None => interpreter.run(script, keys, arguments, is_resp3, host.clone()),
        };
        if host.borrow().had_large_heap() {
            interpreter.retire();
        }
        if !matches!(ended, Ended::Replied(_)) && host.borrow().is_inline_without_wait() {
            inline::mark_expensive(script.sha);
        }
        let reply = match ended {
            Ended::Replied(reply) => reply,
            Ended::Aborted(line) if interpreter.has_run_out_of_memory() => return Err(Interrupted::OutOfMemory(line)),
            Ended::Aborted(line) => return Err(Interrupted::Aborted(line)),
            Ended::Stopped => return Err(Interrupted::Failed(Failure::Aborted)),
        };
        (bytes, took) = (bytes + reply.bytes(), started.elapsed());
        replies.push(reply);
        if !interpreter.is_usable() || bytes >= JOB_REPLY_BYTES_MAX || took >= JOB_TIME_MAX {
            break;
        }
    }
    host.borrow_mut().count_commands(took);
    Ok(replies)
}
