//! Tests failure detectors on a simulated clock, connected by a router that can isolate one of them.

use super::*;
use proptest::prelude::*;

const TICK_MS: u64 = 1000;

/// A simulated network: its clock, packets in transit, timers and isolated nodes.
#[derive(Default)]
struct World {
    now_ms: u64,
    nodes: Vec<Detector>,
    queue: BTreeMap<(u64, u64), Event>,
    serial: u64,
    silent: BTreeSet<usize>,
    seen: BTreeMap<(usize, usize), bool>,
    suspected: BTreeSet<(usize, usize)>,
    loss_percent: u64,
    dice: u64,
}

enum Event {
    Packet(usize, Vec<u8>),
    Timer(usize, u64),
    Tick(usize),
}

fn id(n: usize) -> NodeId {
    NodeId([n as u8; 20])
}

impl World {
    fn new(count: usize, seed: u64, loss_percent: u64) -> World {
        World::paced(count, seed, loss_percent, Settings::default())
    }

    fn paced(count: usize, seed: u64, loss_percent: u64, settings: Settings) -> World {
        let mut world = World { loss_percent, dice: seed | 1, ..World::default() };
        for n in 0..count {
            world.nodes.push(Detector::new(id(n), 1, seed + n as u64, settings));
        }
        for n in 0..count {
            let effects = world.nodes[n].set_members((0..count).map(id));
            world.carry_out(n, effects);
            world.schedule(TICK_MS, Event::Tick(n));
        }
        world
    }

    fn schedule(&mut self, after_ms: u64, event: Event) {
        self.serial += 1;
        self.queue.insert((self.now_ms + after_ms, self.serial), event);
    }

    fn lost(&mut self) -> bool {
        self.dice = self.dice.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
        (self.dice >> 33) % 100 < self.loss_percent
    }

    fn carry_out(&mut self, n: usize, effects: Vec<Effect>) {
        for effect in effects {
            match effect {
                Effect::SendTo(to, packet) => {
                    let to = usize::from(to.0[0]);
                    if !self.silent.contains(&n) && !self.lost() {
                        self.schedule(1, Event::Packet(to, packet));
                    }
                }
                Effect::Timer(after, token) => self.schedule(after.as_millis() as u64, Event::Timer(n, token)),
                Effect::Up(other) => self.saw(n, other, true),
                Effect::Down(other) => self.saw(n, other, false),
                Effect::Suspected(other) => {
                    assert!(self.suspected.insert((n, usize::from(other.0[0]))), "a node is suspected only once");
                }
                Effect::Cleared(other) => {
                    assert!(self.suspected.remove(&(n, usize::from(other.0[0]))), "only a suspected node is cleared");
                }
            }
        }
    }

    fn saw(&mut self, n: usize, other: NodeId, up: bool) {
        let other = usize::from(other.0[0]);
        assert_ne!(n, other, "a node never reports on itself");
        assert_ne!(self.seen.insert((n, other), up).unwrap_or(false), up, "up and down alternate, up comes first");
    }

    fn run(&mut self, for_ms: u64) {
        let end = self.now_ms + for_ms;
        while let Some(entry) = self.queue.first_entry().filter(|entry| entry.key().0 <= end) {
            let ((at, _), event) = entry.remove_entry();
            self.now_ms = at;
            let (n, effects) = match event {
                Event::Packet(n, _) if self.silent.contains(&n) => continue,
                Event::Packet(n, packet) => (n, self.nodes[n].handle_data(&packet)),
                Event::Timer(n, token) => (n, self.nodes[n].handle_timer(token)),
                Event::Tick(n) => {
                    self.schedule(TICK_MS, Event::Tick(n));
                    (n, self.nodes[n].tick())
                }
            };
            self.carry_out(n, effects);
        }
        self.now_ms = end;
    }

    /// Whether each connected node considers exactly the connected nodes to be up.
    fn agrees(&self) -> bool {
        let heard = |n: &usize| !self.silent.contains(n);
        (0..self.nodes.len()).filter(heard).all(|n| {
            (0..self.nodes.len()).all(|m| n == m || self.seen.get(&(n, m)).copied().unwrap_or(false) == heard(&m))
        })
    }

    /// The time until all nodes agree, in milliseconds.
    fn until_agreed(&mut self, limit_ms: u64) -> u64 {
        let start = self.now_ms;
        while !self.agrees() {
            assert!(self.now_ms - start < limit_ms, "no agreement after {limit_ms} ms: {:?}", self.seen);
            self.run(10);
        }
        self.now_ms - start
    }
}

#[test]
fn three_nodes_detect_each_other_a_failure_and_a_recovery() {
    for seed in 0..20 {
        let mut world = World::new(3, seed * 100, 0);
        assert!(world.until_agreed(2000) <= 100);
        world.run(5000);
        assert!(world.agrees());
        world.silent.insert(2);
        let detection_ms = world.until_agreed(5000);
        assert!((1000..=3000).contains(&detection_ms), "{detection_ms}");
        world.run(20_000);
        assert!(world.agrees(), "a silent node stays down");
        world.silent.clear();
        assert!(world.until_agreed(5000) <= 2500);
        assert_eq!(world.nodes.iter().map(Detector::refused).sum::<u64>(), 0);
    }
}

#[test]
fn no_suspicion_outlasts_a_short_partition() {
    for partition_ms in (1_000..3_000).step_by(50) {
        let mut world = World::new(3, partition_ms, 0);
        world.run(2_000);
        world.silent.insert(2);
        world.run(partition_ms);
        world.silent.clear();
        world.run(10_000);
        assert!(world.agrees() && world.suspected.is_empty(), "{partition_ms} ms: {:?}", world.suspected);
    }
}

#[test]
fn the_reported_detection_bound_holds_for_different_settings() {
    assert_eq!(Settings::default().probe_rtt, Duration::from_millis(150));
    for (count, period_ms, suspicion_ms) in [(2, 400, 1200), (3, 100, 300), (5, 1000, 500), (9, 200, 2000)] {
        let settings = Settings::paced(Duration::from_millis(period_ms), Duration::from_millis(suspicion_ms));
        for seed in 0..10 {
            let mut world = World::paced(count, seed, 0, settings);
            world.until_agreed(5000);
            world.run(seed * 137 + 2000);
            world.silent.insert(1);
            // All nodes agree one gossip round after the last of them detects the failure.
            let bound_ms = settings.detection_max(count).as_millis() as u64 + 500;
            assert!(world.until_agreed(60_000) <= bound_ms, "{count} members, {settings:?}");
        }
    }
}

#[test]
fn all_nodes_suspect_a_silent_node_before_it_is_marked_down() {
    for seed in 0..20 {
        let mut world = World::new(3, seed * 100, 0);
        world.until_agreed(2000);
        world.run(2000 + seed * 137);
        assert!(world.suspected.is_empty(), "no healthy node is suspected");
        world.silent.insert(2);
        let start_ms = world.now_ms;
        while !(world.suspected.contains(&(0, 2)) && world.suspected.contains(&(1, 2))) {
            assert!(world.now_ms - start_ms < 1800, "{:?}", world.suspected);
            world.run(10);
        }
        assert!(world.seen[&(0, 2)] && world.seen[&(1, 2)], "a suspected node still counts as up");
        world.silent.clear();
        world.run(1000);
        assert!(world.suspected.is_empty() && world.agrees(), "the node has refuted the suspicion");
        world.silent.insert(2);
        world.until_agreed(5000);
        assert!([0, 1].iter().all(|n| !world.suspected.contains(&(*n, 2))), "a down node is not a suspect");
    }
}

#[test]
fn a_restarted_node_is_seen_at_once() {
    let restart = |world: &mut World, start_number: u64, seed: u64| {
        world.nodes[1] = Detector::new(id(1), start_number, seed, Settings::default());
        world.seen.retain(|(n, _), _| *n != 1);
        world.suspected.retain(|(n, _)| *n != 1);
        let effects = world.nodes[1].set_members((0..3).map(id));
        world.carry_out(1, effects);
    };
    let mut world = World::new(3, 7, 0);
    world.until_agreed(2000);
    world.silent.insert(1);
    world.until_agreed(5000);
    world.silent.clear();
    restart(&mut world, 2, 99);
    assert!(world.until_agreed(2000) <= 300);
    // The node restarts before its failure is detected, while timers of its old incarnation are still pending.
    restart(&mut world, 3, 98);
    assert!(world.until_agreed(2000) <= 1200);
    world.run(5000);
    assert!(world.agrees());
}

#[test]
fn a_node_that_leaves_is_marked_down_at_once() {
    let mut world = World::new(3, 3, 0);
    world.until_agreed(2000);
    let effects = world.nodes[0].leave();
    world.carry_out(0, effects);
    world.run(50);
    world.silent.insert(0);
    assert!(world.until_agreed(1000) <= 500);
}

#[test]
fn two_nodes_recover_from_a_partition() {
    let mut world = World::new(2, 5, 0);
    world.until_agreed(2000);
    world.silent.extend([0, 1]);
    world.run(10_000);
    assert_eq!(world.seen, BTreeMap::from([((0, 1), false), ((1, 0), false)]));
    world.silent.clear();
    assert!(world.until_agreed(5000) <= 2500);
}

#[test]
fn detection_tolerates_ten_percent_packet_loss() {
    let mut world = World::new(5, 11, 10);
    world.until_agreed(5000);
    world.silent.insert(4);
    world.until_agreed(10_000);
    world.silent.clear();
    world.until_agreed(10_000);
}

proptest! {
    #[test]
    fn arbitrary_packets_do_not_panic(
        packets in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 0..100), 1..20)
    ) {
        let mut detector = Detector::new(id(0), 1, 1, Settings::default());
        detector.set_members((0..3).map(id));
        for packet in packets {
            detector.handle_data(&packet);
        }
        detector.handle_data(&vec![1; PACKET_BYTES_MAX + 1]);
        prop_assert!(detector.refused() >= 1);
    }
}
