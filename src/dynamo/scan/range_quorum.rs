//! The read quorum of a scan: queries R replicas of each partition range, with one request to each node.
//!
//! # Contract
//! - For each range, a [`Get`] chooses the replicas and fallback nodes and decides success or failure, as it does for a
//!   read.
//! - At least one home node of each range must respond. A fallback node only holds what was written while the home
//!   nodes were down, so a list from fallback nodes alone would silently omit keys.
//! - All ranges that are needed from one node at the same time go into one request.
//! - Results from home nodes and fallback nodes are kept separate, so a node that has both roles receives two requests.

use crate::dynamo::quorum::Verdict;
use crate::dynamo::quorum::get::{Asks, Get};
use std::collections::BTreeMap;

/// A request to one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RangeRequest {
    pub node: u16,
    /// Whether it is asked as a fallback.
    pub from_fallback: bool,
    /// The indexes of the requested ranges, in order.
    pub partition_ranges: Vec<usize>,
    /// Whether another node could serve any of these ranges if this one fails.
    pub has_spare: bool,
}

/// The state of a quorum read over several ranges.
#[derive(Debug, Default)]
pub struct RangeQuorum {
    gets: Vec<Get>,
    /// The ranges that have yet to be requested, by node and by whether it acts as a fallback.
    open: BTreeMap<(u16, bool), Vec<usize>>,
}

impl RangeQuorum {
    /// Adds the next range, given the result of [`Get::start`].
    pub fn add(&mut self, (mut get, asks): (Get, Asks)) {
        get.require_home();
        self.gets.push(get);
        self.ask(self.gets.len() - 1, &asks);
    }

    fn ask(&mut self, partition_range: usize, asks: &Asks) {
        for node in asks {
            let from_fallback = !self.gets[partition_range].is_home(*node);
            self.open.entry((*node, from_fallback)).or_default().push(partition_range);
        }
    }

    /// Takes the requests to send now.
    pub fn requests(&mut self) -> Vec<RangeRequest> {
        let gets = &self.gets;
        let request = |((node, from_fallback), partition_ranges): (_, Vec<usize>)| {
            let has_spare = partition_ranges.iter().any(|at| gets[*at].has_spare());
            RangeRequest { node, from_fallback, partition_ranges, has_spare }
        };
        std::mem::take(&mut self.open).into_iter().map(request).collect()
    }

    /// Records a successful response.
    pub fn answered(&mut self, request: &RangeRequest) {
        request.partition_ranges.iter().for_each(|at| self.gets[*at].counted(request.node));
    }

    /// Records that a request was refused or will get no response.
    pub fn failed(&mut self, request: &RangeRequest) {
        for at in &request.partition_ranges {
            let asks = self.gets[*at].failed(request.node);
            self.ask(*at, &asks);
        }
    }

    /// The (received, needed) response counts of the first range without a quorum, or `None` if every range has one.
    pub fn missed(&self) -> Option<(u8, u8)> {
        let missed = self.gets.iter().find(|get| get.verdict() != Verdict::Won);
        missed.map(|get| (get.valid_answers(), get.needed()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::causality::Hlc;
    use crate::domain::policy::Conflict;
    use crate::dynamo::quorum::Candidate;
    use crate::dynamo::quorum::get::Wanted;

    /// Starts a read with N = R = 2, coordinated by node 0.
    fn get(homes: [u16; 2], fallbacks: &[u16]) -> (Get, Asks) {
        let candidate = |node, home| Candidate { node, home, reachable: true, ..Candidate::default() };
        let home = homes.map(|node| candidate(node, true));
        let fallback = fallbacks.iter().map(|node| candidate(*node, false));
        let wanted = Wanted { n: 2, r: 2, sloppy: true, conflict: Conflict::Siblings, gc_watermark: Hlc(0) };
        Get::start(0, home.into_iter().chain(fallback).collect(), wanted).unwrap()
    }

    fn request(node: u16, from_fallback: bool, partition_ranges: &[usize], has_spare: bool) -> RangeRequest {
        RangeRequest { node, from_fallback, partition_ranges: partition_ranges.to_vec(), has_spare }
    }

    #[test]
    fn each_node_gets_one_request_for_all_its_ranges() {
        let mut survey = RangeQuorum::default();
        [[0, 1], [1, 2], [0, 2]].into_iter().for_each(|homes| survey.add(get(homes, &[])));
        let asked = survey.requests();
        let wanted = [(0, [0, 2]), (1, [0, 1]), (2, [1, 2])].map(|(node, of)| request(node, false, &of, false));
        assert_eq!(asked, wanted);
        assert!(survey.requests().is_empty(), "no node is asked twice");
        assert_eq!(survey.missed(), Some((0, 2)));
        asked[1..].iter().for_each(|asked| survey.answered(asked));
        assert_eq!(survey.missed(), Some((1, 2)), "the first and last ranges still need node 0");
        survey.answered(&asked[0]);
        assert_eq!(survey.missed(), None);
    }

    #[test]
    fn failed_node_is_replaced_per_range_with_separate_fallback_requests() {
        let mut survey = RangeQuorum::default();
        survey.add(get([1, 2], &[3]));
        survey.add(get([1, 3], &[4]));
        let asked = survey.requests();
        assert_eq!(asked[0], request(1, false, &[0, 1], true));
        survey.failed(&asked[0]);
        asked[1..].iter().for_each(|asked| survey.answered(asked));
        let instead = survey.requests();
        assert_eq!(instead, [request(3, true, &[0], false), request(4, true, &[1], false)]);
        survey.answered(&instead[0]);
        survey.failed(&instead[1]);
        assert!(survey.requests().is_empty());
        assert_eq!(survey.missed(), Some((1, 2)));
    }

    #[test]
    fn fallback_nodes_alone_are_not_enough() {
        let mut survey = RangeQuorum::default();
        survey.add(get([1, 2], &[3, 4]));
        survey.requests().iter().for_each(|home| survey.failed(home));
        let fallbacks = survey.requests();
        assert_eq!(fallbacks.len(), 2);
        fallbacks.iter().for_each(|fallback| survey.answered(fallback));
        assert_eq!(survey.missed(), Some((0, 2)));
    }
}
