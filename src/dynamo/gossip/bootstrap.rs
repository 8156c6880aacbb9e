//! Cluster bootstrap: decides whether a node without a cluster creates one, joins one through its seeds, or waits.
//!
//! # Contract
//! [`Bootstrap::start`] returns the first effect. On [`Effect::Ask`], the driver contacts every seed in order and
//! passes each result to [`Bootstrap::answered`], which returns the next effect once the round is complete. A seed that
//! admits this node ends the round immediately. [`Effect::Found`] and [`Effect::Join`] are final.
//!
//! # A cluster is created only once
//! Only the first seed creates a cluster, and only after every other seed has responded that it has none. A seed that
//! is down may hold the cluster, and the only copy of its data, so a missing response is never enough.

use crate::dynamo::message::control::Refusal;

/// The delay after the first unsuccessful round, in milliseconds. It doubles each round, up to [`WAIT_MS_MAX`].
pub const WAIT_MS_MIN: u64 = 50;

/// The longest wait between rounds, in milliseconds.
pub const WAIT_MS_MAX: u64 = 3000;

/// The result of contacting one seed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SeedResponse {
    /// The seed admitted this node, and sent the encoded cluster state.
    Admitted(Vec<u8>),
    /// The seed has no cluster either.
    NoClusterYet,
    /// The seed did not respond, or does not know yet whether it has a cluster.
    Unreachable,
    /// The seed is this node.
    Myself,
    /// The seed refused to admit this node.
    Refused(Refusal),
    /// The peer has a different cluster name or secret, or is not a Dynamis node.
    Stranger,
}

/// What the driver has to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Wait, then contact every seed.
    Ask {
        /// The delay in milliseconds, which is 0 in the first round.
        after_ms: u64,
    },
    /// Create a single-node cluster. This ends the bootstrap.
    Found,
    /// Adopt this encoded cluster state. This ends the bootstrap.
    Join(Vec<u8>),
}

/// The bootstrap state of a node that has no cluster.
#[derive(Clone, Debug)]
pub struct Bootstrap {
    seeds: usize,
    first_is_me: bool,
    answers: Vec<SeedResponse>,
    wait_ms: u64,
}

impl Bootstrap {
    /// Takes the `seeds` setting and the `host:cluster-port` address that this node advertises.
    pub fn new(seeds: &[String], own_address: &str) -> Bootstrap {
        let first_is_me = seeds.first().is_some_and(|first| first == own_address);
        Bootstrap { seeds: seeds.len(), first_is_me, answers: Vec::new(), wait_ms: WAIT_MS_MIN }
    }

    /// Returns the first effect: create a cluster if there are no seeds, and otherwise contact them.
    pub fn start(&self) -> Effect {
        if self.seeds == 0 { Effect::Found } else { Effect::Ask { after_ms: 0 } }
    }

    /// Records the next seed's response. Returns an effect when the round ends.
    pub fn answered(&mut self, answer: SeedResponse) -> Option<Effect> {
        if let SeedResponse::Admitted(state) = answer {
            return Some(Effect::Join(state));
        }
        self.first_is_me |= self.answers.is_empty() && answer == SeedResponse::Myself;
        self.answers.push(answer);
        (self.answers.len() >= self.seeds).then(|| self.end_round())
    }

    fn end_round(&mut self) -> Effect {
        // Skip this node's own entry, whatever responded at that address.
        let mut others = self.answers.iter().skip(usize::from(self.first_is_me));
        if self.first_is_me && others.all(|answer| matches!(answer, SeedResponse::NoClusterYet | SeedResponse::Myself))
        {
            return Effect::Found;
        }
        self.answers.clear();
        let after_ms = self.wait_ms;
        self.wait_ms = (self.wait_ms * 2).min(WAIT_MS_MAX);
        Effect::Ask { after_ms }
    }
}

#[cfg(test)]
mod tests {
    use super::SeedResponse::{Admitted, Myself, NoClusterYet, Refused, Stranger, Unreachable};
    use super::*;
    use proptest::prelude::*;

    fn round(bootstrap: &mut Bootstrap, answers: &[SeedResponse]) -> Option<Effect> {
        answers.iter().find_map(|answer| bootstrap.answered(answer.clone()))
    }

    fn seeds(list: &[&str]) -> Vec<String> {
        list.iter().map(|seed| (*seed).to_owned()).collect()
    }

    #[test]
    fn without_seeds_a_cluster_of_one_is_founded() {
        assert_eq!(Bootstrap::new(&[], "a:1").start(), Effect::Found);
    }

    #[test]
    fn first_seed_creates_a_cluster_when_no_other_seed_has_one() {
        let list = seeds(&["a:1", "b:1", "c:1"]);
        let mut by_name = Bootstrap::new(&list, "a:1");
        assert_eq!(by_name.start(), Effect::Ask { after_ms: 0 });
        assert_eq!(round(&mut by_name, &[Unreachable, NoClusterYet, NoClusterYet]), Some(Effect::Found));
        let mut by_handshake = Bootstrap::new(&list, "10.0.0.1:1");
        assert_eq!(round(&mut by_handshake, &[Myself, NoClusterYet, NoClusterYet]), Some(Effect::Found));
    }

    #[test]
    fn the_first_seed_joins_when_another_has_a_cluster() {
        let mut bootstrap = Bootstrap::new(&seeds(&["a:1", "b:1"]), "a:1");
        assert_eq!(round(&mut bootstrap, &[Myself, Admitted(vec![1])]), Some(Effect::Join(vec![1])));
    }

    #[test]
    fn first_seed_waits_while_another_seed_may_have_a_cluster() {
        for answer in [Refused(Refusal::HoldsData), Stranger, Unreachable] {
            let mut bootstrap = Bootstrap::new(&seeds(&["a:1", "b:1"]), "a:1");
            assert_eq!(round(&mut bootstrap, &[Myself, answer]), Some(Effect::Ask { after_ms: WAIT_MS_MIN }));
        }
    }

    #[test]
    fn other_seeds_retry_with_exponential_backoff() {
        let mut bootstrap = Bootstrap::new(&seeds(&["a:1", "b:1"]), "b:1");
        let mut waits = Vec::new();
        for _ in 0..8 {
            match round(&mut bootstrap, &[NoClusterYet, Myself]) {
                Some(Effect::Ask { after_ms }) => waits.push(after_ms),
                other => panic!("{other:?}"),
            }
        }
        assert_eq!(waits, [50, 100, 200, 400, 800, 1600, 3000, 3000]);
        assert_eq!(round(&mut bootstrap, &[Admitted(vec![2])]), Some(Effect::Join(vec![2])));
    }

    fn any_answer() -> impl Strategy<Value = SeedResponse> {
        prop_oneof![
            Just(NoClusterYet),
            Just(Unreachable),
            Just(Myself),
            Just(Stranger),
            Just(Refused(Refusal::HoldsData)),
            Just(Admitted(vec![7])),
        ]
    }

    proptest! {
        #[test]
        fn only_the_first_seed_creates_a_cluster_and_only_if_none_exists(
            rounds in proptest::collection::vec((any_answer(), any_answer(), any_answer()), 1..5),
            own in prop_oneof![Just("a:1"), Just("b:1")],
        ) {
            let mut bootstrap = Bootstrap::new(&seeds(&["a:1", "b:1", "c:1"]), own);
            let mut first = own == "a:1";
            for (a, b, c) in rounds {
                let answers = [a, b, c];
                first |= answers[0] == Myself;
                let out = round(&mut bootstrap, &answers);
                let admitted = answers.iter().any(|answer| matches!(answer, Admitted(_)));
                prop_assert_eq!(matches!(out, Some(Effect::Join(_))), admitted);
                let has_no_cluster = answers[1..].iter().all(|answer| matches!(answer, NoClusterYet | Myself));
                prop_assert_eq!(out == Some(Effect::Found), !admitted && first && has_no_cluster);
                if !matches!(out, Some(Effect::Ask { .. })) {
                    break;
                }
            }
        }
    }
}
