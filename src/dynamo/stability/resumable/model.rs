//! A randomized model of one deleted key on three home nodes and a fallback node, of which one is always down.
//!
//! Before the round, the tombstone may be anywhere: on some homes, in a hint, or in transit. Until they have it, homes keep
//! sending the old value. Messages are delayed without limit, and nodes restart from saved states or lose their data.

use super::*;
use crate::dynamo::stability::begins;

const NODES: usize = 4;
const FALLBACK: usize = 3;

#[derive(Clone, Copy, PartialEq, Debug)]
enum Mistake {
    SkipsStage(u8),
    KeepsProgressAfterLoss,
}

#[derive(Clone, Copy)]
struct Copied {
    from: usize,
    to: usize,
    home: usize,
    is_tombstone: bool,
}

#[derive(Default)]
struct Data {
    has_tombstone: [bool; FALLBACK],
    in_transit: Vec<Copied>,
    hints: Vec<Copied>,
}

impl Data {
    fn perform(&mut self, task: Task, node: usize, other: usize) {
        match task {
            Task::Flush => {
                for copy in self.in_transit.extract_if(.., |copy| (copy.from, copy.to) == (node, other)) {
                    match other {
                        FALLBACK => self.hints.push(copy),
                        home => self.has_tombstone[home] |= copy.is_tombstone,
                    }
                }
            }
            Task::HandOff => {
                for hint in self.hints.extract_if(.., |hint| node == FALLBACK && hint.home == other) {
                    self.has_tombstone[other] |= hint.is_tombstone;
                }
            }
            Task::Compare if node.max(other) < FALLBACK && begins(tag(node), tag(other)) => {
                self.has_tombstone[node] |= self.has_tombstone[other];
                self.has_tombstone[other] = self.has_tombstone[node];
            }
            Task::Compare => {}
        }
    }

    /// Whether the tombstone and the old value both exist, so that collecting the one could revive the other.
    fn is_mixed(&self) -> bool {
        let copies = self.in_transit.iter().chain(&self.hints).map(|copy| copy.is_tombstone);
        copies.chain(self.has_tombstone).collect::<BTreeSet<_>>().len() > 1
    }
}

fn tag(node: usize) -> NodeTag {
    NodeTag(node as u64)
}

fn fresh(me: usize) -> ResumableRound {
    ResumableRound::new(1, tag(me), (0..NODES).filter(|node| *node != me).map(tag).collect())
}

/// Runs until some node has a watermark, and returns whether that is safe.
fn is_safe(seed: u64, mistake: Option<Mistake>) -> bool {
    let mut draws = 0u64..;
    let mut below = |bound: usize| {
        xxhash_rust::xxh3::xxh3_64_with_seed(&draws.next().unwrap().to_le_bytes(), seed) as usize % bound
    };
    let mut rounds: [_; NODES] = std::array::from_fn(fresh);
    let (mut saved, mut gossip, mut down, mut losses) = (rounds.clone(), Vec::new(), 0, below(3));
    let (mut data, from) = (Data::default(), below(NODES));
    data.in_transit.push(Copied { from, to: (from + 1 + below(3)) % NODES, home: below(3), is_tombstone: true });
    for step in 0..1_000_000 {
        let (node, other) = (below(NODES), below(NODES));
        if node == down || other == down || node == other {
            continue;
        }
        rounds[node].join(|| (Hlc(1), step));
        match below(200) {
            0..20 => (rounds[node], down) = (saved[node].clone(), node),
            20..70 => saved[node] = rounds[node].clone(),
            70..100 => gossip.push(rounds[node].progress().clone()),
            100..130 if !gossip.is_empty() => rounds[node].heard(&gossip.swap_remove(below(gossip.len()))),
            130..140 if node != FALLBACK && !data.has_tombstone[node] => {
                data.in_transit.push(Copied { from: node, to: other, home: below(3), is_tombstone: false });
            }
            // A node that has finished has fsynced, and all homes can rebuild it.
            140 if losses > 0 && node != FALLBACK && !has_finished(&rounds, &gossip, node) => {
                (data.has_tombstone[node], losses) = (false, losses - 1);
                if mistake != Some(Mistake::KeepsProgressAfterLoss) {
                    (rounds[node], saved[node]) = (fresh(node), fresh(node));
                }
            }
            _ => {
                if let Some((stage, task, _)) = rounds[node].wanted().filter(|wanted| wanted.2.contains(&tag(other))) {
                    if mistake != Some(Mistake::SkipsStage(stage.1)) {
                        data.perform(task, node, other);
                    }
                    rounds[node].completed(stage, tag(other));
                }
            }
        }
        if rounds[node].watermark().is_some() {
            return !data.is_mixed();
        }
    }
    panic!("seed {seed}: the round does not end");
}

fn has_finished(rounds: &[ResumableRound], gossip: &[RoundProgress], node: usize) -> bool {
    let known = rounds.iter().map(ResumableRound::progress).chain(gossip);
    known.filter_map(|progress| progress.nodes.get(&tag(node))).any(|node| usize::from(node.finished) == STAGES.len())
}

#[test]
fn a_round_ends_safely_although_some_node_is_always_down() {
    assert_eq!((0..500).find(|seed| !is_safe(*seed, None)), None);
}

#[test]
fn every_stage_is_needed_and_lost_data_must_void_the_round() {
    for mistake in (0..STAGES.len() as u8).map(Mistake::SkipsStage).chain([Mistake::KeepsProgressAfterLoss]) {
        assert!((0..500).any(|seed| !is_safe(seed, Some(mistake))), "{mistake:?} goes unnoticed");
    }
}
