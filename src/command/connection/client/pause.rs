//! `CLIENT PAUSE` and `CLIENT UNPAUSE`, which apply to the clients of every node.
//!
//! # Contract
//! - A pause blocks each client at its next command. Commands that are already running continue.
//! - `OK` means that every node has confirmed the command. An unreachable node may still serve its own clients, so it causes
//!   an error, unless it was declared dead.
//! - After that error, the command is still in force on the other nodes. An operator who pauses writes during an incident
//!   gains more from a partial pause than from none.

use crate::command::arguments::{is, timeout_ms, wrong_subcommand};
use crate::command::step::Step;
use crate::command::{CommandContext, done, failure};
use crate::coordinator::Coordinator;
use crate::coordinator::previous_release;
use crate::dynamo::message::status::StatusRequest;
use crate::membership::NotDone;
use crate::membership::view::Node;
use crate::resp::reply::Reply;
use crate::session::pause::{Held, Pause};
use bytes::Bytes;
use std::time::Duration;
use tokio::time::Instant;

/// The response with which a node confirms a request.
const CONFIRMED: [u8; 1] = [1];

/// `CLIENT PAUSE milliseconds [WRITE|ALL]`
pub fn pause(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    let (time, held) = read_pause(&arguments[2..])?;
    context.server.pause.begin(held, Instant::now(), time);
    let request = StatusRequest::Pause { holds_reads: held == Held::All, ms: time.as_millis() as u64 };
    Ok(send_to_others(context, request, "pause", "paused"))
}

fn read_pause(arguments: &[Bytes]) -> Result<(Duration, Held), Reply> {
    let held = match arguments {
        [_] => Held::All,
        [_, mode] if is(mode, "ALL") => Held::All,
        [_, mode] if is(mode, "WRITE") => Held::Writes,
        [_, _] => return Err(Reply::error("ERR CLIENT PAUSE mode must be WRITE or ALL")),
        _ => return Err(wrong_subcommand("CLIENT", b"PAUSE")),
    };
    Ok((timeout_ms(&arguments[0])?, held))
}

/// `CLIENT UNPAUSE`
pub fn unpause(context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    context.server.pause.end();
    send_to_others(context, StatusRequest::Unpause, "end of the pause", "unpaused")
}

/// Handles [`StatusRequest::Pause`].
pub fn serve_pause(pause: &Pause, holds_reads: bool, ms: u64) -> Vec<u8> {
    pause.begin(if holds_reads { Held::All } else { Held::Writes }, Instant::now(), Duration::from_millis(ms));
    CONFIRMED.into()
}

/// Handles [`StatusRequest::Unpause`].
pub fn serve_unpause(pause: &Pause) -> Vec<u8> {
    pause.end();
    CONFIRMED.into()
}

fn send_to_others(
    context: &CommandContext,
    request: StatusRequest,
    noun: &'static str,
    participle: &'static str,
) -> Step {
    let coordinator = context.server.coordinator.clone();
    if coordinator.view().nodes.len() == 1 {
        return done(Reply::Ok);
    }
    Step::Wait(Box::pin(async move {
        let missing = unconfirmed(&coordinator, request).await;
        if missing.is_empty() {
            return Reply::Ok;
        }
        let why = format!(
            "{}; all other nodes are {participle}; unless such a node is stopped, send the command to it too",
            missing.join("; ")
        );
        failure::of_all_nodes(Err(NotDone::NotEverywhere(why)), noun, participle)
    }))
}

/// Sends a request to the other nodes, and describes each one that has not confirmed it.
async fn unconfirmed(coordinator: &Coordinator, request: StatusRequest) -> Vec<String> {
    let view = coordinator.view();
    let others = view.nodes.iter().filter(|node| node.link.is_some() && !node.is_dead);
    let (asked, unable): (Vec<&Node>, Vec<&Node>) =
        others.partition(|node| node.link.as_deref().is_some_and(previous_release::is_upgraded));
    let responses = coordinator.inquiries.ask_status(&asked, request).await;
    let failed = asked.into_iter().zip(responses).filter_map(|(node, response)| Some((node, response.err()?)));
    let why_unable = |node: &Node| if node.is_reachable() { "it runs an older release" } else { "it is unreachable" };
    failed
        .chain(unable.into_iter().map(|node| (node, why_unable(node).to_owned())))
        .map(|(node, why)| format!("the node at {}:{} has not confirmed it ({why})", node.host, node.port))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::arguments::target::test_support::{arguments, error_line};

    #[test]
    fn pause_arguments_are_parsed_as_in_redis() {
        assert_eq!(read_pause(&arguments("5")), Ok((Duration::from_millis(5), Held::All)));
        assert_eq!(read_pause(&arguments("5 write")), Ok((Duration::from_millis(5), Held::Writes)));
        assert_eq!(read_pause(&arguments("9223372036854775807 ALL")).map(|read| read.1), Ok(Held::All));
        let refused = |text: &str| error_line(read_pause(&arguments(text)).unwrap_err());
        assert_eq!(refused("x"), "ERR timeout is not an integer or out of range");
        assert_eq!(refused("-1"), "ERR timeout is negative");
        assert_eq!(refused("x foo"), "ERR CLIENT PAUSE mode must be WRITE or ALL");
        assert!(refused("1 write x").starts_with("ERR unknown subcommand or wrong number of arguments for 'PAUSE'."));
    }
}
