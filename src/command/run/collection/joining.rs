//! Multi-key commands that need only a small part of a large collection: intersections and differences (as a
//! semi-join), and `ZRANGESTORE`.
//!
//! # Contract
//! - The first round reads each small collection whole. For each large collection it reads only the length or the
//!   requested range. If no collection is large, no further read is needed.
//! - Next, one key is read whole. This *driver* is the smallest key of an intersection, or the first key of a
//!   difference. From the other keys, only the members that also appear in the driver are read.
//! - A destination is never read whole, because it only matters whether it exists.

use super::excerpt::{self, Excerpt};
use super::many::{Changing, Many};
use crate::command::step::{Outcomes, Step, Then};
use crate::command::table::execution::MultiKey;
use crate::command::types::sorted_set;
use crate::command::types::sorted_set::range::Order;
use crate::coordinator::Coordinator;
use crate::domain::collection::{AccessPattern, Held};
use crate::dynamo::message::operation::OperationKind;
use crate::resp::reply::Reply;
use bytes::Bytes;

/// The maximum number of names to send. If more are needed, the collection is read whole.
const NAMES_MAX: usize = 1 << 16;

/// How a command combines its keys.
#[derive(Clone, Copy, Debug)]
pub(super) struct Join {
    kind: JoinKind,
    /// The position of the first source key.
    first: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum JoinKind {
    Intersection,
    Difference,
    /// Selects this range from a single source.
    Range(AccessPattern),
}

/// A command that is reading its keys.
struct Joining {
    many: Many,
    join: Join,
    /// The data read from each key so far.
    read: Vec<Excerpt>,
}

impl Join {
    /// Plans the join. Returns `None` if the command needs its keys whole, or if none of them can be large.
    pub(super) fn of(many: &Many, coordinator: &Coordinator) -> Option<Join> {
        let kind = match many.command.multi_key {
            MultiKey::Intersection => JoinKind::Intersection,
            MultiKey::Difference => JoinKind::Difference,
            MultiKey::Range => JoinKind::Range(range(&many.request.arguments)?),
            _ => return None,
        };
        let first = many.command.without_members.end;
        let may_be_long = many.targets.get(first..)?.iter().any(|target| coordinator.asks(target.key()));
        may_be_long.then_some(Join { kind, first })
    }

    /// Starts the first round of reads.
    pub(super) fn begin(self, many: Many) -> Step {
        let kind = |place: usize| match self.kind {
            JoinKind::Range(needs) if place == self.first => excerpt::ask(needs, many.request.arguments[3..5].to_vec()),
            _ => excerpt::ask(AccessPattern::Number, []),
        };
        let reads = (0..many.targets.len()).map(|place| (place, kind(place))).collect();
        let read = many.targets.iter().map(|_| Excerpt { held: Held::Nothing, omitted: 0 }).collect();
        Joining { many, join: self, read }.read(reads, Joining::read_driver)
    }
}

/// The members that ZRANGESTORE needs from its source.
fn range(arguments: &[Bytes]) -> Option<AccessPattern> {
    let zrange = [&[Bytes::from_static(b"ZRANGE")], arguments.get(2..)?].concat();
    Some(sorted_set::range::needs(&zrange, Order::Chosen)).filter(|needs| *needs != AccessPattern::Number)
}

impl Joining {
    /// Reads some of the keys, and continues with `next`.
    fn read(mut self, reads: Vec<(usize, OperationKind)>, next: fn(Joining, u64) -> Result<Step, Reply>) -> Step {
        let (places, acts): (Vec<usize>, Vec<OperationKind>) = reads.into_iter().unzip();
        let operations = places.iter().zip(acts).map(|(place, kind)| self.many.targets[*place].clone().operation(kind));
        let operations = operations.collect();
        let then = move |outcomes: Outcomes, now_ms| {
            for (place, outcome) in places.into_iter().zip(outcomes) {
                self.read[place] = Excerpt::of(outcome, now_ms)?;
            }
            next(self, now_ms)
        };
        Step::Ask(operations, Then::try_with(then))
    }

    fn sources(&self) -> std::ops::Range<usize> {
        self.join.first..self.read.len()
    }

    fn read_driver(mut self, now_ms: u64) -> Result<Step, Reply> {
        let first = self.join.first;
        let driver = match self.join.kind {
            JoinKind::Intersection => self.sources().min_by_key(|place| self.read[*place].length()).unwrap_or(first),
            JoinKind::Difference => first,
            JoinKind::Range(needs) => {
                if self.read[first].omitted > 0 {
                    self.ask_for_all(needs);
                }
                return self.evaluate(now_ms);
            }
        };
        match self.read[driver].omitted {
            0 => self.read_others(now_ms),
            _ => Ok(self.read(vec![(driver, OperationKind::Get)], Joining::read_others)),
        }
    }

    /// Rewrites the arguments of ZRANGESTORE to select everything, because the excerpt holds only its range.
    fn ask_for_all(&mut self, needs: AccessPattern) {
        let arguments = &mut self.many.request.arguments;
        match needs {
            AccessPattern::Ranks { .. } => arguments[3..5].clone_from_slice(&["0", "-1"].map(Bytes::from)),
            _ => arguments.extend(["LIMIT", "0", "-1"].map(Bytes::from)),
        }
    }

    fn read_others(self, now_ms: u64) -> Result<Step, Reply> {
        let (unread, whole): (Vec<usize>, Vec<usize>) = self.sources().partition(|place| self.read[*place].omitted > 0);
        let driver = match self.join.kind {
            JoinKind::Intersection => whole.into_iter().min_by_key(|place| self.read[*place].length()),
            _ => whole.first().copied(),
        };
        let members = driver.map_or(&[][..], |driver| self.read[driver].members());
        if unread.is_empty() || members.is_empty() {
            return self.evaluate(now_ms);
        }
        let kind = |place: usize| match members.len() <= NAMES_MAX.min(self.read[place].length() / 2) {
            true => excerpt::ask(AccessPattern::Named, members.iter().map(|member| member.name.clone())),
            false => OperationKind::Get,
        };
        let reads = unread.into_iter().map(|place| (place, kind(place))).collect();
        Ok(self.read(reads, Joining::evaluate))
    }

    fn evaluate(self, now_ms: u64) -> Result<Step, Reply> {
        let held: Vec<Held> = self.read.into_iter().map(|excerpt| excerpt.held).collect();
        Ok(Changing::begin(&self.many.targets, self.many.evaluate_held(&held, now_ms)?))
    }
}
