//! Runs the *resets* of whole databases: flushes and swaps.
//!
//! # Contract
//! - A reset [holds](super::holds) all commands back, so each command runs entirely before or after it.
//! - It is refused unless every quorum of every partition includes a node that takes part. Those nodes then refuse the
//!   commands of [any that is unaware](crate::membership::resets) of it. A best-effort database needs no particular nodes.
//! - A flush in a transaction only [records](flush_record) its line, and takes effect if the transaction commits.

use super::holds::Hold;
use super::transaction::flush_record;
use super::transaction::open::{Commit, Open};
use super::{CallerState, Coordinator};
use crate::domain::causality::NodeTag;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::{DATABASES, Partition};
use crate::dynamo::message::hold::Held;
use crate::dynamo::message::operation::{Failure, Outcome};
use crate::membership::view::View;
use crate::membership::{FlushLine, NotDone};
use crate::runtime::env::spawn;
use std::sync::Arc;

/// Why a reset has not been acknowledged.
#[derive(Debug)]
pub enum NotReset {
    /// Too few nodes are available, or commands kept running. Nothing was changed.
    Refused(Failure),
    /// The cluster state could not be changed on every node.
    Failed(NotDone),
}

impl From<Failure> for NotReset {
    fn from(failure: Failure) -> NotReset {
        NotReset::Refused(failure)
    }
}

impl From<NotDone> for NotReset {
    fn from(not_done: NotDone) -> NotReset {
        NotReset::Failed(not_done)
    }
}

impl Coordinator {
    /// Whether a reset is holding commands back.
    #[inline]
    pub fn is_resetting(&self) -> bool {
        self.participant.barriers.commands.is_closed()
    }

    /// Waits until no reset holds commands back. A command does this before it looks its database up.
    pub async fn await_resets(&self) {
        if self.is_resetting() {
            Box::pin(self.participant.barriers.commands.opened()).await;
        }
    }

    /// Whether the commands of a peer have to be refused, because it may be unaware of a reset.
    #[inline]
    pub(super) fn may_miss_reset(&self, peer: NodeTag) -> bool {
        // A peer that takes part in the hold starts no command before it has the reset.
        let is_current = self
            .participant
            .barriers
            .commands
            .includes(peer)
            .unwrap_or_else(|| !self.membership().resets.is_unaware(peer));
        !is_current && !is_broken(Mutation::UnawarePeersAreServed)
    }

    /// Holds all commands back for a reset of these stored databases (bit 0 is database 0).
    pub(super) async fn hold_for_reset(&self, databases: u16) -> Result<Arc<Hold>, Failure> {
        Hold::begin(&self.participant, Held::Commands, |view, nodes| {
            let mut databases = (0..DATABASES).filter(|database| databases >> database & 1 == 1);
            databases.try_for_each(|database| self.check_quorums(view, database, nodes))
        })
        .await
    }

    /// Fails unless these nodes are a majority of each partition's home nodes, and meet all its quorums.
    fn check_quorums(&self, view: &View, database: u8, nodes: &[NodeTag]) -> Result<(), Failure> {
        let policy = view.policy(database);
        if nodes.len() == view.nodes.len() || self.is_best_effort(view, database, policy) {
            return Ok(());
        }
        for partition in 0..view.ring.partitions().count() {
            let homes = view.read_homes_in(Partition(partition as u16), database);
            let present = homes.iter().filter(|home| nodes.contains(&view.node(**home).tag)).count();
            let needed = (homes.len() + 1)
                .saturating_sub(policy.r.min(policy.w).into())
                .max(homes.len() / 2 + 1)
                .min(homes.len());
            if present < needed {
                return Err(Failure::NoReplicas { reachable: present as u8, needed: needed as u8 });
            }
        }
        Ok(())
    }

    /// Deletes everything written so far to these stored databases. With `reclaims`, it also waits until this node has
    /// reclaimed the disk space, unless the caller is in a transaction.
    pub async fn flush(
        self: Arc<Self>,
        caller: Arc<CallerState>,
        databases: u16,
        reclaims: bool,
    ) -> Result<(), NotReset> {
        if let Some(open) = caller.transaction() {
            return self.record_flush(&caller, &open, databases).await.inspect_err(|_| open.fail(Failure::Aborted));
        }
        let hold = self.hold_for_reset(databases).await?;
        let line = self.draw_flush_line(databases).await?;
        if !hold.is_intact().await {
            return Err(Failure::Aborted.into());
        }
        let flushed = hold.judge(self.membership().flush(line).await);
        self.invalidate(databases).await;
        drop(hold);
        flushed?;
        if reclaims {
            self.replica.purged(databases).await;
            self.replica.reclaim().await;
        }
        Ok(())
    }

    async fn draw_flush_line(&self, databases: u16) -> Result<FlushLine, NotReset> {
        // A transaction that was acknowledged before it was applied must not end up above the line.
        if !self.participant.await_proposals_in_cluster().await {
            return Err(Failure::Busy.into());
        }
        Ok(self.membership().draw_flush_line(databases).await?)
    }

    async fn record_flush(self: &Arc<Self>, caller: &CallerState, open: &Open, databases: u16) -> Result<(), NotReset> {
        let line = self.draw_flush_line(databases).await?;
        open.note_flush(databases);
        for outcome in self.run(flush_record::operations(databases, &line), caller).await {
            if let Outcome::Failed(failure) = outcome {
                open.fail(failure.clone());
                return Err(failure.into());
            }
        }
        Ok(())
    }

    /// Completes the flushes of a transaction once it has committed, and releases its hold. This does not depend on anyone
    /// polling the result.
    pub(super) fn end_reset_after(self: &Arc<Self>, commit: Commit, hold: Arc<Hold>, flushed: u16) -> Commit {
        let own = self.clone();
        let ending = spawn(async move {
            let mut committed = commit.await;
            if flushed != 0 {
                // In a cluster, the group has published them before it unlocked its keys.
                if committed.is_ok() && !(own.participant.publish_stored_flushes().await && hold.is_reset_known()) {
                    committed = Err(Failure::InDoubt);
                }
                own.invalidate(flushed).await;
            }
            hold.release();
            committed
        });
        Box::pin(async { ending.await.unwrap_or(Err(Failure::InDoubt)) })
    }

    /// Swaps two database indexes below 16.
    pub async fn swap_databases(
        self: Arc<Self>,
        caller: Arc<CallerState>,
        first: u8,
        second: u8,
    ) -> Result<(), NotReset> {
        let databases = 1 << self.databases().stored(first) | 1 << self.databases().stored(second);
        let hold = match caller.transaction() {
            Some(open) => open.hold.get().cloned(),
            None => Some(self.hold_for_reset(databases).await?),
        };
        let mut swapped = self.membership().swap_databases(first, second).await;
        if let Some(hold) = &hold {
            swapped = hold.judge(swapped);
        }
        self.invalidate(databases).await;
        Ok(swapped?)
    }

    /// Ends the read leases of these databases, and tells the clients that cache or await keys that all may have changed.
    async fn invalidate(&self, databases: u16) {
        if self.participant.read_leases.databases(&self.view()) & databases != 0 {
            self.participant.read_leases.revoke(None).await;
        }
        self.interests.report(None, 0);
    }
}
