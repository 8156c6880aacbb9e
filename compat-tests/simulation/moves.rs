//! Ring changes that run during the other faults: nodes join, leave, die and are replaced, or change their weight, and
//! databases change their quorums.
//!
//! The [operator](crate::operator) requests them. Every change must complete after all faults have healed.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// One of this many seeds changes the ring.
const MOVING_EACH: u64 = 3;

/// One of this many seeds also changes the ring, which brings the total share above a third.
const MORE_EACH: u64 = 12;

/// A ring change that an operator requests.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Move {
    /// A machine is started for the first time, and finds the cluster by its seeds.
    Join(usize),
    /// A node leaves the cluster.
    Leave(usize),
    /// A node gets this weight.
    Weigh(usize, u32),
    /// Database 0 gets new values of N, R and W.
    Quorums(u8, u8, u8),
    /// A machine is destroyed, and its node is declared dead.
    Burn(usize),
}

/// A ring change and its time, in milliseconds from the start of the clients.
pub type Planned = (u64, Move);

/// Returns the number of machines that join, and the ring changes. Most seeds have none.
pub fn draw(seed: u64, nodes: usize) -> (usize, Vec<Planned>) {
    if seed % MOVING_EACH != MOVING_EACH - 1 && seed % MORE_EACH != MORE_EACH - 2 {
        return (0, Vec::new());
    }
    let random = &mut StdRng::seed_from_u64(seed ^ 0x5eed_0003);
    let (first, second) = (random.random_range(300..3_000), random.random_range(300..5_000));
    let newcomer = nodes;
    let member = random.random_range(0..nodes);
    // The kinds alternate, so that a short range of seeds has them all.
    match seed / MOVING_EACH % 8 {
        0 => (1, vec![(first, Move::Join(newcomer))]),
        1 => (0, vec![(first, Move::Quorums(3, 1, 3)), (second + 2_000, Move::Quorums(3, 2, 2))]),
        2 => (2, vec![(first, Move::Join(newcomer)), (second, Move::Join(newcomer + 1))]),
        3 | 4 => (1, vec![(first, Move::Join(newcomer)), (second, Move::Leave(member))]),
        5 if nodes > 3 => (0, vec![(first, Move::Leave(member))]),
        7 if nodes > 3 => (1, vec![(first, Move::Join(newcomer)), (second, Move::Burn(member))]),
        _ => (1, vec![(first, Move::Weigh(member, random.random_range(2..5))), (second, Move::Join(newcomer))]),
    }
}
