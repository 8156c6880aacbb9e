//! Tests ring changes in a cluster that holds data. Each node reports its progress as if copying took no time.

use super::*;
use crate::domain::ring_config::{Phase, Quorums};
use crate::dynamo::gossip::change::Waiting;
use crate::dynamo::message::change::{Progress, Proposal, VoteRequest};
use crate::dynamo::message::control::PlaceRequest;
use crate::membership::ring_request::RingRequest;

/// Keeps reporting progress for a node as if copying and handing over took no time.
fn move_at_once(node: &TestNode) {
    let membership = Arc::downgrade(&node.membership);
    node.disk.holds_data.store(true, Ordering::Relaxed);
    tokio::spawn(async move {
        while let Some(membership) = membership.upgrade() {
            let view = membership.view();
            let change = membership.change();
            membership.report(Progress {
                version: view.version,
                knows: true,
                complete: change.version == view.version && change.all_know,
                empty: !view.is_in_ring(view.me),
                ..Progress::default()
            });
            drop(membership);
            sleep(Duration::from_millis(10)).await;
        }
    });
}

async fn three_with_data() -> Vec<TestNode> {
    let nodes: Vec<TestNode> = three_nodes().await.into();
    until("all nodes have the same view", || same_view(&nodes)).await;
    nodes.iter().for_each(move_at_once);
    nodes
}

/// A fresh node that asks one of the others for a place.
async fn newcomer(n: u8, seed: &TestNode) -> TestNode {
    let node = open(n, listen().await, &[seed.port]).await;
    move_at_once(&node);
    node.disk.holds_data.store(false, Ordering::Relaxed);
    node
}

/// Asks a node to forget another one.
async fn forget(at: &TestNode, dead: &TestNode, force: bool) -> Result<(), String> {
    at.membership.requested_change(RingRequest::Forget { ids: [dead.id].into(), force }).await
}

/// Waits until all nodes agree on a stable ring of `members` nodes.
async fn settled(nodes: &[&TestNode], members: usize) {
    let is_settled = |node: &&TestNode| {
        let view = node.membership.view();
        let change = node.membership.change();
        let is_quiet = change.waits_for == Some(Waiting::Nothing);
        view.phase == Phase::Stable && view.ring.width() == members && view.nodes.len() == members && is_quiet
    };
    let waited = timeout(SOON * 2, async {
        while !nodes.iter().all(is_settled) {
            sleep(Duration::from_millis(20)).await;
        }
    });
    let shown = || {
        let shown = |node: &&TestNode| {
            let view = node.membership.view();
            (node.id, view.version, view.phase, view.ring.width(), view.nodes.len(), node.membership.change())
        };
        nodes.iter().map(shown).collect::<Vec<_>>()
    };
    assert!(waited.await.is_ok(), "{members} members: {:#?}", shown());
}

#[tokio::test]
async fn a_new_node_joins_a_cluster_with_data_and_serves_once_all_nodes_know_it() {
    let nodes = three_with_data().await;
    let policies = nodes[0].membership.view().policies;
    let mut version = nodes[0].membership.view().version;
    let four = newcomer(4, &nodes[1]).await;
    assert!(!four.membership.is_formed());
    let (mut phases, mut transfer) = (Vec::new(), None);
    while phases.last() != Some(&Phase::Stable) {
        timeout(SOON, nodes[0].membership.until_view(|view| view.version != version)).await.unwrap();
        let view = nodes[0].membership.view();
        version = view.version;
        phases.push(view.phase);
        if view.phase == Phase::Transfer {
            assert_eq!((view.ring.width(), view.other.as_ref().unwrap().ring.width()), (3, 4));
            assert_eq!((view.policies, view.nodes.len()), (policies, 4));
            transfer = Some(view);
        }
    }
    assert_eq!(phases, [Phase::PreCopy, Phase::Transfer, Phase::Switched, Phase::Stable]);
    four.membership.formed().await;
    settled(&[&nodes[0], &nodes[1], &nodes[2], &four], 4).await;
    assert_eq!(four.membership.view().ring, nodes[2].membership.view().ring);
    // Nodes are only sure to agree on partition numbers if they use the same ring version.
    let membership = &nodes[0].membership;
    let is_in_step = |view: &View, id| membership.is_in_step(view, &id);
    until("the new node reports its ring version", || is_in_step(&membership.view(), four.id)).await;
    assert!(!is_in_step(&membership.view(), NodeId([9; 20])));
    assert!(!is_in_step(&transfer.unwrap(), four.id));
    assert!(nodes[0].membership.is_latest(4).await && !nodes[0].membership.is_latest(3).await);
    // The new node is a full member, so it can restart without seeds.
    four.close().await;
    let four = four.restarted().await;
    assert!(four.membership.is_formed());
}

#[tokio::test]
async fn two_concurrent_joins_and_a_leave_all_complete() {
    let nodes = three_with_data().await;
    let (four, five) = tokio::join!(newcomer(4, &nodes[0]), newcomer(5, &nodes[2]));
    nodes[1].membership.requested_change(RingRequest::Leave { id: nodes[0].id, force: false }).await.unwrap();
    timeout(SOON * 2, nodes[0].membership.gone()).await.expect("the leaving node learns of its removal");
    settled(&[&nodes[1], &nodes[2], &four, &five], 4).await;
    let place = PlaceRequest { joiner: request(1, 2, nodes[0].port), instead_of: None };
    let refused = five.response_to(nodes[0].id, Control::TakePlace(place)).await;
    assert!(matches!(refused, Control::JoinResponse(Err(Refusal::WasToldToLeave(_)))), "{refused:?}");
}

#[tokio::test]
async fn a_dead_member_is_replaced_and_nothing_else_moves() {
    let mut nodes = three_with_data().await;
    let four = newcomer(4, &nodes[0]).await;
    settled(&[&nodes[0], &nodes[1], &nodes[2], &four], 4).await;
    let before = nodes[0].membership.view();
    let alive = forget(&nodes[0], &nodes[2], false).await.unwrap_err();
    assert!(alive.contains("is not down") && alive.contains("nothing changed"), "{alive}");
    let dead = nodes.pop().unwrap();
    dead.close().await;
    until("the node is marked as down", || nodes.iter().chain([&four]).all(|node| node.reachable() == 3)).await;
    let socket = listen().await;
    let settings = Settings { instead_of: Some(dead.id), ..settings(request(9, 1, socket.1), &[nodes[0].port]) };
    let nine = open_with(settings, socket, Arc::default()).await.unwrap();
    move_at_once(&nine);
    settled(&[&nodes[0], &nodes[1], &four, &nine], 4).await;
    let after = nine.membership.view();
    for partition in (0..after.ring.partitions().count()).map(|number| crate::domain::key::Partition(number as u16)) {
        let named = |view: &View| -> Vec<NodeId> {
            let list = view.ring.preference(partition).iter();
            list.map(|at| view.nodes[usize::from(*at)].id).map(|id| if id == dead.id { nine.id } else { id }).collect()
        };
        assert_eq!(named(&before), named(&after));
    }
    // The dead node restarts. No node contacts it, but it discovers that it was removed.
    let dead = dead.restarted().await;
    timeout(SOON, dead.membership.gone()).await.expect("the dead node learns of its removal");
}

#[tokio::test]
async fn a_node_that_is_back_when_its_removal_is_decided_may_return_unless_that_was_forced() {
    let mut dismissals = Vec::new();
    for (proposer, is_forced) in [(0, false), (1, false), (0, true), (1, true)] {
        let nodes = three_with_data().await;
        let back = &nodes[0];
        until("all links are up", || nodes.iter().all(|node| node.reachable() == 3)).await;
        if is_forced {
            nodes[1..].iter().for_each(|node| node.peers.set_forced_out([back.id].into()));
        }
        let state = back.saved_state();
        let mut configuration = state.configuration().successor();
        configuration.removed.insert(back.id);
        let decided = Command::VoteEnded(Ok(Proposal { configuration, desired_state: state.desired_state }));
        assert!(nodes[proposer].membership.commands.send(decided).await.is_ok());
        dismissals.push(timeout(SOON, back.membership.gone()).await.expect("the node learns of its removal"));
    }
    assert_eq!(dismissals, [Dismissal::Forgotten, Dismissal::Forgotten, Dismissal::Removed, Dismissal::Removed]);
}

#[tokio::test]
async fn a_vote_that_its_proposer_has_abandoned_is_decided_without_it() {
    let nodes = three_with_data().await;
    nodes[0].close().await;
    let (voter, (done, promise)) = (&nodes[1].membership, oneshot::channel());
    let (before, ballot) = (voter.view().configuration.digest(), Ballot { round: 1, by: nodes[0].id.tag() });
    let request = VoteRequest { version: 1, before, ballot, proposal: None };
    assert!(voter.commands.send(Command::Vote { request, done }).await.is_ok() && promise.await.is_ok());
    until("the version is decided", || nodes[2].membership.view().version == 1).await;
    settled(&[&nodes[1], &nodes[2]], 3).await;
}

#[tokio::test]
async fn a_change_blocked_by_an_unreachable_node_can_be_cancelled() {
    let nodes = three_with_data().await;
    stop_third(&nodes).await;
    let four = newcomer(4, &nodes[0]).await;
    let waits = |node: &TestNode| format!("{:?}", node.membership.change().waits_for);
    until("the change waits for the third node", || waits(&nodes[0]).contains(&nodes[2].id.to_string())).await;
    assert!(!four.membership.is_formed());
    nodes[1].membership.requested_change(RingRequest::Cancel).await.unwrap();
    until("the change is cancelled", || {
        let view = nodes[0].membership.view();
        view.phase == Phase::Stable && view.ring.width() == 3
    })
    .await;
}

#[tokio::test]
async fn first_homes_and_quorums_change_independently() {
    use crate::domain::ring_config::FirstHomes;
    let nodes = three_with_data().await;
    let membership = &nodes[1].membership;
    let in_force = || membership.view().configuration.ring.quorums[7];
    membership.set_first_homes(7, FirstHomes::Shared).await.unwrap();
    membership.set_policy(7, Policy { r: 1, w: 3, ..Policy::default() }).await.unwrap();
    assert_eq!(in_force(), Quorums { first_homes: FirstHomes::Shared, ..Quorums::new(3, 1, 3) });
    membership.set_first_homes(7, FirstHomes::Spread).await.unwrap();
    assert_eq!(in_force(), Quorums::new(3, 1, 3));
}

#[tokio::test]
async fn quorums_and_weights_change_by_a_vote() {
    let mut nodes = three_with_data().await;
    let policy = Policy { r: 1, w: 3, dw: 1, ..Policy::default() };
    nodes[1].membership.set_policy(7, policy).await.unwrap();
    until("all nodes have the change", || nodes.iter().all(|node| node.membership.view().policies[7] == policy)).await;
    let view = nodes[0].membership.view();
    assert_eq!((view.configuration.ring.quorums[7], view.phase), (Quorums::new(3, 1, 3), Phase::Stable));
    // An omitted field keeps its previously requested value.
    let weigh = |zone: Option<&str>, weight| RingRequest::Weigh { zone: zone.map(str::to_owned), weight, force: false };
    nodes[0].membership.requested_change(weigh(Some("attic"), None)).await.unwrap();
    nodes[0].membership.requested_change(weigh(None, Some(3))).await.unwrap();
    let has_weight = |at: &TestNode, weight: u32| {
        let view = at.membership.view();
        let position = view.configuration.ring.position_of(&NodeId([1; 20]));
        view.phase == Phase::Stable && position.is_some_and(|own| own.weight == weight && own.zone == "attic")
    };
    until("the new weight is in effect", || has_weight(&nodes[2], 3)).await;
    // After a restart, an explicit weight changes the ring, but a default one does not.
    for (is_weight_given, weight) in [(false, 3), (true, 1)] {
        let one = nodes.remove(0);
        one.close().await;
        let (socket, start_number) = (listen().await, 2 + u64::from(is_weight_given));
        let vote = one.disk.vote.lock().clone();
        let settings = Settings { is_weight_given, vote, ..settings(request(1, start_number, socket.1), &[]) };
        let one = open_with(settings, socket, one.disk.clone()).await.unwrap();
        move_at_once(&one);
        nodes.insert(0, one);
        sleep(Duration::from_millis(1500)).await;
        until("the node has the expected weight", || has_weight(&nodes[2], weight)).await;
    }
}

#[tokio::test]
async fn meet_joins_two_standalone_nodes_only_if_one_is_empty() {
    let (one, two) = (lone_node(1).await, lone_node(2).await);
    move_at_once(&one);
    move_at_once(&two);
    let address = |node: &TestNode| format!("127.0.0.1:{}", node.port);
    let both = one.membership.meet(address(&two)).await.unwrap_err();
    assert!(matches!(&both, NotDone::NothingChanged(why) if why.contains("nothing changed")), "{both}");
    // The node without data joins the other, whichever of them receives the command.
    one.disk.holds_data.store(false, Ordering::Relaxed);
    one.membership.meet(address(&two)).await.unwrap();
    settled(&[&one, &two], 2).await;
    until("both serve", || one.membership.is_formed() && two.membership.is_formed()).await;
    assert_eq!(one.membership.view().cluster_id, two.membership.view().cluster_id);
}

#[tokio::test]
async fn forgetting_one_of_two_nodes_requires_force() {
    let sockets = [listen().await, listen().await];
    let seeds = [sockets[0].1, sockets[1].1];
    let [first, second] = sockets;
    let (one, two) = (open(1, first, &seeds).await, open(2, second, &seeds).await);
    until("both nodes are reachable", || one.reachable() == 2 && two.reachable() == 2).await;
    move_at_once(&one);
    two.close().await;
    until("the second node is marked as down", || one.reachable() == 1).await;
    let refused = forget(&one, &two, false).await.unwrap_err();
    assert!(refused.contains("FORCE") && refused.contains("nothing changed"), "{refused}");
    forget(&one, &two, true).await.unwrap();
    settled(&[&one], 1).await;
}

/// Otherwise one node of three could decide alone, while the other two decided differently.
#[tokio::test]
async fn cancelling_a_forced_removal_restores_the_nodes_vote() {
    let nodes = three_with_data().await;
    let one = &nodes[0];
    for away in &nodes[1..] {
        away.close().await;
    }
    until("both other nodes are marked as down", || one.reachable() == 1).await;
    forget(one, &nodes[1], true).await.unwrap();
    one.membership.requested_change(RingRequest::Cancel).await.unwrap();
    sleep(Duration::from_millis(300)).await;
    forget(one, &nodes[2], true).await.unwrap();
    sleep(Duration::from_secs(2)).await;
    assert_eq!(one.membership.view().version, 0, "one of the two voters is down");
    forget(one, &nodes[1], true).await.unwrap();
    settled(&[one], 1).await;
}
