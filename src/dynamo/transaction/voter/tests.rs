use super::*;
use crate::domain::object::digest::Digest;
use crate::dynamo::message::transaction::{LoggedDraft, NewState};

const ME: NodeTag = NodeTag(2);
const ID: GroupId = GroupId { timestamp: Hlc(10), executor: NodeTag(1) };
const RECOVERY: Ballot = Ballot { round: 1, by: ME };
const REQUEST: RequestId = RequestId { stream: 1, number: 1, floor: 1 };

fn header() -> GroupHeader {
    GroupHeader {
        id: ID,
        acceptors: [1, 2, 3].map(NodeTag).into(),
        needs_fsync: false,
        includes_first_region: false,
        is_within_region: false,
    }
}

fn proposal() -> LoggedDraft {
    let key = StorageKey::any(0, b"key");
    LoggedDraft {
        id: ID,
        last: ID.timestamp,
        bases: vec![(key.clone(), Digest(7))],
        cutoff_ms: u64::MAX,
        writes: [Write { key, state: NewState::Object("value".into()), gc_watermark: Hlc(0) }].into(),
        records: [Record { id: REQUEST, reply: None }].into(),
    }
}

#[derive(Default)]
struct Node {
    voter: Voter<()>,
    ledger: Ledger,
}

impl Node {
    fn with_vote() -> Node {
        let mut node = Node::default();
        node.enqueue(false).unwrap();
        node.voter.grant(ID).unwrap();
        assert_eq!(node.vote(Ballot::default()), Ok(true));
        node
    }

    fn enqueue(&mut self, is_large: bool) -> Result<(), NotQueued> {
        self.voter.enqueue(LockRequest { header: &header(), may_wait: false, is_large }, Hlc(0), drop).copied()
    }

    /// Votes for the commit, and returns whether that fences the keys.
    fn vote(&mut self, ballot: Ballot) -> Result<bool, Response> {
        let (header, LoggedDraft { writes, records, .. }) = (&header(), &proposal());
        let commit = Decision::Commit(writes.clone());
        let request =
            VoteRequest { header, ballot, decision: Some(&commit), replies_early: true, records, is_large: false };
        self.voter.vote(request, Hlc(0), &mut self.ledger, drop).map(|cast| cast.fences)
    }

    fn release(&mut self, ending: Ending) -> (Next, Option<Note>) {
        self.voter.release((&header(), &ending), ME, Hlc(0), &mut self.ledger)
    }

    /// What becomes of a lock, a draft, the two kinds of votes, `IsRunning`, `Bar` and `Remembers`.
    fn admissions(&self, condition: Condition, is_needed: bool) -> String {
        let requests = [
            Request::Lock(header(), Vec::new(), false),
            Request::Propose(header(), proposal().writes),
            Request::Vote(header(), RECOVERY, None),
            Request::IsRunning(ID),
            Request::Bar(Vec::new()),
            Request::Remembers(ID),
        ];
        let name = |request: Request| match self.voter.admit(&request, condition, |_| is_needed) {
            Admission::Deny(response) => format!("{response:?}"),
            Admission::FenceAndAbstain(..) => "Fence".to_owned(),
            admission => format!("{admission:?}"),
        };
        let mut names = Vec::from(requests.map(name));
        names.insert(1, if self.voter.admits_draft(ID, condition) { "Serve" } else { "Declined" }.to_owned());
        names.join(" ")
    }
}

#[test]
fn admission_follows_the_nodes_condition() {
    let (new, joined, mut wiped) = (Node::default(), Node::with_vote(), Node::default());
    wiped.voter.restore(0, Note::Abstains, drop);
    let [healthy, full, failed, stalled] = [Disk::Writable, Disk::Full, Disk::Failed, Disk::Stalled]
        .map(|disk| Condition { disk, ..Condition::default() });
    let (unsure, cut_off) = (Condition { is_unsure: true, ..healthy }, Condition { is_cut_off: true, ..healthy });
    for (node, condition, is_needed, expected) in [
        (&new, healthy, false, "Serve Serve Serve Serve Serve Serve Serve"),
        (&wiped, healthy, true, "Fence Declined Abstained Abstained Serve Abstained Serve"),
        (&joined, stalled, true, "Refused Declined Refused Refused Refused Refused Serve"),
        (&joined, cut_off, true, "Refused Declined Serve Serve Refused Serve Serve"),
        (&new, failed, true, "Refused Declined Refused Serve Serve Serve Serve"),
        (&new, full, false, "Refused Declined Refused Serve Serve Serve Serve"),
        (&new, full, true, "Serve Declined Refused Serve Serve Serve Serve"),
        (&joined, full, false, "Serve Declined Serve Serve Serve Serve Serve"),
        (&new, unsure, false, "CompareFirst Declined Serve Serve Serve Abstained Abstained"),
        (&joined, unsure, false, "CompareFirst Declined Serve Serve Serve Abstained Serve"),
    ] {
        assert_eq!(node.admissions(condition, is_needed), expected, "{condition:?}");
    }
}

#[test]
fn a_bar_reports_the_open_groups_and_denies_further_locks_even_after_a_restart() {
    let (mut node, mut restarted) = (Node::with_vote(), Node::default());
    assert_eq!(node.voter.bar(&[ID.executor]), [ID]);
    restarted.voter.restore(0, Note::Barred(ID.executor), drop);
    assert_eq!([node.enqueue(false), restarted.enqueue(false)], [Err(NotQueued::Barred); 2]);
}

#[test]
fn a_group_waits_only_for_younger_groups_and_for_those_that_have_voted() {
    let deadlocks =
        |node: &Node| [9, 11].map(|at| node.voter.could_deadlock(Some(GroupId { timestamp: Hlc(at), ..ID }), |_| true));
    let mut node = Node::default();
    node.enqueue(false).unwrap();
    assert_eq!(deadlocks(&node), [false, true]);
    node.voter.enqueue(LockRequest { header: &header(), may_wait: true, is_large: false }, Hlc(0), drop).unwrap();
    assert_eq!(deadlocks(&node), [true, true]);
    node.vote(Ballot::default()).unwrap();
    assert_eq!(deadlocks(&node), [false, false]);
}

#[test]
fn a_node_that_has_missed_the_writes_catches_up_before_it_unlocks() {
    let missed = || Ending::Executed { missed: vec![ME] };
    assert_eq!(Node::with_vote().release(missed()).0, Next::CatchUp);
    for (is_applied, next) in [(true, Next::Close), (false, Next::CatchUp)] {
        let mut node = Node::with_vote();
        node.voter.begin_applying(ID, true).unwrap();
        assert_eq!(node.release(missed()).0, Next::Wait);
        assert_eq!(node.voter.finish_unlocking(ID, is_applied), next);
    }
}

#[test]
fn late_requests_do_not_lock_the_keys_of_an_applied_group_again() {
    let mut node = Node::with_vote();
    node.voter.begin_applying(ID, true).unwrap();
    assert_eq!(node.voter.finish_unlocking(ID, true), Next::Unlock);
    assert_eq!((node.enqueue(false), node.vote(RECOVERY)), (Err(NotQueued::Ended), Ok(false)));
    assert_eq!(node.release(Ending::Executed { missed: vec![ME] }), (Next::Close, None));
    assert_eq!(node.voter.close(ID).unwrap().notes, 0..=1);
    assert_eq!((node.enqueue(true), node.vote(RECOVERY)), (Err(NotQueued::Ended), Err(Response::Ended(true))));
}

#[test]
fn a_fenced_request_gets_no_vote() {
    let mut node = Node::default();
    node.ledger.fence(REQUEST.stream, REQUEST.number);
    assert_eq!(node.vote(Ballot::default()), Err(Response::Fenced(REQUEST)));
    assert_eq!(node.voter, Voter::default());
}

#[test]
fn the_notes_restore_locks_votes_and_outcomes() {
    let (mut node, mut restarted) = (Node::with_vote(), Node::default());
    assert!(matches!(restarted.voter.restore(0, node.voter.vote_note(&header()), drop), Some(Restored::Writes(..))));
    assert!(matches!(restarted.voter.restore(1, Note::Lock(header(), [].into()), drop), Some(Restored::Lock(..))));
    assert_eq!(restarted.voter, node.voter);

    let ((_, outcome), mut restarted) = (node.release(Ending::Recovered { is_committed: false }), Node::default());
    assert_eq!(node.voter.close(ID).unwrap().notes, 1..=1, "the outcome stays in the log");
    restarted.voter.restore(0, outcome.unwrap(), drop);
    assert_eq!(restarted.vote(Ballot::default()), Err(Response::Ended(false)));
}
