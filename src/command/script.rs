//! Lua scripts: `EVAL`, `FCALL` and their variants, and `SCRIPT`.
//!
//! # Contract
//! - A script runs as one [transaction](crate::coordinator::transaction), or within that of its `EXEC`. As in Redis, it
//!   keeps its earlier writes if it raises an error. If it is killed or exceeds a limit, it changes nothing.
//! - A script that one node has cached runs at every node that can reach it.
//! - A function runs like a script. Its source comes from the `catalog` of libraries.
//! - Consecutive scripts of a pipeline may [share a transaction](run_together).
//!
//! `run` supervises a script, which runs `inline` or on one of the `threads`, and reaches the store through `calls`.

pub mod catalog;
mod invocation;
pub mod busy_keys;
pub mod cache;
pub mod threads;
mod inline;
mod heap;
pub mod tally;
pub mod calls;
mod run;

use super::arguments::{is, syntax_error};
use super::observe::executed::Executed;
use super::observe::monitor;
use super::step::Step;
use super::table::{self, Entry, Found, flag};
use super::{CommandContext, Server, done, failure};
use crate::dynamo::message::script::ScriptRequest;
use crate::lua::script::{Flags, Script};
use crate::resp::reply::Reply;
use crate::resp::request::Request;
use crate::runtime::env::Uncancellable;
use crate::runtime::offload;
use crate::session::{PortKind, Session};
use crate::util::codec::integer::parse_integer;
use bytes::Bytes;
use invocation::{FIRST_KEY, Invocation};
use run::Supervisor;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use xxhash_rust::xxh3::xxh3_64;

/// `EVAL script numkeys [key …] [arg …]`, `EVALSHA sha1 numkeys …`, `FCALL function numkeys …` and their `_RO` forms.
pub fn eval(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    let Found::Command(entry) = table::find(arguments) else { return done(failure::out_of_step()) };
    let (server, session) = (context.server, &*context.session);
    if server.clients.is_watched() {
        let executed =
            Executed { entry, arguments, database: session.scope.database, took_us: 0, waits: Default::default() };
        monitor::show_always(server, &session.client.address, [executed].into_iter());
    }
    let (port_kind, request) = (session.port_kind, Arc::<[Bytes]>::from(arguments));
    let (server, session) = (server.clone(), session.for_script());
    let running = async move { run(&server, &session, port_kind, entry, request).await };
    // As in Redis, a running script continues if its client disconnects.
    Step::Wait(Box::pin(Uncancellable::new(running)))
}

/// Runs an admitted script and returns its reply.
pub async fn run(
    server: &Arc<Server>,
    session: &Session,
    port_kind: PortKind,
    entry: &Entry,
    request: Arc<[Bytes]>,
) -> Reply {
    match invocation(server, port_kind, entry, request).await {
        Ok(invocation) => Supervisor { server, session, invocations: &[invocation] }.run().await,
        Err(line) => Reply::Error(line),
    }
}

/// Runs an admitted script inline, in a transaction of its own. In a cluster, it has to be read-only. Returns `None` if it
/// has had no effect and has to run as usual.
pub async fn run_at_once(server: &Arc<Server>, session: &Session, entry: &Entry, arguments: &[Bytes]) -> Option<Reply> {
    let invocations = &[match invocation(server, session.port_kind, entry, arguments.into()).await {
        Ok(invocation) => invocation,
        Err(line) => return Some(Reply::Error(line)),
    }];
    let supervisor = Supervisor { server, session, invocations };
    match server.coordinator.is_single_node() {
        true => offload::scope(Box::pin(supervisor.run_without_waiting()).as_mut()).await,
        false => Box::pin(supervisor.run_unlocked()).await,
    }
}

/// Whether a request is valid and its script is known. The script is then in this node's cache.
pub async fn is_runnable(server: &Arc<Server>, session: &Session, entry: &Entry, arguments: &[Bytes]) -> bool {
    invocation(server, session.port_kind, entry, arguments.into()).await.is_ok()
}

/// Runs some admitted scripts in one transaction, so that they share its locks and its commit. Returns the replies of the
/// first few. The others have had no effect, and if there is no reply at all, the scripts have to run one by one.
pub async fn run_together(server: &Arc<Server>, session: &Session, requests: &[Request]) -> Vec<Reply> {
    let mut invocations = Vec::with_capacity(requests.len());
    for Request { arguments } in requests {
        let Found::Command(entry) = table::find(arguments) else { break };
        let Ok(invocation) = invocation(server, session.port_kind, entry, arguments[..].into()).await else { break };
        invocations.push(invocation);
    }
    if invocations.is_empty() {
        return Vec::new();
    }
    let supervisor = Supervisor { server, session, invocations: &invocations };
    match supervisor.run_together().await {
        replies if replies.is_empty() && session.caller.needs_locks.load(Relaxed) => supervisor.run_together().await,
        replies => replies,
    }
}

/// Validates a request and finds its script. A failure returns the text of the error reply.
async fn invocation(
    server: &Arc<Server>,
    port_kind: PortKind,
    entry: &Entry,
    request: Arc<[Bytes]>,
) -> Result<Invocation, String> {
    let (is_by_digest, is_function) = (entry.name.starts_with("evalsha"), entry.name.starts_with("fcall"));
    let (is_read_only, is_cluster_view) = (entry.command.is(flag::READONLY), port_kind == PortKind::ClusterView);
    let source = &request[1];
    let function = match is_function {
        true => Some(server.functions().function(source).cloned().ok_or("ERR Function not found")?),
        false => None,
    };
    let keys = match parse_integer(&request[2]) {
        None if is_function => Err("ERR Bad number of keys provided"),
        None => Err("ERR value is not an integer or out of range"),
        Some(..0) => Err("ERR Number of keys can't be negative"),
        Some(count) if count as usize > request.len() - FIRST_KEY => {
            Err("ERR Number of keys can't be greater than number of args")
        }
        Some(count) => Ok(count as usize),
    }?;
    let script = match &function {
        Some(function) => function.script.clone(),
        None if is_by_digest => cache::find(&server.scripts, &server.coordinator, source)
            .await
            .ok_or("NOSCRIPT No matching script. Please use EVAL.")?,
        None => {
            let known = server.scripts.digests.get(&xxh3_64(source)).and_then(|sha| server.scripts.cache.get(&sha));
            match known.filter(|script| script.body == source) {
                Some(script) => script,
                None => Box::pin(compiled(server, source)).await?,
            }
        }
    };
    let function = function.map(|function| function.declaration);
    let flags = function.as_ref().map_or(script.flags, |function| {
        Some(Flags { no_writes: function.has("no-writes"), no_cluster: function.has("no-cluster"), ..Flags::default() })
    });
    match flags {
        Some(flags) if is_read_only && !flags.no_writes => {
            return Err("ERR Can not execute a script with write flag using *_ro command.".to_owned());
        }
        Some(flags) if flags.no_cluster && is_cluster_view => {
            return Err("ERR Can not run script on cluster, 'no-cluster' flag is set.".to_owned());
        }
        _ => {}
    }
    let is_read_only = is_read_only || flags.is_some_and(|flags| flags.no_writes);
    Ok(Invocation { script, function, request, keys, is_read_only })
}

/// The cached script with this source. A new one is checked for syntax errors first.
async fn compiled(server: &Arc<Server>, source: &Bytes) -> Result<Arc<Script>, String> {
    let script = Script::parse(source.clone())?;
    server.scripts.digests.insert(xxh3_64(source), script.sha);
    if let Some(cached) = server.scripts.cache.get(&script.sha) {
        return Ok(cached);
    }
    // The source is a slice of the connection's read buffer.
    let script = Arc::new(Script { body: Bytes::copy_from_slice(source), ..script });
    let limit = server.coordinator.memory.request_bytes_max() as usize;
    let is_valid = source.len() <= inline::INPUT_BYTES_MAX
        && inline::run(limit, |interpreter| interpreter.compile(&script)) == Some(Ok(()));
    if !is_valid {
        // A script thread has a higher memory limit, so only its error is final.
        let checked = script.clone();
        server.scripts.threads.run(move |interpreter| interpreter.compile(&checked)).await??;
    }
    server.scripts.cache.insert(script.sha, script.clone());
    Ok(script)
}

/// Serves a request here and at every other node. Returns whether any response was not empty.
async fn everywhere(server: &Server, request: ScriptRequest) -> bool {
    let mut responses = server.coordinator.inquiries.ask_about_scripts(&request);
    let mut has_any = !server.scripts.serve(request).is_empty();
    while let Some(response) = responses.recv().await {
        has_any |= !response.is_empty();
    }
    has_any
}

/// `SCRIPT LOAD script`
pub fn load(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    let (server, source) = (context.server.clone(), arguments[2].clone());
    Step::try_wait(async move {
        let script = compiled(&server, &source).await.map_err(Reply::Error)?;
        // Some libraries load their scripts on every new connection. A node that has missed one fetches it.
        let members = server.coordinator.view().membership_fingerprint;
        if server.scripts.broadcast.get(&script.sha) != Some(members) {
            everywhere(&server, ScriptRequest::Load(source)).await;
            server.scripts.broadcast.insert(script.sha, members);
        }
        Ok(Reply::Bulk(Bytes::copy_from_slice(&script.sha)))
    })
}

/// `SCRIPT EXISTS sha1 [sha1 …]`
pub fn exists(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    let (server, digests) = (context.server.clone(), arguments[2..].to_vec());
    Step::Wait(Box::pin(async move {
        let mut replies = Vec::with_capacity(digests.len());
        for digest in digests {
            let script = cache::find(&server.scripts, &server.coordinator, &digest).await;
            replies.push(Reply::Integer(script.is_some().into()));
        }
        Reply::Array(replies)
    }))
}

/// Valkey's `SCRIPT SHOW sha1`
pub fn show(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    let (server, digest) = (context.server.clone(), arguments[2].clone());
    Step::Wait(Box::pin(async move {
        match cache::find(&server.scripts, &server.coordinator, &digest).await {
            Some(script) => Reply::Bulk(script.body.clone()),
            None => Reply::error("NOSCRIPT No matching script."),
        }
    }))
}

/// `SCRIPT FLUSH [ASYNC|SYNC]`
pub fn flush(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    let server = context.server.clone();
    match &arguments[2..] {
        [] => {}
        [mode] if is(mode, "ASYNC") || is(mode, "SYNC") => {}
        [_] => return done(Reply::error("ERR SCRIPT FLUSH only support SYNC|ASYNC option")),
        _ => return done(syntax_error()),
    }
    Step::Wait(Box::pin(async move {
        everywhere(&server, ScriptRequest::Flush).await;
        Reply::Ok
    }))
}

/// `SCRIPT KILL` and `FUNCTION KILL`, which both stop scripts and functions.
pub fn kill(context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    let server = context.server.clone();
    Step::Wait(Box::pin(async move {
        match everywhere(&server, ScriptRequest::Kill).await {
            true => Reply::Ok,
            false => Reply::error("NOTBUSY No scripts in execution right now."),
        }
    }))
}

/// The reply to `SCRIPT HELP`.
pub const HELP: &str = "\
SCRIPT <subcommand> [<arg> [value] [opt] ...]. Subcommands are:
EXISTS <sha1> [<sha1> ...]
    Check whether any node has cached these scripts.
FLUSH [ASYNC|SYNC]
    Empty the script cache of every node.
KILL
    Stop the long-running scripts and functions of every node, and discard their writes.
LOAD <script>
    Add a script to the cache of every node, without running it.
SHOW <sha1>
    Return the source of a cached script.";
