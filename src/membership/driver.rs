//! The membership driver: the single task that owns the cluster state, the failure detector and the links.

use super::resets::{self, Resets};
use crate::domain::causality::NodeId;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::databases::Shown;
use crate::domain::ring_config::desired_state::RequestedPosition;
use crate::dynamo::gossip::detector::{Detector, Effect};
use crate::dynamo::gossip::identity::Dismissal;
use crate::dynamo::gossip::state::ClusterState;
use crate::dynamo::message::control::{Control, JoinRequest, Refusal, Summary};
use crate::membership::call::LongRequest;
use crate::membership::change_state::Changes;
use crate::membership::peer_table::{Peer, PeerTable};
use crate::membership::seeds::SeedClient;
use crate::membership::view::{Rings, View};
use crate::membership::{Command, Done, Hooks, Membership, NotDone, Settings, StartError, broadcast, clocks};
use crate::peer::own_address::OwnAddress;
use crate::runtime::env::{catch_panic, restart_on_panic, spawn};
use crate::runtime::news::News;
use crate::runtime::ticks;
use arc_swap::ArcSwap;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until};

/// How many messages may wait for the driver; more are refused.
const QUEUE: usize = 1024;

const SECOND: Duration = Duration::from_secs(1);

/// How often this node pings a node that is late, or that other nodes report as down.
const PING_PERIOD: Duration = Duration::from_millis(100);

/// The number of nodes with which this node compares its state each second.
const GOSSIP_PARTNERS: usize = 3;

/// Time for the last packets to leave before the links are closed.
const FAREWELL: Duration = Duration::from_millis(50);

pub(super) struct Driver {
    pub(super) me: JoinRequest,
    pub(super) settings: Settings,
    pub(super) hooks: Hooks,
    pub(super) membership: Weak<Membership>,
    pub(super) resets: Arc<Resets>,
    /// The cluster state, or `None` until this node is in a cluster.
    pub(super) state: Option<ClusterState>,
    /// The summary of `state`. Every comparison needs it, and computing it encodes the whole state.
    pub(super) summary: Option<Summary>,
    /// The previous state, encoded. Other nodes usually have it when they learn of a change.
    before: Vec<u8>,
    pub(super) rings: Option<Rings>,
    pub(super) changes: Changes,
    pub(super) peers: PeerTable,
    pub(super) detector: Detector,
    timers: BTreeSet<(Instant, u64)>,
    random: StdRng,
    /// Whether the others know the zone and weight that this node was started with.
    pub(super) is_weighed: bool,
    /// The messages that have already been logged, and are not repeated.
    mentioned: BTreeSet<String>,
}

/// What the driver's task wakes up for.
enum Event {
    Timer,
    Second,
    Ping,
    Command(Box<Command>),
}

impl Membership {
    /// Starts with what an earlier incarnation saved, which is restored before this returns, or looks for a cluster. The
    /// node's listener should be up already, so that the node can recognise itself among the seeds.
    pub async fn start(
        settings: Settings,
        hooks: Hooks,
        saved: Option<Vec<u8>>,
    ) -> Result<Arc<Membership>, StartError> {
        let (commands, queue) = mpsc::channel(QUEUE);
        let resets = Arc::<Resets>::default();
        let membership = Arc::new(Membership {
            view: ArcSwap::from_pointee(View::alone(&settings.me, settings.partitions, &settings.policies)),
            is_alone: true.into(),
            databases: Shown::default(),
            best_effort: Default::default(),
            resets: resets.clone(),
            commands,
            formed: watch::Sender::new(false),
            compared: watch::Sender::new(false),
            version: News::default(),
            change: News::default(),
            gone: watch::Sender::new(None),
            cut_off: watch::Sender::new(false),
            progress: Mutex::default(),
            outage: Mutex::default(),
            clock: hooks.clock.clone(),
            detector: settings.detector,
            messages_dropped: Default::default(),
            packets_refused: Default::default(),
            leaving: AtomicBool::new(false),
            disk: Mutex::default(),
            sound_disks: Mutex::default(),
            round_trip_ms: Default::default(),
            is_network_local: AtomicBool::new(true),
            lowest_level: u32::MAX.into(),
            confirmed_level: settings.peers.confirmed_level.clone(),
            has_raised_format: Default::default(),
        });
        let mut random = StdRng::seed_from_u64(settings.random_seed);
        let me = settings.me.clone();
        let mut driver = Driver {
            detector: Detector::new(me.id, me.start_number, random.random(), settings.detector),
            peers: PeerTable::new(me.id, settings.peers.clone()),
            membership: Arc::downgrade(&membership),
            resets,
            state: None,
            summary: None,
            before: Vec::new(),
            rings: None,
            changes: Changes::saved(settings.vote.as_deref()).map_err(|_| StartError::Vote)?,
            timers: BTreeSet::new(),
            mentioned: BTreeSet::new(),
            is_weighed: false,
            me,
            settings,
            hooks,
            random,
        };
        let returning = saved.is_some();
        if let Some(bytes) = saved {
            driver.restore_saved_state(&bytes).await?;
        }
        let seeds = SeedClient {
            peers: driver.settings.peers.clone(),
            seeds: driver.settings.seeds.clone(),
            me: driver.me.clone(),
            membership: Arc::downgrade(&membership),
            instead_of: driver.settings.instead_of.filter(|_| !returning),
        };
        spawn(async move {
            match returning {
                true => restart_on_panic("returning to the cluster", || seeds.return_to_cluster()).await,
                false => restart_on_panic("looking for the cluster", || seeds.find_cluster()).await,
            }
            let seeds = SeedClient { instead_of: None, ..seeds };
            restart_on_panic("looking for unreachable nodes", || seeds.find_unreachable_nodes()).await;
        });
        let clock = driver.hooks.clock.clone();
        driver.settings.peers.inbound.on_last_closed(Box::new(move || clock.time.lose_contact()));
        spawn(driver.run(queue));
        Ok(membership)
    }
}

impl Driver {
    pub(super) fn own_address(&self) -> &OwnAddress {
        &self.settings.peers.own_address
    }

    /// Restores the state that an earlier incarnation saved, and records this incarnation in it.
    async fn restore_saved_state(&mut self, bytes: &[u8]) -> Result<(), StartError> {
        let mut state = ClusterState::decode(bytes)?;
        let Some(line) = state.members.get(&self.me.id) else { return Err(StartError::NotAMember(self.me.id)) };
        if self.own_address().is_wanted() {
            // The saved address applies until a new one is discovered.
            self.me.host = line.host.clone();
        }
        state.admit(&self.me, true)?;
        self.me.cluster_id = Some(state.cluster_id);
        self.adopt(state).await?;
        Ok(())
    }

    async fn run(mut self, mut queue: mpsc::Receiver<Command>) {
        let mut second = ticks::interval(SECOND);
        let mut ping = ticks::interval(PING_PERIOD);
        loop {
            let due = self.timers.first().map(|(due, _)| *due);
            let event = tokio::select! {
                biased;
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => Event::Timer,
                _ = second.tick() => Event::Second,
                _ = ping.tick() => Event::Ping,
                () = self.hooks.clock.time.jumped() => Event::Ping,
                command = queue.recv() => match command {
                    Some(Command::Stop(done)) => {
                        self.leave().await;
                        // The caller may have stopped waiting.
                        let _ = done.send(());
                        return;
                    }
                    Some(command) => Event::Command(Box::new(command)),
                    None => return self.leave().await,
                },
            };
            // The whole node depends on this task, so a panic on one message must not end it.
            if catch_panic(self.handle(event)).await.is_err() {
                tracing::error!("dropped a membership event whose handler panicked; this is a bug, please report it");
            }
            self.publish_dismissal();
        }
    }

    async fn handle(&mut self, event: Event) {
        match event {
            Event::Timer => self.fire(),
            Event::Second => {
                self.locate().await;
                self.weigh().await;
                self.each_second();
            }
            Event::Ping => {
                self.summarize_links();
                self.peers.ping_suspects();
                if self.hooks.clock.time.needs_new_readings() {
                    if !self.peers.iter().any(|peer| peer.link.is_up()) {
                        self.hooks.clock.time.accept_isolation();
                    }
                    for peer in self.peers.iter().filter(|peer| peer.link.is_up()) {
                        spawn(clocks::read(peer.link.clone(), self.hooks.clock.clone()));
                    }
                }
                self.inform_unaware_peers();
                self.drive_change();
            }
            Event::Command(command) => self.carry_out(*command).await,
        }
    }

    fn fire(&mut self) {
        if let Some((_, token)) = self.timers.pop_first() {
            let effects = self.detector.handle_timer(token);
            self.effect(effects);
        }
    }

    /// Publishes the facts about all links that the request path needs.
    fn summarize_links(&self) {
        let Some(membership) = self.membership.upgrade() else { return };
        let links = || self.peers.iter().map(|peer| &peer.link);
        let longest = links().filter(|link| link.is_up()).map(|link| link.round_trip()).max().unwrap_or_default();
        membership.round_trip_ms.store(longest.as_millis() as u64, Ordering::Relaxed);
        let is_local = links().filter(|link| link.is_up()).all(|link| link.is_local());
        membership.is_network_local.store(is_local, Ordering::Relaxed);
        let lowest = links().filter_map(|link| link.level()).min();
        membership.lowest_level.store(lowest.map_or(u32::MAX, |level| level.0), Ordering::Relaxed);
        let highest = links().filter_map(|link| link.level()).max().map_or(0, |level| level.0);
        self.settings.peers.highest_level.store(highest, Ordering::Relaxed);
    }

    fn stretched(&self, timer: Duration) -> Duration {
        let round_trip = self.membership.upgrade().map(|membership| membership.round_trip()).unwrap_or_default();
        self.settings.detector.stretched(timer, round_trip)
    }

    fn each_second(&mut self) {
        let effects = self.detector.tick();
        self.effect(effects);
        if let Some(membership) = self.membership.upgrade() {
            membership.packets_refused.store(self.detector.refused(), Ordering::Relaxed);
        }
        self.peers.iter().for_each(|peer| peer.health.age());
        self.hooks.clock.time.review_dispute();
        let partners = self.peers.some(GOSSIP_PARTNERS, &mut self.random);
        self.compare_with(partners);
    }

    fn inform_unaware_peers(&self) {
        let unaware = self.peers.iter().filter(|peer| self.resets.is_unaware(peer.id.tag()));
        // A peer that is not responding gets no second request.
        self.compare_with(
            unaware.filter(|peer| peer.link.is_up() && peer.link.unheard_since().is_none()).cloned().collect(),
        );
    }

    /// Compares the cluster state and the clock with these peers.
    fn compare_with(&self, partners: Vec<Peer>) {
        let Some(ours) = self.summary else { return };
        for peer in partners {
            spawn(clocks::read(peer.link.clone(), self.hooks.clock.clone()));
            spawn(broadcast::compare(peer, (ours, self.resets.digest()), self.membership.clone()));
        }
    }

    async fn leave(&mut self) {
        let effects = self.detector.leave();
        self.effect(effects);
        sleep(FAREWELL).await;
        self.peers.stop();
    }

    pub(super) fn effect(&mut self, effects: Vec<Effect>) {
        for effect in effects {
            match effect {
                Effect::SendTo(id, packet) => {
                    if let Some(peer) = self.peers.get(&id) {
                        peer.link.tell(Control::Swim(packet).encode_probe());
                    }
                }
                Effect::Timer(after, token) => {
                    self.timers.insert((Instant::now() + self.stretched(after), token));
                }
                Effect::Up(id) => self.note_reachability(id, true),
                Effect::Down(id) => self.note_reachability(id, false),
                Effect::Suspected(id) => self.suspect(id, true),
                Effect::Cleared(id) => self.suspect(id, false),
            }
        }
    }

    fn note_reachability(&self, id: NodeId, up: bool) {
        let Some(peer) = self.peers.get(&id) else { return };
        let member = self.state.as_ref().and_then(|state| state.members.get(&id));
        let left = member.is_some_and(|member| peer.health.has_left(member.start_number));
        peer.health.swim(up, left);
        let address = peer.link.address();
        if up {
            peer.link.retry_now();
            return tracing::info!(member = %id, address, "member is up");
        }
        match (peer.health.is_reachable(), left) {
            (true, _) => {
                tracing::info!(member = %id, address, "other nodes have marked a member as down, but it responds to this node")
            }
            (false, true) => tracing::info!(member = %id, address, "member is down: it was shut down"),
            (false, false) => tracing::warn!(
                member = %id,
                address,
                "member is down: check that it is running and that its bus port is reachable from this node"
            ),
        }
        self.peers.ping_suspects();
    }

    fn suspect(&self, id: NodeId, suspected: bool) {
        if let Some(peer) = self.peers.get(&id) {
            peer.health.suspect(suspected);
        }
    }

    async fn carry_out(&mut self, command: Command) {
        match command {
            Command::Message { from, message, answer } => self.message(from, message, answer).await,
            Command::Surveyed { request, holds_data, answer } => {
                let outcome = match holds_data {
                    Ok(holds_data) => self.admit(&request, holds_data).await,
                    Err(refusal) => Err(refusal),
                };
                answer(Control::JoinResponse(outcome).encode());
            }
            // The caller may have stopped waiting.
            Command::Vote { request, done } => drop(done.send(self.vote(&request).await)),
            Command::RequestChange { request, done } => {
                drop(done.send(self.requested_change(request).await.map_err(|refusal| refusal.to_string())));
            }
            Command::ProposeRemoval { ids, version, done } => drop(done.send(self.propose_removal(ids, version).await)),
            Command::VoteEnded(outcome) => self.voted(outcome).await,
            Command::IsLatest { version, done } => self.ask_latest(version, done),
            Command::LinkUp(id) => {
                self.changes.reminders.connected(id);
                self.summarize_links();
                let effects = self.detector.announce_to(id);
                self.effect(effects);
                self.compare_with(self.peers.get(&id).cloned().into_iter().collect());
            }
            Command::Found(done) => drop(done.send(self.found().await.map_err(|refusal| refusal.to_string()))),
            Command::Join(state, done) => drop(done.send(self.join(&state).await)),
            Command::Merge(from, bytes) => {
                if let Err(refusal) = self.merge(from, &bytes).await {
                    self.mention(&refusal);
                }
            }
            Command::Foreign(refusal) => {
                self.heed(&refusal);
                self.mention(&refusal);
            }
            Command::Meet { other, done } => self.meet(other, done),
            Command::HasRequestedQuorums { index, done } => drop(done.send(self.has_requested_quorums(index))),
            Command::NeedsVote { w, done } => self.needs_vote(w, done),
            Command::SetPolicy { index, policy, done } => {
                let Some(mut state) = self.state.clone() else {
                    return drop(done.send(Err(NotDone::NothingChanged(Refusal::NoClusterYet.to_string()))));
                };
                state.set_policy(index, policy, (self.hooks.now_ms)(), self.me.id.tag());
                let saved = self.adopt(state).await.map_err(|refusal| refusal.to_string());
                self.broadcast(saved, done);
            }
            Command::Leave(done) => {
                let message = Control::Leaving(self.me.start_number);
                drop(spawn(broadcast::announce_leaving(self.reachable(), message, done)));
            }
            Command::DrawFlushLine { databases, done } => self.draw_flush_line(databases, done),
            Command::Broadcast(done) => self.broadcast(Ok(()), done),
            Command::Flush { line, done } => {
                let saved = self.flush(line).await;
                self.broadcast(saved, done);
            }
            Command::Swap { pair, done } => {
                let saved = self.swap(pair).await;
                self.broadcast(saved, done);
            }
            Command::Announce { announced_address, done } => {
                // The caller may have stopped waiting.
                drop(done.send(self.announce(announced_address).await.map_err(|refusal| refusal.to_string())));
            }
            Command::Stop(done) => {
                let _ = done.send(());
            }
        }
    }

    /// Admits a node, notifies the others, and returns the encoded state.
    pub(super) async fn admit(&mut self, request: &JoinRequest, holds_data: bool) -> Result<Vec<u8>, Refusal> {
        let mut state = self.state.clone().ok_or(Refusal::NoClusterYet)?;
        // Data that was written here while the other nodes were being asked also counts.
        let admitted = state.admit(request, holds_data || (self.hooks.holds_data)())?;
        tracing::info!(member = %request.id, address = request.host, port = request.cluster_port, ?admitted, "join");
        // Nodes repeat their requests when a seed is slow, and more work for all nodes would keep it slow.
        if self.state.as_ref() != Some(&state) {
            self.adopt(state).await?;
            spawn(broadcast::push(self.reachable(), self.news()));
        }
        Ok(self.encoded())
    }

    async fn found(&mut self) -> Result<(), Refusal> {
        if self.state.is_some() {
            return Ok(());
        }
        if !self.settings.may_found {
            return Err(Refusal::Impossible(
                "no seed belongs to the cluster that forgot this node; check seeds".into(),
            ));
        }
        self.locate().await;
        let Settings { partitions, policies, .. } = &self.settings;
        let id = self.random.random::<u64>().max(1);
        let mut state = ClusterState::found(&self.me.cluster_name, id, *partitions, policies, self.me.id.tag());
        state.is_founded_even = !self.me.zone.is_empty();
        state.founding_first_homes = self.settings.first_homes;
        state.admit(&self.me, false)?;
        self.adopt(state).await?;
        tracing::info!(cluster = format!("{id:016x}"), name = self.me.cluster_name, "founded a cluster");
        if self.settings.seeds.len() == 1 {
            tracing::warn!(
                "seeds names only this node, so it would found a second cluster if it lost its directory; add other nodes to \
                 seeds"
            );
        }
        Ok(())
    }

    async fn join(&mut self, bytes: &[u8]) -> Result<(), String> {
        self.locate().await;
        let state = ClusterState::decode(bytes).map_err(|error| error.to_string())?;
        if state.cluster_name != self.me.cluster_name || !state.present().any(|member| member.id == self.me.id) {
            return Err(
                "the response to the join request describes a cluster without this node; nothing changed".into()
            );
        }
        if state.partitions != self.settings.partitions.count() {
            let (theirs, ours) = (state.partitions, self.settings.partitions.count());
            tracing::warn!("this cluster has {theirs} partitions; the configured {ours} is ignored");
        }
        let (id, members) = (state.cluster_id, state.present().count());
        self.adopt(state).await.map_err(|refusal| refusal.to_string())?;
        tracing::info!(cluster = format!("{id:016x}"), name = self.me.cluster_name, members, "joined a cluster");
        self.compared();
        Ok(())
    }

    /// Merges another node's state, and corrects this node's own entry in the result. If the sender lacks part of the
    /// result, sends the result back.
    pub(super) async fn merge(&mut self, from: Option<NodeId>, bytes: &[u8]) -> Result<(), Refusal> {
        let theirs = ClusterState::decode(bytes).map_err(|error| Refusal::Malformed(error.to_string()))?;
        let mut state = self.state.clone().ok_or(Refusal::NoClusterYet)?;
        let changed = state.merge(&theirs)?;
        if is_broken(Mutation::DropDesiredState)
            && let Some(known) = &self.state
        {
            state.desired_state = known.desired_state.clone();
        }
        if changed {
            state.place_latecomers();
            state.admit(&self.me, true).inspect_err(|refusal| self.heed(refusal))?;
            self.adopt(state).await?;
        }
        self.resets.note_aware(resets::digest_of(&theirs), from.map(|id| id.tag()).as_slice());
        if self.state.as_ref() != Some(&theirs) {
            let sender = from.and_then(|id| self.peers.get(&id)).cloned().into_iter().collect();
            let state = LongRequest::new(&Control::SetState(self.encoded()), bytes);
            spawn(broadcast::push(sender, state));
        }
        self.compared();
        Ok(())
    }

    /// Signals that this node has caught up with another node's state.
    fn compared(&self) {
        if let Some(membership) = self.membership.upgrade() {
            membership.compared.send_replace(true);
        }
    }

    /// Saves a state in which this node is present, applies it, and publishes the new view.
    pub(super) async fn adopt(&mut self, mut state: ClusterState) -> Result<(), Refusal> {
        state.compact_swaps(self.me.id.tag());
        (self.hooks.save)(state.encode()).await.map_err(Refusal::NotSaved)?;
        (self.hooks.apply_flush)(&state.flushes);
        let before = self.state.as_ref();
        let same_members =
            before.is_some_and(|old| (&old.members, &old.configuration) == (&state.members, &state.configuration));
        let is_first = self.rings.is_none();
        self.rings = Rings::of(&state, self.rings.take());
        if !same_members || is_first {
            if let Some(configuration) = &state.configuration
                && !is_broken(Mutation::DeadMayReturn)
            {
                self.settings.peers.remove(&configuration.removed);
            }
            self.settings.peers.set_members(state.ids().copied().collect());
            self.peers.follow(&state, &self.membership);
            self.hooks.clock.set_peers(self.peers.iter().map(|peer| peer.id));
        }
        if before.is_some_and(|before| before.cluster_id != state.cluster_id) {
            // This node has moved to another cluster, and waits for a place there.
            if let Some(membership) = self.membership.upgrade() {
                membership.formed.send_replace(false);
            }
        }
        self.me.cluster_id = Some(state.cluster_id);
        let way = |id: &NodeId| self.peers.way(id).map(|way| (way.link.clone(), way.health.clone()));
        let view = self.rings.as_ref().and_then(|rings| View::of(&state, self.me.id, rings, way));
        if let (Some(membership), Some(view)) = (self.membership.upgrade(), view) {
            let version = view.version;
            membership.databases.set(view.places.databases());
            membership.show(view);
            membership.version.set(version);
        }
        self.resets.follow(resets::digest_of(&state), self.peers.iter().map(|peer| peer.id.tag()));
        let present: Vec<NodeId> = state.present().map(|member| member.id).collect();
        if let Some(now) = &state.configuration {
            self.announce_configuration(before.map(ClusterState::configuration).as_ref(), now);
        }
        self.changes.reports.retain(|id, _| state.members.contains_key(id));
        self.before = self.encoded();
        (self.summary, self.state) = (Some(state.summary()), Some(state));
        let effects = self.detector.set_members(present);
        self.effect(effects);
        self.refresh_change_status();
        Ok(())
    }

    /// Dismisses this node if the cluster's member list does not allow it.
    fn heed(&self, refusal: &Refusal) {
        let witness = &self.settings.peers.witness;
        match refusal {
            Refusal::OlderIncarnation { known, .. } => witness.dismiss(Dismissal::Outdated(*known)),
            Refusal::WasToldToLeave(id) if self.settings.peers.is_forced_out(id) => witness.dismiss(Dismissal::Removed),
            Refusal::WasToldToLeave(_) => witness.dismiss(Dismissal::Forgotten),
            _ => {}
        }
    }

    /// Stops this node once it has been dismissed, however many other nodes it still reaches.
    fn publish_dismissal(&self) {
        let Some(mut dismissal) = self.settings.peers.witness.dismissal() else { return };
        let stays_out = self.state.as_ref().is_some_and(|state| {
            let requested = state.desired_state.members.get(&self.me.id);
            requested.is_some_and(|requested| requested.wanted == RequestedPosition::None)
                || state.desired_state.regions.wanted.0.len() > 1
        });
        if dismissal == Dismissal::Forgotten && stays_out {
            dismissal = Dismissal::Removed;
        }
        if let Some(membership) = self.membership.upgrade().filter(|membership| !membership.is_gone()) {
            membership.gone.send_replace(Some(dismissal));
        }
    }

    /// If a change was `saved` here, has every reachable node save the current state. Then notifies the caller.
    pub(super) fn broadcast(&self, saved: Result<(), String>, done: Done) {
        match saved {
            Ok(()) => {
                let resets = (self.resets.clone(), self.resets.digest());
                spawn(broadcast::broadcast(self.reachable(), self.news(), resets, done));
            }
            // The caller may have stopped waiting.
            Err(why) => drop(done.send(Err(NotDone::NothingChanged(why)))),
        }
    }

    pub(super) fn reachable(&self) -> Vec<Peer> {
        self.peers.reachable().cloned().collect()
    }

    /// The current state, encoded for nodes that have the previous one.
    pub(super) fn news(&self) -> LongRequest {
        LongRequest::new(&Control::SetState(self.encoded()), &self.before)
    }

    pub(super) fn encoded(&self) -> Vec<u8> {
        self.state.as_ref().map(ClusterState::encode).unwrap_or_default()
    }

    /// Logs why another node's message was refused. Each reason is logged only once.
    pub(super) fn mention(&mut self, refusal: &Refusal) {
        const MENTIONED_MAX: usize = 1000;
        if self.mentioned.len() < MENTIONED_MAX && self.mentioned.insert(refusal.to_string()) {
            tracing::error!("{refusal}");
        }
    }
}
