//! A home node of one key, for the exhaustive models. It drives the server's [`Voter`] as the participant does, with a
//! list in place of the lock table, a map in place of the log, and a set of bits in place of the key's value.

use dynamis::domain::causality::{Actor, Hlc, NodeTag};
use dynamis::domain::fault_injection::{Mutation, mutate};
use dynamis::domain::key::StorageKey;
use dynamis::domain::object::digest::Digest;
use dynamis::domain::object::request::TRANSACTIONS;
use dynamis::domain::object::summary::Summary;
use dynamis::dynamo::ledger::Ledger;
use dynamis::dynamo::message::change::Ballot;
use dynamis::dynamo::message::transaction::{
    Decision, Ending, GroupHeader, GroupId, NewState, Record, Request, Response, Write,
};
use dynamis::dynamo::transaction::voter::{Admission, Cast, Condition, LockRequest, Next, Note, VoteRequest, Voter};
use dynamis::dynamo::transaction::votes::{Poll, Tally};
use dynamis::util::simulated::simulate;
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Deref;
use std::sync::{Arc, LazyLock};

/// A set of writes, with one bit for each of up to three writers.
pub type Writes = u8;

/// No garbage is collected.
const GC_WATERMARK: Hlc = Hlc(0);

/// The writes of every group. The voter does not look into them.
static WRITES: LazyLock<Arc<[Write]>> = LazyLock::new(|| {
    let (key, state) = (StorageKey::any(0, b"key"), NewState::Object("value".into()));
    [Write { key, state, gc_watermark: GC_WATERMARK }].into()
});

fn tag(node: usize) -> NodeTag {
    NodeTag(node as u64 + 1)
}

/// The only group of an executor.
pub fn group(executor: usize, acceptors: [usize; 3]) -> GroupHeader {
    let id = GroupId { timestamp: Hlc(1), executor: tag(executor) };
    GroupHeader {
        id,
        acceptors: acceptors.map(tag).into(),
        needs_fsync: false,
        includes_first_region: false,
        is_within_region: false,
    }
}

/// The summary of a copy. Bit 2 is written under the actor of transactions.
pub fn summary(writes: Writes) -> Summary {
    let dot = |bit: usize| (Actor { node: [tag(0), tag(1), TRANSACTIONS][bit], actor_epoch: Hlc(1) }, Hlc(1));
    let seen = (0..3).filter(|bit| writes & 1 << bit != 0).map(dot).collect();
    Summary { digest: Digest(writes.into()), seen, newest: Default::default() }
}

/// Takes a step while one of the server's rules is broken. The checker has threads of its own.
pub fn with_mutation<T>(mutation: Option<Mutation>, step: impl FnOnce() -> T) -> T {
    simulate();
    mutate(mutation);
    let result = step();
    mutate(None);
    result
}

/// The methods return `None` if the node denies the request. The models treat that like a lost message.
#[derive(Clone, Debug, Default, PartialEq, Hash)]
pub struct Node {
    voter: Voter<()>,
    log: BTreeMap<(GroupId, u32), Note>,
    /// The key's lock queue, which starts with the holder, and whether each lock is fenced.
    pub locks: Vec<(GroupId, bool)>,
    pub ledger: Ledger,
    pub condition: Condition,
}

impl Node {
    pub fn is_locked(&self) -> bool {
        !self.locks.is_empty()
    }

    fn admit(&self, request: &Request) -> Option<()> {
        (self.voter.admit(request, self.condition, |_| false) == Admission::Serve).then_some(())
    }

    fn request_lock(&mut self, id: GroupId, fences: bool) {
        match self.locks.iter_mut().find(|(other, _)| *other == id) {
            Some((_, is_fenced)) => *is_fenced |= fences,
            None => self.locks.push((id, fences)),
        }
    }

    pub fn lock(&mut self, header: &GroupHeader) -> Option<()> {
        self.admit(&Request::Lock(header.clone(), vec![WRITES[0].key.clone()], false))?;
        self.voter.enqueue(LockRequest { header, may_wait: false, is_large: false }, GC_WATERMARK, drop).ok()?;
        self.request_lock(header.id, false);
        self.locks.first().filter(|(holder, _)| *holder == header.id)?;
        let (number, _) = self.voter.grant(header.id)?;
        self.log.insert((header.id, number), Note::Lock(header.clone(), [WRITES[0].key.clone()].into()));
        Some(())
    }

    /// Votes for an executor's proposal.
    pub fn accept(&mut self, header: &GroupHeader, records: &[Record]) -> Option<()> {
        self.vote(header, Ballot::default(), Some(&Decision::Commit(WRITES.clone())), records).map(drop)
    }

    fn vote(
        &mut self,
        header: &GroupHeader,
        ballot: Ballot,
        decision: Option<&Decision>,
        records: &[Record],
    ) -> Option<Response> {
        self.admit(&Request::Vote(header.clone(), ballot, decision.cloned()))?;
        let request = VoteRequest { header, ballot, decision, replies_early: true, records, is_large: false };
        let Cast { response, writes, fences, .. } =
            self.voter.vote(request, GC_WATERMARK, &mut self.ledger, drop).ok()?;
        if !writes.is_empty() {
            self.request_lock(header.id, fences);
        }
        self.log.insert((header.id, 0), self.voter.vote_note(header));
        Some(response)
    }

    /// Ends a group at the node `me`, which has already applied the writes if there are any.
    pub fn release(&mut self, me: usize, header: &GroupHeader, is_committed: bool) -> Option<()> {
        let ending =
            if is_committed { Ending::Executed { missed: Vec::new() } } else { Ending::Recovered { is_committed } };
        let (next, outcome) = self.voter.release((header, &ending), tag(me), GC_WATERMARK, &mut self.ledger);
        self.log.extend(outcome.map(|note| ((header.id, 0), note)));
        if next != Next::Wait {
            let notes = self.voter.close(header.id)?.notes;
            self.log.retain(|(id, number), _| *id != header.id || !notes.contains(number));
            self.locks.retain(|(id, _)| *id != header.id);
        }
        Some(())
    }

    /// Loses everything but the log and the ledger's fences.
    pub fn restart(&mut self) {
        (self.voter, self.locks) = Default::default();
        self.ledger.forget_records();
        for ((id, number), note) in self.log.clone() {
            if self.voter.restore(number, note, drop).is_some() {
                self.request_lock(id, true);
            }
        }
    }
}

/// A node and its hash. A step changes few nodes, so a state shares the others with its predecessor.
#[derive(Clone, Debug, PartialEq)]
pub struct SharedNode(u64, Arc<Node>);

impl SharedNode {
    fn new(node: Node) -> SharedNode {
        let mut hasher = DefaultHasher::new();
        node.hash(&mut hasher);
        SharedNode(hasher.finish(), Arc::new(node))
    }

    /// Changes the node, unless `change` returns `None`.
    pub fn try_change<T>(&mut self, change: impl FnOnce(&mut Node) -> Option<T>) -> Option<T> {
        let mut node = Node::clone(&self.1);
        let result = change(&mut node)?;
        *self = SharedNode::new(node);
        Some(result)
    }

    pub fn change(&mut self, change: impl FnOnce(&mut Node)) {
        let mut node = Node::clone(&self.1);
        change(&mut node);
        *self = SharedNode::new(node);
    }
}

impl Default for SharedNode {
    fn default() -> SharedNode {
        SharedNode::new(Node::default())
    }
}

impl Deref for SharedNode {
    type Target = Node;

    fn deref(&self) -> &Node {
        &self.1
    }
}

impl Hash for SharedNode {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.0.hash(hasher);
    }
}

/// Runs both phases of a recovery with all acceptors but one. Returns whether the group is committed.
pub fn recover(nodes: &mut [SharedNode], header: &GroupHeader, skipped: usize) -> Option<bool> {
    let (ballot, mut decision) = (Ballot { round: 1, by: tag(0) }, None);
    for _phase in 0..2 {
        let mut poll = Poll::new(header.acceptors.len(), ballot, decision.clone().unwrap_or(Decision::Abort));
        let tally = (0..nodes.len())
            .filter(|at| *at != skipped && header.acceptors.contains(&tag(*at)))
            .find_map(|at| poll.count(nodes[at].try_change(|node| node.vote(header, ballot, decision.as_ref(), &[]))?));
        let Tally::Agreed(agreed) = tally? else { return None };
        decision = Some(agreed);
    }
    Some(decision != Some(Decision::Abort))
}
