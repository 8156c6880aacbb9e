//! Score ranges and lexicographical ranges, such as `(1.5 +inf`, `[a (b` and `- +`.

use crate::command::arguments::double::range_end;
use crate::command::types::scored::Scored;
use crate::domain::collection::{Ends, score_order};
use crate::resp::reply::Reply;

/// One end of a range of names.
#[derive(Clone, Copy, Debug, PartialEq)]
enum End<'a> {
    /// `-`: before all names.
    Before,
    /// `[name` includes the name, and `(name` excludes it.
    At { name: &'a [u8], included: bool },
    /// `+`: after all names.
    After,
}

/// A range of scores or names that selects members.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Bounds<'a>(Range<'a>);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Range<'a> {
    /// Each bound is paired with a flag that says whether it is inclusive.
    Scores {
        min: (f64, bool),
        max: (f64, bool),
    },
    Names {
        min: End<'a>,
        max: End<'a>,
    },
}

impl<'a> Bounds<'a> {
    /// Reads a range of scores.
    pub fn scores(min: &[u8], max: &[u8]) -> Result<Bounds<'a>, Reply> {
        let end = |argument: &[u8]| match argument {
            [b'(', number @ ..] => range_end(number).map(|number| (number, false)),
            number => range_end(number).map(|number| (number, true)),
        };
        let ends = end(min).zip(end(max)).ok_or_else(|| Reply::error("ERR min or max is not a float"))?;
        Ok(Bounds(Range::Scores { min: ends.0, max: ends.1 }))
    }

    /// Parses a lexicographic range, which assumes that all members have the same score.
    pub fn names(min: &'a [u8], max: &'a [u8]) -> Result<Bounds<'a>, Reply> {
        let end = |argument: &'a [u8]| match argument {
            b"-" => Some(End::Before),
            b"+" => Some(End::After),
            [b'[', name @ ..] => Some(End::At { name, included: true }),
            [b'(', name @ ..] => Some(End::At { name, included: false }),
            _ => None,
        };
        let ends = end(min).zip(end(max));
        let (min, max) = ends.ok_or_else(|| Reply::error("ERR min or max not valid string range item"))?;
        Ok(Bounds(Range::Names { min, max }))
    }

    /// The bounds in the form that a B+ tree lookup uses.
    pub fn ends(&self) -> Ends {
        match self.0 {
            Range::Scores { min: (min, with_min), max: (max, with_max) } => {
                Ends::Scores(score_order(min) + u64::from(!with_min), score_order(max) + u64::from(with_max))
            }
            Range::Names { .. } => Ends::Names,
        }
    }

    pub fn contains(&self, member: &Scored<'_>) -> bool {
        match self.0 {
            Range::Scores { min: (min, with_min), max: (max, with_max) } => {
                let (score, above, below) = (member.score, member.score > min, member.score < max);
                (above || (with_min && score == min)) && (below || (with_max && score == max))
            }
            Range::Names { min, max } => {
                let name = &member.name[..];
                let is_above = match min {
                    End::Before => true,
                    End::At { name: min, included } => name > min || (included && name == min),
                    End::After => false,
                };
                is_above
                    && match max {
                        End::Before => false,
                        End::At { name: max, included } => name < max || (included && name == max),
                        End::After => true,
                    }
            }
        }
    }
}
