//! Cluster-wide FLUSHDB and FLUSHALL. The node collects how far each node has seen every node's writes, and then
//! has all nodes save that point as the *flush line*: every write up to it is deleted.
//!
//! # Contract
//! - Every reachable node is asked for its clock. The line therefore covers every write that any of them has acknowledged,
//!   and none that they start later.
//! - For an unreachable node, the line is based on what the others have seen. Its writes that they have are deleted,
//!   and those that only it has survive. It learns of the line before it [is served](super::resets) again.
//! - If a reachable node does not respond, no line is drawn. If a node cannot save the line, the line stays in effect on
//!   all the others.
//!
//! Concurrent flushes need no ordering, because their lines are merged.

use super::call::ask;
use super::driver::Driver;
use super::peer_table::Peer;
use super::{Command, FlushLine, Membership, NotDone};
use crate::domain::causality::{Hlc, NodeTag};
use crate::domain::key::DATABASES;
use crate::dynamo::message::control::{Control, Reached, Refusal};
use crate::membership::health::LATE_MAX;
use crate::peer::link::Link;
use crate::runtime::env::{boxed, spawn};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::task::JoinSet;

/// How long a node may take to report its latest writes. The request is repeated until a silent node counts as down.
const REACH_TIMEOUT: Duration = Duration::from_millis(700);

impl Membership {
    /// Draws the line above everything written so far to the given databases (bit 0 is database 0). This changes nothing.
    pub async fn draw_flush_line(&self, databases: u16) -> Result<FlushLine, NotDone> {
        let drawn = self.ask_driver(|done| Command::DrawFlushLine { databases, done }).await;
        drawn.ok_or_else(NotDone::stopping)?.map_err(NotDone::NothingChanged)
    }

    /// Deletes the writes up to a line. Returns once every reachable node has saved it.
    pub async fn flush(&self, line: FlushLine) -> Result<(), NotDone> {
        let unknown = "the node is stopping; the flush may or may not have taken effect";
        self.change_everywhere(|done| Command::Flush { line, done }, unknown).await
    }

    /// The latest timestamp that the node behind a link has issued; `None` if it does not respond.
    pub async fn last_timestamp(&self, link: &Link) -> Option<Hlc> {
        match ask(link, Control::Reach(0), REACH_TIMEOUT).await {
            Ok(Control::Reached(reached)) => Some(reached.own),
            _ => None,
        }
    }
}

impl Driver {
    /// Asks every reachable node for its latest write timestamps.
    pub(super) fn draw_flush_line(&self, databases: u16, done: oneshot::Sender<Result<FlushLine, String>>) {
        if self.state.is_none() {
            return drop(done.send(Err(Refusal::NoClusterYet.to_string())));
        }
        let (members, own) = (self.reachable(), (self.me.id.tag(), (self.hooks.reached)(databases)));
        spawn(async move { drop(done.send(collect(members, databases, own).await)) });
    }

    /// Saves a flush line on this node.
    pub(super) async fn flush(&mut self, line: FlushLine) -> Result<(), String> {
        let mut state = self.state.clone().ok_or(Refusal::NoClusterYet.to_string())?;
        state.flush(line);
        self.adopt(state).await.map_err(|refusal| refusal.to_string())
    }
}

/// Builds the line from the responses of all reachable nodes.
async fn collect(members: Vec<Peer>, databases: u16, own: (NodeTag, Reached)) -> Result<FlushLine, String> {
    let mut tasks = JoinSet::new();
    for member in members {
        tasks.spawn(boxed(ask_reach(member, databases)));
    }
    let mut line = FlushLine::new();
    for response in tasks.join_all().await.into_iter().filter_map(Result::transpose).chain([Ok(own)]) {
        let (node, reached) = response?;
        line.extend((0..DATABASES).map(|database| (database, node, reached.own)).chain(reached.seen));
    }
    line.retain(|(database, ..)| *database < DATABASES && databases >> database & 1 == 1);
    Ok(line)
}

/// Asks a node for the latest write timestamps that it has seen. Returns `None` if it has become unreachable.
async fn ask_reach(member: Peer, databases: u16) -> Result<Option<(NodeTag, Reached)>, String> {
    let mut why = String::new();
    for _ in 0..LATE_MAX {
        match ask(&member.link, Control::Reach(databases), REACH_TIMEOUT).await {
            Ok(Control::Reached(reached)) => {
                member.health.answered();
                return Ok(Some((member.id.tag(), reached)));
            }
            Ok(Control::Refused(refusal)) => why = refusal.to_string(),
            Ok(_) => why = "unexpected response".to_owned(),
            Err(reason) => {
                member.health.late();
                why = reason;
            }
        }
        if !member.health.is_reachable() {
            return Ok(None);
        }
    }
    Err(format!("node {} did not report its latest writes ({why}); nothing changed", member.id))
}
