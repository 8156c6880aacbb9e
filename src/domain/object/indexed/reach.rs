//! Estimates how many members a command reads or changes, without running it.

use super::Indexed;
use crate::domain::collection::{AccessPattern, Ends, Evaluator, FindRanges, Kind, Member, Ordered, Request};
use crate::domain::object::ranked::{Ranked, between};
use bytes::Bytes;
use std::cell::Cell;
use std::ops::Range;

impl Indexed {
    /// The approximate number of members that a request selects, apart from those that its arguments name. A search
    /// that stops at its first match counts as none.
    pub fn reach(&self, request: &Request, evaluator: Evaluator, now_ms: u64) -> usize {
        let (length, is_scored) = (self.len(), self.kind == Kind::SortedSet);
        match request.needs {
            // These may have to visit the expired fields of a hash.
            AccessPattern::Version => self.expired_len(now_ms),
            AccessPattern::Drawn(count) | AccessPattern::Repeated(count) if self.has_deadlines() => {
                count.saturating_add(self.expired_len(now_ms))
            }
            AccessPattern::All | AccessPattern::Each | AccessPattern::Equal(0) => length,
            AccessPattern::First(count)
            | AccessPattern::Last(count)
            | AccessPattern::Least(count)
            | AccessPattern::Greatest(count)
            | AccessPattern::Drawn(count) => count.min(length),
            AccessPattern::Repeated(count) => count,
            AccessPattern::Equal(count) => length.min(count.unsigned_abs() as usize),
            AccessPattern::Ranks { start, end, .. } => between(start, end, length).len(),
            AccessPattern::Outside { start, end } => length - between(start, end, length).len(),
            AccessPattern::Span { .. } if is_scored => self.span(request).map_or(length, |ranks| ranks.len()),
            AccessPattern::Ranges(FindRanges(find)) if is_scored => {
                let mut members = self.named(request.arguments.iter().skip(2));
                members.extend(self.members(0..1));
                let count = |(from, below)| Some(self.ranks(Ends::Scores(from, below), &[], false)?.len());
                find(&request.arguments, &members).into_iter().filter_map(count).sum()
            }
            AccessPattern::Ordered if self.kind == Kind::Stream && !only_appends(&request.arguments) => {
                let dry_run = DryRun { stream: self, skipped: Cell::new(0) };
                (evaluator.evaluate_stream)(&Request::new(request.arguments.clone(), request.needs), &dry_run, now_ms);
                dry_run.skipped.get()
            }
            _ => 0,
        }
    }
}

/// Whether a request is an `XADD` without options, which is too common to be evaluated twice.
fn only_appends(arguments: &[Bytes]) -> bool {
    matches!(arguments, [name, _, id, ..] if id == "*" && name.eq_ignore_ascii_case(b"XADD"))
}

/// A stream that returns only the first member of each range. If the command asks for more, it counts the range.
struct DryRun<'a> {
    stream: &'a Indexed,
    skipped: Cell<usize>,
}

impl Ordered for DryRun<'_> {
    fn count(&self) -> usize {
        self.stream.len()
    }

    fn rank(&self, name: &[u8]) -> usize {
        self.stream.rank(name)
    }

    fn value(&self, name: &[u8]) -> Option<Bytes> {
        self.stream.value(name)
    }

    fn members_at(&self, ranks: Range<usize>) -> Box<dyn Iterator<Item = Member> + '_> {
        let count = ranks.len().min(self.stream.len());
        let rest = std::iter::from_fn(move || {
            self.skipped.set(self.skipped.get() + count);
            None
        });
        Box::new(self.stream.members(ranks).take(1).chain(rest))
    }
}
