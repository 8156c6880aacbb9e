//! Membership tests with several nodes on real sockets in one process. Each node has a listener, a saved state, and a
//! switch that says whether it holds data.

mod large_cluster;
mod ring;

use super::*;
use crate::domain::causality::Hlc;
use crate::dynamo::gossip::state::ClusterState;
use crate::dynamo::gossip::swaps::{PROMISE_EVERY, SWAPS_MAX};
use crate::dynamo::message::control::Announced;
use crate::peer::handshake::Hello;
use crate::peer::listener::{self, Service, serve};
use crate::peer::settings::{Identity, Limits};
use crate::runtime::env::net::TcpListener;
use crate::runtime::memory_budget::Memory;
use bytes::Bytes;
use parking_lot::Mutex;
use std::sync::atomic::AtomicBool;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

/// A timeout that is generous even on a busy machine.
const SOON: Duration = Duration::from_secs(10);

/// The state that survives a restart, and the switches that a test controls.
#[derive(Default)]
struct Disk {
    saved: Mutex<Option<Vec<u8>>>,
    vote: Mutex<Option<Vec<u8>>>,
    broken: AtomicBool,
    holds_data: AtomicBool,
    reached: Mutex<Reached>,
    lines: Mutex<FlushVectors>,
}

struct TestNode {
    membership: Arc<Membership>,
    peers: Arc<PeerSettings>,
    serving: JoinHandle<()>,
    disk: Arc<Disk>,
    id: NodeId,
    port: u16,
}

struct TestService(Mutex<Option<Arc<Membership>>>);

impl Service for TestService {
    fn call(&self, from: NodeId, body: Bytes, answer: listener::Responder) {
        if let (Some(membership), Ok(message)) = (&*self.0.lock(), Control::decode(&body)) {
            membership.handle(from, message, Box::new(|bytes| answer.send(bytes)));
        }
    }

    fn tell(&self, from: NodeId, body: Bytes) {
        if let (Some(membership), Ok(message)) = (&*self.0.lock(), Control::decode(&body)) {
            membership.handle(from, message, Box::new(drop));
        }
    }

    fn greeted(&self, hello: &Hello) {
        if let Some(membership) = &*self.0.lock() {
            membership.greeted(hello.node_id);
        }
    }
}

/// Binds a free port without accepting connections yet.
async fn listen() -> (TcpListener, u16) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    (listener, port)
}

fn request(n: u8, start_number: u64, port: u16) -> JoinRequest {
    JoinRequest { host: "127.0.0.1".into(), port: 1, cluster_port: port, start_number, ..JoinRequest::of_node(n) }
}

fn hooks(disk: &Arc<Disk>) -> Hooks {
    let [writer, voter, reader, clock, flushed] = [disk; 5].map(Arc::clone);
    Hooks {
        save: Box::new(move |bytes| {
            let disk = writer.clone();
            Box::pin(async move {
                if disk.broken.load(Ordering::Relaxed) {
                    return Err("disk full".to_owned());
                }
                *disk.saved.lock() = Some(bytes);
                Ok(())
            })
        }),
        save_vote: Box::new(move |bytes| {
            *voter.vote.lock() = Some(bytes);
            Box::pin(async { Ok(()) })
        }),
        holds_data: Box::new(move || reader.holds_data.load(Ordering::Relaxed)),
        now_ms: Box::new(|| 1_000_000),
        clock: Arc::new(NodeClock::new(Hlc(0), Hlc(0), 500)),
        reached: Box::new(move |_| clock.reached.lock().clone()),
        apply_flush: Box::new(move |lines| *flushed.lines.lock() = lines.clone()),
    }
}

fn settings(me: JoinRequest, seeds: &[u16]) -> Settings {
    let (start_number, cluster_port) = (me.start_number, me.cluster_port);
    let identity = Identity { start_number, cluster_port, ..Identity::of_node(me.id.0[0]) };
    let peers = PeerSettings::new(identity, Limits::default(), Memory::new(1 << 20), PeerSettings::random_seed());
    Settings {
        random_seed: u64::from(me.id.0[0]),
        vote: None,
        instead_of: None,
        may_found: true,
        is_zone_given: false,
        is_weight_given: false,
        me,
        seeds: seeds.iter().map(|port| format!("127.0.0.1:{port}")).collect(),
        partitions: Partitions::new(64).unwrap(),
        policies: [Policy::default(); 16],
        first_homes: Default::default(),
        peers: Arc::new(peers),
        detector: detector::Settings {
            probe_period: Duration::from_millis(100),
            probe_rtt: Duration::from_millis(40),
            suspicion: Duration::from_millis(200),
        },
    }
}

async fn try_open(
    (n, start_number): (u8, u64),
    socket: (TcpListener, u16),
    seeds: &[u16],
    disk: Arc<Disk>,
) -> Result<TestNode, StartError> {
    let settings = Settings { vote: disk.vote.lock().clone(), ..settings(request(n, start_number, socket.1), seeds) };
    open_with(settings, socket, disk).await
}

async fn open_with(
    settings: Settings,
    (listener, port): (TcpListener, u16),
    disk: Arc<Disk>,
) -> Result<TestNode, StartError> {
    let service = Arc::new(TestService(Mutex::new(None)));
    let serving = tokio::spawn(serve(listener, settings.peers.clone(), service.clone()));
    let saved = disk.saved.lock().clone();
    let (id, peers) = (settings.me.id, settings.peers.clone());
    let membership = Membership::start(settings, hooks(&disk), saved).await?;
    *service.0.lock() = Some(membership.clone());
    Ok(TestNode { membership, peers, serving, disk, id, port })
}

async fn open(n: u8, socket: (TcpListener, u16), seeds: &[u16]) -> TestNode {
    try_open((n, 1), socket, seeds, Arc::default()).await.unwrap()
}

/// Starts a node without seeds, and waits until it has founded its cluster.
async fn lone_node(n: u8) -> TestNode {
    let node = open(n, listen().await, &[]).await;
    node.membership.formed().await;
    node
}

impl TestNode {
    /// Stops the listener and the links without first leaving service.
    async fn close(&self) {
        self.serving.abort();
        self.membership.stop().await;
    }

    /// Starts the second incarnation of a closed node, at another address and without seeds.
    async fn restarted(&self) -> TestNode {
        try_open((self.id.0[0], 2), listen().await, &[], self.disk.clone()).await.unwrap()
    }

    fn reachable(&self) -> usize {
        self.membership.stats().members_up
    }

    fn saved_state(&self) -> ClusterState {
        ClusterState::decode(self.disk.saved.lock().as_ref().unwrap()).unwrap()
    }

    /// Hands this node a request of another one, and returns the response.
    async fn response_to(&self, from: NodeId, request: Control) -> Control {
        let (answer, response) = oneshot::channel();
        self.membership.handle(from, request, Box::new(|bytes| answer.send(bytes).unwrap()));
        Control::decode(&timeout(SOON, response).await.unwrap().unwrap()).unwrap()
    }
}

async fn until(what: &str, condition: impl Fn() -> bool) {
    let waited = timeout(SOON, async {
        while !condition() {
            sleep(Duration::from_millis(5)).await;
        }
    });
    assert!(waited.await.is_ok(), "{what}");
}

/// Starts three nodes and waits until they form a cluster.
async fn three_nodes() -> [TestNode; 3] {
    let sockets = [listen().await, listen().await, listen().await];
    let seeds: Vec<u16> = sockets.iter().map(|socket| socket.1).collect();
    let [one, two, three] = sockets;
    let nodes = [open(1, one, &seeds).await, open(2, two, &seeds).await, open(3, three, &seeds).await];
    until("the three nodes find each other", || nodes.iter().all(|node| node.reachable() == 3)).await;
    nodes
}

/// Stops the third node, and waits until the other two have noticed.
async fn stop_third(nodes: &[TestNode]) {
    nodes[2].close().await;
    until("the third node is marked as down", || nodes[..2].iter().all(|node| node.reachable() == 2)).await;
}

fn same_view(nodes: &[TestNode]) -> bool {
    let views: Vec<_> = nodes.iter().map(|node| node.membership.view()).collect();
    views.windows(2).all(|pair| {
        let (a, b) = (&pair[0], &pair[1]);
        (a.cluster_id, a.epoch, &a.configured, &a.ring) == (b.cluster_id, b.epoch, &b.configured, &b.ring)
    })
}

/// Whether the nodes reach each other and have the same view.
fn is_united(nodes: &[TestNode]) -> bool {
    nodes.iter().all(|node| node.reachable() == nodes.len()) && same_view(nodes)
}

async fn flush(membership: &Membership, databases: u16) -> Result<(), NotDone> {
    membership.flush(membership.draw_flush_line(databases).await?).await
}

#[tokio::test]
async fn without_seeds_a_node_is_a_cluster_of_one() {
    let node = lone_node(1).await;
    let view = node.membership.view();
    assert!(node.membership.is_formed() && view.cluster_id != 0 && view.epoch == 1);
    assert_eq!((view.nodes.len(), view.own().id, node.reachable()), (1, node.id, 1));
    assert_eq!((view.policies[0].n, view.configured[0].n), (1, 3));
}

#[tokio::test]
async fn three_nodes_form_one_cluster_and_agree_on_everything() {
    let nodes = three_nodes().await;
    until("all nodes have the same view", || same_view(&nodes)).await;
    let view = nodes[1].membership.view();
    assert_eq!(view.me, 1);
    assert_eq!(view.policies[0].n, 3);
    let ids: Vec<NodeId> = view.nodes.iter().map(|node| node.id).collect();
    assert_eq!(ids, view.ring.members());
    assert_eq!(view.index_of(&nodes[2].id), Some(2));
    assert_eq!(view.index_of_tag(nodes[2].id.tag()), Some(2));
}

#[tokio::test]
async fn a_policy_is_saved_on_every_member_when_it_is_set() {
    let nodes = three_nodes().await;
    let policy = Policy { r: 1, w: 3, ..Policy::default() };
    nodes[1].membership.set_policy(7, policy).await.unwrap();
    for node in &nodes {
        assert_eq!(node.membership.view().policies[7], policy);
        assert_eq!(node.saved_state().policy(7), policy);
    }
    nodes[2].disk.broken.store(true, Ordering::Relaxed);
    let outcome = nodes[1].membership.set_policy(7, Policy::default()).await;
    let Err(NotDone::NotEverywhere(reason)) = outcome else { panic!("{outcome:?}") };
    assert!(reason.contains("not all nodes") && reason.contains("disk full"), "{reason}");
    assert_eq!(nodes[2].membership.view().policies[7], policy, "an unsaved policy is not published");
    nodes[2].disk.broken.store(false, Ordering::Relaxed);
    until("the change spreads by gossip", || same_view(&nodes)).await;
    assert!(nodes[0].membership.set_policy(16, policy).await.is_err());
    let impossible = Policy { w: 9, ..policy };
    assert!(nodes[0].membership.set_policy(0, impossible).await.unwrap_err().to_string().contains("must not exceed"));
}

#[tokio::test]
async fn a_new_address_reaches_all_nodes_and_an_address_in_use_is_refused() {
    let nodes = three_nodes().await;
    let shown = |at: usize| {
        let view = nodes[at].membership.view();
        let node = &view.nodes[1];
        let (host, announced) = (node.host.clone(), node.announced.clone());
        AnnouncedAddress { host, cluster_port: node.cluster_port, announced, is_provisional: false }
    };
    let first = shown(1);
    let announced = Announced { port: 8002, hostname: "two.example".to_owned() };
    let changed = AnnouncedAddress { announced, ..first.clone() };
    nodes[1].membership.announce(changed.clone()).await.unwrap();
    assert_eq!(shown(1), changed, "the address is visible locally at once");
    until("all nodes show the new address", || (0..3).all(|at| shown(at) == changed) && same_view(&nodes)).await;
    assert!((0..3).all(|at| nodes[at].reachable() == 3), "no node had to reconnect");
    let squatter = AnnouncedAddress { cluster_port: nodes[0].port, ..changed.clone() };
    let refused = nodes[1].membership.announce(squatter).await.unwrap_err();
    assert!(refused.contains("nothing changed"), "{refused}");
    nodes[1].disk.broken.store(true, Ordering::Relaxed);
    let refused = nodes[1].membership.announce(first.clone()).await.unwrap_err();
    assert!(refused.contains("disk full"), "{refused}");
    nodes[1].disk.broken.store(false, Ordering::Relaxed);
    assert!((0..3).all(|at| shown(at) == changed));
    nodes[1].membership.announce(first.clone()).await.unwrap();
    until("all nodes show the latest address", || (0..3).all(|at| shown(at) == first) && same_view(&nodes)).await;
}

#[tokio::test]
async fn a_node_that_announced_a_wrong_address_can_correct_it() {
    let nodes = three_nodes().await;
    let right = AnnouncedAddress {
        host: "127.0.0.1".to_owned(),
        cluster_port: nodes[1].port,
        announced: Announced::default(),
        is_provisional: false,
    };
    let (nobody, port) = listen().await;
    drop(nobody);
    nodes[1].membership.announce(AnnouncedAddress { cluster_port: port, ..right.clone() }).await.unwrap();
    until("the others mark the node as down", || [0, 2].iter().all(|at| nodes[*at].reachable() == 2)).await;
    nodes[1].membership.announce(right).await.unwrap();
    until("all nodes are reachable again", || is_united(&nodes)).await;
}

/// Sets a node's own latest timestamp, and the latest ones that it has seen from other nodes.
fn reach(node: &TestNode, own: u64, seen: &[(u8, &TestNode, u64)]) {
    let seen = seen.iter().map(|(database, by, hlc)| (*database, by.id.tag(), Hlc(*hlc))).collect();
    *node.disk.reached.lock() = Reached { own: Hlc(own), seen };
}

#[tokio::test]
async fn a_restarted_node_catches_up_only_after_it_has_tried_every_link() {
    let [_running, mut slow, stopped] = three_nodes().await;
    stopped.close().await;
    slow.close().await;
    drop((&mut slow.serving).await);
    // The kernel accepts connections to this port, but the handshake gets no response.
    let silent = TcpListener::bind(("127.0.0.1", slow.port)).await.unwrap();
    let restarted = stopped.restarted().await;
    until("the running node responds", || *restarted.membership.compared.borrow()).await;
    let mut caught_up = std::pin::pin!(restarted.membership.caught_up(2 * SOON));
    assert!(timeout(Duration::ZERO, &mut caught_up).await.is_err(), "one link is still connecting");
    drop(silent);
    assert!(timeout(SOON, caught_up).await.is_ok(), "a failed attempt ends the wait");
}

#[tokio::test]
async fn a_flush_covers_every_write_that_a_reachable_node_made_or_received() {
    let mut nodes = three_nodes().await;
    stop_third(&nodes).await;
    reach(&nodes[0], 50, &[(1, &nodes[2], 7), (2, &nodes[2], 90)]);
    reach(&nodes[1], 40, &[(1, &nodes[2], 9), (1, &nodes[0], 8)]);
    flush(&nodes[0].membership, 0b10).await.unwrap();
    for node in &nodes[..2] {
        let lines = node.disk.lines.lock().clone();
        let line = &lines[&1];
        assert_eq!((lines.len(), line.len()), (1, 3), "one database, three nodes");
        assert_eq!([0, 1, 2].map(|at| line.of(nodes[at].id.tag())), [Hlc(50), Hlc(40), Hlc(9)]);
        assert_eq!(node.saved_state().flushes, lines, "the flush is saved");
    }
    reach(&nodes[0], 51, &[]);
    flush(&nodes[1].membership, u16::MAX).await.unwrap();
    let lines = nodes[0].disk.lines.lock().clone();
    assert_eq!((lines.len(), lines[&1].of(nodes[0].id.tag()), lines[&1].of(nodes[2].id.tag())), (16, Hlc(51), Hlc(9)));
    nodes[2] = nodes[2].restarted().await;
    nodes[2].membership.caught_up(SOON).await;
    assert_eq!(*nodes[2].disk.lines.lock(), lines, "a returning node catches up first");
}

#[tokio::test]
async fn a_partly_saved_flush_returns_an_error_and_still_spreads() {
    let nodes = three_nodes().await;
    nodes.iter().for_each(|node| reach(node, 5, &[]));
    nodes[0].disk.broken.store(true, Ordering::Relaxed);
    let here = flush(&nodes[0].membership, 1).await.unwrap_err();
    assert!(matches!(&here, NotDone::NothingChanged(why) if why.contains("disk full")), "{here}");
    assert!(nodes.iter().all(|node| node.disk.lines.lock().is_empty()));
    let there = flush(&nodes[1].membership, 1).await.unwrap_err();
    assert!(matches!(&there, NotDone::NotEverywhere(why) if why.contains("disk full")), "{there}");
    assert!(nodes[0].disk.lines.lock().is_empty(), "an unsaved change has no effect");
    assert_eq!(nodes[2].disk.lines.lock()[&0].len(), 3);
    nodes[0].disk.broken.store(false, Ordering::Relaxed);
    until("the change spreads by gossip", || nodes[0].disk.lines.lock().contains_key(&0)).await;
}

#[tokio::test]
async fn an_acknowledged_swap_applies_everywhere_and_reaches_a_returning_node() {
    let mut nodes = three_nodes().await;
    let stored = |node: &TestNode| [0, 1, 2].map(|index| node.membership.databases().stored(index));
    nodes[0].membership.swap_databases(0, 1).await.unwrap();
    nodes.iter().for_each(|node| assert_eq!(stored(node), [1, 0, 2]));
    stop_third(&nodes).await;
    nodes[1].membership.swap_databases(1, 2).await.unwrap();
    nodes[..2].iter().for_each(|node| assert_eq!(stored(node), [1, 2, 0]));
    nodes[2] = nodes[2].restarted().await;
    nodes[2].membership.caught_up(SOON).await;
    assert_eq!(stored(&nodes[2]), [1, 2, 0], "a returning node catches up first");
    assert_eq!(nodes[2].membership.view().places.databases(), nodes[2].membership.databases());
}

#[tokio::test]
async fn a_partly_saved_swap_returns_an_error_and_still_spreads() {
    let nodes = three_nodes().await;
    let stored = |node: &TestNode| node.membership.databases().stored(0);
    nodes[0].disk.broken.store(true, Ordering::Relaxed);
    let here = nodes[0].membership.swap_databases(0, 1).await.unwrap_err();
    assert!(matches!(&here, NotDone::NothingChanged(why) if why.contains("disk full")), "{here}");
    nodes.iter().for_each(|node| assert_eq!(stored(node), 0));
    let there = nodes[1].membership.swap_databases(0, 1).await.unwrap_err();
    assert!(matches!(&there, NotDone::NotEverywhere(why) if why.contains("disk full")), "{there}");
    assert_eq!([0, 1, 2].map(|at| stored(&nodes[at])), [0, 1, 1], "an unsaved change has no effect");
    nodes[0].disk.broken.store(false, Ordering::Relaxed);
    until("the change spreads by gossip", || stored(&nodes[0]) == 1).await;
}

/// Swaps made on each node in turn are soon compacted. With one node down, the log fills up and the error names that
/// node.
#[tokio::test]
async fn the_swap_log_is_compacted_unless_a_node_is_down() {
    let mut nodes = three_nodes().await;
    let kept = |node: &TestNode| node.disk.saved.lock().as_ref().map_or(0, Vec::len);
    let mut after = Vec::new();
    for turn in 0..4 * PROMISE_EVERY {
        nodes[turn % 3].membership.swap_databases(3, 4).await.unwrap();
        after.push(kept(&nodes[0]));
    }
    let compacted_bytes_max = after[0] + (after[1] - after[0]) * 2 * PROMISE_EVERY;
    until("the swap log is compacted", || nodes.iter().all(|node| kept(node) < compacted_bytes_max)).await;
    nodes.iter().for_each(|node| assert_eq!(node.membership.databases().stored(3), 3));
    stop_third(&nodes).await;
    let refused = async |node: &TestNode| {
        for _ in 0..=SWAPS_MAX {
            if let Err(why) = node.membership.swap_databases(3, 4).await {
                return why;
            }
        }
        panic!("the swap log is unbounded");
    };
    let why = refused(&nodes[1]).await;
    let before = nodes[0].membership.databases();
    assert!(matches!(&why, NotDone::NothingChanged(why) if why.contains(&nodes[2].id.to_string())), "{why}");
    nodes[2] = nodes[2].restarted().await;
    nodes[2].membership.caught_up(SOON).await;
    assert_eq!(nodes[2].membership.databases(), before);
    wait_until_swapped(&nodes[0]).await;
    until("all nodes have the change", || nodes.iter().all(|node| node.membership.databases() != before)).await;
}

/// Retries a swap until it succeeds, because the returning node may not have reported yet.
async fn wait_until_swapped(node: &TestNode) {
    let swapped = async {
        while node.membership.swap_databases(3, 4).await.is_err() {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(SOON, swapped).await.unwrap();
}

#[tokio::test]
async fn a_stopped_node_stays_a_member_and_rejoins_from_its_saved_state() {
    let mut nodes = three_nodes().await;
    stop_third(&nodes).await;
    assert_eq!(nodes[0].membership.view().nodes.len(), 3, "a node that is down stays a member");
    let policy = Policy { n: 5, ..Policy::default() };
    nodes[0].membership.set_policy(1, policy).await.unwrap();
    // The node restarts at another address, with data and without seeds. It needs no permission to rejoin.
    nodes.iter().for_each(|node| node.disk.holds_data.store(true, Ordering::Relaxed));
    nodes[2] = nodes[2].restarted().await;
    assert!(nodes[2].membership.is_formed(), "the node resumes without seeds");
    until("all nodes are reachable", || is_united(&nodes)).await;
    assert_eq!(nodes[0].membership.view().nodes[2].cluster_port, nodes[2].port);
    assert_eq!(nodes[2].membership.view().configured[1], policy);
}

#[tokio::test]
async fn a_member_that_was_late_three_times_is_avoided_until_it_answers_a_ping() {
    let nodes = three_nodes().await;
    let health = nodes[0].membership.view().nodes[1].health.clone();
    (0..3).for_each(|_| health.late());
    assert!(!nodes[0].membership.view().nodes[1].is_reachable());
    until("a ping is answered", || nodes[0].reachable() == 3).await;
}

#[tokio::test]
async fn only_the_first_seed_founds_a_cluster() {
    let (first, second) = (listen().await, listen().await);
    let seeds = [first.1, second.1];
    let two = open(2, second, &seeds).await;
    sleep(Duration::from_millis(500)).await;
    assert!(!two.membership.is_formed());
    let one = open(1, first, &seeds).await;
    let nodes = [one, two];
    until("both are in one cluster", || is_united(&nodes)).await;
}

#[tokio::test]
async fn two_clusters_do_not_merge() {
    let (one, two) = (lone_node(1).await, lone_node(2).await);
    two.close().await;
    let two = try_open((2, 2), listen().await, &[one.port], two.disk.clone()).await.unwrap();
    sleep(Duration::from_millis(300)).await;
    assert_ne!(one.membership.view().cluster_id, two.membership.view().cluster_id);
    assert_eq!((one.reachable(), two.membership.view().nodes.len()), (1, 1));
    let theirs = two.disk.saved.lock().clone().unwrap();
    let answer = one.response_to(two.id, Control::SetState(theirs)).await;
    assert!(matches!(answer, Control::Refused(Refusal::OtherCluster { .. })), "{answer:?}");
}

#[tokio::test]
async fn startup_refuses_a_mismatched_or_unreadable_saved_state() {
    let node = lone_node(1).await;
    node.close().await;
    let start = |n, start_number, saved: Option<Vec<u8>>| async move {
        let disk = Arc::new(Disk { saved: Mutex::new(saved), ..Disk::default() });
        try_open((n, start_number), listen().await, &[], disk).await.err()
    };
    let saved = node.disk.saved.lock().clone();
    assert!(matches!(start(2, 2, saved.clone()).await, Some(StartError::NotAMember(_))));
    let old = start(1, 0, saved.clone()).await;
    assert!(matches!(old, Some(StartError::Refused(Refusal::OlderIncarnation { .. }))), "{old:?}");
    assert!(matches!(start(1, 2, Some(vec![9])).await, Some(StartError::Saved(StateError::Format(Some(9))))));
    assert!(start(1, 2, saved).await.is_none());
}
