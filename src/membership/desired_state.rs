//! The ring changes that operators request: joins, leaves, removals of dead nodes, weights and quorums. Each request is
//! saved in the desired state and spreads by gossip.
//!
//! # Contract
//! - OK means that the request is saved on this node. The cluster carries it out in the background
//!   ([`Membership::change`]), even if this node stops.
//! - A request that is known to be impossible is refused, and nothing changes.

use super::driver::Driver;
use super::ring_request::RingRequest;
use super::{Command, Membership, NotDone, Responder, STOPPING, broadcast};
use crate::domain::causality::NodeId;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::ring_config::desired_state::{DesiredState, RequestedPosition};
use crate::domain::ring_config::regions::{DatabaseKind, Regions};
use crate::domain::ring_config::{Configuration, FirstHomes, MemberList, Phase, Quorums};
use crate::dynamo::gossip::loss::Loss;
use crate::dynamo::gossip::state::ClusterState;
use crate::dynamo::message::change::Proposal;
use crate::dynamo::message::control::{Control, PlaceRequest, Refusal};
use crate::dynamo::read_lease;
use crate::peer::handshake::Level;
use crate::runtime::env::spawn;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::timeout;

/// How long the caller waits for new quorums or regions. After that, the change continues in the background.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(30);

impl Membership {
    /// Requests a ring change. On error, nothing has changed.
    pub async fn requested_change(&self, request: RingRequest) -> Result<(), String> {
        if matches!(request, RingRequest::FirstHomes(_, FirstHomes::Auto)) && !self.all_support(Level::V9) {
            return Err(
                "FIRST-HOMES auto needs a confirmed upgrade; nothing changed; run DYN.CONFIRMUPGRADE".to_owned()
            );
        }
        self.ask_driver(|done| Command::RequestChange { request, done }).await.ok_or(STOPPING)?
    }

    /// Changes a database's N, R and W by a vote, with the `request` for them. Returns once they are in effect.
    pub(super) async fn change_quorums(
        &self,
        request: fn(u8, Quorums) -> RingRequest,
        index: u8,
        quorums: Quorums,
    ) -> Result<(), NotDone> {
        let late = "N, R and W are saved and will change, but are not in effect yet; DYN.RING shows what the change is \
             waiting for; the other options were not set, so repeat the command once the ring is stable, or withdraw the \
             change with DYN.CANCEL";
        let sizes = |of: &Quorums| of.with_options_of(quorums);
        let holds =
            |list: &MemberList| list.quorums.get(usize::from(index)).map(sizes) == Some(quorums.fitted_to(list));
        self.complete_change(request(index, quorums), holds, late).await
    }

    /// Sets by a vote whether a database shares its first homes. Returns once that is in effect.
    pub async fn set_first_homes(&self, index: u8, first_homes: FirstHomes) -> Result<(), NotDone> {
        let late = "FIRST-HOMES is saved and will change, but is not in effect yet; DYN.RING shows what the change is \
             waiting for, and DYN.CANCEL withdraws it";
        let holds = |list: &MemberList| list.quorums[usize::from(index)].first_homes == first_homes;
        self.complete_change(RingRequest::FirstHomes(index, first_homes), holds, late).await
    }

    /// Sets by a vote whether a database uses read leases. Returns once that is in effect.
    pub async fn set_reads(&self, index: u8, are_leased: bool) -> Result<(), NotDone> {
        let late = "READS is saved and will change, but is not in effect yet; DYN.RING shows what the change is waiting \
             for, and DYN.CANCEL withdraws it";
        let holds = |list: &MemberList| list.quorums[usize::from(index)].leases_reads == are_leased;
        self.complete_change(RingRequest::Reads(index, are_leased), holds, late).await
    }

    /// The quorums that a database of this kind gets, or the reason why the cluster cannot have one.
    pub fn quorums_of(&self, kind: DatabaseKind) -> Result<Quorums, String> {
        let view = self.view();
        let list = view.configuration.target();
        if list.regions.0.len() < 2 {
            return Err("KIND needs at least two regions; name them with DYN.REGIONS".to_owned());
        }
        let quorums = kind.quorums(list);
        list.broken_promises_of(kind, quorums.n).first().map_or(Ok(quorums), |broken| Err(broken.to_string()))
    }

    /// Names the regions. Returns once the data has moved accordingly.
    pub async fn set_regions(&self, regions: Regions, force: bool) -> Result<(), NotDone> {
        let late = "the regions are saved and will change, but are not in effect yet; DYN.RING shows the progress";
        let request = RingRequest::Regions { regions: regions.clone(), force };
        self.complete_change(request, |list| list.regions == regions, late).await
    }

    /// Requests a change, and waits until it `holds` in every ring. `late` is the error after a timeout.
    async fn complete_change(
        &self,
        request: RingRequest,
        holds: impl Fn(&MemberList) -> bool,
        late: &str,
    ) -> Result<(), NotDone> {
        self.requested_change(request).await.map_err(NotDone::NothingChanged)?;

        let is_done = |known: &Configuration| holds(&known.ring) && known.other.iter().all(&holds);
        let done = self.until_view(|view| is_done(&view.configuration));
        timeout(CHANGE_TIMEOUT, done).await.map_err(|_| NotDone::NotEverywhere(late.to_owned()))
    }
}

fn impossible<T>(why: impl Into<String>) -> Result<T, Refusal> {
    Err(Refusal::Impossible(why.into()))
}

impl Driver {
    /// Whether an operator has requested other quorums for a database than those in force.
    pub(super) fn has_requested_quorums(&self, index: u8) -> bool {
        let Some(state) = &self.state else { return false };
        let (Some(configuration), Some(requested)) = (&state.configuration, state.desired_state.quorums.get(&index))
        else {
            return false;
        };
        let holds = |list: &MemberList| list.quorums.get(usize::from(index)) == Some(&requested.wanted.fitted_to(list));
        !holds(&configuration.ring) || !configuration.other.iter().all(holds)
    }

    /// Determines whether changing a database's N, R and W needs a vote, which it does if the cluster may hold data.
    /// `w` is the database's current write quorum.
    pub(super) fn needs_vote(&self, w: usize, done: oneshot::Sender<bool>) {
        let is_fixed = self.state.as_ref().is_some_and(|state| state.configuration.is_some());
        if is_fixed || (self.hooks.holds_data)() {
            // The caller may have stopped waiting.
            let _ = done.send(true);
            return;
        }
        let others = self.peers.iter().cloned().collect();
        spawn(async move {
            let answers = broadcast::hold_data(others).await;
            // An acknowledged write is on W nodes. If fewer than W nodes are down, at least one node that has the write
            // has responded.
            let away = answers.iter().filter(|answer| answer.is_err()).count();
            let _ = done.send(answers.contains(&Ok(true)) || away >= w);
        });
    }

    /// Saves a requested change and sends it to the other nodes.
    pub(super) async fn requested_change(&mut self, request: RingRequest) -> Result<(), Refusal> {
        let mut state = self.state.clone().ok_or(Refusal::NoClusterYet)?;
        if self.is_redundant_weigh_request(&state, &request) {
            self.is_weighed = true;
            return Ok(());
        }
        self.validate(&state, &request)?;
        check_promises(&state, self.me.id, &request)?;
        let forced = match &request {
            RingRequest::Forget { ids, force: true } => ids.clone(),
            _ => BTreeSet::new(),
        };
        state.fix_configuration();
        let configuration = state.configuration();
        let is_weighed = matches!(request, RingRequest::Weigh { .. });
        let configuration =
            is_broken(Mutation::CancelLate).then(|| configuration.before_switch()).flatten().unwrap_or(configuration);
        apply(&mut state.desired_state, &configuration, self.me.id, request);
        if is_weighed {
            state.requested_list().check().map_err(|why| Refusal::Impossible(why.to_owned()))?;
        }
        let loss = if forced.is_empty() { None } else { self.loss(&state, &forced) };
        self.adopt(state).await?;
        if let Some(loss) = loss {
            tracing::warn!(nodes = ?forced, "forgetting nodes with FORCE: {loss}");
        }
        self.changes.forced.extend(forced);
        self.refresh_change_status();
        self.is_weighed |= is_weighed;
        spawn(broadcast::push(self.reachable(), self.news()));
        Ok(())
    }

    /// Starts one vote on forgetting nodes that self-healing has checked under `version`. The request is saved only if
    /// that vote passes.
    pub(super) async fn propose_removal(&mut self, ids: BTreeSet<NodeId>, version: u64) -> Result<(), Refusal> {
        let mut state = self.state.clone().ok_or(Refusal::NoClusterYet)?;
        let (configuration, mut desired_state) = (state.configuration(), state.desired_state.clone());
        if configuration.version != version || self.changes.is_proposing {
            return impossible("the ring is changing");
        }
        let request = RingRequest::Forget { ids: ids.clone(), force: false };
        self.validate(&state, &request)?;
        check_promises(&state, self.me.id, &request)?;
        apply(&mut desired_state, &configuration, self.me.id, request);
        let Some(next) = self.due(&desired_state).and_then(Result::ok).filter(|next| ids.is_subset(&next.removed))
        else {
            return impossible("the other nodes have not all confirmed the current ring yet");
        };
        if state.configuration.is_none() {
            state.fix_configuration();
            self.adopt(state).await?;
            spawn(broadcast::push(self.reachable(), self.news()));
        }
        self.start_vote(&configuration, Proposal { configuration: next, desired_state });
        Ok(())
    }

    /// Requests the zone and weight that this node was started with, if they differ from its previous ones. The driver
    /// retries until the request is accepted.
    pub(super) async fn weigh(&mut self) {
        let Some(state) = self.state.as_ref().filter(|_| !self.is_weighed) else { return };
        let known = place_wanted(&state.desired_state, &state.configuration(), self.me.id);
        let zone = Some(self.me.zone.clone()).filter(|_| self.settings.is_zone_given);
        let weight = Some(self.me.weight).filter(|_| self.settings.is_weight_given);
        let is_other = |(known_zone, known_weight): &(String, u32)| {
            zone.as_ref().is_some_and(|zone| zone != known_zone) || weight.is_some_and(|weight| weight != *known_weight)
        };
        if !known.as_ref().is_some_and(is_other) {
            self.is_weighed = true;
            return;
        }
        match self.requested_change(RingRequest::Weigh { zone: zone.clone(), weight, force: true }).await {
            Ok(()) => {
                tracing::info!(
                    ?zone,
                    ?weight,
                    "requesting a ring change, because this node was started with a different zone or weight"
                )
            }
            // The request is retried every second, but the refusal is logged only once.
            Err(refusal) => self.mention(&refusal),
        }
    }

    /// Whether the request asks for a zone and weight that this node already has, or has already requested.
    fn is_redundant_weigh_request(&self, state: &ClusterState, request: &RingRequest) -> bool {
        if !matches!(request, RingRequest::Weigh { .. }) {
            return false;
        }
        let (configuration, me) = (state.configuration(), self.me.id);
        let position = configuration.position_of(&me);
        let position =
            position.map(|position| RequestedPosition::Own { zone: position.zone.clone(), weight: position.weight });
        let known =
            state.desired_state.members.get(&me).map(|requested_change| requested_change.wanted.clone()).or(position);
        let mut desired_state = state.desired_state.clone();
        apply(&mut desired_state, &configuration, me, request.clone());
        desired_state.members.get(&me).map(|requested_change| &requested_change.wanted) == known.as_ref()
    }

    /// Whether a majority of the voters is reachable.
    fn can_vote(&self, configuration: &Configuration) -> bool {
        let voters: BTreeSet<NodeId> = configuration.voters().difference(&self.changes.forced).copied().collect();
        let is_up = |id: &&NodeId| **id == self.me.id || self.peers.reachable().any(|peer| peer.id == **id);
        2 * voters.iter().filter(is_up).count() > voters.len()
    }

    /// The data that is lost with these nodes, and with those whose removal was requested earlier.
    fn loss(&self, state: &ClusterState, dead: &BTreeSet<NodeId>) -> Option<Loss> {
        let configuration = state.configuration();
        Loss::of(&configuration, &self.rings.as_ref()?.read, &(dead | &state.desired_state.deaths(&configuration)))
    }

    /// Refuses to declare nodes dead if that needs `FORCE`, and says what forcing it would cost.
    fn validate_unforced(&self, state: &ClusterState, dead: &BTreeSet<NodeId>) -> Result<(), Refusal> {
        match (self.loss(state, dead), self.can_vote(&state.configuration())) {
            (None, true) => Ok(()),
            (Some(loss), true) => impossible(format!(
                "data may be lost: {loss}; start one of the nodes again, or accept the loss with CLUSTER FORGET ... FORCE"
            )),
            (loss, false) => impossible(format!(
                "more than half of the nodes that serve reads must agree, and too few are reachable; if the others are \
                 permanently gone, CLUSTER FORGET ... FORCE proceeds without them (running it on both sides of a network \
                 partition creates two clusters); {}",
                loss.map_or("every partition would keep enough home nodes".to_owned(), |loss| format!(
                    "data may be lost: {loss}"
                ))
            )),
        }
    }

    /// Refuses a request that cannot be carried out.
    fn validate(&self, state: &ClusterState, request: &RingRequest) -> Result<(), Refusal> {
        let configuration = state.configuration();
        let is_member = |id: &NodeId| state.present().any(|member| member.id == *id);
        let is_down = |id: &NodeId| self.peers.get(id).is_some_and(|peer| !peer.health.is_reachable());
        if is_broken(Mutation::CancelLate) && *request == RingRequest::Cancel && configuration.phase == Phase::Switched
        {
            return Ok(());
        }
        match request {
            RingRequest::Leave { id, .. } if !is_member(id) => impossible(format!("{id} is not a member")),
            RingRequest::Leave { id, .. } if is_down(id) => impossible(format!(
                "{id} is down and cannot hand over its data; if it is permanently dead, CLUSTER FORGET it"
            )),
            RingRequest::Leave { id, .. } => {
                let mut desired_state = state.desired_state.clone();
                desired_state.place(*id, RequestedPosition::None);
                let target =
                    configuration.ring.with(&desired_state, &configuration.removed, configuration.other.as_ref());
                if target.taken().next().is_none() {
                    return impossible(format!("{id} is the last node; to shut down the cluster, stop the node"));
                }
                Ok(())
            }
            RingRequest::Forget { ids, force } => match ids.iter().find(|id| !is_down(id)) {
                Some(id) if !is_member(id) => impossible(format!("{id} is not a member")),
                Some(id) if *id == self.me.id => {
                    impossible("this node is not dead; use DYN.LEAVE to make it hand over its data and leave")
                }
                Some(id) => {
                    impossible(format!("{id} is not down; use DYN.LEAVE to make it hand over its data and leave"))
                }
                None if *force => Ok(()),
                None => self.validate_unforced(state, ids),
            },
            RingRequest::Replace(id) if !is_down(id) => {
                impossible(format!("{id} is not down; only a dead node can be replaced"))
            }
            RingRequest::Replace(id) => {
                state.check_replaceable(self.me.id, *id)?;
                self.validate_unforced(state, &[*id].into())
            }
            RingRequest::Weigh { .. } if place_wanted(&state.desired_state, &configuration, self.me.id).is_none() => {
                impossible("this node is leaving, so it has no share of the data to change")
            }
            RingRequest::Weigh { zone: Some(zone), .. } => {
                state.desired_state.regions.wanted.check_zone(zone).or_else(impossible)
            }
            RingRequest::Regions { regions, .. } => check_regions(state, regions).or_else(impossible),
            RingRequest::Quorums(index, _) if state.requested_list().quorums[usize::from(*index)].is_local() => {
                impossible("a local database chooses its own N, R and W; to set them, first give it another KIND")
            }

            RingRequest::FirstHomes(_, FirstHomes::Shared) if !state.requested_list().regions.is_empty() => {
                impossible("FIRST-HOMES shared needs a cluster without regions")
            }
            RingRequest::InitialLeases(index) if state.desired_state.quorums.contains_key(index) => Ok(()),
            RingRequest::Reads(index, true) | RingRequest::InitialLeases(index) => {
                let (list, nodes) = (state.requested_list(), state.present().count());
                if !list.regions.is_empty() {
                    impossible("READS leased needs a cluster without regions")
                } else if nodes > read_lease::NODES_MAX {
                    impossible(format!("READS leased needs a cluster of at most nine nodes, and this one has {nodes}"))
                } else if !list.quorums[usize::from(*index)].put_into(state.policy(*index)).uses_majorities() {
                    impossible("READS leased needs an N of at least 2, and an R and a W that are majorities of it")
                } else {
                    Ok(())
                }
            }
            RingRequest::Cancel if configuration.phase == Phase::Switched => {
                impossible("reads already use the new ring; request the reverse change once this one has finished")
            }
            RingRequest::Split if configuration.target().partitions(self.founded(state)?).count() >= 1 << 14 => {
                impossible("there are already 16384 partitions, one per slot")
            }
            _ => Ok(()),
        }
    }

    fn founded(&self, state: &ClusterState) -> Result<crate::domain::key::Partitions, Refusal> {
        state.founded().ok_or_else(|| Refusal::Malformed("partitions".to_owned()))
    }

    /// Admits a node that has to wait for a ring change to get its place.
    pub(super) async fn asked_for_place(&mut self, from: NodeId, request: PlaceRequest, answer: Responder) {
        let outcome = match from == request.joiner.id {
            true => self.admit_for_place(&request).await,
            false => Err(Refusal::Malformed("the request claims to come from another node".to_owned())),
        };
        answer(Control::JoinResponse(outcome).encode());
    }

    async fn admit_for_place(&mut self, request: &PlaceRequest) -> Result<Vec<u8>, Refusal> {
        let mut state = self.state.clone().ok_or(Refusal::NoClusterYet)?;
        if let Some(dead) =
            request.instead_of.filter(|dead| self.peers.get(dead).is_some_and(|peer| peer.health.is_reachable()))
        {
            return impossible(format!("{dead} is not down; only a dead node can be replaced"));
        }
        // The cluster may hold data, so its ring must not change to suit the new node.
        state.fix_configuration();
        let admitted = state.admit_for_place(request)?;
        let joiner = &request.joiner;
        tracing::info!(member = %joiner.id, address = joiner.host, port = joiner.cluster_port, ?admitted, "a node requested a place in the ring");
        self.adopt(state).await?;
        spawn(broadcast::push(self.reachable(), self.news()));
        Ok(self.encoded())
    }
}

/// Refuses regions that would leave a node out, or that are too few for the kind of a database.
fn check_regions(state: &ClusterState, regions: &Regions) -> Result<(), String> {
    regions.check()?;
    let list = state.requested_list();
    list.taken().try_for_each(|position| regions.check_zone(&position.zone))?;
    let mut kinds = (0..).zip(list.quorums).filter_map(|(index, of)| DatabaseKind::of(of, state.policy(index)));
    match kinds.find(|kind| kind.has_local_quorums()) {
        Some(kind) if list.regions.0.len() > 1 && regions.0.len() < 2 => Err(format!(
            "a {} database needs two regions; first run DYN.DATABASE index KIND exact for each",
            kind.word()
        )),
        _ => Ok(()),
    }
}

/// Refuses a request that would break a promise of a database's kind, unless it is forced. A promise that is already
/// broken does not count, so that a layout can be repaired step by step.
fn check_promises(state: &ClusterState, me: NodeId, request: &RingRequest) -> Result<(), Refusal> {
    let (force, how) = match request {
        RingRequest::Leave { force, .. } => (force, "run DYN.LEAVE with FORCE"),
        RingRequest::Forget { force, .. } => (force, "run CLUSTER FORGET with FORCE"),
        RingRequest::Regions { force, .. } => (force, "run DYN.REGIONS with FORCE"),
        RingRequest::Weigh { force, .. } => (force, "restart the node with its new zone"),
        _ => return Ok(()),
    };
    let (configuration, mut requested) = (state.configuration(), state.desired_state.clone());
    apply(&mut requested, &configuration, me, request.clone());
    let [before, after] = [&state.desired_state, &requested].map(|desired_state| {
        let removed = &configuration.removed | &desired_state.deaths(&configuration);
        configuration.ring.with(desired_state, &removed, None).broken_promises(|database| state.policy(database))
    });
    let Some((_, broken)) = after.iter().find(|broken| !before.contains(broken)) else { return Ok(()) };
    if !force {
        return impossible(format!("the new ring would break a promise: {broken}; to proceed anyway, {how}"));
    }
    tracing::warn!("the requested ring breaks a promise: {broken}");
    Ok(())
}

/// Returns a node's zone and weight after all requested changes, or `None` if it will not be in the ring.
fn place_wanted(desired_state: &DesiredState, configuration: &Configuration, id: NodeId) -> Option<(String, u32)> {
    match desired_state.members.get(&id).map(|requested_change| &requested_change.wanted) {
        Some(RequestedPosition::Own { zone, weight } | RequestedPosition::InsteadOf { zone, weight, .. }) => {
            Some((zone.clone(), *weight))
        }
        Some(RequestedPosition::None | RequestedPosition::Dead) => None,
        None => configuration.position_of(&id).map(|position| (position.zone.clone(), position.weight)),
    }
}

pub(super) fn apply(desired_state: &mut DesiredState, configuration: &Configuration, me: NodeId, request: RingRequest) {
    let requested = |index: u8| {
        desired_state.quorums.get(&index).map_or(configuration.ring.quorums[usize::from(index)], |change| change.wanted)
    };
    match request {
        RingRequest::Leave { id, .. } => desired_state.place(id, RequestedPosition::None),
        RingRequest::Forget { ids, .. } => {
            ids.into_iter().for_each(|id| desired_state.place(id, RequestedPosition::Dead))
        }
        RingRequest::Replace(dead) => {
            let known = configuration.position_of(&me).map(|position| (position.zone.clone(), position.weight));
            let (zone, weight) = known.unwrap_or((String::new(), 1));
            desired_state.place(me, RequestedPosition::InsteadOf { dead, zone, weight });
        }
        RingRequest::Weigh { zone, weight, .. } => {
            let (known_zone, known_weight) =
                place_wanted(desired_state, configuration, me).unwrap_or((String::new(), 1));
            let (zone, weight) = (zone.unwrap_or(known_zone), weight.unwrap_or(known_weight));
            desired_state.place(me, RequestedPosition::Own { zone, weight });
        }
        RingRequest::Quorums(index, quorums) | RingRequest::Kind(index, quorums) => {
            let quorums = quorums.with_options_of(requested(index));
            desired_state.quorums(index, quorums)
        }
        RingRequest::Reads(index, leases_reads) => {
            let quorums = requested(index);
            desired_state.quorums(index, Quorums { leases_reads, ..quorums })
        }
        RingRequest::InitialLeases(index) if desired_state.quorums.contains_key(&index) => {}
        RingRequest::InitialLeases(index) => apply(desired_state, configuration, me, RingRequest::Reads(index, true)),
        RingRequest::FirstHomes(index, first_homes) => {
            let quorums = requested(index);
            desired_state.quorums(index, Quorums { first_homes, ..quorums })
        }
        RingRequest::Regions { regions, .. } => {
            let before = configuration.ring.with(desired_state, &configuration.removed, None);
            for (index, quorums) in (0..).zip(before.quorums) {
                // A regional database without a stored kind is known only by its quorums.
                if before.regions.0.len() > 1
                    && quorums == Quorums::two_in_each(&before.regions).with_options_of(quorums)
                {
                    desired_state.quorums(index, Quorums::two_in_each(&regions).with_options_of(quorums));
                }
            }
            desired_state.regions(regions);
        }
        RingRequest::Split => desired_state.splits(configuration.target().splits.len() as u8 + 1),
        RingRequest::Cancel => desired_state.cancel(configuration),
    }
}
