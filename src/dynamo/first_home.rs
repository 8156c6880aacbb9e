//! Pairwise leases that give each key one *first home*: the node that runs all plain Redis writes to the key.
//!
//! The first home is the first available one of the key's home nodes, in an order that the ring determines. Two nodes
//! that know each other's [`Status`] therefore agree on which of them comes first for every key, and they only have to
//! keep that knowledge current.
//!
//! Before a node runs such a write, it needs a lease from every other home node of the key. A node grants a lease once
//! it has recorded the sender's status and has finished the writes that it started under an older one.
//!
//! # Contract
//! - Two nodes never run writes of one key at the same time, as long as they answer each other's probes in time.
//! - A node that is unreachable, or silent for the timeout, is skipped. Two nodes may then try to write a key, and a
//!   majority [decides](super::draft) which of them succeeds.
//! - A lease outlasts the steps of a ring change, which nodes save at different times. Two nodes need the same ring
//!   only for a write that names *rivals*, and while a new cluster changes its ring without votes.
//! - Leases are requested on demand, and renewed only while they are likely to be used again. An idle cluster
//!   sends no probes.
//! - The probes also find slow nodes (`slow_peers`), which then report themselves as unavailable (`step_back`). Only the
//!   nodes of one region are compared, because distance is no fault.
//! - If a majority of the home nodes is in its own region, a first home waits for the others only when it takes up the
//!   role, or resumes it after a pause. A slow link between the regions then delays no write. The same applies to a
//!   peer behind a narrow link.
//! - A node that cannot call its peers reports itself as unavailable (`one_way`).
//! - Each node measures only durations on its own clock. The timeout grows with a link's round trip, and a probe
//!   carries the duration of its lease, so a node never skips a responding peer that still relies on one.

mod executor;
mod one_way;
mod renewal;
mod slow_peers;
mod step_back;

use crate::domain::causality::NodeTag;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::dynamo::message::probe::{Feedback, Probe, ProbeReply, Role, Status};
use one_way::OneWayPeers;
use renewal::Renewal;
use slow_peers::SlowPeers;
use std::collections::BTreeMap;
use std::time::Duration;
use step_back::{Poll, StepBack};

/// How often a driver reports the time that a probe has waited, and how soon a refused probe is repeated.
pub const TICK: Duration = Duration::from_millis(5);

/// A node that has not answered for this long is named in probes to other nodes.
const SUSPECT_AFTER: Duration = Duration::from_millis(15);

/// Detecting slow nodes needs frequent probes, even if the leases are long.
const RENEWAL_INTERVAL_MAX: Duration = Duration::from_millis(50);

/// For this long after a request, probes report that the leases are in use. That makes their receivers send probes too.
const IN_USE_FOR: Duration = Duration::from_secs(1);

/// A node that renews any lease also probes this many peers, so that it has response times to compare.
const REFERENCE_PEERS: usize = 4;

/// With more peers than this, only requests renew the leases of those within [`NEARBY`]. Each lease is then used so rarely
/// that a round trip before its use costs less than twenty probes a second.
const RENEWED_PEERS_MAX: usize = 8;
const NEARBY: Duration = Duration::from_millis(5);

/// A home node of a key, as the membership sees it.
#[derive(Clone, Copy, Debug)]
pub struct Home {
    pub tag: NodeTag,
    /// Whether requests can be sent to it.
    pub is_reachable: bool,
    /// Whether its link has never been up, so that it may be running although it is not reachable yet.
    pub is_connecting: bool,
    /// Whether it has announced that it is about to stop.
    pub is_leaving: bool,
    /// Whether it is in another region.
    pub is_distant: bool,
    /// Whether its probes wait behind a backlog on its link.
    pub is_lagging: bool,
}

impl Home {
    fn is_near(&self) -> bool {
        !self.is_distant && !self.is_lagging
    }
}

/// Where a write runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Choice {
    /// At this node, which may be the caller.
    At(NodeTag),
    /// Anywhere, because no home node responds.
    Anywhere,
    /// Not known until a probe is answered or times out.
    Wait,
}

/// How recently a peer has responded, from worst to best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Contact {
    /// The peer is unreachable or silent.
    Skipped,
    /// Half of its lease or more has passed without a response.
    Overdue,
    /// The peer responds.
    Current,
}

/// Identifies the lease state under which a write started. It increases whenever another node may have become the first
/// home of some of this node's keys.
pub type Generation = u64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LeaseState {
    Skipped,
    Unknown,
    /// The peer is available and its lease still holds, but it may have stopped, so nothing is forwarded to it.
    Overdue,
    Known {
        is_available: bool,
        is_granted: bool,
    },
}

#[derive(Clone, Copy, Debug)]
struct Lease {
    requested_at: Duration,
    /// When the lease expires. This is at most one timeout after the probe was sent, because the peer may skip this
    /// node from then on.
    until: Duration,
    /// When the peer becomes [overdue](LeaseState::Overdue).
    overdue_at: Duration,
    is_granted: bool,
}

#[derive(Debug, Default)]
struct Peer {
    status: Option<Status>,
    /// Cleared when either node's availability or incarnation changes.
    lease: Option<Lease>,
    /// Whether the latest lease also holds for moving keys. A change of only the peer's availability keeps it set.
    shares_ring: bool,
    is_ring_voted: bool,
    renewal: Renewal,
    feedback: Feedback,
    /// When the outstanding probe was sent, this node's serial at that time, and the duration of the requested lease.
    /// At most one probe is outstanding for each peer.
    probe: Option<(Duration, u64, Duration)>,
    round_trip: Duration,
    /// The duration of the last lease that the peer asked for.
    promised: Duration,
    /// Whether this node has run writes in the peer's place since the peer last granted it a lease.
    is_taken_over: bool,
    /// When the last probe ended.
    probed_at: Option<Duration>,
    /// How long the outstanding probe has waited since this node last granted the peer a lease.
    waited: Duration,
    /// How long that probe has waited in total.
    unanswered_for: Duration,
    is_silent: bool,
    /// Set when a write ran out of time while it waited for this peer's lease. Later writes skip the peer instead of
    /// waiting too, until it grants or requests a lease. Also set while the peer can call this node but cannot be called.
    is_overruled: bool,
    /// Set when this node writes without the peer's lease, and cleared when it accepts the peer's next probe.
    was_skipped: bool,
    /// The peer gets no lease while writes of an earlier generation are running.
    needs_generation: Generation,
    /// Its lease does not cover moving keys while writes from before this generation are running.
    ring_generation: Generation,
    /// A peer that is [connecting](Home::is_connecting) is not skipped before this time.
    connects_by: Duration,
    is_distant: bool,
    /// Until this time, a local majority needs no lease from this peer if it is distant or lagging. Every renewal
    /// extends it, so it runs out only if this node is paused or idle.
    waived_until: Duration,
}

/// One node's leases. All times are measured from an arbitrary origin.
#[derive(Debug, Default)]
pub struct Leases {
    me: NodeTag,
    status: Status,
    /// The serial of the status in which this node's availability last changed.
    availability_serial: u64,
    is_ring_voted: bool,
    timeout: Duration,
    peers: BTreeMap<NodeTag, Peer>,
    generation: Generation,
    /// The number of running batches of each generation; never zero.
    running: BTreeMap<Generation, usize>,
    to_probe: Vec<(NodeTag, Duration)>,
    taken_over: Vec<NodeTag>,
    in_use_until: Duration,
    /// When the last renewal of any peer's lease ends.
    renew_until: Duration,
    slow_peers: SlowPeers,
    step_back: StepBack,
    one_way: OneWayPeers,
}

impl Leases {
    /// A node that holds no leases.
    pub fn new(me: NodeTag, incarnation: u64, timeout: Duration) -> Leases {
        Leases { me, status: Status { incarnation, ..Status::default() }, timeout, ..Leases::default() }
    }

    /// Sets how long a node may be silent before it is skipped.
    pub fn set_timeout(&mut self, timeout: Duration) {
        self.timeout = timeout;
    }

    /// Sets the measured round trip to a peer.
    pub fn set_round_trip(&mut self, tag: NodeTag, round_trip: Duration, now: Duration) {
        self.peer(tag, now).round_trip = round_trip;
    }

    /// Sets whether a vote has decided this node's ring. The rules of a ring change then limit how rings can differ.
    pub fn set_ring_voted(&mut self, is_voted: bool) {
        self.is_ring_voted = is_voted;
    }

    /// Forgets the nodes that are no longer members.
    pub fn retain(&mut self, is_member: impl Fn(NodeTag) -> bool) {
        self.peers.retain(|tag, _| is_member(*tag));
        self.slow_peers.retain(is_member);
    }

    /// Updates this node's status. Call it before [`Leases::choose`] and [`Leases::probed`].
    pub fn observe(&mut self, ring: u64, is_able: bool) {
        let is_available = is_able && !self.has_stepped_back() && !self.cannot_call();
        if (self.status.ring, self.status.is_available) == (ring, is_available) {
            return;
        }
        let keeps_leases = self.status.is_available == is_available;
        self.status = Status { serial: self.status.serial + 1, ring, is_available, ..self.status };
        self.generation += 1;
        for peer in self.peers.values_mut() {
            (peer.shares_ring, peer.ring_generation) = (false, self.generation);
        }
        if keeps_leases {
            return;
        }
        self.availability_serial = self.status.serial;
        for peer in self.peers.values_mut() {
            (peer.lease, peer.needs_generation, peer.waived_until) = (None, self.generation, Duration::ZERO);
        }
    }

    /// Chooses the first home among `homes`, which are in preference order. If the key is switching rings and only the
    /// leases order the write, `rivals` are its home nodes in the other ring.
    /// A caller that `cannot_wait` any longer never gets [`Choice::Wait`].
    pub fn choose(&mut self, homes: &[Home], rivals: Option<&[Home]>, now: Duration, cannot_wait: bool) -> Choice {
        let (is_moving, other_homes) = (rivals.is_some(), rivals.unwrap_or_default());
        let (mut first, mut standby, mut lacks_lease) = (None, None, false);
        let has_local_majority = || 2 * homes.iter().filter(|home| home.is_near()).count() > homes.len();
        for home in homes {
            match self.lease_state_for(home, is_moving, now) {
                LeaseState::Skipped => {}
                state
                    if !home.is_near()
                        && first == Some(Choice::At(self.me))
                        && now < self.peer(home.tag, now).waived_until
                        && (self.peer(home.tag, now).shares_ring || (self.is_ring_voted && !is_moving))
                        && has_local_majority() =>
                {
                    self.peer(home.tag, now).was_skipped |= state.lacks_lease();
                }
                LeaseState::Known { is_available, is_granted } => {
                    let place = if is_available { &mut first } else { &mut standby };
                    place.get_or_insert(Choice::At(home.tag));
                    lacks_lease |= !is_granted;
                }
                state @ (LeaseState::Unknown | LeaseState::Overdue) => {
                    first.get_or_insert(Choice::Wait);
                    lacks_lease |= state.lacks_lease();
                }
            }
        }
        let mut choice = first.or(standby).unwrap_or(Choice::Anywhere);
        if choice == Choice::At(self.me) {
            for home in other_homes {
                lacks_lease |= self.lease_state_for(home, is_moving, now).lacks_lease();
            }
            choice = if lacks_lease { Choice::Wait } else { choice };
        }
        let (me, waived_until) = (self.me, now + self.timeout);
        for home in homes.iter().chain(other_homes).filter(|home| home.tag != me) {
            match choice {
                Choice::Wait if cannot_wait && self.lease_state_for(home, is_moving, now).may_block() => {
                    let peer = self.peer(home.tag, now);
                    (peer.is_overruled, peer.connects_by) = (true, now);
                }
                Choice::Wait if home.is_reachable && self.suspects().next().is_some() => {
                    self.probe_after(home.tag, SUSPECT_AFTER, now);
                }
                Choice::At(node) if node == me => {
                    let peer = self.peer(home.tag, now);
                    peer.was_skipped |= peer.is_silent || peer.is_overruled || !home.is_reachable;
                    peer.waived_until = waived_until;
                }
                _ => {}
            }
        }
        for home in homes.iter().take_while(|home| choice == Choice::At(me) && home.tag != me) {
            if self.contact(home, now) == Contact::Skipped
                && !std::mem::replace(&mut self.peer(home.tag, now).is_taken_over, true)
            {
                self.taken_over.push(home.tag);
            }
        }
        if choice == Choice::Wait && cannot_wait { self.choose(homes, rivals, now, false) } else { choice }
    }

    /// Whether a peer has left its latest probe unanswered for the timeout. This starts no probe.
    pub fn is_silent(&self, tag: NodeTag) -> bool {
        self.peers.get(&tag).is_some_and(|peer| peer.is_silent && peer.probe.is_some())
    }

    /// Whether this node cannot call several peers that can call it.
    pub fn cannot_call(&self) -> bool {
        self.one_way.are_several()
    }

    /// Whether a peer can call this node, but not the other way round.
    pub fn is_one_way(&self, tag: NodeTag) -> bool {
        self.one_way.contains(tag)
    }

    /// How recently a peer has responded.
    pub fn contact(&mut self, home: &Home, now: Duration) -> Contact {
        match self.lease_state(home, now) {
            LeaseState::Skipped => Contact::Skipped,
            LeaseState::Unknown | LeaseState::Overdue => Contact::Overdue,
            LeaseState::Known { .. } => Contact::Current,
        }
    }

    /// Whether a node is the first home among `homes`, or may turn out to be once the probes are answered.
    pub fn may_be_first(&mut self, tag: NodeTag, homes: &[Home], now: Duration) -> bool {
        let mut standby = None;
        for home in homes {
            let role = if home.tag == self.me { self.step_back.role() } else { self.peer(home.tag, now).feedback.role };
            match self.lease_state(home, now) {
                LeaseState::Known { .. } if role.is_changing && home.tag == tag => return true,
                LeaseState::Known { .. } if role.is_changing => {}
                LeaseState::Known { is_available: true, .. } => return home.tag == tag,
                LeaseState::Known { .. } => standby = standby.or(Some(home.tag)),
                LeaseState::Unknown | LeaseState::Overdue if home.tag == tag => return true,
                LeaseState::Unknown | LeaseState::Overdue | LeaseState::Skipped => {}
            }
        }
        standby == Some(tag)
    }

    /// Whether this node has given up its role as first home because it is slow.
    pub fn has_stepped_back(&self) -> bool {
        self.step_back.role().has_stepped_back
    }

    /// Whether a peer is being probed, and responds much more slowly than the others.
    pub fn is_slow(&self, tag: NodeTag, now: Duration) -> bool {
        self.slow_peers.contains(tag) && self.peers.get(&tag).is_some_and(|peer| peer.is_probed(now))
    }

    /// Renews the leases that were used recently, and reconsiders this node's role. `peers` are all other nodes,
    /// starting with those that follow this one. `lag` is how late this call is. Returns the time until the next call,
    /// or `None` if there is nothing to do before another probe ends.
    pub fn renew(&mut self, peers: &[Home], lag: Duration, now: Duration) -> Option<Duration> {
        let role = self.step_back.role();
        if now >= self.renew_until && !role.is_changing {
            return None;
        }
        let poll = self.poll(peers, now);
        let asks_all = poll.finds_slow() || role != Role::default();
        let (mut local_peers, timeout) = (0, self.timeout);
        for home in peers {
            let peer = self.peer(home.tag, now);
            peer.is_distant = home.is_distant;
            if now < peer.waived_until {
                peer.waived_until = now + timeout;
            }
            if !home.is_reachable {
                continue;
            }
            local_peers += usize::from(!home.is_distant);
            if let Some(lease) = peer.lease.as_mut().filter(|_| is_broken(Mutation::LeaseRenewedWithoutReply)) {
                lease.until = now + renewal::RENEW_FOR_MAX;
            }
            let is_on_demand =
                peers.len() > RENEWED_PEERS_MAX && home.is_near() && peer.round_trip < NEARBY && !peer.is_silent;
            if (!home.is_distant && (asks_all || local_peers <= REFERENCE_PEERS))
                || (now < peer.renewal.until && !is_on_demand)
            {
                self.probe_after(home.tag, Duration::ZERO, now);
            }
        }
        self.slow_peers.retain(|tag| self.peers.get(&tag).is_some_and(|peer| !peer.is_distant));
        self.slow_peers.tick(lag, now);
        self.step_back.tick(poll, now);
        Some(RENEWAL_INTERVAL_MAX.min(self.timeout / 4))
    }

    fn poll(&self, peers: &[Home], now: Duration) -> Poll {
        let mut poll = Poll { nodes: peers.iter().filter(|home| !home.is_distant).count() + 1, ..Poll::default() };
        for peer in peers.iter().filter(|home| home.is_reachable).filter_map(|home| self.peers.get(&home.tag)) {
            poll.lease = poll.lease.max(peer.promised).max(peer.timeout(self.timeout));
            // A node that has stepped back keeps its role through an idle period.
            if !peer.is_distant && (peer.is_probed(now) || self.has_stepped_back()) {
                let serves =
                    peer.status.is_some_and(|status| status.is_available) && peer.feedback.role == Role::default();
                poll.responding += 1;
                poll.complaining += usize::from(peer.feedback.is_slow);
                poll.serving += usize::from(serves);
                poll.confirmed += usize::from(
                    serves && peer.lease.is_some_and(|lease| lease.requested_at > self.step_back.phase_start),
                );
            }
        }
        poll
    }

    /// The nodes whose keys this node has taken over since the last call.
    pub fn take_takeovers(&mut self) -> Vec<NodeTag> {
        std::mem::take(&mut self.taken_over)
    }

    pub fn generation(&self) -> Generation {
        self.generation
    }

    /// Records that writes start here. Call it before anything else changes what [`Leases::choose`] has returned.
    pub fn enter(&mut self) -> Generation {
        *self.running.entry(self.generation).or_default() += 1;
        self.generation
    }

    /// Enters a generation again after a wait. Returns `None` if another node may have become the first home meanwhile.
    pub fn reenter(&mut self, generation: Generation, now: Duration) -> Option<Generation> {
        // If this node was paused, an expired lease is the only sign that a peer may have taken over.
        for peer in self.peers.values_mut().filter(|peer| !peer.is_silent) {
            if peer.lease.take_if(|lease| lease.is_granted && now >= lease.until).is_some() {
                self.generation += 1;
            }
        }
        (generation == self.generation).then(|| self.enter())
    }

    /// Records that the writes of one [`Leases::enter`] have their outcomes.
    pub fn leave(&mut self, generation: Generation) {
        match self.running.get_mut(&generation) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(self.running.remove(&generation)),
        }
    }

    /// The probes to send now. Each must end with a call of [`Leases::answered`].
    pub fn take_probes(&mut self, now: Duration) -> Vec<(NodeTag, Probe)> {
        let is_in_use = now < self.in_use_until;
        let nodes = std::mem::take(&mut self.to_probe).into_iter();
        let probe = |lease_ms| Probe { status: self.status, suspects: self.suspects().collect(), lease_ms, is_in_use };
        nodes.map(|(to, lease)| (to, probe(lease.as_micros().div_ceil(1000) as u64))).collect()
    }

    /// Answers a probe. `is_reachable` says whether this node can send requests to the sender.
    pub fn probed(&mut self, from: NodeTag, is_reachable: bool, probe: &Probe, now: Duration) -> ProbeReply {
        let is_current = self.learn(from, probe.status, now);
        let me = self.me;
        probe.suspects.iter().filter(|tag| **tag != me).for_each(|tag| self.probe_after(*tag, SUSPECT_AFTER, now));
        let is_silent = self.peer(from, now).is_silent;
        let lease = Duration::from_millis(probe.lease_ms);
        if is_silent || !is_reachable || self.peer(from, now).unanswered_for >= lease {
            self.one_way.probed(from, lease, now);
        } else {
            self.one_way.reached(from, now);
        }
        if is_silent || (probe.is_in_use && is_reachable && now >= self.renew_until) {
            self.probe_after(from, TICK, now);
        }
        if probe.is_in_use && is_reachable {
            self.keep_renewing(from, now);
        }
        let feedback = Feedback {
            role: self.step_back.role(),
            is_slow: self.slow_peers.contains(from),
            was_skipped: self.peer(from, now).was_skipped,
        };
        let refusal = ProbeReply {
            status: self.status,
            feedback,
            cannot_call: self.cannot_call(),
            is_ring_voted: self.is_ring_voted,
            ..ProbeReply::default()
        };
        let is_same_ring = probe.status.ring == self.status.ring;
        if !is_current || is_silent || !is_reachable || (!is_same_ring && self.peer(from, now).is_overruled) {
            return refusal;
        }
        if std::mem::take(&mut self.peer(from, now).was_skipped) {
            self.start_generation(from, now);
        }
        let oldest = self.running.keys().next().copied();
        let peer = self.peer(from, now);
        // A peer that sends probes but answers none never counts as silent, and would block its keys until its link breaks.
        (peer.waited, peer.is_overruled) = (Duration::ZERO, peer.unanswered_for >= 2 * lease);
        peer.promised = lease;
        let has_reached = |generation| oldest.is_none_or(|oldest| oldest >= generation);
        let grants_unmoved_keys = has_reached(peer.needs_generation);
        let is_granted = grants_unmoved_keys && is_same_ring && has_reached(peer.ring_generation);
        ProbeReply { is_granted, grants_unmoved_keys, ..refusal }
    }

    /// Adds to the time that a probe has waited. The driver reports only time during which this node was running, so
    /// that a node that was paused does not blame its peers. Returns whether the peer has just become silent.
    pub fn waited(&mut self, tag: NodeTag, elapsed: Duration) -> bool {
        let Some(peer) = self.peers.get_mut(&tag) else { return false };
        peer.waited += elapsed;
        peer.unanswered_for += elapsed;
        peer.waited >= peer.timeout(self.timeout).max(peer.promised) && !std::mem::replace(&mut peer.is_silent, true)
    }

    /// Ends a probe; `None` if it failed.
    pub fn answered(&mut self, from: NodeTag, reply: Option<ProbeReply>, now: Duration) {
        let is_current = reply.is_some_and(|reply| self.learn(from, reply.status, now));
        let (own, availability_serial) = (self.status, self.availability_serial);
        let peer = self.peer(from, now);
        let Some((sent_at, serial, timeout)) = peer.probe.take() else { return };
        (peer.probed_at, peer.waited, peer.connects_by) = (Some(now), Duration::ZERO, now);
        peer.unanswered_for = Duration::ZERO;
        let Some(reply @ ProbeReply { status, feedback, .. }) = reply else {
            (peer.is_silent, peer.lease) = (true, None);
            return;
        };
        (peer.feedback, peer.is_ring_voted) = (feedback, reply.is_ring_voted);
        let is_granted = reply.is_granted || reply.grants_unmoved_keys;
        let was_interrupted =
            peer.lease.take_if(|lease| lease.is_granted && (feedback.was_skipped || !is_granted)).is_some();
        if is_current && serial >= availability_serial && now < sent_at + timeout {
            peer.shares_ring = serial == own.serial && status.ring == own.ring && reply.is_granted == is_granted;
            peer.lease = Some(Lease {
                requested_at: sent_at,
                until: sent_at + timeout,
                overdue_at: now + timeout / 2,
                is_granted,
            });
            peer.is_silent = false;
            peer.is_overruled &= !reply.is_granted;
            peer.is_taken_over &= !is_granted || peer.is_overruled;
        }
        // A late reply counts too, because the timeout needs a few probes to follow a link that has become slower.
        self.one_way.reached(from, now);
        self.generation += u64::from(was_interrupted);
        self.slow_peers.record(from, now.saturating_sub(sent_at));
        if now >= sent_at + timeout {
            // The peer is back, but is skipped until it responds in time.
            self.probe_after(from, Duration::ZERO, now);
        }
    }

    fn keep_renewing(&mut self, tag: NodeTag, now: Duration) -> &mut Peer {
        let peer = self.peers.entry(tag).or_insert_with(|| Peer::new(now + self.timeout));
        peer.renewal.used(now);
        self.renew_until = self.renew_until.max(peer.renewal.until);
        peer
    }

    fn lease_state(&mut self, home: &Home, now: Duration) -> LeaseState {
        self.lease_state_for(home, false, now)
    }

    fn lease_state_for(&mut self, home: &Home, is_moving: bool, now: Duration) -> LeaseState {
        if home.tag == self.me {
            let known = LeaseState::Known { is_available: self.status.is_available, is_granted: true };
            return if home.is_reachable { known } else { LeaseState::Skipped };
        }
        // A request renews a lease only if the background renewal is late.
        let (renew_after, is_ring_voted) = (self.timeout / 3, self.is_ring_voted);
        self.in_use_until = now + IN_USE_FOR;
        let peer = self.keep_renewing(home.tag, now);
        if !home.is_reachable {
            return if home.is_connecting && now < peer.connects_by {
                LeaseState::Unknown
            } else {
                LeaseState::Skipped
            };
        }
        // If a node has announced that it is stopping, a status that still shows it as available is out of date.
        let status = peer.status.filter(|status| !(status.is_available && home.is_leaving));
        let covers_key = peer.shares_ring || (!is_moving && (is_ring_voted || peer.is_ring_voted));
        let state = match status.zip(peer.lease.filter(|lease| covers_key && now < lease.until)) {
            _ if peer.is_silent || peer.is_overruled => LeaseState::Skipped,
            Some((status, lease)) if status.is_available && lease.is_granted && now >= lease.overdue_at => {
                LeaseState::Overdue
            }
            Some((Status { is_available, .. }, Lease { is_granted, .. })) => {
                LeaseState::Known { is_available, is_granted }
            }
            None => LeaseState::Unknown,
        };
        let pause = if state.lacks_lease() { TICK } else { renew_after };
        if peer.is_due(pause, now) {
            self.probe_after(home.tag, pause, now);
        }
        state
    }

    /// Records a peer's status. Returns false if a later one is already known.
    fn learn(&mut self, from: NodeTag, status: Status, now: Duration) -> bool {
        let peer = self.peer(from, now);
        if peer.status.is_some_and(|known| known.incarnation == status.incarnation && known.serial > status.serial) {
            return false;
        }
        let known = peer.status.replace(status);
        if known == Some(status) {
            return true;
        }
        peer.shares_ring &= known.is_some_and(|old| (old.ring, old.incarnation) == (status.ring, status.incarnation));
        if known.is_some_and(|known| {
            known.ring != status.ring
                && (known.incarnation, known.is_available) == (status.incarnation, status.is_available)
        }) {
            self.generation += 1;
            self.peer(from, now).ring_generation = self.generation;
        } else {
            peer.lease = None;
            self.start_generation(from, now);
        }
        true
    }

    fn start_generation(&mut self, waiter: NodeTag, now: Duration) {
        self.generation += 1;
        self.peer(waiter, now).needs_generation = self.generation;
    }

    /// Probes a peer, unless a probe is outstanding or the last one ended less than `pause` ago.
    fn probe_after(&mut self, tag: NodeTag, pause: Duration, now: Duration) {
        let (serial, timeout) = (self.status.serial, self.timeout);
        let peer = self.peer(tag, now);
        if peer.is_due(pause, now) {
            let lease = peer.timeout(timeout);
            peer.probe = Some((now, serial, lease));
            self.to_probe.push((tag, lease));
        }
    }

    fn suspects(&self) -> impl Iterator<Item = NodeTag> {
        self.peers
            .iter()
            .filter(|(_, peer)| !peer.is_silent && peer.waited >= SUSPECT_AFTER + 2 * peer.round_trip)
            .map(|(tag, _)| *tag)
    }

    fn peer(&mut self, tag: NodeTag, now: Duration) -> &mut Peer {
        self.peers.entry(tag).or_insert_with(|| Peer::new(now + self.timeout))
    }
}

impl Peer {
    fn new(connects_by: Duration) -> Peer {
        Peer { connects_by, ..Peer::default() }
    }

    fn is_due(&self, pause: Duration, now: Duration) -> bool {
        self.probe.is_none() && self.probed_at.is_none_or(|at| now >= at + pause)
    }

    fn is_probed(&self, now: Duration) -> bool {
        self.probed_at.is_some_and(|at| now < at + IN_USE_FOR)
    }

    /// A lease has to outlast the round trips of its own probe and of the next one, with some margin.
    fn timeout(&self, configured: Duration) -> Duration {
        configured + 3 * self.round_trip
    }
}

impl LeaseState {
    fn may_block(self) -> bool {
        self.lacks_lease() || self == LeaseState::Overdue
    }

    fn lacks_lease(self) -> bool {
        matches!(self, LeaseState::Unknown | LeaseState::Known { is_granted: false, .. })
    }
}

#[cfg(test)]
mod tests;
