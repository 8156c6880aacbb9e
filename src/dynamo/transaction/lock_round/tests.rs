//! Runs a round for every combination of behaviours of four nodes and every order of their responses, and compares it
//! with a model that only counts.

use super::*;
use crate::domain::causality::{Hlc, NodeTag};
use crate::domain::object::digest::Digest;
use crate::domain::object::summary::Summary;
use crate::dynamo::message::transaction::GroupId;
use Behaviour::*;

/// The rings of each key. The second key is moving to other home nodes.
const KEYS: [(&[u16], &[u16]); 2] = [(&[0, 1, 2], &[]), (&[1, 2, 3], &[0, 2, 3])];

const ME: u16 = 2;
const RESPONSE_TIME: Duration = Duration::from_millis(50);
const TIMEOUT: Duration = Duration::from_secs(1);
const DEADLINE: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Behaviour {
    Grants,
    GrantsWithoutCopy,
    Abstains,
    Queues,
    Refuses,
    Silent,
}

#[derive(Clone, Copy, Debug)]
struct Case {
    locking: Locking,
    first_home: Option<u16>,
    awaits_stragglers: bool,
    nodes: [Behaviour; 4],
}

fn count(ring: &[u16], heard: [Behaviour; 4], wanted: &[Behaviour]) -> u8 {
    ring.iter().filter(|node| wanted.contains(&heard[usize::from(**node)])).count() as u8
}

/// The number of readable copies of the first key that lacks a majority.
fn shortage(heard: [Behaviour; 4]) -> Option<u8> {
    KEYS.iter().find_map(|(read, other)| {
        let copies = count(read, heard, &[Grants]);
        (copies < 2 || (!other.is_empty() && count(other, heard, &[Grants, GrantsWithoutCopy]) < 2)).then_some(copies)
    })
}

fn conditions<'a>(may_be_first: &'a (dyn Fn(&Homes, u16) -> bool + Sync)) -> Conditions<'a> {
    Conditions { may_be_first, is_in_service: &|_| true, silence_max: 2 * RESPONSE_TIME, timeout: TIMEOUT }
}

fn start(locking: Locking, fetches: [bool; 2]) -> LockRound {
    let mut round = LockRound::new(ME, locking);
    for at in [0, 1, 0] {
        let homes = Homes::new(KEYS[at].0.into(), KEYS[at].1.into());
        round.add(&StorageKey::any(0, &[at as u8]), || homes, |_| fetches[at]);
    }
    round
}

fn copies(summary: Option<Summary>) -> Copies {
    Copies { summaries: vec![summary; KEYS.len()], is_writable: true }
}

impl Case {
    /// The expected result, given the final responses that have arrived.
    fn model(&self, heard: [Behaviour; 4]) -> Result<(), NotLocked> {
        let at_first_home = self.first_home.map(|node| heard[usize::from(node)]);
        let has_lost_data = heard.contains(&Abstains) || heard.contains(&GrantsWithoutCopy);
        let too_few = |failure| Err(NotLocked::TooFew(failure, has_lost_data));
        match shortage(heard) {
            None if heard.contains(&Queues) && self.locking == Locking::Try => Err(NotLocked::Contended),
            None if matches!(at_first_home, Some(Queues | Refuses | Silent)) => Err(NotLocked::Contended),
            None => Ok(()),
            Some(_) if heard.contains(&Queues) => Err(NotLocked::Contended),
            Some(_) if heard.contains(&Silent) => too_few(Failure::Aborted),
            Some(copies) => too_few(Failure::NoReplicas { reachable: copies.min(1), needed: 2 }),
        }
    }

    fn check(&self, result: Result<(), NotLocked>, heard: [Behaviour; 4]) {
        assert_eq!(result, self.model(heard), "{self:?} after {heard:?}");
        assert!(result.is_ok() || self.model(self.nodes).is_err(), "{self:?} gave up after {heard:?}");
        let awaited = if self.awaits_stragglers { 0..4 } else { usize::from(ME)..usize::from(ME) + 1 };
        assert!(result.is_err() || heard[awaited.clone()] == self.nodes[awaited], "{self:?} ended after {heard:?}");
    }

    /// Continues a round with each response that can arrive next. The nodes below `asked` have their requests.
    fn explore(&self, mut round: LockRound, mut asked: usize, heard: [Behaviour; 4], now: Duration) {
        let may_be_first = |_: &Homes, node| Some(node) == self.first_home;
        let conditions = conditions(&may_be_first);
        let responding = |asked| (0..asked).filter(|node: &usize| heard[*node] != self.nodes[*node]);
        let is_ordered = matches!(self.locking, Locking::InOrder(_));
        while let Some(node) = round.next_to_ask(now, &conditions) {
            assert_eq!(usize::from(node), asked);
            let could_deadlock = is_ordered && shortage(heard).is_some() && responding(asked).count() > 0;
            assert!(!could_deadlock, "{self:?} asked {node} after {heard:?}");
            round.asked(node, now);
            asked += 1;
        }
        assert!(is_ordered || asked == 4);
        if round.is_over(now, &conditions) || now >= DEADLINE {
            return self.check(round.result(&conditions), heard);
        }
        let has_enough = self.model(heard).is_ok() && heard[usize::from(ME)] != Silent && !self.awaits_stragglers;
        assert!(!has_enough, "{self:?} kept waiting after {heard:?}");
        if responding(asked).count() == 0 {
            round.waited(|_| false);
            return self.explore(round, asked, heard, now + TIMEOUT);
        }
        for node in responding(asked) {
            let response = match self.nodes[node] {
                Grants => Response::Copies(copies(Some(Summary::default()))),
                GrantsWithoutCopy => Response::Copies(copies(None)),
                Abstains => Response::Abstained,
                Queues => Response::Queued,
                Refuses | Silent => Response::Refused,
            };
            let (mut round, mut with_response, now) = (round.clone(), heard, now + RESPONSE_TIME);
            with_response[node] = self.nodes[node];
            match round.count(node as u16, response, now, &conditions) {
                Ok(asks_again) => self.explore(round, asked, if asks_again { heard } else { with_response }, now),
                Err(refusal) => self.check(Err(refusal), with_response),
            }
        }
    }
}

#[test]
fn every_order_of_responses_agrees_with_the_model() {
    let behaviours = [Grants, GrantsWithoutCopy, Abstains, Queues, Refuses, Silent];
    for locking in [Locking::Try, Locking::InOrder(2 * RESPONSE_TIME), Locking::Within(2 * RESPONSE_TIME)] {
        for (first_home, awaits_stragglers) in [(None, true), (Some(1), false)] {
            let round = LockRound { awaits_stragglers, ..start(locking, [false; 2]) };
            for number in 0..6usize.pow(4) {
                let nodes = [1, 6, 36, 216].map(|place| behaviours[number / place % 6]);
                let case = Case { locking, first_home, awaits_stragglers, nodes };
                case.explore(round.clone(), 0, [Silent; 4], Duration::ZERO);
            }
        }
    }
}

#[test]
fn a_queued_request_is_repeated_until_the_patience_ends() {
    let mut round = start(Locking::InOrder(2 * RESPONSE_TIME), [false; 2]);
    round.asked(0, TIMEOUT);
    let mut queued = |after| round.count(0, Response::Queued, TIMEOUT + after, &conditions(&|_, _| false));
    assert_eq!([queued(RESPONSE_TIME), queued(2 * RESPONSE_TIME)], [Ok(true), Ok(false)]);
}

#[test]
fn a_group_does_not_wait_in_the_queue_of_a_node_that_it_has_skipped() {
    let mut round = start(Locking::InOrder(TIMEOUT), [false; 2]);
    (0..2).for_each(|node| round.asked(node, Duration::ZERO));
    let mut queued = |node| round.count(node, Response::Queued, RESPONSE_TIME, &conditions(&|_, node| node == 0));
    assert_eq!([queued(1), queued(0)], [Ok(true), Err(NotLocked::Contended)]);
}

#[test]
fn requests_that_time_out_allow_a_downgrade_only_if_their_nodes_are_down() {
    for (are_down, failure) in [(false, Failure::Aborted), (true, Failure::NoReplicas { reachable: 0, needed: 2 })] {
        let (mut round, conditions) = (start(Locking::Try, [false; 2]), conditions(&|_, _| false));
        (0..4).for_each(|node| round.asked(node, Duration::ZERO));
        round.waited(|_| are_down);
        (0..4).for_each(|node| assert_eq!(round.count(node, Response::Refused, TIMEOUT, &conditions), Ok(false)));
        assert_eq!(round.result(&conditions), Err(NotLocked::TooFew(failure, false)));
    }
}

#[test]
fn a_copy_is_fetched_from_a_majority_of_its_home_nodes() {
    let id = GroupId { timestamp: Hlc(1), executor: NodeTag(1) };
    let header = GroupHeader {
        id,
        acceptors: Arc::default(),
        needs_fsync: false,
        includes_first_region: false,
        is_within_region: false,
    };
    let mut round = start(Locking::Try, [false, true]);
    let fetches = |node| if let Request::LockAndFetch(.., at) = round.request(&header, node) { at } else { Vec::new() };
    assert_eq!([0, 1, 2, 3].map(fetches), [vec![], vec![1], vec![1], vec![]]);
    let response = Response::CopiesAndObjects(copies(Some(Summary::default())), vec![Some("copy".into())]);
    assert_eq!(round.count(2, response, RESPONSE_TIME, &conditions(&|_, _| false)), Ok(false));
    assert_eq!(round.fetched, [(2, 1, Bytes::from("copy"))]);
}

#[test]
fn a_group_that_a_recovery_has_aborted_does_not_blame_its_home_nodes() {
    let (mut round, conditions) = (start(Locking::Try, [false; 2]), conditions(&|_, _| false));
    (0..4).for_each(|node| round.asked(node, Duration::ZERO));
    (0..4).for_each(|node| assert_eq!(round.count(node, Response::Declined, RESPONSE_TIME, &conditions), Ok(false)));
    assert_eq!(round.result(&conditions), Err(NotLocked::TooFew(Failure::Aborted, false)));
}

#[test]
fn an_executor_without_a_copy_waits_for_the_third_grant_if_two_copies_differ() {
    let is_over = |me, second| {
        let (mut round, conditions) = (LockRound::new(me, Locking::Try), conditions(&|_, _| false));
        round.add(&StorageKey::any(0, b"key"), || Homes::new(KEYS[0].0.into(), Nodes::new()), |_| false);
        (0..3).for_each(|node| round.asked(node, Duration::ZERO));
        for (node, digest) in [(0, Digest(1)), (1, second)] {
            let response = Response::Copies(copies(Some(Summary { digest, ..Summary::default() })));
            round.count(node, response, Duration::ZERO, &conditions).unwrap();
        }
        round.is_over(Duration::ZERO, &conditions)
    };
    assert!(!is_over(3, Digest(2)));
    assert!(is_over(3, Digest(1)) && is_over(0, Digest(2)));
}
