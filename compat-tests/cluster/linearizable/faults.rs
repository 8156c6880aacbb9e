//! The faults that one node or link can suffer. Their durations are chosen for the default timeouts.

use crate::harness::cluster::{Cluster, VIEW_SECONDS};
use crate::harness::random::Random;
use crate::harness::still_disk::StillDisk;
use crate::harness::wait;
use std::time::Duration;

#[derive(Clone, Copy, PartialEq)]
pub enum Fault {
    /// Nothing fails. This is the control.
    Nothing,
    /// The node is killed and restarted.
    Kill,
    /// The node is killed and restarted, and at first reaches only one other node.
    LateLinks,
    /// The node stops for about as long as a takeover needs.
    ShortPause,
    /// The node stops for longer than `request-timeout-ms`.
    LongPause,
    /// The node can neither send to other nodes nor receive from them.
    Isolation,
    NoSending,
    NoReceiving,
    /// Two nodes do not reach each other. Both count as healthy.
    BrokenLink,
    /// The node runs only in short bursts, as under a CPU quota.
    Overload,
    /// Every write to the node's file system blocks.
    HungDisk,
    /// The node has less free space than `free-space-min-bytes`.
    FullDisk,
}

/// Each fault, with its name in `LINEARIZABLE_FAULTS`.
pub const FAULTS: [(&str, Fault); 12] = [
    ("none", Fault::Nothing),
    ("kill", Fault::Kill),
    ("late-links", Fault::LateLinks),
    ("short-pause", Fault::ShortPause),
    ("long-pause", Fault::LongPause),
    ("isolation", Fault::Isolation),
    ("no-sending", Fault::NoSending),
    ("no-receiving", Fault::NoReceiving),
    ("broken-link", Fault::BrokenLink),
    ("overload", Fault::Overload),
    ("hung-disk", Fault::HungDisk),
    ("full-disk", Fault::FullDisk),
];

impl Fault {
    /// Whether the victim's own clients may get errors.
    pub fn excuses_victim(self) -> bool {
        !matches!(self, Fault::Nothing | Fault::BrokenLink)
    }

    /// Applies the fault to the first of a key's home nodes, and ends it. Returns a description of the victim.
    pub fn inflict(
        self,
        cluster: &mut Cluster,
        homes: &[usize],
        disk: Option<&StillDisk>,
        random: &mut Random,
    ) -> String {
        let victim = homes[0];
        let others: Vec<usize> = (0..cluster.nodes.len()).filter(|node| *node != victim).collect();
        let mut description = format!("node {victim}");
        let mut sleep_ms = |least: usize, most: usize| {
            std::thread::sleep(Duration::from_millis((least + random.below(most - least)) as u64));
        };
        // The clients have just begun a round, so the fault hits requests in flight.
        sleep_ms(3, 30);
        match self {
            Fault::Nothing => sleep_ms(1000, 2000),
            Fault::Kill => {
                cluster.nodes[victim].kill9();
                sleep_ms(0, 1500);
                cluster.nodes[victim].restart();
            }
            Fault::LateLinks => {
                // A fallback node is the worst one to reach first, because it may know nothing about the key.
                let first = *others.iter().find(|node| !homes.contains(node)).unwrap_or(&homes[2]);
                description += &format!(", which reaches node {first} first");
                cluster.nodes[victim].kill9();
                sleep_ms(400, 800);
                cluster.links().cut(&[victim], &others);
                cluster.links().heal(&[victim], &[first]);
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
            Fault::BrokenLink => {
                description += &format!(" to node {}", homes[1]);
                cluster.links().cut(&[victim], &[homes[1]]);
                sleep_ms(1500, 3200);
            }
            Fault::Overload => {
                for _ in 0..7 {
                    cluster.nodes[victim].freeze();
                    sleep_ms(50, 400);
                    cluster.nodes[victim].thaw();
                    sleep_ms(5, 40);
                }
            }
            Fault::HungDisk => {
                let thawed = disk.expect("the victim has its own disk").stand_still(5.5).wait();
                assert!(thawed.is_ok_and(|status| status.success()), "the disk could not be thawed");
            }
            Fault::FullDisk => {
                cluster.connect(victim).done("CONFIG SET free-space-min-bytes 1048576gb");
                sleep_ms(2500, 4000);
                cluster.connect(victim).done("CONFIG SET free-space-min-bytes 1mb");
            }
        }
        cluster.links().heal(&[victim], &others);
        description
    }
}
