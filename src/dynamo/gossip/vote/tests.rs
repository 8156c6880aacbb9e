//! Checks that at most one proposal is decided when messages are lost, delayed, duplicated and reordered, and when
//! voters and proposers crash.

use super::*;
use crate::domain::ring_config::desired_state::DesiredState;
use crate::dynamo::gossip::state::tests::{id, state_of};
use proptest::prelude::*;

fn known(nodes: u8) -> Configuration {
    state_of(&Vec::from_iter(1..=nodes)).configuration()
}

/// A proposal that is unique to node `by`.
fn proposal(before: &Configuration, by: u8) -> Proposal {
    let mut configuration = before.successor();
    configuration.removed.insert(id(100 + by));
    Proposal { configuration, desired_state: DesiredState::default() }
}

#[derive(Clone, Debug)]
enum Message {
    Request { to: u8, of: (u8, u64), request: Box<VoteRequest> },
    Response { from: u8, of: (u8, u64), answer: VoteResponse },
}

/// All voters, their proposers, and the messages in flight.
struct World {
    before: Configuration,
    acceptors: Vec<Acceptor>,
    /// Each voter's attempt number and current proposer.
    proposers: Vec<(u64, Option<Proposer>)>,
    mail: Vec<Message>,
    decided: Vec<Proposal>,
}

impl World {
    fn new(nodes: u8) -> World {
        let proposers = vec![(0, None); usize::from(nodes)];
        let acceptors = vec![Acceptor::default(); usize::from(nodes)];
        World { before: known(nodes), acceptors, proposers, mail: Vec::new(), decided: Vec::new() }
    }

    fn ask(&mut self, by: u8, request: &VoteRequest) {
        // The proposer's own acceptor must persist the ballot first, or the ballot could be reused.
        let own = self.acceptors[usize::from(by)].answer(request, &self.before);
        let of = (by, self.proposers[usize::from(by)].0);
        self.mail.push(Message::Response { from: by, of, answer: own });
        let others = (0..self.acceptors.len() as u8).filter(|to| *to != by);
        self.mail.extend(others.map(|to| Message::Request { to, of, request: Box::new(request.clone()) }));
    }

    fn propose(&mut self, by: u8) {
        let at = usize::from(by);
        let ballot = self.acceptors[at].next_ballot(&self.before, Ballot::default(), NodeTag(by.into()));
        let proposal = proposal(&self.before, by);
        let (proposer, request) = Proposer::start(self.before.voters(), &self.before, ballot, proposal);
        self.proposers[at] = (self.proposers[at].0 + 1, Some(proposer));
        self.ask(by, &request);
    }

    fn deliver(&mut self, mail: Message) {
        match mail {
            Message::Request { to, of, request } => {
                let answer = self.acceptors[usize::from(to)].answer(&request, &self.before);
                self.mail.push(Message::Response { from: to, of, answer });
            }
            Message::Response { from, of: (by, number), answer } => {
                let (now, Some(proposer)) = &mut self.proposers[usize::from(by)] else { return };
                if *now != number {
                    return;
                }
                match proposer.answered(id(from + 1), answer) {
                    Counted::Ask(request) => self.ask(by, &request),
                    Counted::Decided(proposal) => self.decided.push(proposal),
                    Counted::Outbid(_) => self.proposers[usize::from(by)].1 = None,
                    Counted::Pending => {}
                }
            }
        }
    }
}

proptest! {
    /// In each step a node proposes, a proposer crashes, or a message is delivered, duplicated or lost.
    #[test]
    fn at_most_one_proposal_is_decided(nodes in 1u8..6, steps in proptest::collection::vec((0u8..12, any::<u16>()), 0..400)) {
        let mut world = World::new(nodes);
        for (step, number) in steps {
            let by = (number % u16::from(nodes)) as u8;
            match step {
                0 => world.propose(by),
                1 => world.proposers[usize::from(by)].1 = None,
                _ if world.mail.is_empty() => {}
                2 => drop(world.mail.swap_remove(usize::from(number) % world.mail.len())),
                3 => {
                    let again = world.mail[usize::from(number) % world.mail.len()].clone();
                    world.deliver(again);
                }
                _ => {
                    let mail = world.mail.swap_remove(usize::from(number) % world.mail.len());
                    world.deliver(mail);
                }
            }
            prop_assert!(world.decided.windows(2).all(|pair| pair[0] == pair[1]));
        }
        // With one proposer and no message loss, a decision is reached, and it matches any earlier one.
        let before = world.decided.first().cloned();
        world.mail.clear();
        for _ in 0..100 {
            world.propose(0);
            while let Some(mail) = world.mail.pop() {
                world.deliver(mail);
            }
            if let Some(outbid) = world.acceptors.iter().map(|acceptor| acceptor.votes.promised).max() {
                world.acceptors[0].votes.promised = outbid;
            }
        }
        let last = world.decided.last().expect("an uncontested proposer reaches a decision");
        prop_assert!(before.is_none_or(|before| before == *last));
    }
}

#[test]
fn later_proposer_adopts_an_accepted_proposal() {
    let before = known(3);
    let mut acceptors = [Acceptor::default(), Acceptor::default(), Acceptor::default()];
    let first = proposal(&before, 1);
    let (mut one, prepare) =
        Proposer::start(before.voters(), &before, Ballot { round: 1, by: NodeTag(1) }, first.clone());
    assert_eq!(one.answered(id(1), acceptors[0].answer(&prepare, &before)), Counted::Pending);
    let Counted::Ask(accept) = one.answered(id(2), acceptors[1].answer(&prepare, &before)) else {
        panic!("two of three")
    };
    acceptors[1].answer(&accept, &before);
    assert!(acceptors[1].is_undecided(&before) && !acceptors[0].is_undecided(&before));
    let ballot = Ballot { round: 2, by: NodeTag(3) };
    let (mut three, prepare) = Proposer::start(before.voters(), &before, ballot, proposal(&before, 3));
    three.answered(id(3), acceptors[2].answer(&prepare, &before));
    let counted = three.answered(id(2), acceptors[1].answer(&prepare, &before));
    assert!(matches!(counted, Counted::Ask(VoteRequest { proposal: Some(taken), .. }) if taken == first));
    // The first proposer has now been outbid.
    assert_eq!(acceptors[1].answer(&accept, &before), VoteResponse::Outbid(ballot));
}

#[test]
fn acceptor_votes_only_on_the_successor_of_its_configuration() {
    let before = known(3);
    let mut acceptor = Acceptor::default();
    let question = |version, before| VoteRequest { version, before, ballot: Ballot::default(), proposal: None };
    let later = before.successor();
    assert_eq!(acceptor.answer(&question(1, before.digest()), &later), VoteResponse::Decided);
    assert_eq!(acceptor.answer(&question(2, later.digest()), &before), VoteResponse::Behind);
    assert_eq!(acceptor.answer(&question(1, 7), &before), VoteResponse::Behind, "another history");
    assert_eq!(acceptor, Acceptor::default());
    assert_eq!(acceptor.answer(&question(1, before.digest()), &before), VoteResponse::Promised(None));
}

#[test]
fn the_pause_outlasts_a_vote_and_doubles_with_each_defeat_until_a_decision() {
    let mut backoff = Backoff { save_time: Duration::from_millis(400), defeats: 0 };
    for expected_ms in [2_100, 4_200, 8_400].into_iter().chain([15_000; 40]) {
        assert_eq!([0, 50].map(|random| backoff.pause(random).as_millis()), [expected_ms, expected_ms * 3 / 2]);
        backoff.outbid();
    }
    backoff.decided();
    assert_eq!(backoff.pause(0).as_millis(), 2_100);
}
