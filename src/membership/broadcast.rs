//! Broadcasts to many nodes, which the driver does not wait for: state pushes, confirmations and surveys.

use crate::domain::causality::NodeId;
use crate::dynamo::message::control::{Control, JoinRequest, Refusal, Summary};
use crate::membership::call::{LongRequest, ask};
use crate::membership::peer_table::Peer;
use crate::membership::resets::{ResetDigest, Resets};
use crate::membership::{Command, Done, Membership, NotDone, Responder, tell_driver};
use crate::peer::link::{CallError, Link};
use crate::runtime::env::boxed;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

/// How long a node may take to compare digests, or to save the state that it was sent.
const TIMEOUT: Duration = Duration::from_secs(2);

/// How long a member may take to say whether it holds data.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a node may take to acknowledge that this node is about to stop.
const LEAVE_TIMEOUT: Duration = Duration::from_millis(300);

/// The pause between attempts to use a link that is not up yet.
const LINK_PAUSE: Duration = Duration::from_millis(10);

/// Compares the local cluster state with another node's, and merges that node's state if they differ.
pub(super) async fn compare(member: Peer, (ours, resets): (Summary, ResetDigest), membership: Weak<Membership>) {
    let asked = Instant::now();
    let answer = ask(&member.link, Control::Digest(ours), TIMEOUT).await;
    if answer.is_ok() {
        // This also updates the latency of a node that gets no reads because it was slow.
        member.health.heard(asked.elapsed());
    }
    let command = match answer {
        Ok(Control::State(bytes)) => Command::Merge(Some(member.id), bytes),
        Ok(Control::Refused(refusal @ Refusal::OtherCluster { .. })) => Command::Foreign(refusal),
        Ok(Control::Same) => {
            if let Some(membership) = membership.upgrade() {
                membership.resets.note_aware(resets, &[member.id.tag()]);
                membership.compared.send_replace(true);
            }
            return;
        }
        // The node did not respond. The next comparison runs in a second.
        _ => return,
    };
    tell_driver(&membership, command).await;
}

/// Sends a locally saved cluster state to the given nodes, and reports whether all of them saved it.
pub(super) async fn broadcast(
    members: Vec<Peer>,
    state: LongRequest,
    (resets, digest): (Arc<Resets>, ResetDigest),
    done: Done,
) {
    let mut failed = Vec::new();
    for (id, pushed) in push(members, state).await {
        match pushed {
            Ok(()) => resets.note_aware(digest, &[id.tag()]),
            Err(why) => failed.push(format!("{id}: {why}")),
        }
    }
    let outcome = if failed.is_empty() {
        Ok(())
    } else {
        let failed = failed.join("; ");
        Err(NotDone::NotEverywhere(format!(
            "the change is saved on this node and will spread, but not all nodes have confirmed it yet: {failed}"
        )))
    };
    // The caller may have stopped waiting.
    drop(done.send(outcome));
}

/// Tells the given nodes that this node is about to stop. A node that misses the message detects the stop later.
pub(super) async fn announce_leaving(members: Vec<Peer>, message: Control, done: oneshot::Sender<()>) {
    let mut tasks = JoinSet::new();
    for Peer { link, .. } in members {
        let message = message.clone();
        tasks.spawn(boxed(async move { drop(ask(&link, message, LEAVE_TIMEOUT + 2 * link.round_trip()).await) }));
    }
    tasks.join_all().await;
    // The caller may have stopped waiting.
    let _ = done.send(());
}

/// Sends a cluster state to the given nodes, and returns whether each has accepted it. One that has not catches up when
/// digests are compared.
pub(super) async fn push(members: Vec<Peer>, state: LongRequest) -> Vec<(NodeId, Result<(), String>)> {
    let mut tasks = JoinSet::new();
    for Peer { id, link, .. } in members {
        let state = state.clone();
        tasks.spawn(boxed(async move {
            let pushed = state.ask(&link, TIMEOUT).await.and_then(|response| match response {
                Control::Taken(_) => Ok(()),
                Control::Refused(refusal) => Err(refusal.to_string()),
                _ => Err("unexpected response".to_owned()),
            });
            (id, pushed)
        }));
    }
    tasks.join_all().await
}

/// Asks whether a node holds data. Waits for the link, which may still be connecting while a cluster forms.
async fn ask_when_connected(link: &Link, question: Control) -> Option<bool> {
    loop {
        match link.ask(question.encode(), SURVEY_TIMEOUT).await {
            Err(CallError::NotSent) => sleep(LINK_PAUSE).await,
            answer => match Control::decode(&answer.ok()?) {
                Ok(Control::Holding(holds_data)) => return Some(holds_data),
                _ => return None,
            },
        }
    }
}

/// Asks all other members whether they hold data, and gives the outcome to the driver.
pub(super) async fn survey(members: Vec<Peer>, request: JoinRequest, answer: Responder, membership: Weak<Membership>) {
    let answers = hold_data(members).await;
    // If one node holds data, the unreachable nodes do not matter.
    let holds_data = match answers.contains(&Ok(true)) {
        true => Ok(true),
        false => answers.into_iter().collect::<Result<Vec<bool>, Refusal>>().map(|_| false),
    };
    // If the node is stopping, the joining node's call fails when the link closes.
    tell_driver(&membership, Command::Surveyed { request, holds_data, answer }).await;
}

/// Asks each node whether it holds data. An error names a node that did not respond.
pub(super) async fn hold_data(members: Vec<Peer>) -> Vec<Result<bool, Refusal>> {
    let mut tasks = JoinSet::new();
    for Peer { id, link, .. } in members {
        tasks.spawn(boxed(async move {
            let answer = timeout(SURVEY_TIMEOUT, ask_when_connected(&link, Control::Survey)).await;
            answer.ok().flatten().ok_or(Refusal::MemberDown(id))
        }));
    }
    tasks.join_all().await
}
