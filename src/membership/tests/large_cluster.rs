//! Tests the cost of a change in a cluster of hundreds of nodes, where every node knows every other (Dynamo paper
//! §6.6).

mod outages;

use crate::domain::causality::{NodeId, NodeTag};
use crate::domain::key::Partitions;
use crate::domain::policy::Policy;
use crate::domain::ring::Ring;
use crate::domain::ring_config::desired_state::RequestedPosition;
use crate::domain::ring_config::{Configuration, Phase};
use crate::dynamo::gossip::change::{Facts, next};
use crate::dynamo::gossip::state::tests::member;
use crate::dynamo::gossip::state::{ClusterState, Member};
use crate::dynamo::message::change::{Ballot, ChangeReport, Progress, Proposal, VoteRequest};
use crate::dynamo::message::control::Control;
use crate::membership::call::LongRequest;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::{BTreeMap, BTreeSet};

const MEMBERS: usize = 300;

/// Builds a cluster whose nodes joined one at a time while it held data.
fn large() -> ClusterState {
    let random = &mut StdRng::seed_from_u64(1);
    let partitions = Partitions::new(1024).unwrap();
    let mut state = ClusterState::found("town", 77, partitions, &[Policy::default(); 16], NodeTag(1));
    for place in 1..=MEMBERS {
        let id = NodeId(random.random());
        let host = format!("10.0.{}.{}", place / 250, place % 250);
        state.members.insert(id, Member { id, host, joined: place as u64, ..member(1) });
        state.desired_state.place(id, RequestedPosition::Own { zone: String::new(), weight: 1 });
    }
    state.fix_configuration();
    state
}

/// Returns the next configuration, assuming that all nodes have reported that they are ready.
fn step(state: &ClusterState) -> Configuration {
    let configuration = state.configuration();
    let members: BTreeSet<NodeId> = state.present().map(|member| member.id).collect();
    let progress = Progress { version: configuration.version, knows: true, complete: true, ..Progress::default() };
    let report = ChangeReport { digest: configuration.digest(), progress };
    let reports: BTreeMap<NodeId, ChangeReport> = members.iter().map(|id| (*id, report.clone())).collect();
    // No node is dead, so the ring is not consulted.
    let (desired_state, ring, forced) =
        (&state.desired_state, &Ring::new(&[], state.founded().unwrap()), &BTreeSet::new());
    let (configuration, members, reports) = (&configuration, &members, &reports);
    next(Facts { configuration, desired_state, members, reports, ring, forced }).unwrap()
}

#[test]
fn each_step_of_a_ring_change_is_sent_as_a_small_patch() {
    let mut state = large();
    let assert_small_patch = |before: &ClusterState, state: &ClusterState, what: &str| {
        let (patched, whole) = LongRequest::new(&Control::SetState(state.encode()), &before.encode()).bytes();
        println!("{what}: {patched} bytes instead of {whole}");
        assert!(patched < 1000 && whole > 30_000, "{what}: {patched} of {whole}");
    };
    let before = state.clone();
    let (id, _) = state.members.first_key_value().unwrap();
    let id = *id;
    state.desired_state.place(id, RequestedPosition::Own { zone: String::new(), weight: 2 });
    assert_small_patch(&before, &state, "the requested change");
    for phase in [Phase::PreCopy, Phase::Transfer, Phase::Switched, Phase::Stable] {
        let before = state.clone();
        let configuration = step(&state);
        assert_eq!(configuration.phase, phase);
        let proposal =
            Some(Proposal { configuration: configuration.clone(), desired_state: state.desired_state.clone() });
        let known = state.configuration();
        let request =
            VoteRequest { version: known.version + 1, before: known.digest(), ballot: Ballot::default(), proposal };
        let (patched, whole) = LongRequest::new(&Control::Vote(Box::new(request)), &before.encode()).bytes();
        println!("the vote on {phase:?}: {patched} bytes instead of {whole}");
        assert!(patched < 1000, "{patched} of {whole}");
        state.configuration = Some(configuration);
        assert_small_patch(&before, &state, &format!("{phase:?}"));
    }
}

/// The node that decides a step pushes it to all others. Even if all those messages are lost, each node still compares
/// digests with three others every second.
#[test]
fn gossip_spreads_a_step_within_seconds_even_if_every_push_is_lost() {
    let random = &mut StdRng::seed_from_u64(2);
    let mut seconds = Vec::new();
    for _ in 0..50 {
        let mut knows = vec![false; MEMBERS];
        knows[0] = true;
        let mut rounds = 0;
        while knows.contains(&false) {
            rounds += 1;
            for one in 0..MEMBERS {
                for _ in 0..3 {
                    let other = random.random_range(0..MEMBERS);
                    let either = knows[one] || knows[other];
                    (knows[one], knows[other]) = (either, either);
                }
            }
        }
        seconds.push(rounds);
    }
    println!(
        "seconds until all {MEMBERS} know: {} to {}",
        seconds.iter().min().unwrap(),
        seconds.iter().max().unwrap()
    );
    assert!(seconds.iter().all(|rounds| *rounds <= 8), "{seconds:?}");
    let progress = Control::Progress(ChangeReport { digest: u64::MAX, progress: Progress::default() });
    let each = progress.encode().len();
    println!("reports while the ring changes: {} bytes a second from each to all others", each * (MEMBERS - 1));
}
