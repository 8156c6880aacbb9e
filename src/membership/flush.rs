//! Cluster-wide FLUSHDB and FLUSHALL. The node collects how far each node has seen every node's writes, and then
//! has all nodes save that point as the *flush line*: every write up to it is deleted.
//!
//! # Contract
//! - OK means that every reachable node has saved the line, and that each was asked for its clock before the line was
//!   chosen. So every write that any of them acknowledged before the command arrived is deleted, and every write that
//!   any of them starts after the OK survives.
//! - For an unreachable node, the line is based on what the others have seen. Its writes that they have are deleted,
//!   and those that only it has survive. It learns of the line when it returns, like any other change of the cluster
//!   state.
//! - If a reachable node does not respond, the flush fails before anything has changed. If a node cannot save the
//!   line, the line stays in effect on all the others.
//!
//! Concurrent flushes need no ordering, because their lines are merged.

use super::call::ask;
use super::driver::Driver;
use super::peer_table::Peer;
use super::{Collected, Command, Done, Membership, NotDone, tell_driver};
use crate::domain::causality::{Hlc, NodeTag};
use crate::domain::key::DATABASES;
use crate::dynamo::message::control::{Control, Reached, Refusal};
use crate::membership::health::LATE_MAX;
use crate::peer::link::Link;
use crate::runtime::env::{boxed, spawn};
use std::sync::Weak;
use std::time::Duration;
use tokio::task::JoinSet;

/// How long a node may take to report its latest writes. The request is repeated until a silent node counts as down.
const REACH_TIMEOUT: Duration = Duration::from_millis(700);

impl Membership {
    /// Deletes everything written so far to the given databases (bit 0 is database 0). Returns once every reachable
    /// node has saved the flush.
    pub async fn flush(&self, databases: u16) -> Result<(), NotDone> {
        let unknown = "the node is stopping; the flush may or may not have taken effect";
        self.change_everywhere(|done| Command::Flush { databases, done }, unknown).await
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
    pub(super) fn begin_flush(&self, databases: u16, done: Done) {
        if self.state.is_none() {
            return drop(done.send(Err(NotDone::NothingChanged(Refusal::NoClusterYet.to_string()))));
        }
        let own = (self.me.id.tag(), (self.hooks.reached)(databases));
        spawn(collect(self.reachable(), databases, own, self.membership.clone(), done));
    }

    /// Builds the flush line from the collected timestamps, and saves it on this node.
    pub(super) async fn flush(&mut self, databases: u16, collected: Collected) -> Result<(), String> {
        let answers = collected?;
        let mut state = self.state.clone().ok_or(Refusal::NoClusterYet.to_string())?;
        let wanted = |database: u8| u32::from(databases) >> database.min(16) & 1 == 1;
        for (node, reached) in answers {
            let own = (0..DATABASES).map(|database| (database, node, reached.own));
            state.flush(own.chain(reached.seen).filter(|(database, ..)| wanted(*database)));
        }
        self.adopt(state).await.map_err(|refusal| refusal.to_string())
    }
}

/// Collects the responses of all reachable nodes and sends them to the driver.
async fn collect(
    members: Vec<Peer>,
    databases: u16,
    own: (NodeTag, Reached),
    membership: Weak<Membership>,
    done: Done,
) {
    let mut tasks = JoinSet::new();
    for member in members {
        tasks.spawn(boxed(ask_reach(member, databases)));
    }
    let answers = tasks.join_all().await;
    let collected: Collected = [Ok(own)].into_iter().chain(answers.into_iter().filter_map(Result::transpose)).collect();
    // If the node is stopping, the caller learns of that when `done` is dropped.
    tell_driver(&membership, Command::Collected { databases, collected, done }).await;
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
