//! Tells the whole cluster about slots that cannot be rebuilt, and carries the operator's acceptance back.
//!
//! Each node has one shared register, `loss/<node id>`:
//!
//! | Text | Written by | Meaning |
//! |---|---|---|
//! | `lost <id> <slots>` | the node | every node refuses requests for these slots |
//! | `accepted <id>` | `DYN.ACCEPTLOSS` | the node may serve them with whatever data is left |
//! | none | the node | nothing is waiting for an operator |
//!
//! # Contract
//! Every report has a new random id. An acceptance therefore covers only the slots of that report, from that
//! incarnation, and never a loss that is found later.

use crate::domain::causality::{NodeId, NodeTag};
use crate::domain::key::slot_set::SlotSet;
use crate::dynamo::gossip::registers::Registers;
use crate::membership::registers::SharedRegisters;
use crate::membership::{Membership, NotDone};
use crate::replica::Replica;
use crate::runtime::env::random_u64;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const PREFIX: &str = "loss/";

/// How long [`accept`] waits at most for the nodes to serve the slots again.
const ACCEPT_WAIT_MAX: Duration = Duration::from_secs(10);

/// How long [`accept`] watches for further reports, because nodes that lost data together report it one after the
/// other.
const STRAGGLER_WAIT: Duration = Duration::from_secs(1);

const POLL_EVERY: Duration = Duration::from_millis(50);

/// The id and the slots of a report that has not been accepted.
fn parse_pending(text: &str) -> Option<(&str, SlotSet)> {
    let (id, slots) = text.strip_prefix("lost ")?.split_once(' ')?;
    Some((id, SlotSet::parse(slots)?))
}

fn register_of(node: NodeId) -> String {
    format!("{PREFIX}{node}")
}

/// Keeps the replica's lost slots, for which requests are refused, equal to the slots of all pending reports.
pub fn follow(registers: &SharedRegisters, replica: Arc<Replica>) {
    registers.follow(Box::new(move |registers| {
        let mut lost = SlotSet::default();
        registers
            .with_prefix(PREFIX)
            .filter_map(|(_, text)| parse_pending(text))
            .for_each(|(_, slots)| lost.add(&slots));
        replica.set_lost_slots(lost);
    }));
}

pub(super) struct Report<'a> {
    registers: &'a SharedRegisters,
    replica: &'a Replica,
    name: String,
    tag: NodeTag,
    /// Slots that were found unrecoverable and are still incomplete. They stay reported while another home node is
    /// down.
    slots: SlotSet,
    published: Option<Published>,
}

struct Published {
    id: u64,
    slots: SlotSet,
    /// The value of [`Replica::losses_found`] when the report was published.
    losses: u64,
}

impl<'a> Report<'a> {
    /// Continues the report of an earlier incarnation, if there is one.
    pub fn new(registers: &'a SharedRegisters, replica: &'a Replica, node: NodeId) -> Report<'a> {
        let name = register_of(node);
        let slots = registers.get().get(&name).and_then(parse_pending).map(|(_, slots)| slots).unwrap_or_default();
        Report { registers, replica, name, tag: node.tag(), slots, published: None }
    }

    /// Adds `unrecoverable` to the report, drops what is no longer `incomplete`, and publishes the result. Returns the
    /// slots whose loss an operator has accepted.
    pub async fn update(&mut self, incomplete: &SlotSet, unrecoverable: &SlotSet) -> Result<SlotSet, String> {
        self.slots.add(unrecoverable);
        self.slots.retain(incomplete);
        if self.slots.is_empty() {
            self.published = None;
            return self.write(None).await.map(|()| SlotSet::default());
        }
        let (registers, losses) = (self.registers.get(), self.replica.losses_found());
        if let Some(published) = self.published.as_ref().filter(|published| published.losses == losses) {
            let text = registers.get(&self.name).unwrap_or_default();
            if text == format!("accepted {}", published.id) && published.slots.includes(&self.slots) {
                return Ok(self.slots.clone());
            }
            if text == format!("lost {} {}", published.id, self.slots) {
                return Ok(SlotSet::default());
            }
        }
        let id = random_u64();
        self.write(Some(format!("lost {id} {}", self.slots))).await?;
        self.published = Some(Published { id, slots: self.slots.clone(), losses });
        Ok(SlotSet::default())
    }

    async fn write(&self, text: Option<String>) -> Result<(), String> {
        let change = |registers: &mut Registers| {
            if registers.get(&self.name) != text.as_deref() {
                registers.set(&self.name, text, self.replica.clock.now_ms(), self.tag);
            }
        };
        match self.registers.change(change).await {
            // Nodes that missed this update receive it within seconds.
            Ok(()) | Err(NotDone::NotEverywhere(_)) => Ok(()),
            Err(NotDone::NothingChanged(why)) => Err(why),
        }
    }
}

/// Accepts every reported loss, and waits a few seconds at most until the nodes serve those slots again. Returns how
/// many nodes had reported a loss.
pub async fn accept(membership: &Membership, replica: &Replica, registers: &SharedRegisters) -> Result<usize, NotDone> {
    let (mut accepted, begun) = (BTreeSet::new(), Instant::now());
    let mut last_accepted = begun;
    loop {
        let view = membership.view();
        let mut nodes = Vec::new();
        let change =
            |registers: &mut Registers| nodes = accept_pending(registers, replica.clock.now_ms(), view.own().tag);
        match registers.change(change).await {
            Err(NotDone::NothingChanged(why)) if !accepted.is_empty() => return Err(NotDone::NotEverywhere(why)),
            changed => changed?,
        }
        if !nodes.is_empty() {
            tracing::warn!(?nodes, "an operator accepted the loss of data on these nodes");
            accepted.extend(nodes);
            last_accepted = Instant::now();
        }
        let reports = registers.get();
        let is_busy = view.nodes.iter().any(|node| node.is_reachable() && reports.get(&register_of(node.id)).is_some());
        let may_follow = view.nodes.len() > 1 && last_accepted.elapsed() < STRAGGLER_WAIT;
        if accepted.is_empty() || !(is_busy || may_follow) || begun.elapsed() >= ACCEPT_WAIT_MAX {
            return Ok(accepted.len());
        }
        sleep(POLL_EVERY).await;
    }
}

/// Marks every pending report as accepted, and returns the ids of the nodes that made them.
fn accept_pending(registers: &mut Registers, now_ms: u64, by: NodeTag) -> Vec<String> {
    let pending = |(node, text): (&str, &str)| Some((node.to_owned(), format!("accepted {}", parse_pending(text)?.0)));
    let pending: Vec<(String, String)> = registers.with_prefix(PREFIX).filter_map(pending).collect();
    let mut nodes = Vec::new();
    for (node, text) in pending {
        registers.set(&format!("{PREFIX}{node}"), Some(text), now_ms, by);
        nodes.push(node);
    }
    nodes
}
