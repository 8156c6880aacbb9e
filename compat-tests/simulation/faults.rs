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

/// A log may lag behind by a second, and the sync takes its time: so far apart may two machines forget.
const BETWEEN_LOSSES_MS: u64 = 2_000;

/// One seed in so many has clients that count.
const COUNTING_EACH: u64 = 8;

/// The same for sets.
const GATHERING_EACH: u64 = 8;

/// The same for transactions.
const TRANSACTING_EACH: u64 = 8;

/// One in so many has machines forget what they have counted; clients count there, too.
const FORGETTING_COUNTS_EACH: u64 = 4 * COUNTING_EACH;

/// How a machine's software ends.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum End {
    /// As an operator stops it.
    Stopped,
    /// Killed; of the commits not synced this share is lost.
    Crashed(f64),
    /// Killed, and its disk is empty.
    Wiped,
    /// Killed, and its disk silently loses so many commits, synced ones too.
    Truncated(usize),
}

/// What goes wrong.
#[derive(Clone, Debug)]
pub enum Fault {
    /// Nothing passes between two machines; what was on its way is lost.
    Cut(usize, usize),
    /// Nothing passes from one to the other.
    CutOneWay(usize, usize),
    /// Nothing passes between these and the others.
    Split(Vec<usize>),
    /// What passes between two is held up until the end of the fault.
    Hold(usize, usize),
    /// Everything between two takes so many milliseconds.
    Slow(usize, usize, u64),
    /// A machine's software ends, and is started again at the end of the fault.
    Down(usize, End),
    /// A machine's clock is wrong by so many milliseconds, for good (another jump may follow).
    Jump(usize, i64),
}

/// A fault with its time.
#[derive(Clone, Debug)]
pub struct Planned {
    /// When it begins, in milliseconds from the start of the clients.
    pub at_ms: u64,
    /// When it ends.
    pub until_ms: u64,
    /// What it is.
    pub fault: Fault,
}

/// A run before it begins.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The seed it was drawn from.
    pub seed: u64,
    /// How many machines run nodes.
    pub nodes: usize,
    /// `appendfsync`.
    pub appendfsync: &'static str,
    /// Whether fallbacks count.
    pub sloppy: bool,
    /// How many clients write.
    pub clients: usize,
    /// On how many keys.
    pub keys: usize,
    /// How long they do.
    pub load_ms: u64,
    /// How many more add to counters.
    pub counting: usize,
    /// How many more put members into sets and take them out.
    pub gathering: usize,
    /// How many more run transactions.
    pub transacting: usize,
    /// The number of additional clients that probe the permanent keys and add to collections of every type.
    pub probing: usize,
    /// How many of a hundred of their writes are `DYN.SET` without a context, beside what they do anyway.
    pub blind: u32,
    /// How many of a hundred of their requests are `SET`s and `DEL`s, half each, beside what they do anyway.
    pub deletes: u32,
    /// `exchange-interval-ms`.
    pub exchange_ms: u64,
    /// One frame in so many is sent twice; zero: none.
    pub doubled: u64,
    /// What goes wrong meanwhile, in order.
    pub faults: Vec<Planned>,
    /// Other settings of the nodes.
    pub settings: Vec<(&'static str, &'static str)>,
    /// How many machines run no node in the beginning, and join.
    pub newcomers: usize,
    /// How the ring changes meanwhile.
    pub moves: Vec<moves::Planned>,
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
            // Some runs count; the others are as they would be without.
            counting: if seed % COUNTING_EACH == COUNTING_EACH - 1 { 3 } else { 0 },
            gathering: if seed % GATHERING_EACH == GATHERING_EACH - 3 { 3 } else { 0 },
            transacting: if has_transactions(seed) { 6 } else { 0 },
            probing: usize::from(seed.is_multiple_of(2)),
            blind: 0,
            deletes: 0,
            exchange_ms: pick(random, &[500, 500, 2_500]),
            load_ms: random.random_range(6_000..=12_000),
            doubled: pick(random, &[0, 5, 20]),
            faults: Vec::new(),
            settings: Vec::new(),
            newcomers: 0,
            moves: Vec::new(),
        };
        match random.random_range(0..10) {
            // Default settings and a long network partition. Half of these seeds have transactions.
            _ if matches!(seed % (2 * TRANSACTING_EACH), 6 | 12) => {
                (plan.nodes, plan.clients, plan.appendfsync, plan.sloppy) = (plan.nodes.max(4), 2, "everysec", true);
                plan.split(random);
                if has_transactions(seed) {
                    plan.interrupt(random);
                }
            }
            _ if has_transactions(seed) => {
                plan.clients = 1;
                match random.random_range(0..6) {
                    0 => return Plan { doubled: 0, ..plan },
                    1 => {
                        // Transactions guarantee nothing after a power failure that loses their log.
                        plan.appendfsync = "always";
                        plan.cut(random);
                        plan.end(random, 5_000);
                    }
                    _ => plan.interrupt(random),
                }
            }
            // A machine forgets what it counted, and counts on before anybody has told it.
            _ if seed % FORGETTING_COUNTS_EACH == FORGETTING_COUNTS_EACH - 1 => {
                (plan.nodes, plan.appendfsync, plan.exchange_ms) = (3, "everysec", 15_000);
                plan.forget_counts(random);
            }
            // Two machines of five lose the three others again and again: what both take in is kept for homes only.
            0 | 1 => {
                plan.nodes = 5;
                plan.flap(random);
                plan.end(random, 2_500);
            }
            // Machines forget and are back before anybody has told them, while clients write without reading.
            2 | 3 => {
                (plan.keys, plan.blind, plan.exchange_ms) = (random.random_range(4..=20), 90, 2_500);
                (plan.nodes, plan.appendfsync) = (pick(random, &[3, 3, 4]), "everysec");
                plan.end(random, 250);
            }
            // What one machine missed or forgot has been deleted and settled long before anybody compares.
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
        (plan.newcomers, plan.moves) = moves::draw(&plan);
        if plan.moves.iter().any(|(_, what)| matches!(what, Move::Burn(_))) {
            // Of two copies one burns: whoever forgot the other now would lose what was acknowledged.
            plan.faults.retain(|planned| !matches!(&planned.fault, Fault::Down(_, end) if *end != End::Stopped));
        }
        // R = 1 makes a database best-effort, and its transactions and reads then guarantee less.
        if plan.moves.iter().any(|(_, what)| matches!(what, Move::Quorums(..))) {
            plan.settings.extend(seed.is_multiple_of(2).then_some(("best-effort", "no")));
        }
        plan.faults.sort_by_key(|planned| planned.at_ms);
        plan
    }

    /// Faults of the network, one after the other.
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

    /// The same two machines alone for seconds, and among the others for a moment.
    fn flap(&mut self, random: &mut StdRng) {
        let (a, b) = self.pair(random);
        let mut at_ms = random.random_range(500..2_000);
        while at_ms < self.load_ms {
            let until_ms = at_ms + random.random_range(1_500..4_500);
            self.faults.push(Planned { at_ms, until_ms, fault: Fault::Split(vec![a, b]) });
            at_ms = until_ms + random.random_range(20..700);
        }
    }

    /// One machine after the other forgets what it counted with a second one, and then counts with the third, who has heard nothing
    /// of it.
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

    /// One machine after the other is alone for a while, or forgets the last second; between that all is quiet.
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

    /// Many short crashes and network faults, so that some hit a transaction between two of its rounds.
    fn interrupt(&mut self, random: &mut StdRng) {
        let healed_ms = self.faults.last().map_or(0, |planned| planned.until_ms);
        let (mut at_ms, mut up_at_ms) = (healed_ms + random.random_range(300..1_000), vec![0; self.nodes]);
        while at_ms < self.load_ms {
            let ((a, b), until_ms) = (self.pair(random), at_ms + random.random_range(100..1_500));
            let fault = match random.random_range(0..5) {
                0 => Fault::Cut(a, b),
                1 => Fault::CutOneWay(a, b),
                2 => Fault::Split(vec![a]),
                _ => Fault::Hold(a, b),
            };
            self.faults.push(Planned { at_ms, until_ms, fault });
            let mut crash_ms = random.random_range(at_ms..until_ms);
            let (first, count) = (random.random_range(0..self.nodes), pick(random, &[0, 1, 1, 2, 3]));
            for node in (first..first + count).map(|node| node % self.nodes) {
                let back_ms = crash_ms + random.random_range(20..300);
                // A machine cannot be killed while its node starts.
                if crash_ms < up_at_ms[node] {
                    continue;
                }
                up_at_ms[node] = back_ms + 700;
                self.faults.push(Planned {
                    at_ms: crash_ms,
                    until_ms: back_ms,
                    fault: Fault::Down(node, End::Crashed(0.0)),
                });
                crash_ms += random.random_range(0..10);
            }
            at_ms = until_ms.max(crash_ms + 300) + random.random_range(300..1_200);
        }
    }

    /// Ends of nodes, which are away for at most so long.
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
            // Whoever lost its disk now would take with it what another has forgotten.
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

/// Whether a seed has clients that run transactions.
pub fn has_transactions(seed: u64) -> bool {
    seed % TRANSACTING_EACH == TRANSACTING_EACH / 2
}

fn pick<T: Copy>(random: &mut StdRng, choices: &[T]) -> T {
    choices[random.random_range(0..choices.len())]
}
