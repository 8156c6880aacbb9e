//! Replies with many elements. Each element is encoded as it is read, without building the whole reply first.

use crate::domain::object::indexed::listing::Listing;

/// What is told of each member, and in which shape.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shape {
    /// A map of names and values.
    Map,
    /// An array of names.
    Names,
    /// A set of names.
    Set,
    /// An array of values.
    Values,
    /// Names with scores.
    Scores,
}

/// See the module.
#[derive(Clone, Debug)]
pub struct Listed {
    /// The members.
    pub listing: Listing,
    /// What is told of them.
    pub shape: Shape,
}

impl PartialEq for Listed {
    fn eq(&self, other: &Listed) -> bool {
        let all = |listed: &Listed| listed.listing.members(0, usize::MAX);
        self.shape == other.shape && all(self) == all(other)
    }
}
