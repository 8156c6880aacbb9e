//! Exactly-once execution of forwarded requests, by completion records and fencing.
//!
//! The *origin* numbers the requests that it forwards to a *target*. The target sends each number and reply along with
//! the draft or proposal in which the request takes effect, and the nodes that accept it keep that *record*. If the
//! target falls silent, the origin *fences* the request at all nodes, which then report their records and accept no new
//! ones. It either finds the reply, or knows that it can run the request elsewhere.
//!
//! # Contract
//! - A target stores no draft and casts no vote before another node has accepted the same records. The other nodes'
//!   reports therefore suffice, and so does the target's alone.
//! - A request may name nodes as *absent*. The target then records it only among acceptors that include none of them, so
//!   the origin needs no report from those nodes.
//! - If the target does not know the outcome itself, the origin asks the other nodes too.
//! - A write that takes any other route is first *claimed* at its origin, which then never repeats it.

use crate::domain::causality::NodeTag;
use crate::dynamo::message::failover::Fate;
use crate::dynamo::message::transaction::{GroupId, Record, RequestId};
use bytes::Bytes;
use std::collections::{BTreeMap, VecDeque};

/// The largest reply that is recorded.
pub const REPLY_BYTES_MAX: usize = 64 << 10;

/// The number of fenced streams that a node remembers.
const FENCES_MAX: usize = 1024;

/// The approximate memory that a record takes in addition to its reply.
const RECORD_BYTES: usize = 160;

/// A stream keeps the memory of this many records after a backlog.
const CAPACITY_KEPT: usize = 512;

/// The group in which a request runs, or `None` for a draft. A request can make several attempts, one at a time.
pub type Attempt = Option<GroupId>;

/// The nodes that were unheard or distant when a request was sent, and vote on none of its keys.
pub type Absent = Vec<NodeTag>;

/// One node's records and fences.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Ledger {
    /// The attempts that have not failed, by stream.
    streams: BTreeMap<u64, Entries>,
    /// The requests of the groups that have not ended.
    groups: BTreeMap<GroupId, Vec<RequestId>>,
    /// The highest fenced number of each stream.
    fenced: BTreeMap<u64, u64>,
    /// The keys of `fenced`, starting with the one that was fenced longest ago.
    fence_order: VecDeque<u64>,
    bytes: usize,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Entry {
    number: u64,
    attempt: Attempt,
    reply: Option<Bytes>,
    is_pending: bool,
    bytes: usize,
}

/// The entries of one stream, sorted by number and attempt. They arrive nearly in order and leave from the front, so a
/// queue is cheaper than a tree.
type Entries = VecDeque<Entry>;

/// The position of an entry, or else the position at which it belongs.
fn find(entries: &Entries, number: u64, attempt: Attempt) -> Result<usize, usize> {
    let Some(behind) = entries.back().and_then(|last| last.number.checked_sub(number)) else {
        return Err(entries.len());
    };
    // The numbers are usually consecutive.
    let guess = (entries.len() - 1).saturating_sub(behind as usize);
    if (entries[guess].number, entries[guess].attempt) == (number, attempt) {
        return Ok(guess);
    }
    entries.binary_search_by_key(&(number, attempt), |entry| (entry.number, entry.attempt))
}

impl Ledger {
    /// Adds the records of an attempt, unless one of its requests is fenced. That request is then the error.
    pub fn admit(&mut self, records: &[Record], attempt: Attempt) -> Result<(), RequestId> {
        if let Some(fenced) = records.iter().rfind(|record| self.is_fenced(record.id)) {
            return Err(fenced.id);
        }
        for Record { id, reply } in records {
            let stream = self.streams.entry(id.stream).or_default();
            while stream.front().is_some_and(|first| first.number < id.floor) {
                self.bytes -= stream.pop_front().map_or(0, |old| old.bytes);
            }
            if stream.capacity() > CAPACITY_KEPT.max(4 * stream.len()) {
                stream.shrink_to(2 * stream.len());
            }
            if let Err(at) = find(stream, id.number, attempt) {
                let bytes = RECORD_BYTES + reply.as_ref().map_or(0, Bytes::len);
                self.bytes += bytes;
                stream.insert(at, Entry { number: id.number, attempt, reply: reply.clone(), is_pending: true, bytes });
            }
        }
        if let Some(group) = attempt {
            self.groups.insert(group, records.iter().map(|record| record.id).collect());
        }
        Ok(())
    }

    /// Records whether a draft has taken effect; `None` if that is unknown.
    pub fn end_draft(&mut self, records: &[Record], has_run: Option<bool>) {
        records.iter().for_each(|record| self.end(record.id, None, has_run));
    }

    /// Records that this node abstains from a draft, which may then be stored without its records. Returns false if it
    /// has to refuse the draft instead, because all origins have fenced their requests and may be running them again.
    pub fn abstain(&mut self, records: &[Record]) -> bool {
        let open = Vec::from_iter(records.iter().filter(|record| !self.is_fenced(record.id)).cloned());
        self.admit(&open, None).expect("these requests are not fenced");
        self.end_draft(&open, None);
        records.is_empty() || !open.is_empty()
    }

    /// Records the outcome of a group. The writes of a committed one must be on a majority.
    pub fn end_group(&mut self, group: GroupId, is_committed: bool) {
        for id in self.groups.remove(&group).unwrap_or_default() {
            self.end(id, Some(group), Some(is_committed));
        }
    }

    fn end(&mut self, id: RequestId, attempt: Attempt, has_run: Option<bool>) {
        let Some(stream) = self.streams.get_mut(&id.stream) else { return };
        let Some(at) = find(stream, id.number, attempt).ok().filter(|at| stream[*at].is_pending) else { return };
        stream[at].is_pending = false;
        match has_run {
            Some(true) => {}
            Some(false) => self.bytes -= stream.remove(at).map_or(0, |entry| entry.bytes),
            None => stream[at].reply = None,
        }
    }

    /// Whether a record shows that a group was committed. This visits all records.
    pub fn is_committed(&self, group: GroupId) -> bool {
        self.streams.values().flatten().any(|entry| entry.attempt == Some(group) && !entry.is_pending)
    }

    /// Whether a request may no longer take effect through this node.
    pub fn is_fenced(&self, id: RequestId) -> bool {
        self.fenced.get(&id.stream).is_some_and(|highest| id.number <= *highest)
    }

    /// Fences the requests of a stream up to a number.
    pub fn fence(&mut self, stream: u64, number: u64) {
        if self.fenced.get(&stream) >= Some(&number) {
            return;
        }
        self.fenced.insert(stream, number);
        self.fence_order.retain(|other| *other != stream);
        self.fence_order.push_back(stream);
        if self.fence_order.len() > FENCES_MAX
            && let Some(oldest) = self.fence_order.pop_front()
        {
            self.fenced.remove(&oldest);
        }
    }

    /// The arguments with which [`Ledger::fence`] restores all fences.
    pub fn fences(&self) -> Vec<(u64, u64)> {
        self.fence_order.iter().map(|stream| (*stream, self.fenced[stream])).collect()
    }

    /// The fates of the recorded requests from the floor of `last` up to its number.
    pub fn fates(&self, last: RequestId) -> Vec<(u64, Fate)> {
        let mut fates = BTreeMap::new();
        for entry in self.streams.get(&last.stream).into_iter().flatten() {
            if (last.floor..=last.number).contains(&entry.number) {
                let fate = fates.entry(entry.number).or_insert(Fate::Pending);
                if !entry.is_pending {
                    *fate = entry.reply.clone().map_or(Fate::Unknown, Fate::Ran);
                }
            }
        }
        fates.into_iter().collect()
    }

    /// The approximate memory that the records take.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Drops all records, as a restart does. The node's reports then prove nothing about earlier requests.
    pub fn forget_records(&mut self) {
        (self.streams, self.groups, self.bytes) = Default::default();
    }
}

/// Combines what the target and each other node have reported about a fenced request. `None` stands for a node that has
/// not responded, or may have lost its record.
pub fn conclude(target: Option<&Fate>, others: &[Option<&Fate>]) -> Fate {
    if target.is_some_and(Fate::is_certain) || others.contains(&None) {
        return target.cloned().unwrap_or(Fate::Unknown);
    }
    let weight = |fate: &&Fate| match fate {
        Fate::NotRun => 0,
        Fate::Unknown => 1,
        Fate::Pending => 2,
        Fate::Ran(_) => 3,
    };
    others.iter().flatten().copied().max_by_key(weight).cloned().unwrap_or(Fate::Unknown)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::causality::{Hlc, NodeTag};

    fn record(number: u64, floor: u64) -> [Record; 1] {
        [Record { id: RequestId { stream: 7, number, floor }, reply: Some("reply".into()) }]
    }

    #[test]
    fn records_below_the_floor_are_dropped() {
        let mut ledger = Ledger::default();
        (1..100).for_each(|number| ledger.admit(&record(number, number - 1), None).unwrap());
        assert_eq!(ledger.fates(record(99, 0)[0].id), [(98, Fate::Pending), (99, Fate::Pending)]);
        assert_eq!(ledger.bytes(), 2 * (RECORD_BYTES + 5));
    }

    #[test]
    fn records_may_arrive_out_of_order_with_gaps_and_twice() {
        let mut ledger = Ledger::default();
        [5, 9, 2, 8, 5, 9].into_iter().for_each(|number| ledger.admit(&record(number, 0), None).unwrap());
        for (number, has_run) in [(5, Some(true)), (7, Some(false)), (8, Some(false)), (2, None)] {
            ledger.end_draft(&record(number, 0), has_run);
        }
        let fates = [(2, Fate::Unknown), (5, Fate::Ran("reply".into())), (9, Fate::Pending)];
        assert_eq!(ledger.fates(record(9, 0)[0].id), fates);
        assert_eq!(ledger.bytes(), 3 * (RECORD_BYTES + 5));
    }

    #[test]
    fn late_abort_of_an_earlier_attempt_keeps_the_reply() {
        let (mut ledger, records) = (Ledger::default(), record(1, 1));
        let [first, second] = [1, 2].map(|at| GroupId { timestamp: Hlc(at), executor: NodeTag(1) });
        [first, second].into_iter().for_each(|group| ledger.admit(&records, Some(group)).unwrap());
        ledger.end_group(second, true);
        ledger.end_group(first, false);
        assert_eq!(ledger.fates(records[0].id), [(1, Fate::Ran("reply".into()))]);
        assert_eq!([first, second].map(|group| ledger.is_committed(group)), [false, true]);
    }

    #[test]
    fn the_other_nodes_decide_what_the_target_does_not_know() {
        let (not_run, ran) = (Fate::NotRun, Fate::Ran("reply".into()));
        for target in [Fate::Unknown, Fate::Pending] {
            assert_eq!(conclude(Some(&target), &[Some(&not_run); 2]), not_run);
            assert_eq!(conclude(Some(&target), &[Some(&ran); 2]), ran);
            assert_eq!(conclude(Some(&target), &[Some(&not_run), None]), target);
        }
        assert_eq!(conclude(Some(&Fate::Unknown), &[Some(&not_run), Some(&ran)]), ran);
    }

    #[test]
    fn a_node_never_abstains_from_a_request_that_it_reports_as_not_run() {
        let (mut ledger, [first], [second]) = (Ledger::default(), record(1, 1), record(2, 1));
        ledger.fence(7, 1);
        assert!(!ledger.abstain(std::slice::from_ref(&first)));
        assert!(ledger.abstain(std::slice::from_ref(&second)) && ledger.abstain(&[]));
        assert_eq!(ledger.fates(second.id), [(2, Fate::Unknown)]);
    }

    #[test]
    fn the_oldest_fence_is_forgotten_first() {
        let mut ledger = Ledger::default();
        (0..FENCES_MAX as u64).for_each(|stream| ledger.fence(stream, 5));
        ledger.fence(0, 6);
        ledger.fence(u64::MAX, 5);
        let is_fenced = |(stream, number)| ledger.is_fenced(RequestId { stream, number, floor: 0 });
        assert_eq!([(0, 6), (0, 7), (1, 5), (2, 5)].map(is_fenced), [true, false, false, true]);
    }
}
