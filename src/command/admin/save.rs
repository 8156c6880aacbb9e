//! `SAVE`, `BGSAVE`, `BGREWRITEAOF` and `LASTSAVE`: fsync everything acknowledged so far.
//!
//! # Contract
//! - `SAVE` replies once all writes that this node had accepted are written and fsynced, regardless of `appendfsync`.
//!   It covers only this node's copies, not those on other replicas.
//! - `BGSAVE` and `BGREWRITEAOF` reply immediately. Only one save runs at a time.
//! - `LASTSAVE` returns the second at which the last successful save ended, or the start time of the process if there
//!   was none.

pub mod saves;

use crate::command::arguments::{is, syntax_error};
use crate::command::step::Step;
use crate::command::{CommandContext, Server, done};
use crate::resp::reply::Reply;
use crate::runtime::env::{Instant, spawn, spawn_blocking};
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::Ordering;

const IN_PROGRESS: &str = "ERR Background save already in progress";

/// `LASTSAVE`
pub fn lastsave(context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    done(Reply::number(context.server.saves.last_s.load(Ordering::Relaxed)))
}

/// `SAVE`
pub fn save(context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    let server = context.server.clone();
    Step::Wait(Box::pin(async move {
        if !server.saves.begin() {
            return Reply::error(IN_PROGRESS);
        }
        // Use a separate task, so that the save is marked as finished even if the client disconnects.
        match spawn(run(server)).await {
            Ok(Ok(())) => Reply::Ok,
            Ok(Err(why)) => Reply::error(format!("ERR {why}")),
            Err(_) => Reply::error("ERR the node is stopping; it saves all data as it shuts down"),
        }
    }))
}

/// `BGSAVE [SCHEDULE]`
pub fn bgsave(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    match &arguments[1..] {
        [] => {}
        [option] if is(option, "SCHEDULE") => {}
        _ => return done(syntax_error()),
    }
    done(if start_in_background(context.server) {
        Reply::Simple("Background saving started")
    } else {
        Reply::error(IN_PROGRESS)
    })
}

/// `BGREWRITEAOF`
pub fn bgrewriteaof(context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    done(match start_in_background(context.server) {
        true => Reply::Simple("Background append only file rewriting started"),
        false => Reply::error("ERR Background append only file rewriting already in progress"),
    })
}

fn start_in_background(server: &Arc<Server>) -> bool {
    let begun = server.saves.begin();
    if begun {
        let server = server.clone();
        spawn(async move {
            if let Err(why) = run(server).await {
                tracing::error!("BGSAVE failed: {why}; check this node's disk");
            }
        });
    }
    begun
}

/// Performs a save that the caller has already marked as running.
async fn run(server: Arc<Server>) -> Result<(), String> {
    let began = Instant::now();
    let puts = server.coordinator.stats.puts.sum();
    let replica = server.coordinator.replica().clone();
    let saved = spawn_blocking(move || replica.store().sync()).await;
    let saved = match saved {
        Ok(saved) => saved.map_err(|error| format!("could not fsync the acknowledged writes: {error}")),
        Err(_) => Err("the node is stopping".to_owned()),
    };
    server.saves.end(saved.is_ok(), server.coordinator.now_ms() / 1000, began.elapsed().as_secs(), puts);
    saved
}
