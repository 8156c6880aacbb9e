//! Measures how evenly keys are distributed and how much data a membership change moves. It covers Figure 8 of the
//! Dynamo paper (§6.2), and joins and leaves in clusters of 1 to 64 nodes.
//!
//! It measures no time, so any build profile works: `cargo test --bench placement`.

use dynamis::domain::causality::NodeId;
use dynamis::domain::key::{Partition, Partitions};
use dynamis::domain::ring::{Ring, RingMember};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// The paper's cluster: 30 nodes, N = 3.
const NODES: usize = 30;
const COPIES: usize = 3;

fn main() {
    figure_8();
    moves();
}

/// The mean load of the nodes as a percentage of the highest load.
fn efficiency(loads: &[f64]) -> f64 {
    let most = loads.iter().copied().fold(0.0, f64::max);
    100.0 * loads.iter().sum::<f64>() / loads.len() as f64 / most
}

/// Returns the first [`COPIES`] distinct nodes on the ring of tokens, starting at index `from`.
fn homes(tokens: &[(f64, usize)], from: usize) -> Vec<usize> {
    let mut homes = Vec::new();
    for at in 0..tokens.len() {
        let node = tokens[(from + at) % tokens.len()].1;
        if !homes.contains(&node) {
            homes.push(node);
        }
        if homes.len() == COPIES {
            break;
        }
    }
    homes
}

fn tokens(each: usize, random: &mut StdRng) -> Vec<(f64, usize)> {
    let token = |at: usize| (random.random::<f64>(), at % NODES);
    let mut tokens: Vec<(f64, usize)> = (0..each * NODES).map(token).collect();
    tokens.sort_by(|a, b| a.0.total_cmp(&b.0));
    tokens
}

/// Strategy 1: random tokens, with a partition between each pair of neighbors.
fn by_tokens(each: usize, random: &mut StdRng) -> f64 {
    let tokens = tokens(each, random);
    let mut loads = vec![0.0; NODES];
    for at in 0..tokens.len() {
        let before = if at == 0 { tokens[tokens.len() - 1].0 - 1.0 } else { tokens[at - 1].0 };
        homes(&tokens, at).into_iter().for_each(|node| loads[node] += tokens[at].0 - before);
    }
    efficiency(&loads)
}

/// Strategy 2: random tokens, and equal partitions that are assigned to the following tokens.
fn by_tokens_and_partitions(each: usize, partitions: usize, random: &mut StdRng) -> f64 {
    let tokens = tokens(each, random);
    let mut loads = vec![0.0; NODES];
    for partition in 0..partitions {
        let end = (partition + 1) as f64 / partitions as f64;
        let next = tokens.partition_point(|token| token.0 < end);
        homes(&tokens, next).into_iter().for_each(|node| loads[node] += 1.0);
    }
    efficiency(&loads)
}

fn id(number: usize) -> NodeId {
    let mut bytes = [0; 20];
    bytes[..8].copy_from_slice(&(number as u64 + 1).wrapping_mul(0x9E37_79B9_7F4A_7C15).to_be_bytes());
    NodeId(bytes)
}

/// Nodes that joined one after the other. `kind` is 0 for equal nodes, 1 for weights 1 to 4, and 2 for three zones.
fn members(count: usize, kind: usize) -> Vec<RingMember> {
    let member = |at: usize| RingMember {
        id: id(at),
        zone: if kind == 2 { format!("zone-{}", at % 3) } else { String::new() },
        weight: if kind == 1 { 1 + at as u32 % 4 } else { 1 },
        joined: at as u64 + 1,
        left: None,
    };
    (0..count).map(member).collect()
}

fn partitions(count: usize) -> Partitions {
    Partitions::new(count as u32).expect("a power of two")
}

fn load_of(ring: &Ring) -> Vec<f64> {
    let mut loads = vec![0.0; ring.members().len()];
    for partition in 0..ring.partitions().count() {
        ring.homes(Partition(partition as u16), COPIES).iter().for_each(|home| loads[usize::from(*home)] += 1.0);
    }
    loads
}

/// The mean of several trials with random tokens.
fn mean(mut one: impl FnMut(&mut StdRng) -> f64) -> f64 {
    const TRIES: u64 = 20;
    (0..TRIES).map(|seed| one(&mut StdRng::seed_from_u64(seed))).sum::<f64>() / TRIES as f64
}

/// Compares the strategies with equal amounts of metadata, where a token counts as much as a partition's entry.
fn figure_8() {
    println!("load efficiency in %, {NODES} nodes, N = {COPIES} (the paper's Figure 8)\n");
    println!("| lines of metadata | 1: tokens | 2: tokens, equal partitions | 3: equal partitions, here |");
    println!("|--:|--:|--:|--:|");
    for lines in [256, 512, 1024, 2048, 4096, 8192, 16384] {
        let each = (lines / NODES).max(1);
        let first = mean(|random| by_tokens(each, random));
        // Half of the metadata entries are tokens, and the other half are partitions.
        let second = mean(|random| by_tokens_and_partitions((each / 2).max(1), lines / 2, random));
        let here = efficiency(&load_of(&Ring::new(&members(NODES, 0), partitions(lines))));
        println!("| {lines} | {first:.1} | {second:.1} | {here:.1} |");
    }
}

/// Counts the partition copies that move to another node between two rings.
fn moved(before: &Ring, after: &Ring) -> usize {
    let named = |ring: &Ring, partition: Partition| -> Vec<NodeId> {
        ring.homes(partition, COPIES).iter().map(|home| ring.members()[usize::from(*home)]).collect()
    };
    let of = |partition: Partition| {
        let old = named(before, partition);
        named(after, partition).iter().filter(|home| !old.contains(home)).count()
    };
    (0..before.partitions().count()).map(|partition| of(Partition(partition as u16))).sum()
}

/// Compares the copies that move when a node joins, or the first node leaves, with that node's share.
fn moves() {
    let q = partitions(1024);
    println!(
        "\ncopies moved / the fair share, N = {COPIES}, 1024 partitions: the next node joins, the first one leaves\n"
    );
    println!("| nodes | alike | weights 1 to 4 | three zones |");
    println!("|--:|--:|--:|--:|");
    for count in [1, 2, 3, 4, 6, 8, 12, 16, 24, 32, 48, 64] {
        let cell = |kind: usize| {
            let (present, more) = (members(count, kind), members(count + 1, kind));
            let (ring, joined) = (Ring::new(&present, q), Ring::new(&more, q));
            let share = |ring: &Ring, node: &NodeId| {
                let at = ring.members().iter().position(|member| member == node).expect("it is there");
                load_of(ring)[at]
            };
            let join = format!("{} / {}", moved(&ring, &joined), share(&joined, &more[count].id));
            if count <= COPIES {
                return format!("{join}, –");
            }
            let mut fewer = present.clone();
            fewer[0].left = Some(count as u64 + 1);
            format!("{join}, {} / {}", moved(&ring, &Ring::new(&fewer, q)), share(&ring, &present[0].id))
        };
        println!("| {count} | {} | {} | {} |", cell(0), cell(1), cell(2));
    }
}
