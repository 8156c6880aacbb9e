//! A sorted set member with its score, and the sort order of such members.

use crate::domain::collection::{Member, score, score_bytes};
use bytes::Bytes;
use std::cmp::Ordering;

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Scored<'a> {
    /// The score, never NaN.
    pub score: f64,
    pub name: &'a Bytes,
}

impl<'a> Scored<'a> {
    /// Decodes a stored member.
    pub fn of(member: &'a Member) -> Scored<'a> {
        Scored { score: score(&member.value).unwrap_or_default(), name: &member.name }
    }

    /// Encodes the member for storage, normalizing a score of -0 to 0.
    pub fn kept(&self) -> Member {
        Member { name: self.name.clone(), value: score_bytes(self.score + 0.0) }
    }

    /// The order of a sorted set: by score, and then by name.
    pub fn order(&self, other: &Scored<'_>) -> Ordering {
        self.score.partial_cmp(&other.score).unwrap_or(Ordering::Equal).then_with(|| self.name.cmp(other.name))
    }
}
