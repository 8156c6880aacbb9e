//! The plan of which faults occur and when. It is generated from the seed before the run begins.
//!
//! The guarantee under test is that a write with W acknowledgements survives the failures of W−1 machines. The plan
//! therefore never lets two machines lose data within the one second by which their logs may lag (unless every commit
//! is fsynced). At most one machine loses fsynced data, and only before any other machine has lost anything. All other
//! faults may occur at any time and in any combination.

use crate::moves::{self, Move};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// The number that stands for the machine the clients run on.
pub const CLIENTS: usize = usize::MAX;

/// The minimum time between two machines losing unsynced data. A log may lag by a second, and the fsync takes time too.
const BETWEEN_LOSSES_MS: u64 = 2_000;

/// In one of this many seeds, clients increment counters.
const COUNTING_EACH: u64 = 8;

/// In one of this many seeds, clients add to and remove from sets.
const GATHERING_EACH: u64 = 8;

/// In one of this many seeds, crashes lose increments. All these seeds have counters.
const FORGETTING_COUNTS_EACH: u64 = 4 * COUNTING_EACH;

/// How a node goes down.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum End {
    /// The node shuts down cleanly.
    Stopped,
    /// The node is killed, and loses up to this fraction of its unsynced commits. Above zero, its machine reboots.
    Crashed(f64),
    /// The node is killed, and its disk is erased.
    Wiped,
    /// The node is killed, and its disk silently loses this many commits, even synced ones.
    Truncated(usize),
}

/// A failure of the network, a node or a clock.
#[derive(Clone, Debug, PartialEq)]
pub enum Fault {
    /// All messages between two machines are dropped, including those in transit.
    Cut(usize, usize),
    /// All messages from the first machine to the second are dropped.
    CutOneWay(usize, usize),
    /// A network partition separates these machines from the others.
    Split(Vec<usize>),
    /// Messages between two machines are delayed until the fault ends.
    Hold(usize, usize),
    /// The link between two machines has this latency in milliseconds.
    Slow(usize, usize, u64),
    /// A node goes down, and restarts when the fault ends.
    Down(usize, End),
    /// A machine's clock gets this offset in milliseconds, and keeps it until the next jump or the final heal.
    Jump(usize, i64),
}

/// A fault with its time.
#[derive(Clone, Debug)]
pub struct Planned {
    /// When the fault begins, in milliseconds from the start of the clients.
    pub at_ms: u64,
    /// When the fault ends.
    pub until_ms: u64,
    /// The fault to inject.
    pub fault: Fault,
}

/// The settings, load and faults of a run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The seed the plan was drawn from.
    pub seed: u64,
    /// How many machines run nodes.
    pub nodes: usize,
    /// `appendfsync`.
    pub appendfsync: &'static str,
    /// Whether quorums are sloppy.
    pub sloppy: bool,
    /// The number of clients that read and write strings.
    pub clients: usize,
    /// The number of keys that those clients use.
    pub keys: usize,
    /// How long the clients run.
    pub load_ms: u64,
    /// The number of additional clients that increment counters.
    pub counting: usize,
    /// The number of additional clients that add to and remove from sets.
    pub gathering: usize,
    /// The number of additional clients that probe the permanent keys and add to collections of every type.
    pub probing: usize,
    /// The number of additional clients that use field expiry and Bloom filters.
    pub redis_8: usize,
    /// The percentage of string operations that are replaced by a `DYN.SET` without a context.
    pub blind: u32,
    /// The percentage of string operations that are replaced by `SET` or `DEL`, in equal shares.
    pub deletes: u32,
    /// `exchange-interval-ms`.
    pub exchange_ms: u64,
    /// A frame is duplicated with a probability of one in this number. Zero disables duplication.
    pub doubled: u64,
    /// The faults, in the order in which they begin.
    pub faults: Vec<Planned>,
    /// Other settings of the nodes.
    pub settings: Vec<(&'static str, &'static str)>,
    /// The number of additional machines that join during the run.
    pub newcomers: usize,
    /// The ring changes during the run.
    pub moves: Vec<moves::Planned>,
    /// The machine that can be [suspended](crate::machine::Processor), which takes longer to simulate.
    pub suspendable: Option<usize>,
}

impl Plan {
    /// The plan of a seed.
    pub fn draw(seed: u64) -> Plan {
        let mut random = StdRng::seed_from_u64(seed ^ 0x5eed_0001);
        let random = &mut random;
        let mut plan = Plan {
            seed,
            nodes: pick(random, &[3, 4, 5, 5]),
            appendfsync: pick(random, &["everysec", "everysec", "always", "everysec"]),
            sloppy: random.random_bool(0.8),
            clients: random.random_range(2..=5),
            keys: random.random_range(3..=16),
            // These choices draw no random numbers, so they do not affect the rest of the plan.
            counting: if seed % COUNTING_EACH == COUNTING_EACH - 1 { 3 } else { 0 },
            gathering: if seed % GATHERING_EACH == GATHERING_EACH - 3 { 3 } else { 0 },
            probing: usize::from(seed.is_multiple_of(2)),
            redis_8: if has_redis_8(seed) { 4 } else { 0 },
            blind: 0,
            deletes: 0,
            exchange_ms: pick(random, &[500, 500, 2_500]),
            load_ms: random.random_range(6_000..=12_000),
            doubled: pick(random, &[0, 5, 20]),
            faults: Vec::new(),
            settings: Vec::new(),
            newcomers: 0,
            moves: Vec::new(),
            suspendable: None,
        };
        match random.random_range(0..10) {
            // Default settings and a long network partition.
            _ if matches!(seed % 16, 6 | 12) => {
                (plan.nodes, plan.clients, plan.appendfsync, plan.sloppy) = (plan.nodes.max(4), 2, "everysec", true);
                plan.split(random);
            }
            // A node loses increments, and takes new ones before it has been repaired.
            _ if seed % FORGETTING_COUNTS_EACH == FORGETTING_COUNTS_EACH - 1 => {
                (plan.nodes, plan.appendfsync, plan.exchange_ms) = (3, "everysec", 15_000);
                plan.forget_counts(random);
            }
            // Two of five nodes are repeatedly cut off, so some writes exist only as hinted copies.
            0 | 1 => {
                plan.nodes = 5;
                plan.flap(random);
                plan.end(random, 2_500);
            }
            // Nodes lose writes and restart before they are repaired, while clients write without reading.
            2 | 3 => {
                (plan.keys, plan.blind, plan.exchange_ms) = (random.random_range(4..=20), 90, 2_500);
                (plan.nodes, plan.appendfsync) = (pick(random, &[3, 3, 4]), "everysec");
                plan.end(random, 250);
            }
            // A node misses or loses deletes, and anti-entropy runs much later than garbage collection could.
            4 | 5 => {
                (plan.keys, plan.deletes, plan.exchange_ms) = (random.random_range(10..=40), 90, 15_000);
                (plan.nodes, plan.appendfsync) = (pick(random, &[3, 3, 4]), "everysec");
                plan.miss(random);
            }
            _ => {
                plan.cut(random);
                plan.end(random, 5_000);
            }
        }
        plan.jump(random);
        (plan.newcomers, plan.moves) = moves::draw(plan.seed, plan.nodes);
        if plan.moves.iter().any(|(_, what)| matches!(what, Move::Burn(_))) {
            // One of a write's two copies may be destroyed, so no crash may lose the other.
            plan.faults.retain(|planned| !matches!(&planned.fault, Fault::Down(_, end) if *end != End::Stopped));
        }
        // R = 1 makes a database best-effort, and its transactions and reads then guarantee less.
        if plan.moves.iter().any(|(_, what)| matches!(what, Move::Quorums(..))) {
            plan.settings.extend(seed.is_multiple_of(2).then_some(("best-effort", "no")));
        }
        plan.faults.sort_by_key(|planned| planned.at_ms);
        plan
    }

    /// Plans a sequence of network faults.
    fn cut(&mut self, random: &mut StdRng) {
        let mut at_ms = random.random_range(500..3_000);
        while at_ms < self.load_ms {
            let until_ms = at_ms + random.random_range(200..4_000);
            let (a, b) = self.pair(random);
            let fault = match random.random_range(0..10) {
                0 | 1 => Fault::Cut(a, b),
                2 | 3 => Fault::CutOneWay(a, b),
                4 | 5 => Fault::Split(self.group(random)),
                6 | 7 => Fault::Hold(a, b),
                8 => Fault::Slow(a, b, random.random_range(20..400)),
                _ => Fault::Cut(a, CLIENTS),
            };
            self.faults.push(Planned { at_ms, until_ms, fault });
            at_ms = until_ms + random.random_range(0..2_500);
        }
    }

    /// Separates two machines from the others for long enough that both sides detect it.
    fn split(&mut self, random: &mut StdRng) {
        let ((a, b), at_ms) = (self.pair(random), random.random_range(500..1_000));
        let until_ms = at_ms + random.random_range(5_000..6_500);
        self.faults.push(Planned { at_ms, until_ms, fault: Fault::Split(vec![a, b]) });
        self.load_ms = self.load_ms.max(until_ms + 3_000);
    }

    /// Repeatedly cuts the same two machines off for seconds, and reconnects them briefly.
    fn flap(&mut self, random: &mut StdRng) {
        let (a, b) = self.pair(random);
        let mut at_ms = random.random_range(500..2_000);
        while at_ms < self.load_ms {
            let until_ms = at_ms + random.random_range(1_500..4_500);
            self.faults.push(Planned { at_ms, until_ms, fault: Fault::Split(vec![a, b]) });
            at_ms = until_ms + random.random_range(20..700);
        }
    }

    /// Repeatedly makes a node lose the increments that it replicated to a second node. The first node then forms a
    /// quorum with the third, which has not seen those increments.
    fn forget_counts(&mut self, random: &mut StdRng) {
        let mut at_ms = random.random_range(500..1_500);
        while at_ms < self.load_ms {
            let (counts, second) = self.pair(random);
            let third = 3 - counts - second;
            let forgets_ms = at_ms + random.random_range(300..900);
            let back_ms = forgets_ms + random.random_range(20..100);
            let heals_ms = back_ms + random.random_range(300..900);
            self.faults.extend([
                Planned { at_ms, until_ms: forgets_ms, fault: Fault::Split(vec![third]) },
                Planned { at_ms: forgets_ms, until_ms: back_ms, fault: Fault::Down(counts, End::Crashed(1.0)) },
                Planned { at_ms: forgets_ms, until_ms: heals_ms, fault: Fault::Split(vec![second]) },
            ]);
            at_ms = heals_ms + BETWEEN_LOSSES_MS;
        }
    }

    /// Cuts off one node at a time or makes it lose its unsynced commits, with long pauses between the faults.
    fn miss(&mut self, random: &mut StdRng) {
        let mut at_ms = random.random_range(1_500..3_000);
        while at_ms < self.load_ms {
            let node = random.random_range(0..self.nodes);
            let (fault, ms) = match random.random_range(0..4) {
                0 => (Fault::Split(vec![node]), random.random_range(1_000..3_000)),
                1 => (Fault::Hold(node, (node + 1) % self.nodes), random.random_range(1_000..3_000)),
                _ => (Fault::Down(node, End::Crashed(1.0)), random.random_range(20..300)),
            };
            self.faults.push(Planned { at_ms, until_ms: at_ms + ms, fault });
            at_ms += ms + random.random_range(3_000..6_000);
        }
    }

    /// Plans shutdowns and crashes, each of which lasts less than `away_ms_max`.
    fn end(&mut self, random: &mut StdRng, away_ms_max: u64) {
        let mut at_ms = random.random_range(500..4_000);
        let mut up_at_ms = vec![0; self.nodes];
        let mut whole = random.random_bool(0.5);
        while at_ms < self.load_ms {
            let node = random.random_range(0..self.nodes);
            let end = match random.random_range(0..10) {
                0..3 => End::Stopped,
                3..6 if whole && at_ms > 2_000 => {
                    if random.random_bool(0.5) {
                        End::Wiped
                    } else {
                        End::Truncated(random.random_range(1..150))
                    }
                }
                _ => End::Crashed(pick(random, &[0.0, 0.5, 1.0, 1.0])),
            };
            let until_ms = at_ms + random.random_range(20..away_ms_max);
            // After one node has lost writes, a failing disk could destroy their only remaining copy.
            whole &= end == End::Stopped || (self.appendfsync == "always" && matches!(end, End::Crashed(_)));
            if up_at_ms[node] <= at_ms {
                self.faults.push(Planned { at_ms, until_ms, fault: Fault::Down(node, end) });
                up_at_ms[node] = until_ms + 500;
            }
            let rest = if end == End::Stopped || self.appendfsync == "always" { 100 } else { BETWEEN_LOSSES_MS };
            at_ms += rest + random.random_range(0..3_000);
        }
    }

    fn jump(&mut self, random: &mut StdRng) {
        for _ in 0..random.random_range(0..4) {
            let at_ms = random.random_range(0..self.load_ms);
            let furthest_ms = pick(random, &[200, 2_000, 60_000, 3_600_000]);
            let skew_ms = random.random_range(-furthest_ms..=furthest_ms);
            let node = random.random_range(0..self.nodes);
            self.faults.push(Planned { at_ms, until_ms: self.load_ms, fault: Fault::Jump(node, skew_ms) });
        }
    }

    fn pair(&self, random: &mut StdRng) -> (usize, usize) {
        let a = random.random_range(0..self.nodes);
        (a, (a + random.random_range(1..self.nodes)) % self.nodes)
    }

    fn group(&self, random: &mut StdRng) -> Vec<usize> {
        let members = random.random_range(1..1u32 << (self.nodes - 1));
        (0..self.nodes).filter(|node| members >> node & 1 == 1).collect()
    }
}

/// Whether a seed has field expiry and Bloom filters. A third of these have a long network partition.
pub fn has_redis_8(seed: u64) -> bool {
    matches!(seed % 16, 6 | 9 | 10)
}

fn pick<T: Copy>(random: &mut StdRng, choices: &[T]) -> T {
    choices[random.random_range(0..choices.len())]
}
