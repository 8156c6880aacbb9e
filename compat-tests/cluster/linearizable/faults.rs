//! The faults that one node or link can suffer. Their durations are chosen for the default timeouts.

use crate::harness::cluster::{Cluster, VIEW_SECONDS};
use crate::harness::disk::BadDisk;
use crate::harness::random::Random;
use crate::harness::still_disk::StillDisk;
use crate::harness::wait;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Fault {
    /// Nothing fails. This is the control.
    Nothing,
    /// The node is killed and restarted.
    Kill,
    /// The node's machine reboots, and its files lose what was not fsynced.
    PowerCut,
    /// The node is killed and restarted, and at first reaches only one other node.
    LateLinks,
    /// The node stops for about as long as a takeover needs.
    ShortPause,
    /// The node stops for longer than `request-timeout-ms`.
    LongPause,
    /// The node can neither send to other nodes nor receive from them.
    Isolation,
    /// The node is isolated for less than `request-timeout-ms`, so its requests in flight can still succeed.
    ShortCut,
    NoSending,
    NoReceiving,
    /// The connections that the node opens are dropped for longer than a lock wait. Those to the node still work.
    NoDialling,
    /// The connections that other nodes open to the node are dropped for longer than a lock wait.
    NoAccepting,
    /// The node's connections have little bandwidth.
    NarrowLinks,
    /// Two nodes do not reach each other. Both count as healthy.
    BrokenLink,
    /// The node runs only in short bursts, as under a CPU quota.
    Overload,
    /// Like an overload, but for long enough that the node falls far behind.
    Starvation,
    /// Every write to the node's file system blocks.
    HungDisk,
    /// The node has less free space than `free-space-min-bytes`.
    FullDisk,
}

/// Each fault, with its name in `SWARM_FAULTS`.
pub const FAULTS: [(&str, Fault); 18] = [
    ("none", Fault::Nothing),
    ("kill", Fault::Kill),
    ("late-links", Fault::LateLinks),
    ("short-pause", Fault::ShortPause),
    ("long-pause", Fault::LongPause),
    ("isolation", Fault::Isolation),
    ("no-sending", Fault::NoSending),
    ("no-receiving", Fault::NoReceiving),
    ("short-cut", Fault::ShortCut),
    ("no-dialling", Fault::NoDialling),
    ("no-accepting", Fault::NoAccepting),
    ("narrow-links", Fault::NarrowLinks),
    ("broken-link", Fault::BrokenLink),
    ("overload", Fault::Overload),
    ("hung-disk", Fault::HungDisk),
    ("full-disk", Fault::FullDisk),
    ("power-cut", Fault::PowerCut),
    ("starvation", Fault::Starvation),
];

/// The disks that some faults need, if this machine can provide them.
pub struct Disks {
    pub hanging: Option<StillDisk>,
    pub volatile: Option<BadDisk>,
}

impl Fault {
    /// Whether the victim's own clients may get errors.
    pub fn excuses_victim(self) -> bool {
        !matches!(self, Fault::Nothing | Fault::BrokenLink)
    }

    /// How often the fault strikes in one step. A short fault matters only to the few requests that it catches.
    pub fn strikes(self) -> usize {
        match self {
            Fault::ShortCut => 4,
            Fault::ShortPause => 2,
            _ => 1,
        }
    }

    /// Applies the fault to the victim, and ends it. `peer` is the other end of the link that breaks or returns first.
    pub fn inflict(self, cluster: &mut Cluster, [victim, peer]: [usize; 2], disks: &Disks, random: &mut Random) {
        let others: Vec<usize> = (0..cluster.nodes.len()).filter(|node| *node != victim).collect();
        let mut sleep_ms = |least: usize, most: usize| std::thread::sleep(random.milliseconds(least..most));
        match self {
            Fault::Nothing => sleep_ms(1000, 2000),
            Fault::Kill | Fault::PowerCut => {
                cluster.nodes[victim].kill9();
                if self == Fault::PowerCut {
                    disks.volatile.as_ref().expect("the victim has its own disk").cut_power(&cluster.nodes[victim].dir);
                }
                sleep_ms(0, 1500);
                cluster.nodes[victim].restart();
            }
            Fault::LateLinks => {
                cluster.nodes[victim].kill9();
                sleep_ms(400, 800);
                cluster.links().cut(&[victim], &others);
                cluster.links().heal(&[victim], &[peer]);
                cluster.nodes[victim].start();
                wait::until("the node listens", VIEW_SECONDS, || cluster.nodes[victim].try_connect().is_ok());
                sleep_ms(1200, 1800);
            }
            Fault::ShortPause | Fault::LongPause => {
                cluster.nodes[victim].freeze();
                if self == Fault::ShortPause {
                    sleep_ms(150, 600)
                } else {
                    sleep_ms(1200, 3000)
                }
                cluster.nodes[victim].thaw();
            }
            Fault::Isolation => {
                cluster.links().cut(&[victim], &others);
                sleep_ms(1500, 3200);
            }
            Fault::NoSending => {
                cluster.links().cut_one_way(&[victim], &others);
                sleep_ms(1200, 2400);
            }
            Fault::NoReceiving => {
                cluster.links().cut_one_way(&others, &[victim]);
                sleep_ms(1200, 2400);
            }
            Fault::ShortCut => {
                cluster.links().cut(&[victim], &others);
                sleep_ms(300, 900);
            }
            Fault::NoDialling => {
                cluster.links().cut_dialled(&[victim], &others);
                sleep_ms(7000, 9000);
            }
            Fault::NoAccepting => {
                cluster.links().cut_dialled(&others, &[victim]);
                sleep_ms(7000, 9000);
            }
            Fault::NarrowLinks => {
                cluster.links().set_bandwidth(&[victim], &others, 100_000);
                sleep_ms(2000, 4000);
                cluster.links().set_bandwidth(&[victim], &others, 0);
            }
            Fault::BrokenLink => {
                cluster.links().cut(&[victim], &[peer]);
                sleep_ms(1500, 5000);
            }
            Fault::Overload => {
                for _ in 0..7 {
                    cluster.nodes[victim].freeze();
                    sleep_ms(50, 400);
                    cluster.nodes[victim].thaw();
                    sleep_ms(5, 40);
                }
            }
            Fault::Starvation => {
                for burst in 1..=12 {
                    cluster.nodes[victim].freeze();
                    if burst % 4 == 0 {
                        sleep_ms(2000, 2600)
                    } else {
                        sleep_ms(150, 250)
                    }
                    cluster.nodes[victim].thaw();
                    sleep_ms(100, 200);
                }
            }
            Fault::HungDisk => {
                let thawed = disks.hanging.as_ref().expect("the victim has its own disk").stand_still(5.5).wait();
                assert!(thawed.is_ok_and(|status| status.success()), "the disk could not be thawed");
            }
            Fault::FullDisk => {
                cluster.connect(victim).done("CONFIG SET free-space-min-bytes 1048576gb");
                wait::until("the disk is full", VIEW_SECONDS, || cluster.info(victim, "disk_writable") == 0);
                sleep_ms(1500, 2500);
                cluster.connect(victim).done("CONFIG SET free-space-min-bytes 1mb");
            }
        }
        cluster.links().heal(&[victim], &others);
    }
}
