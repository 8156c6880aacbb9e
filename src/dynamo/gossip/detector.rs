//! The SWIM failure detector (Dynamo paper §4.8.3), with direct and indirect probes, suspicion and refutation. It wraps
//! the foca crate as a state machine.
//!
//! # Contract
//! Each call returns [`Effect`]s, which the driver performs in order. Packets may be lost, duplicated or delayed. The
//! driver passes each timer's token to [`Detector::handle_timer`] once, at about the time that it is due; a late timer
//! is harmless. With [`Settings::default`], a silent node is marked as down after 1 to 3 seconds.
//!
//! # Invariants
//! - For each node, [`Effect::Up`] and [`Effect::Down`] alternate, starting with `Up`. Neither is emitted for the local
//!   node.
//! - For each node, [`Effect::Suspected`] and [`Effect::Cleared`] alternate, starting with `Suspected`. A suspected
//!   node still counts as up, and the suspicion ends when the node is marked as down.
//! - A node's identity includes a number that only grows: its start number, followed by the number of times that it has
//!   refuted its own death in that incarnation. A node that was wrongly marked as down therefore rejoins by itself, and
//!   a restarted node rejoins immediately.
//! - [`Detector::tick`], called once a second, announces this node to the nodes that are down. Nothing else is needed
//!   to recover from a network partition.
//!
//! # Invalid input
//! Packets that cannot be decoded, or that exceed [`PACKET_BYTES_MAX`], are counted and ignored.

use crate::domain::causality::NodeId;
use foca::{
    AccumulatingRuntime, Config, Foca, Identity, Member, OwnedNotification, PeriodicParams, PostcardCodec, State, Timer,
};
use rand::SeedableRng;
use rand::rngs::StdRng;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::num::{NonZeroU8, NonZeroUsize};
use std::time::Duration;

/// The largest packet made or read, in bytes.
pub const PACKET_BYTES_MAX: usize = 8192;

/// The maximum number of down nodes to which one [`Detector::tick`] announces this node.
const ANNOUNCES_PER_TICK: usize = 8;

/// The timing of the failure detector.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Settings {
    /// The interval between two probes. Each probe goes to one node.
    pub probe_period: Duration,
    /// A node that has not answered a probe after this long is probed indirectly. It is less than half the period.
    pub probe_rtt: Duration,
    /// A suspected node is marked as down unless it refutes the suspicion within this time.
    pub suspicion: Duration,
}

impl Settings {
    /// Creates settings, deriving the probe timeout from the probe period.
    pub fn paced(probe_period: Duration, suspicion: Duration) -> Settings {
        Settings { probe_period, probe_rtt: probe_period * 3 / 8, suspicion }
    }

    /// The longest time until this node marks a silent node as down, if no packet is lost. Each round of probes is
    /// shuffled, so two probes of one node are at most two rounds apart. The probe's own period and the suspicion time
    /// follow. Usually another node detects the failure sooner and reports it.
    pub fn detection_max(&self, members: usize) -> Duration {
        let others = u32::try_from(members.saturating_sub(1)).unwrap_or(u32::MAX);
        self.probe_period.saturating_mul(others.saturating_mul(2)).saturating_add(self.suspicion)
    }

    /// Lengthens a timer on long links, so that a direct probe always has time for its round trip.
    pub fn stretched(&self, timer: Duration, round_trip: Duration) -> Duration {
        timer.mul_f64((1.25 * round_trip.div_duration_f64(self.probe_rtt)).max(1.0))
    }
}

impl Default for Settings {
    fn default() -> Settings {
        Settings::paced(Duration::from_millis(400), Duration::from_millis(1200))
    }
}

/// What the driver has to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Send this packet to that node, if possible; losing it is allowed.
    SendTo(NodeId, Vec<u8>),
    /// Hand this token to [`Detector::handle_timer`] after this long.
    Timer(Duration, u64),
    Up(NodeId),
    Down(NodeId),
    /// The node has missed a probe, and has not refuted the suspicion yet.
    Suspected(NodeId),
    /// The suspicion has ended, because it was refuted or the node is down.
    Cleared(NodeId),
}

/// A node in one of its incarnations.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Incarnation {
    id: NodeId,
    bump: u64,
}

impl Incarnation {
    /// The start number in the high half leaves room for four billion refutations.
    fn new(id: NodeId, start_number: u64) -> Incarnation {
        Incarnation { id, bump: start_number << 32 }
    }
}

impl Identity for Incarnation {
    type Addr = NodeId;

    fn renew(&self) -> Option<Incarnation> {
        Some(Incarnation { bump: self.bump.saturating_add(1), ..*self })
    }

    fn addr(&self) -> NodeId {
        self.id
    }

    fn win_addr_conflict(&self, adversary: &Incarnation) -> bool {
        self.bump > adversary.bump
    }
}

/// The failure detector of one node. See the module.
pub struct Detector {
    me: NodeId,
    foca: Foca<Incarnation, PostcardCodec, StdRng, foca::NoCustomBroadcast>,
    runtime: AccumulatingRuntime<Incarnation>,
    timers: BTreeMap<u64, Timer<Incarnation>>,
    next_token: u64,
    members: BTreeSet<NodeId>,
    up: BTreeSet<NodeId>,
    suspected: BTreeSet<NodeId>,
    next_announce: usize,
    refused: u64,
}

impl Detector {
    /// The detector of node `me` in its incarnation number `start_number`; all its randomness comes from `seed`.
    pub fn new(me: NodeId, start_number: u64, seed: u64, settings: Settings) -> Detector {
        let rng = StdRng::seed_from_u64(seed);
        Detector {
            me,
            foca: Foca::new(Incarnation::new(me, start_number), config(settings), rng, PostcardCodec),
            runtime: AccumulatingRuntime::new(),
            timers: BTreeMap::new(),
            next_token: 0,
            members: BTreeSet::new(),
            up: BTreeSet::new(),
            suspected: BTreeSet::new(),
            next_announce: 0,
            refused: 0,
        }
    }

    /// Sets the cluster's nodes, which may include this one. It announces this node to the new ones immediately.
    pub fn set_members(&mut self, members: impl IntoIterator<Item = NodeId>) -> Vec<Effect> {
        let members: BTreeSet<NodeId> = members.into_iter().filter(|id| *id != self.me).collect();
        let new: Vec<NodeId> = members.difference(&self.members).copied().collect();
        self.members = members;
        for id in new {
            self.announce(id);
        }
        self.effects()
    }

    /// Announces this node to a node whose link has just come up.
    pub fn announce_to(&mut self, id: NodeId) -> Vec<Effect> {
        if self.members.contains(&id) {
            self.announce(id);
        }
        self.effects()
    }

    pub fn handle_data(&mut self, packet: &[u8]) -> Vec<Effect> {
        let identity = *self.foca.identity();
        let mut result = self.foca.handle_data(packet, &mut self.runtime);
        if *self.foca.identity() != identity {
            result = result.and(self.repeat_suspicions());
        }
        self.note(result)
    }

    /// Gossips this node's suspicions again after it has rejoined. Otherwise the suspicions would never end: rejoining
    /// cancels their timers, and the suspected nodes ignored this node's messages while it was marked as down.
    fn repeat_suspicions(&mut self) -> Result<(), foca::Error> {
        let suspects = self.foca.iter_members().filter(|member| member.state() == State::Suspect);
        // Foca gossips an update only if it supersedes the known state.
        let repeated: Vec<_> = suspects
            .map(|member| Member::new(*member.id(), member.incarnation().saturating_add(1), State::Suspect))
            .collect();
        self.foca.apply_many(repeated.into_iter(), true, &mut self.runtime)
    }

    /// A timer is due. Unknown tokens do nothing.
    pub fn handle_timer(&mut self, token: u64) -> Vec<Effect> {
        match self.timers.remove(&token) {
            Some(timer) => {
                let result = self.foca.handle_timer(timer, &mut self.runtime);
                self.note(result)
            }
            None => Vec::new(),
        }
    }

    /// Announces this node to some of the nodes that are down, in rotation. Call this once a second.
    pub fn tick(&mut self) -> Vec<Effect> {
        let away: Vec<NodeId> = self.members.difference(&self.up).copied().collect();
        for step in 0..away.len().min(ANNOUNCES_PER_TICK) {
            self.announce(away[(self.next_announce + step) % away.len()]);
        }
        self.next_announce = self.next_announce.wrapping_add(ANNOUNCES_PER_TICK);
        self.effects()
    }

    /// Announces that this node is leaving, so that the others need not detect it. Only [`Detector::refused`] may be
    /// called afterwards.
    pub fn leave(&mut self) -> Vec<Effect> {
        let result = self.foca.leave_cluster(&mut self.runtime);
        self.note(result)
    }

    /// The number of invalid packets and timers.
    pub fn refused(&self) -> u64 {
        self.refused
    }

    fn announce(&mut self, id: NodeId) {
        // An announcement may name any incarnation of its receiver, so the lowest will do.
        let contacted = Incarnation { id, bump: 0 };
        if self.foca.announce(contacted, &mut self.runtime).is_err() {
            self.refused += 1;
        }
    }

    fn note(&mut self, result: Result<(), foca::Error>) -> Vec<Effect> {
        self.refused += u64::from(result.is_err());
        self.effects()
    }

    fn effects(&mut self) -> Vec<Effect> {
        let mut effects = Vec::new();
        while let Some((to, packet)) = self.runtime.to_send() {
            effects.push(Effect::SendTo(to.id, packet.to_vec()));
        }
        while let Some((after, timer)) = self.runtime.to_schedule() {
            self.timers.insert(self.next_token, timer);
            effects.push(Effect::Timer(after, self.next_token));
            self.next_token += 1;
        }
        let mut moved = false;
        while let Some(notification) = self.runtime.to_notify() {
            moved |= matches!(
                notification,
                OwnedNotification::MemberUp(_) | OwnedNotification::MemberDown(_) | OwnedNotification::Rename(..)
            );
        }
        if moved {
            let up: BTreeSet<NodeId> = self.foca.iter_members().map(|member| member.id().id).collect();
            effects.extend(self.up.difference(&up).map(|id| Effect::Down(*id)));
            effects.extend(up.difference(&self.up).map(|id| Effect::Up(*id)));
            self.up = up;
        }
        self.suspicions(&mut effects);
        effects
    }

    /// Foca does not report suspicions, so the few current suspects are compared with the previous ones.
    fn suspicions(&mut self, effects: &mut Vec<Effect>) {
        let suspects = self.foca.iter_members().filter(|member| member.state() == State::Suspect);
        let suspected: BTreeSet<NodeId> = suspects.map(|member| member.id().id).collect();
        if suspected != self.suspected {
            effects.extend(self.suspected.difference(&suspected).map(|id| Effect::Cleared(*id)));
            effects.extend(suspected.difference(&self.suspected).map(|id| Effect::Suspected(*id)));
            self.suspected = suspected;
        }
    }
}

fn config(settings: Settings) -> Config {
    let gossip = PeriodicParams { frequency: Duration::from_millis(200), num_members: some(3) };
    Config {
        probe_period: settings.probe_period,
        probe_rtt: settings.probe_rtt,
        num_indirect_probes: some(3),
        max_transmissions: NonZeroU8::MIN.saturating_add(9),
        suspect_to_down_after: settings.suspicion,
        // A restarted node reuses its address with a higher start number, so down entries do not accumulate.
        remove_down_after: None,
        max_packet_size: some(PACKET_BYTES_MAX),
        notify_down_members: true,
        // `tick` sends the announcements instead, because foca stops sending them while all other nodes are down.
        periodic_announce: None,
        periodic_announce_to_down_members: None,
        periodic_gossip: Some(gossip),
    }
}

fn some(number: usize) -> NonZeroUsize {
    NonZeroUsize::MIN.saturating_add(number - 1)
}

#[cfg(test)]
mod tests;
