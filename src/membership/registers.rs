//! Shared registers: replicates [their values](crate::dynamo::gossip::registers) to every node and persists them.
//!
//! # Contract
//! - [`SharedRegisters::change`] completes when every reachable node has saved the change. An unreachable node
//!   learns of it when it returns.
//! - A local or received change is saved *before* it is published, acted on or acknowledged.
//! - Every second this node compares a hash of its registers with one other node. It also compares with each node
//!   as soon as that node comes up.
//! - Registers belong to a cluster. A node that joins another cluster discards its registers first, and sends them to
//!   no node.
//! - If the disk stalls, changes from other nodes are refused after two seconds instead of queueing up.
//! - This module runs independently of the membership driver.

use super::call::ask;
use super::{Membership, NotDone, Saving};
use crate::domain::causality::NodeId;
use crate::dynamo::gossip::registers::{Registers, RegistersError};
use crate::dynamo::message::control::{Control, Refusal};
use crate::membership::Responder;
use crate::peer::link::Link;
use crate::runtime::env::{boxed, spawn};
use arc_swap::ArcSwap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, timeout};

/// How often this node compares with another one.
const COMPARE_EVERY: Duration = Duration::from_secs(1);

/// How often a node that needs to know what the others know looks for one that can be asked.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How long a member may take to compare, or to save what it was sent.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Saves these bytes durably in place of the last ones.
pub type Save = Box<dyn Fn(Vec<u8>) -> Saving + Send + Sync>;

/// Is called with the registers whenever they have changed.
pub type Follower = Box<dyn Fn(&Registers) + Send + Sync>;

/// The registers as this node knows them. See the module.
pub struct SharedRegisters {
    membership: Arc<Membership>,
    /// The cluster that they belong to, and they.
    current: ArcSwap<(u64, Arc<Registers>)>,
    /// Held by whoever changes them.
    turn: Mutex<()>,
    save: Save,
    followers: parking_lot::Mutex<Vec<Follower>>,
}

impl SharedRegisters {
    /// Begins with what an earlier incarnation saved.
    pub fn new(
        membership: Arc<Membership>,
        saved: Option<&[u8]>,
        save: Save,
    ) -> Result<SharedRegisters, RegistersError> {
        let saved = saved.map(|saved| saved.split_first_chunk().ok_or(RegistersError::Damaged)).transpose()?;
        let current = match saved {
            Some((cluster_id, registers)) => (u64::from_le_bytes(*cluster_id), Arc::new(Registers::decode(registers)?)),
            None => Default::default(),
        };
        let (current, turn) = (ArcSwap::from_pointee(current), Mutex::default());
        Ok(SharedRegisters { membership, current, turn, save, followers: parking_lot::Mutex::default() })
    }

    /// All of them, as they are now.
    pub fn get(&self) -> Arc<Registers> {
        let current = self.current.load();
        if current.0 == self.membership.glance().cluster_id { current.1.clone() } else { Arc::default() }
    }

    /// Calls `follower` now, and after each change before anybody is told that it is done.
    pub fn follow(&self, follower: Follower) {
        let mut followers = self.followers.lock();
        follower(&self.get());
        followers.push(follower);
    }

    /// Changes registers, and has every member that can be reached save that.
    pub async fn change(&self, change: impl FnOnce(&mut Registers)) -> Result<(), NotDone> {
        let encoded = {
            let _turn = self.turn.lock().await;
            let before = self.get();
            let mut registers = Registers::clone(&before);
            change(&mut registers);
            if registers == *before {
                return Ok(());
            }
            registers.check().map_err(|error| NotDone::NothingChanged(error.to_string()))?;
            self.adopt(registers).await.map_err(|refusal| NotDone::NothingChanged(refusal.to_string()))?
        };
        let mut tasks = JoinSet::new();
        for (id, link) in self.others() {
            let request = Control::SetRegisters(encoded.clone());
            tasks.spawn(boxed(async move {
                match ask(&link, request, TIMEOUT).await {
                    Ok(Control::Same) => None,
                    Ok(Control::Refused(refusal)) => Some(format!("{id}: {refusal}")),
                    Ok(_) => Some(format!("{id}: unexpected response")),
                    Err(sentence) => Some(format!("{id}: {sentence}")),
                }
            }));
        }
        let failed: Vec<String> = tasks.join_all().await.into_iter().flatten().collect();
        if failed.is_empty() {
            return Ok(());
        }
        Err(NotDone::NotEverywhere(format!(
            "the change is in effect and saved on this node and will spread, but not all nodes have confirmed it \
             yet: {}",
            failed.join("; ")
        )))
    }

    /// Saves registers, then shows them. Gives them encoded. Whoever calls holds the turn.
    async fn adopt(&self, registers: Registers) -> Result<Vec<u8>, Refusal> {
        let (cluster_id, encoded) = (self.membership.glance().cluster_id, registers.encode());
        let saved = [&cluster_id.to_le_bytes()[..], &encoded].concat();
        (self.save)(saved).await.map_err(Refusal::NotSaved)?;
        let registers = Arc::new(registers);
        self.current.store(Arc::new((cluster_id, registers.clone())));
        self.followers.lock().iter().for_each(|follower| follower(&registers));
        Ok(encoded)
    }

    /// Forgets what belongs to another cluster.
    async fn settle_in(&self) {
        let _turn = self.turn.lock().await;
        if self.current.load().0 != self.membership.glance().cluster_id
            && let Err(refusal) = self.adopt(Registers::default()).await
        {
            tracing::error!(
                "could not remove the users and settings of this node's previous cluster: {refusal}; check this \
                 node's disk"
            );
        }
    }

    /// Takes over what another member knows better.
    async fn merge(&self, bytes: &[u8]) -> Result<(), Refusal> {
        let theirs = Registers::decode(bytes).map_err(|error| Refusal::Malformed(error.to_string()))?;
        // Who has sent them waits no longer, and sends them again.
        let _turn = timeout(TIMEOUT, self.turn.lock()).await.map_err(|_| Refusal::Busy)?;
        let mut registers = Registers::clone(&self.get());
        if registers.merge(&theirs) {
            registers.check().map_err(|error| Refusal::Malformed(error.to_string()))?;
            self.adopt(registers).await?;
        }
        Ok(())
    }

    /// Takes a message of another member about registers.
    pub fn handle(self: &Arc<Self>, from: NodeId, message: Control, answer: Responder) {
        let reply = match message {
            // Members that left, and whoever else knows the secret, have no say.
            _ if self.membership.glance().index_of(&from).is_none() => Control::Refused(Refusal::NoClusterYet),
            Control::Registers(theirs) => {
                let ours = self.get();
                if ours.digest() == theirs { Control::Same } else { Control::RegistersAre(ours.encode()) }
            }
            Control::SetRegisters(bytes) => {
                let registers = self.clone();
                spawn(async move {
                    let merged = registers.merge(&bytes).await;
                    answer(merged.map_or_else(Control::Refused, |()| Control::Same).encode());
                });
                return;
            }
            _ => Control::Refused(Refusal::Malformed("not a request about shared registers".to_owned())),
        };
        answer(reply.encode());
    }

    /// The links to the other nodes that are reachable.
    fn others(&self) -> Vec<(NodeId, Arc<Link>)> {
        let view = self.membership.glance();
        let known = view.nodes.iter().filter(|node| node.is_reachable());
        known.filter_map(|node| Some((node.id, node.link.clone()?))).collect()
    }

    /// Compares with one member, and takes over what it knows better. Returns whether that went well.
    async fn compare(&self, link: &Link) -> bool {
        match ask(link, Control::Registers(self.get().digest()), TIMEOUT).await {
            Ok(Control::Same) => true,
            Ok(Control::RegistersAre(bytes)) => match self.merge(&bytes).await {
                Ok(()) if self.get().encode() == bytes => true,
                // It lacks something that is known here.
                Ok(()) => {
                    matches!(ask(link, Control::SetRegisters(self.get().encode()), TIMEOUT).await, Ok(Control::Same))
                }
                Err(refusal) => {
                    tracing::error!(
                        "could not store the cluster's users and settings: {refusal}; check this node's disk"
                    );
                    false
                }
            },
            _ => false,
        }
    }

    /// Returns once this node knows what another member knew after its start. Returns at once if there is no other node.
    pub async fn caught_up(&self) {
        self.settle_in().await;
        loop {
            for (_, link) in self.others() {
                if self.compare(&link).await {
                    return;
                }
            }
            if self.membership.view().nodes.iter().all(|node| node.link.is_none()) {
                return;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Compares with one member after the other, for ever.
    pub async fn run(self: Arc<Self>) {
        let mut ticks = interval(COMPARE_EVERY);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut compared: Vec<NodeId> = Vec::new();
        for turn in 0usize.. {
            ticks.tick().await;
            self.settle_in().await;
            let others = self.others();
            // Who has come back is asked first.
            let next =
                others.iter().find(|(id, _)| !compared.contains(id)).or_else(|| others.get(turn % others.len().max(1)));
            let asked = match next {
                Some((id, link)) if self.compare(link).await => Some(*id),
                _ => None,
            };
            compared.retain(|id| others.iter().any(|(other, _)| other == id));
            compared.extend(asked.filter(|id| !compared.contains(id)));
        }
    }
}
