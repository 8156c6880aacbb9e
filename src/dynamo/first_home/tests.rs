//! Runs three lease machines over a network with random delays, and checks that at most one writes at a time.

use super::*;
use crate::domain::ring_config::Phase;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

const TIMEOUT: Duration = Duration::from_millis(200);
const STEP: Duration = Duration::from_millis(1);

/// The phases through which voted rings cycle.
const PHASES: [Phase; 4] = [Phase::Switched, Phase::Stable, Phase::PreCopy, Phase::Transfer];

enum Message {
    Probe(Probe),
    Reply(ProbeReply),
}

struct World {
    random: StdRng,
    now: Duration,
    /// The minimum delay of a message.
    latency: Duration,
    nodes: Vec<Leases>,
    /// Each node's ring. Ring `r` puts node `r % 3` first, but voted rings change the order only at a switch.
    rings: [u64; 3],
    available: [bool; 3],
    stopped: Option<usize>,
    /// Arrival time, sender and receiver.
    messages: Vec<(Duration, usize, usize, Message)>,
    /// End time and node.
    writes: Vec<(Duration, usize, Generation)>,
    started: [usize; 3],
}

fn tag(node: usize) -> NodeTag {
    NodeTag(node as u64)
}

fn reachable(node: usize) -> Home {
    let tag = tag(node);
    Home { tag, is_reachable: true, is_connecting: false, is_distant: false, is_lagging: false, is_leaving: false }
}

impl World {
    fn new(seed: u64) -> World {
        World {
            random: StdRng::seed_from_u64(seed),
            now: Duration::ZERO,
            latency: Duration::ZERO,
            nodes: (0..3).map(|node| Leases::new(tag(node), 1, TIMEOUT)).collect(),
            rings: [0; 3],
            available: [true; 3],
            stopped: None,
            messages: Vec::new(),
            writes: Vec::new(),
            started: [0; 3],
        }
    }

    fn with_voted_ring(seed: u64) -> World {
        let mut world = World { rings: [1; 3], ..World::new(seed) };
        world.nodes.iter_mut().for_each(|leases| leases.set_ring_voted(true));
        world
    }

    fn send(&mut self, from: usize, to: usize, message: Message) {
        let delay = STEP * self.random.random_range(0..3u32) * self.random.random_range(0..4u32);
        self.messages.push((self.now + self.latency + delay, from, to, message));
    }

    fn choose(&mut self, node: usize, cannot_wait: bool) -> Choice {
        let (first, is_moving) = match self.rings[node] as usize {
            ring if self.nodes[node].is_ring_voted => {
                (ring / PHASES.len(), PHASES[ring % PHASES.len()].is_near_switch())
            }
            ring => (ring, false),
        };
        let homes = [0, 1, 2].map(|at| reachable((first + at) % 3));
        self.nodes[node].observe(self.rings[node], self.available[node]);
        let choice = self.nodes[node].choose(&homes, is_moving.then_some(&homes[..]), self.now, cannot_wait);
        if choice == Choice::At(tag(node)) {
            assert!(self.writes.iter().all(|write| write.1 == node), "two nodes write at {:?}", self.now);
            let until = self.now + STEP * self.random.random_range(1..40u32);
            self.writes.push((until, node, self.nodes[node].enter()));
            self.started[node] += 1;
        }
        choice
    }

    fn step(&mut self) {
        self.now += STEP;
        let (now, stopped) = (self.now, self.stopped);
        for (_, node, generation) in self.writes.extract_if(.., |write| write.0 <= now) {
            self.nodes[node].leave(generation);
        }
        let due: Vec<_> = self.messages.extract_if(.., |sent| sent.0 <= now && Some(sent.2) != stopped).collect();
        for (_, from, to, message) in due {
            self.nodes[to].observe(self.rings[to], self.available[to]);
            match message {
                Message::Probe(probe) => {
                    let reply = self.nodes[to].probed(tag(from), true, &probe, now);
                    self.send(to, from, Message::Reply(reply));
                }
                Message::Reply(reply) => self.nodes[to].answered(tag(from), Some(reply), now),
            }
        }
        for node in (0..3).filter(|node| Some(*node) != stopped) {
            for (to, probe) in self.nodes[node].take_probes(now) {
                self.send(node, to.0 as usize, Message::Probe(probe));
            }
            for peer in (0..3).map(tag) {
                if self.nodes[node].peers.get(&peer).is_some_and(|peer| peer.probe.is_some()) {
                    self.nodes[node].waited(peer, STEP);
                }
            }
        }
    }

    /// Runs until `node` has a choice, and returns it with the time that it took.
    fn settle(&mut self, node: usize) -> (Choice, Duration) {
        let since = self.now;
        loop {
            match self.choose(node, false) {
                Choice::Wait => self.step(),
                choice => return (choice, self.now - since),
            }
            assert!(self.now < since + 10 * TIMEOUT, "node {node} waits forever");
        }
    }
}

#[test]
fn one_node_writes_at_a_time_while_rings_and_availability_change() {
    for seed in 0..20 {
        let mut world = World::new(seed);
        for _ in 0..5_000 {
            let (node, newest) = (world.random.random_range(0..3usize), world.rings.into_iter().max().unwrap());
            match world.random.random_range(0..400u32) {
                0 => world.rings[node] = newest + 1,
                1..3 => world.available[node] ^= true,
                3..60 => world.rings[node] = newest,
                _ => drop(world.choose(node, false)),
            }
            world.step();
        }
        assert!(world.started.iter().all(|count| *count > 0), "seed {seed}: {:?}", world.started);
    }
}

#[test]
fn one_node_writes_at_a_time_while_leases_outlast_voted_ring_changes() {
    for seed in 0..20 {
        let (mut world, mut all_know_at) = (World::with_voted_ring(seed), Duration::ZERO);
        for _ in 0..10_000 {
            let (node, newest) = (world.random.random_range(0..3usize), world.rings.into_iter().max().unwrap());
            if world.rings != [newest; 3] {
                // The next step waits for the writes of earlier versions.
                all_know_at = world.writes.iter().map(|write| write.0).fold(world.now, Duration::max);
            }
            match world.random.random_range(0..400u32) {
                0..20 if world.now > all_know_at => world.rings[node] = newest + 1,
                20..22 => world.available[node] ^= true,
                22..40 => world.rings[node] = newest,
                _ => drop(world.choose(node, false)),
            }
            world.step();
        }
        assert!(world.rings[0] > 12 && world.started.iter().all(|count| *count > 0), "seed {seed}");
    }
}

#[test]
fn no_write_waits_for_a_node_that_is_slow_to_save_a_ring() {
    for rings in [[2, 2, 1], [1, 2, 2]] {
        let mut world = World::with_voted_ring(0);
        world.settle(0);
        world.rings = rings;
        for _ in 0..1_000 {
            assert_eq!(world.choose(0, false), Choice::At(tag(0)));
            world.step();
        }
    }
}

#[test]
fn the_next_home_takes_over_within_one_timeout_and_hands_the_role_back() {
    let mut world = World::new(1);
    assert_eq!(world.settle(2).0, Choice::At(tag(0)));
    (0..1_000).for_each(|_| world.step());
    world.stopped = Some(0);
    let (forwarded, first) = world.settle(2);
    let (ran, second) = world.settle(1);
    assert_eq!([forwarded, ran], [Choice::At(tag(1)); 2]);
    assert!(first >= TIMEOUT && first + second < TIMEOUT * 5 / 4, "{first:?} and {second:?}");
    world.stopped = None;
    assert_eq!(world.settle(0).0, Choice::At(tag(0)));
    assert_eq!(world.settle(1).0, Choice::At(tag(0)));
}

#[test]
fn a_paused_first_home_does_not_trust_its_old_leases() {
    let mut world = World::new(2);
    assert_eq!(world.settle(0).0, Choice::At(tag(0)));
    world.stopped = Some(0);
    // Node 1 has probed in return, and forwards to node 0 until that response is overdue.
    (0..150).for_each(|_| world.step());
    assert_eq!(world.settle(1).0, Choice::At(tag(1)));
    world.stopped = None;
    assert_eq!(world.choose(0, false), Choice::Wait);
}

#[test]
fn a_write_that_was_paused_during_a_takeover_cannot_reenter() {
    for has_new_leases in [false, true] {
        let mut world = World::new(2);
        assert_eq!(world.settle(0).0, Choice::At(tag(0)));
        let generation = world.nodes[0].generation;
        world.stopped = Some(0);
        (0..300).for_each(|_| world.step());
        assert_eq!(world.settle(1).0, Choice::At(tag(1)));
        world.stopped = None;
        if has_new_leases {
            (0..100).for_each(|_| world.step());
            assert_eq!(world.settle(0).0, Choice::At(tag(0)));
        }
        assert_eq!(world.nodes[0].reenter(generation, world.now), None);
    }
}

#[test]
fn renewals_stop_within_seconds_of_the_last_use() {
    let mut world = World::new(0);
    world.settle(0);
    for (seconds, expected) in [(1, true), (4, false)] {
        let mut renews = [!expected; 3];
        while world.now.as_secs() < seconds {
            (0..50).for_each(|_| world.step());
            renews = [0, 1, 2].map(|node| {
                let peers = [1, 2].map(|offset| reachable((node + offset) % 3));
                world.nodes[node].renew(&peers, Duration::ZERO, world.now).is_some()
            });
        }
        assert_eq!(renews, [expected; 3]);
    }
}

#[test]
fn both_nodes_may_be_first_while_the_role_moves() {
    let mut world = World::new(0);
    world.settle(2);
    (0..20).for_each(|_| world.step());
    let leases = &mut world.nodes[2];
    leases.peer(tag(0), world.now).feedback.role.is_changing = true;
    assert_eq!(
        [0, 1, 2].map(|node| leases.may_be_first(tag(node), &[0, 1, 2].map(reachable), world.now)),
        [true, true, false]
    );
}

#[test]
fn a_node_with_another_ring_is_skipped_once_the_caller_cannot_wait() {
    let mut world = World::new(3);
    world.rings[2] = 1;
    for _ in 0..500 {
        assert_eq!(world.choose(0, false), Choice::Wait);
        world.step();
    }
    assert_eq!([true, false].map(|cannot_wait| world.choose(0, cannot_wait)), [Choice::At(tag(0)); 2]);
}

#[test]
fn a_node_that_answers_but_grants_nothing_delays_only_one_write() {
    let mut leases = Leases::new(tag(0), 1, TIMEOUT);
    leases.observe(0, true);
    let homes = [0, 1].map(reachable);
    let refusal = ProbeReply { status: Status { is_available: true, ..Status::default() }, ..ProbeReply::default() };
    for (ms, cannot_wait, expected) in
        [(0, false, Choice::Wait), (500, true, Choice::At(tag(0))), (501, false, Choice::At(tag(0)))]
    {
        assert_eq!(leases.choose(&homes, None, STEP * ms, cannot_wait), expected, "at {ms} ms");
        leases.answered(tag(1), Some(refusal), STEP * ms);
    }
}

#[test]
fn a_home_whose_link_has_never_been_up_is_given_time_to_connect() {
    let mut leases = Leases::new(tag(1), 1, TIMEOUT);
    leases.observe(0, true);
    let homes = [Home { is_reachable: false, is_connecting: true, ..reachable(0) }, reachable(1)];
    let killed = homes.map(|home| Home { is_connecting: false, ..home });
    assert_eq!(leases.choose(&killed, None, Duration::ZERO, false), Choice::At(tag(1)));
    assert_eq!(leases.choose(&homes, None, Duration::ZERO, false), Choice::Wait);
    assert_eq!(leases.choose(&homes, None, TIMEOUT, false), Choice::At(tag(1)));
    assert_eq!(leases.choose(&homes[..1], None, TIMEOUT, false), Choice::Anywhere);
}

#[test]
fn links_slower_than_the_timeout_keep_one_first_home() {
    let round_trip = Duration::from_millis(300);
    let mut world = World { latency: round_trip / 2, ..World::new(0) };
    for (node, leases) in world.nodes.iter_mut().enumerate() {
        (1..3).for_each(|offset| leases.set_round_trip(tag((node + offset) % 3), round_trip, Duration::ZERO));
    }
    for node in 0..3 {
        world.settle(node);
    }
    for node in (0..3).cycle().take(5_000) {
        assert_eq!(world.settle(node).0, Choice::At(tag(0)));
        world.step();
    }
    assert!(world.nodes.iter_mut().all(|leases| leases.take_takeovers().is_empty()));
}

#[test]
fn a_peer_is_not_skipped_before_its_requested_lease_ends() {
    let mut leases = Leases::new(tag(1), 1, TIMEOUT);
    let probe = Probe { status: Status::default(), suspects: Vec::new(), lease_ms: 900, is_in_use: false };
    assert!(leases.probed(tag(0), true, &probe, Duration::ZERO).is_granted);
    assert!(!leases.waited(tag(0), 899 * STEP));
    assert!(leases.waited(tag(0), STEP));
}

#[test]
fn any_node_may_be_first_until_an_earlier_one_responds() {
    for (available, first) in [([true; 3], 0), ([false, true, true], 1), ([false; 3], 0)] {
        let mut world = World { available, ..World::new(0) };
        let candidates = |world: &mut World| {
            [0, 1, 2].map(|node| world.nodes[2].may_be_first(tag(node), &[0, 1, 2].map(reachable), world.now))
        };
        assert_eq!(candidates(&mut world), [true; 3]);
        world.settle(2);
        assert_eq!(candidates(&mut world), [0, 1, 2].map(|node| node == first), "{available:?}");
    }
}

#[test]
fn each_takeover_is_reported_once_and_its_generation_ends_with_it() {
    let mut world = World::new(0);
    for _ in 0..2 {
        world.stopped = Some(0);
        (0..300).for_each(|_| world.step());
        assert_eq!([1, 1, 2].map(|node| world.settle(node).0), [Choice::At(tag(1)); 3]);
        assert_eq!([1, 2].map(|node| world.nodes[node].take_takeovers()), [vec![tag(0)], vec![]]);
        let generation = world.nodes[1].generation;
        assert_eq!(world.nodes[1].reenter(generation, world.now), Some(generation));
        world.nodes[1].leave(generation);

        world.stopped = None;
        assert_eq!(world.settle(0).0, Choice::At(tag(0)));
        assert_eq!(world.nodes[1].reenter(generation, world.now), None);
    }
}

#[test]
fn a_node_whose_probes_are_answered_late_can_still_call() {
    let mut leases = Leases::new(tag(0), 1, TIMEOUT);
    leases.observe(0, true);
    assert_eq!(leases.choose(&[0, 1, 2].map(reachable), None, Duration::ZERO, false), Choice::Wait);
    let probe = Probe { status: Status::default(), suspects: Vec::new(), lease_ms: 200, is_in_use: false };
    let round_trip = TIMEOUT + 50 * STEP;
    for (now, peer) in (1..4).flat_map(|round| [1, 2].map(|peer| (round * round_trip, tag(peer)))) {
        leases.waited(peer, round_trip);
        leases.probed(peer, true, &probe, now);
        assert!(!leases.cannot_call(), "at {now:?}");
        leases.answered(peer, Some(ProbeReply::default()), now);
    }
}
