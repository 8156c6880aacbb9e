//! The requests that an origin has forwarded to one target, and the rules by which each of them ends exactly once.

use super::Time;
use crate::domain::causality::NodeTag;
use crate::dynamo::ledger::{Absent, conclude};
use crate::dynamo::message::data_plane::RequestKind;
use crate::dynamo::message::failover::{Fate, Report};
use crate::dynamo::message::transaction::RequestId;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::time::Duration;

/// What a forward may change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effects {
    /// It only reads, so it can always be repeated.
    None,
    /// Its writes are recorded if it is sent as this kind of request.
    Recorded(RequestKind),
    /// Its writes leave no record.
    Unrecorded,
}

/// How the call to the target has ended.
#[derive(Clone, Debug)]
pub enum Call {
    /// With this response.
    Answered(Bytes),
    /// With this response, but the target does not know whether a write has taken effect.
    InDoubt(Bytes),
    /// The target has certainly not started the requests.
    NotStarted,
    /// Without a response.
    Unanswered,
}

/// How a forward has ended.
#[derive(Debug, PartialEq)]
pub enum Forwarded {
    /// The target has responded.
    Answered(Bytes),
    /// The fate of each request, and the nodes that have a record of any of them.
    Lost(Vec<Fate>, Vec<NodeTag>),
}

/// The nodes' responses to a fence, each with the time since which it is complete.
pub type Reports<T> = Vec<(NodeTag, Option<(T, Report)>)>;

#[derive(Clone, Debug, PartialEq, Hash)]
enum Stage<T> {
    /// The forward only reads.
    Reading,
    /// Its writes take effect only together with their records.
    Forwarded,
    /// Its writes need no records, so it is never repeated.
    Claimed,
    /// The call has ended at this time without a certain outcome. A response counts unless other nodes know better.
    Fencing(T, Option<Bytes>),
}

#[derive(Clone, Debug, PartialEq, Hash)]
struct Forward<T, W> {
    stage: Stage<T>,
    count: u64,
    sent: T,
    absent: Absent,
    waiter: W,
}

/// The forwards to one target. `W` is whatever the driver needs in order to end one.
#[derive(Clone, Debug, Default, PartialEq, Hash)]
pub struct Outstanding<T, W> {
    /// See [`RequestId::stream`].
    pub stream: u64,
    next: u64,
    /// The requests below this number may be fenced, so they can no longer be claimed. It never decreases.
    fenced_below: u64,
    /// The forwards by the number of their first request.
    forwards: BTreeMap<u64, Forward<T, W>>,
}

impl<T: Time, W> Forward<T, W> {
    fn lost(&self, fate: Fate) -> Forwarded {
        Forwarded::Lost(vec![fate; self.count as usize], Vec::new())
    }

    /// The fates of the requests from `first` on, and the nodes that have records of them.
    fn fates(&self, first: u64, target: NodeTag, reports: &Reports<T>) -> (Vec<Fate>, Vec<NodeTag>) {
        let (mut fates, mut holders) = (Vec::new(), Vec::new());
        for number in first..first + self.count {
            let (mut of_target, mut of_others) = (None, Vec::new());
            for (node, report) in reports {
                let fate = report.as_ref().filter(|(since, _)| *since <= self.sent).map(|(_, Report { fates, .. })| {
                    fates.binary_search_by_key(&number, |entry| entry.0).map_or(&Fate::NotRun, |at| &fates[at].1)
                });
                if matches!(fate, Some(Fate::Ran(_))) && !holders.contains(node) {
                    holders.push(*node);
                }
                if *node == target {
                    let has_given_up =
                        matches!(self.stage, Stage::Fencing(_, Some(_))) && !fate.is_some_and(Fate::is_certain);
                    of_target = if has_given_up { Some(&Fate::Unknown) } else { fate };
                } else if !self.absent.contains(node) {
                    of_others.push(fate);
                }
            }
            fates.push(conclude(of_target, &of_others));
        }
        (fates, holders)
    }
}

impl<T: Time, W> Outstanding<T, W> {
    /// Starts a stream of requests.
    pub fn new(stream: u64) -> Outstanding<T, W> {
        Outstanding { stream, next: 0, fenced_below: 0, forwards: BTreeMap::new() }
    }

    /// Adds a forward of `count` requests, and returns the ID of the first.
    pub fn send(&mut self, (count, effects): (u64, Effects), absent: Absent, waiter: W, now: T) -> RequestId {
        let (number, floor) = (self.next, self.forwards.first_key_value().map_or(self.next, |(first, _)| *first));
        let stage = match effects {
            Effects::None => Stage::Reading,
            Effects::Recorded(_) => Stage::Forwarded,
            Effects::Unrecorded => Stage::Claimed,
        };
        self.next += count;
        self.forwards.insert(number, Forward { stage, count, sent: now, absent, waiter });
        RequestId { stream: self.stream, number, floor }
    }

    /// The waiter of a forward that has not ended.
    pub fn waiter(&mut self, id: RequestId) -> Option<&mut W> {
        self.forwards.get_mut(&id.number).filter(|_| id.stream == self.stream).map(|forward| &mut forward.waiter)
    }

    /// The waiter of the forward that includes a request, and the request's position in it.
    pub fn waiter_of_request(&self, id: RequestId) -> Option<(&W, u64)> {
        let (first, forward) = self.forwards.range(..=id.number).next_back().filter(|_| id.stream == self.stream)?;
        (id.number - first < forward.count).then_some((&forward.waiter, id.number - first))
    }

    /// Ends a forward whose call has ended. Returns `None` if it has ended before, or now needs a fence.
    pub fn call_ended(&mut self, id: RequestId, call: Call, now: impl FnOnce() -> T) -> Option<(W, Forwarded)> {
        let mut forward = self.forwards.remove(&id.number)?;
        let result = match (&forward.stage, call) {
            (Stage::Fencing(..), _) => unreachable!("a call ends only once"),
            (Stage::Forwarded, call @ (Call::InDoubt(_) | Call::Unanswered)) => {
                forward.stage = Stage::Fencing(now(), if let Call::InDoubt(body) = call { Some(body) } else { None });
                self.forwards.insert(id.number, forward);
                return None;
            }
            (_, Call::Answered(body) | Call::InDoubt(body)) => Forwarded::Answered(body),
            (Stage::Claimed, Call::Unanswered) => forward.lost(Fate::Unknown),
            (Stage::Reading, Call::Unanswered) | (_, Call::NotStarted) => forward.lost(Fate::NotRun),
        };
        Some((forward.waiter, result))
    }

    /// Whether the target may write without a record. If so, the forward is never repeated.
    pub fn grant_claim(&mut self, id: RequestId) -> bool {
        let Some(forward) = self.forwards.get_mut(&id.number).filter(|_| id.stream == self.stream) else {
            return false;
        };
        if !matches!(forward.stage, Stage::Fencing(..)) && id.number >= self.fenced_below {
            forward.stage = Stage::Claimed;
        }
        forward.stage == Stage::Claimed
    }

    /// The nodes that the latest forward can do without.
    pub fn latest_absent(&self) -> Option<&Absent> {
        self.forwards.values().next_back().map(|forward| &forward.absent)
    }

    /// Returns the last request that is due to be resolved, and when the oldest recorded write up to it was sent.
    /// `is_replaceable` says whether the target has failed while all nodes but the given ones work.
    pub fn choose_fence(&mut self, is_replaceable: impl Fn(&Absent) -> bool) -> Option<(RequestId, Option<T>)> {
        let (first, last) = self.forwards.iter().rfind(|(_, forward)| match forward.stage {
            Stage::Fencing(..) => true,
            Stage::Claimed => false,
            Stage::Reading | Stage::Forwarded => is_replaceable(&forward.absent),
        })?;
        let (end, floor) = (first + last.count, *self.forwards.keys().next()?);
        self.fenced_below = self.fenced_below.max(end);
        let writes =
            self.forwards.range(..end).filter(|(_, one)| matches!(one.stage, Stage::Forwarded | Stage::Fencing(..)));
        Some((RequestId { stream: self.stream, number: end - 1, floor }, writes.map(|(_, one)| one.sent).min()))
    }

    /// Ends the forwards up to a fence whose fates are certain. One whose call has ended waits only for pending fates,
    /// and at most for `patience`.
    pub fn resolve(
        &mut self,
        (target, fence): (NodeTag, RequestId),
        reports: &Reports<T>,
        (now, patience): (T, Duration),
    ) -> Vec<(W, Forwarded)> {
        assert!(fence.number < self.fenced_below, "a request that can still be claimed has no fate");
        let result = |(number, forward): (&u64, &Forward<T, W>)| {
            let (fates, holders) = match forward.stage {
                Stage::Reading => return Some((*number, forward.lost(Fate::NotRun))),
                Stage::Claimed => return None,
                Stage::Forwarded | Stage::Fencing(..) => forward.fates(*number, target, reports),
            };
            let response = match &forward.stage {
                _ if fates.iter().all(Fate::is_certain) => None,
                Stage::Fencing(since, response) if !fates.contains(&Fate::Pending) || now >= *since + patience => {
                    response.clone()
                }
                _ => return None,
            };
            Some((*number, response.map_or(Forwarded::Lost(fates, holders), Forwarded::Answered)))
        };
        let ended: Vec<_> = self.forwards.range(..=fence.number).filter_map(result).collect();
        ended.into_iter().filter_map(|(number, result)| Some((self.forwards.remove(&number)?.waiter, result))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn forwarded() -> (Outstanding<Duration, ()>, RequestId) {
        let mut outstanding = Outstanding::new(7);
        let id = outstanding.send((1, Effects::Recorded(RequestKind::TaggedForward)), Absent::new(), (), SECOND);
        (outstanding, id)
    }

    #[test]
    fn a_claim_and_a_fence_exclude_each_other() {
        let (mut claimed, id) = forwarded();
        let mut fenced = claimed.clone();
        assert!(claimed.grant_claim(id) && claimed.choose_fence(|_| true).is_none());
        assert!(fenced.choose_fence(|_| true).is_some() && !fenced.grant_claim(id));
        let ended = claimed.call_ended(id, Call::Unanswered, || SECOND);
        assert_eq!(ended, Some(((), Forwarded::Lost(vec![Fate::Unknown], Vec::new()))));
    }

    #[test]
    fn a_pending_fate_is_awaited_for_a_limited_time() {
        let (mut outstanding, id) = forwarded();
        assert_eq!(outstanding.call_ended(id, Call::InDoubt("error".into()), || SECOND), None);
        assert_eq!(outstanding.choose_fence(|_| false), Some((id, Some(SECOND))));
        let report = Report { complete_for: SECOND, fates: vec![(id.number, Fate::Pending)] };
        let reports = vec![(NodeTag(2), Some((Duration::ZERO, report)))];
        let mut resolve = |now| outstanding.resolve((NodeTag(1), id), &reports, (now, SECOND));
        assert!(resolve(SECOND).is_empty());
        assert_eq!(resolve(2 * SECOND), [((), Forwarded::Answered("error".into()))]);
        assert!(resolve(2 * SECOND).is_empty(), "a forward ends only once");
    }
}
