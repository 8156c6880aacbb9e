//! Supervises a script: opens its transaction, enforces the time limit, commits, and starts it again if necessary.
//!
//! A script has no effect before its commit, so it can always start again. It does so if an undeclared key is locked, if
//! a node fails, and if it has kept the other transactions of its group waiting for [`LONG`].

use super::cache::LongRun;
use super::calls::Calls;
use crate::command::{Server, failure};
use crate::coordinator::request::acks::AckLog;
use crate::coordinator::transaction::Plan;
use crate::coordinator::transaction::locks::WAIT_MAX;
use crate::coordinator::transaction::open::{Open, Work};
use crate::domain::key::StorageKey;
use crate::dynamo::message::operation::Failure;
use crate::dynamo::transaction::queue::Sharing;
use crate::lua::interpreter::{Ended, Interpreter};
use crate::lua::library::Declaration;
use crate::lua::script::Script;
use crate::resp::encode::Protocol;
use crate::resp::reply::Reply;
use crate::session::Session;
use bytes::Bytes;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::time::{Instant, timeout};

/// After this time, a script counts as long-running. It is also how often such a script is checked.
const LONG: Duration = Duration::from_millis(50);

/// How long a script may take to stop. One that is inside a library function cannot, and its thread is abandoned.
const STOP_MAX: Duration = Duration::from_secs(1);

/// The position of the first key in a request. The other keys and the arguments follow it.
pub const FIRST_KEY: usize = 3;

/// One `EVAL` or `FCALL`.
pub struct Invocation {
    pub server: Arc<Server>,
    /// The caller's session, as a script starts with it.
    pub session: Session,
    /// The caller's log.
    pub acks: Arc<AckLog>,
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
    TooLongToShare,
    /// It was killed or has exceeded a limit; this is the error line.
    Stopped(String),
}

impl Invocation {
    /// Runs the script to its reply.
    pub async fn run(self) -> Reply {
        let (client, started) = (&self.session.client, Instant::now());
        let shown = (client.last_command.load(Relaxed), client.database.load(Relaxed));
        let reply = match self.acks.transaction() {
            Some(open) => match self.run_once(open, false).await {
                Ok(reply) => reply,
                // The reply of its `EXEC` says why.
                Err(_) => failure::reply(Failure::ScriptStopped),
            },
            None => self.run_as_transaction(started).await,
        };
        client.last_command.store(shown.0, Relaxed);
        client.database.store(shown.1, Relaxed);
        reply
    }

    async fn run_as_transaction(&self, started: Instant) -> Reply {
        let (coordinator, session) = (&self.server.coordinator, &self.session);
        let mut keys: Vec<StorageKey> =
            self.request[FIRST_KEY..][..self.keys].iter().map(|key| StorageKey::any(session.stored(), key)).collect();
        let mut sharing = if keys.is_empty() { Sharing::Never } else { Sharing::Freely };
        loop {
            let plan = Plan { keys: keys.clone(), work: Work::Script, quorums: (session.r, session.w), sharing };
            let (transaction, open) =
                match coordinator.begin(&self.acks, plan).await.map(|begun| begun.zip(self.acks.transaction())) {
                    Ok(Some(begun)) => begun,
                    Ok(None) => return failure::out_of_step(),
                    Err(failed) => return failure::reply(failed),
                };
            let failed = match self.run_once(open, transaction.is_in_group() && sharing != Sharing::Never).await {
                Ok(reply) => match transaction.commit().await.await {
                    Ok(_) => return reply,
                    Err(failed) => failed,
                },
                Err(interrupted) => {
                    coordinator.stats.transactions_aborted.fetch_add(1, Relaxed);
                    keys.extend(transaction.discovered());
                    match interrupted {
                        Interrupted::Failed(failed) => failed,
                        Interrupted::Stopped(line) => return Reply::Error(line),
                        Interrupted::TooLongToShare => {
                            sharing = Sharing::Never;
                            continue;
                        }
                    }
                }
            };
            if !matches!(failed, Failure::Busy | Failure::Aborted) || started.elapsed() >= WAIT_MAX {
                return failure::reply(failed);
            }
        }
    }

    /// Runs the script in a transaction, which has failed if this returns an error.
    async fn run_once(&self, open: Arc<Open>, shares_group: bool) -> Result<Reply, Interrupted> {
        let (server, script, request, keys) = (&self.server, self.script.clone(), self.request.clone(), self.keys);
        let function = self.function.clone();
        let mut session = self.session.for_script();
        (session.acks, session.read_budget) =
            (Arc::new(AckLog::within(open.clone())), server.coordinator.read_budget());
        let (is_resp3, is_read_only) = (session.protocol == Protocol::Resp3, self.is_read_only);
        let mut calls = Calls {
            server: server.clone(),
            session,
            transaction: open.clone(),
            runtime: Handle::current(),
            is_read_only,
        };
        let job = move |interpreter: &mut Interpreter| {
            let (keys, arguments) = request[FIRST_KEY..].split_at(keys);
            match &function {
                Some(function) => interpreter.call((&script, &function.name), [keys, arguments], is_resp3, &mut calls),
                None => interpreter.run(&script, keys, arguments, is_resp3, &mut calls),
            }
        };
        let mut running = pin!(server.scripts.threads.run(job));
        let (mut long_run, mut elapsed) = (None::<Arc<LongRun>>, Duration::ZERO);
        let interrupted = loop {
            match timeout(LONG, &mut running).await {
                Ok(Ok(Ended::Replied(reply))) if open.failure().is_none() => return Ok(reply),
                Ok(Ok(Ended::Aborted(line)) | Err(line)) if open.failure().is_none() => {
                    open.fail(Failure::ScriptStopped);
                    return Err(Interrupted::Stopped(line));
                }
                Ok(_) => return Err(Interrupted::Failed(open.failure().cloned().unwrap_or(Failure::ScriptStopped))),
                Err(_) => elapsed += LONG,
            }
            let limit_ms = server.config.load().script_timeout_ms;
            if let Some(failed) = open.failure() {
                break Interrupted::Failed(failed.clone());
            } else if shares_group {
                break Interrupted::TooLongToShare;
            } else if long_run.get_or_insert_with(|| self.make_killable()).is_killed.load(Relaxed) {
                break Interrupted::Stopped("ERR Script killed by user with SCRIPT KILL...".to_owned());
            } else if server.is_stopping() {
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
        if timeout(STOP_MAX, running).await.is_err() {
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
