//! Supervises a script: opens its transaction, enforces the time limit, commits, and starts it again if necessary.
//!
//! A script has no effect before its commit, so it can always start again. It does so if an undeclared key is locked, if
//! a node fails, if its [heap](super::heap) needs a reservation, and if it has kept the other transactions of its group
//! waiting for [`LONG`]. Each attempt declares the keys that the earlier ones have found.
//!
//! In a cluster, the first attempt is [optimistic](TransactionKind::OptimisticScripts), and so are a few more if the
//! script finds many keys. Such an attempt may see an impossible state and loop forever, so its reads are confirmed
//! when it stops finding keys, and whenever their number has multiplied. The remaining attempts lock each key before
//! they use it.

use super::cache::LongRun;
use super::calls::Calls;
use super::heap::{Growth, Heap};
use crate::command::{SCRIPT_BYTES_MAX, Server, failure};
use crate::coordinator::request::acks::AckLog;
use crate::coordinator::request::read_budget::ReadBudget;
use crate::coordinator::transaction::mode::TransactionKind;
use crate::coordinator::transaction::open::{MANY_KEYS, Open};
use crate::coordinator::transaction::{Transaction, TransactionOptions};
use crate::domain::key::StorageKey;
use crate::dynamo::message::operation::Failure;
use crate::dynamo::transaction::queue::Sharing;
use crate::lua::interpreter::{Ended, Interpreter};
use crate::lua::library::Declaration;
use crate::lua::script::Script;
use crate::resp::encode::Protocol;
use crate::resp::reply::Reply;
use crate::runtime::offload;
use crate::session::Session;
use bytes::Bytes;
use std::iter::once;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::time::{Instant, timeout};

/// After this time, a script counts as long-running. It is also how often such a script is checked.
const LONG: Duration = Duration::from_millis(50);

/// How often an optimistic script with many undeclared keys may fail before it locks them one by one.
const OPTIMISTIC_FAILURES_MAX: usize = 4;

/// The reads of an optimistic script are confirmed when it has found no new key for this long, plus a quarter of its age.
const QUIET: Duration = Duration::from_millis(100);

/// They are also confirmed whenever the number of the script's keys has grown by this factor, and by [`BATCH_KEYS_MIN`].
const BATCH_GROWTH: usize = 4;

/// The fewest keys for which a script that is still finding keys is interrupted.
const BATCH_KEYS_MIN: usize = 8192;

/// A script with this many keys is likely to run for [`LONG`], so it gets a group of its own from the start.
const SHARED_KEYS_MAX: usize = 2048;

/// How long a script may take to stop. One that is inside a library function cannot, and its thread is abandoned.
const STOP_MAX: Duration = Duration::from_secs(1);

/// Scripts that share a transaction start no further one after this time, which is well below [`LONG`].
const SHARED_TIME_MAX: Duration = Duration::from_millis(10);

/// They also start no further one once their replies have this many bytes.
const SHARED_REPLY_BYTES_MAX: usize = 1 << 20;

/// The position of the first key in a request. The other keys and the arguments follow it.
pub const FIRST_KEY: usize = 3;

/// One `EVAL` or `FCALL`.
pub struct Invocation {
    pub server: Arc<Server>,
    /// The caller's session, as a script starts with it.
    pub session: Session,
    /// The script, or the function's library.
    pub script: Arc<Script>,
    pub function: Option<Arc<Declaration>>,
    /// The whole request, whose keys start at [`FIRST_KEY`].
    pub request: Arc<[Bytes]>,
    /// The number of keys.
    pub keys: usize,
    pub is_read_only: bool,
}

/// Why a run has no reply to commit.
enum Interrupted {
    /// Its transaction has failed.
    Failed(Failure),
    /// It is holding up its group.
    TooLong,
    /// Lua was refused memory; this is the error line.
    OutOfMemory(String),
    /// It has exceeded another limit of the interpreter; this is the error line.
    Aborted(String),
    /// It was killed or has run out of time; this is the error line.
    Stopped(String),
}

/// Makes one attempt to run scripts in the same transaction, and returns the replies of those that may have had an effect.
pub async fn together(invocations: &[Invocation]) -> Vec<Reply> {
    let Some(first) = invocations.first() else { return Vec::new() };
    let keys: Vec<StorageKey> = invocations.iter().flat_map(Invocation::declared_keys).collect();
    let sharing = sharing_for(&keys);
    let Ok((transaction, open)) = first.begin(keys, TransactionKind::OptimisticScripts, sharing).await else {
        return Vec::new();
    };
    let Ok(replies) = first.run_once(&invocations[1..], open, true, Growth::Gradual).await else {
        first.server.coordinator.stats.transactions_aborted.fetch_add(1, Relaxed);
        transaction.discard().await;
        return Vec::new();
    };
    match transaction.commit().await.await {
        Ok(_) => replies,
        Err(Failure::Busy | Failure::Aborted) => Vec::new(),
        Err(failed) => replies.iter().map(|_| failure::reply(failed.clone())).collect(),
    }
}

/// A script without declared keys may lock any key, so others do not join its group.
fn sharing_for(keys: &[StorageKey]) -> Sharing {
    if keys.is_empty() || keys.len() > SHARED_KEYS_MAX { Sharing::Never } else { Sharing::Freely }
}

/// How many more keys a script with this many locks may use before its reads are confirmed.
fn next_batch(locked: usize) -> usize {
    ((BATCH_GROWTH - 1) * locked).max(BATCH_KEYS_MIN)
}

impl Invocation {
    /// Runs the script to its reply.
    pub async fn run(self) -> Reply {
        let client = &self.session.client;
        let shown = (client.last_command.load(Relaxed), client.database.load(Relaxed));
        let reply = match self.session.acks.transaction() {
            // The reply of its `EXEC` says why it has failed.
            Some(open) => self
                .run_once(&[], open, false, Growth::Reserved(0))
                .await
                .map_err(|_| failure::reply(Failure::ScriptStopped)),
            None => self.run_as_transaction().await,
        };
        client.last_command.store(shown.0, Relaxed);
        client.database.store(shown.1, Relaxed);
        reply.map_or_else(|error| error, |mut replies| replies.pop().unwrap_or_else(failure::out_of_step))
    }

    fn declared_keys(&self) -> impl Iterator<Item = StorageKey> {
        self.request[FIRST_KEY..][..self.keys].iter().map(|key| StorageKey::any(self.session.stored(), key))
    }

    async fn begin(
        &self,
        keys: Vec<StorageKey>,
        kind: TransactionKind,
        sharing: Sharing,
    ) -> Result<(Transaction, Arc<Open>), Reply> {
        let Session { acks, r, w, .. } = &self.session;
        let options = TransactionOptions {
            keys,
            kind,
            quorums: (*r, *w),
            writes: true,
            sharing,
            holder: self.session.read_budget.holder.clone(),
        };
        let transaction = self.server.coordinator.begin(acks, options).await.map_err(failure::reply)?;
        transaction.zip(acks.transaction()).ok_or_else(failure::out_of_step)
    }

    async fn run_as_transaction(&self) -> Result<Vec<Reply>, Reply> {
        let coordinator = &self.server.coordinator;
        let mut keys: Vec<StorageKey> = self.declared_keys().collect();
        let mut sharing = sharing_for(&keys);
        let mut kind =
            if coordinator.is_single_node() { TransactionKind::Script } else { TransactionKind::OptimisticScripts };
        let (mut growth, mut failures) = (Growth::Gradual, 0);
        let mut deadline = Instant::now() + coordinator.lock_wait_max();
        loop {
            let (transaction, open) = self.begin(keys.clone(), kind, sharing).await?;
            let (is_optimistic, started) = (kind == TransactionKind::OptimisticScripts, Instant::now());
            let must_be_short = transaction.shares_group().await;
            let ran = self.run_once(&[], open.clone(), must_be_short, growth).await;
            offload::begin_if(offload::is_large(open.discovered_count(), 0)).await;
            coordinator.stats.transactions_aborted.fetch_add(u64::from(ran.is_err()), Relaxed);
            let failed = match ran {
                Ok(replies) => match transaction.commit().await.await {
                    Ok(_) => return Ok(replies),
                    Err(failed @ (Failure::Busy | Failure::Aborted)) => Some(failed),
                    Err(failed) => return Err(failure::reply(failed)),
                },
                Err(Interrupted::TooLong) => {
                    transaction.discard().await;
                    sharing = Sharing::Never;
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
            sharing = sharing.min(sharing_for(&keys));
            match failed {
                None => deadline += started.elapsed(),
                Some(_) if is_optimistic => {
                    deadline += started.elapsed();
                    // An attempt that has multiplied the known keys has made progress, and the memory limit bounds those.
                    failures += usize::from(open.discovered_count() < next_batch(open.declared_count));
                    if keys.len() - self.keys <= MANY_KEYS || failures == OPTIMISTIC_FAILURES_MAX {
                        kind = TransactionKind::Script;
                    }
                }
                Some(Failure::Busy | Failure::Aborted) if Instant::now() < deadline => {}
                Some(failed) => return Err(failure::reply(failed)),
            }
        }
    }

    /// The work that a script thread does for it.
    fn job(
        &self,
        open: &Arc<Open>,
        heap: &Arc<Heap>,
        follows_others: bool,
    ) -> impl FnOnce(&mut Interpreter) -> Ended + Send + use<> {
        let (script, function, request, keys) =
            (self.script.clone(), self.function.clone(), self.request.clone(), self.keys);
        let mut session = self.session.for_script();
        (session.acks, session.read_budget) =
            (Arc::new(AckLog::within(open.clone())), ReadBudget::new(self.session.read_budget.holder.clone()));
        let is_resp3 = session.protocol == Protocol::Resp3;
        let mut calls = Calls {
            server: self.server.clone(),
            session,
            transaction: open.clone(),
            runtime: Handle::current(),
            heap: heap.clone(),
            incoming_bytes: 0,
            is_read_only: self.is_read_only,
            follows_others,
        };
        move |interpreter| {
            let (keys, arguments) = request[FIRST_KEY..].split_at(keys);
            match &function {
                Some(function) => interpreter.call((&script, &function.name), [keys, arguments], is_resp3, &mut calls),
                None => interpreter.run(&script, keys, arguments, is_resp3, &mut calls),
            }
        }
    }

    /// Runs the script, and as many of the following ones as the limits allow, in a transaction. The transaction has
    /// failed if this returns an error.
    async fn run_once(
        &self,
        following: &[Invocation],
        open: Arc<Open>,
        must_be_short: bool,
        growth: Growth,
    ) -> Result<Vec<Reply>, Interrupted> {
        let (server, transaction, heap) = (&self.server, open.clone(), Arc::new(Heap::new(growth)));
        let jobs: Vec<_> = once(self.job(&open, &heap, false))
            .chain(following.iter().map(|other| other.job(&open, &heap, true)))
            .collect();
        let job = move |interpreter: &mut Interpreter| {
            let (started, mut bytes, mut replies) = (Instant::now(), 0, Vec::with_capacity(jobs.len()));
            for job in jobs {
                let ended = job(interpreter);
                if heap.was_large() {
                    interpreter.retire();
                }
                let reply = match ended {
                    Ended::Replied(reply) => reply,
                    Ended::Aborted(line) if interpreter.has_run_out_of_memory() => {
                        return Err(Interrupted::OutOfMemory(line));
                    }
                    Ended::Aborted(line) => return Err(Interrupted::Aborted(line)),
                    Ended::Stopped => break,
                };
                bytes += reply.bytes();
                replies.push(reply);
                let can_continue = transaction.failure().is_none() && interpreter.is_usable();
                if !can_continue || bytes >= SHARED_REPLY_BYTES_MAX || started.elapsed() >= SHARED_TIME_MAX {
                    break;
                }
            }
            Ok(replies)
        };
        let mut running = pin!(server.scripts.threads.run(job));
        let (mut long_run, mut elapsed) = (None::<Arc<LongRun>>, Duration::ZERO);
        let (mut discovered, mut discovered_at, mut confirmed) = (0, Duration::ZERO, 0);
        let interrupted = loop {
            if let Ok(ran) = timeout(LONG, &mut running).await {
                open.footprint.update(|usage| (usage.heap, usage.spare) = (0, 0));
                return match open.failure() {
                    Some(failed) => Err(Interrupted::Failed(failed.clone())),
                    None => {
                        ran.map_err(Interrupted::Stopped).flatten().inspect_err(|_| open.fail(Failure::ScriptStopped))
                    }
                };
            }
            elapsed += LONG;
            if open.discovered_count() > discovered {
                (discovered, discovered_at) = (open.discovered_count(), elapsed);
            }
            let is_due = elapsed >= discovered_at * 5 / 4 + QUIET
                || discovered - confirmed >= next_batch(open.declared_count + confirmed);
            if is_due && discovered > confirmed && open.kind == TransactionKind::OptimisticScripts {
                open.confirm_reads().await;
                confirmed = discovered;
            }
            let limit_ms = server.config.load().script_timeout_ms;
            if let Some(failed) = open.failure() {
                break Interrupted::Failed(failed.clone());
            } else if must_be_short {
                break Interrupted::TooLong;
            } else if long_run.get_or_insert_with(|| self.make_killable()).is_killed.load(Relaxed) {
                break Interrupted::Stopped("ERR Script killed by user with SCRIPT KILL...".to_owned());
            } else if server.is_stopping() && elapsed >= server.shutdown_grace() {
                break Interrupted::Stopped(
                    "ERR the node is stopping; nothing was changed; use another node".to_owned(),
                );
            } else if elapsed >= Duration::from_millis(limit_ms) {
                break Interrupted::Stopped(format!(
                    "ERR the script ran for {limit_ms} ms and was stopped; nothing was changed; check it for an endless loop, \
                     or raise script-timeout-ms"
                ));
            }
        };
        open.fail(Failure::ScriptStopped);
        if timeout(STOP_MAX, running).await.is_err() && !matches!(interrupted, Interrupted::TooLong) {
            let sha = String::from_utf8_lossy(&self.script.sha);
            tracing::warn!(%sha, "a script did not stop, and uses a thread until it does; check its string patterns");
        }
        Err(interrupted)
    }

    fn make_killable(&self) -> Arc<LongRun> {
        let function = self.function.clone().map(|function| (function, self.request.clone()));
        let run = Arc::new(LongRun { is_killed: AtomicBool::new(false), started: Instant::now() - LONG, function });
        let mut killable = self.server.scripts.killable.lock();
        killable.retain(|other| other.strong_count() > 0);
        killable.push(Arc::downgrade(&run));
        run
    }
}
