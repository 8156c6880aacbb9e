//! Replies with many elements. Each element is encoded as it is read, without building the whole reply first.

use crate::domain::object::indexed::listing::Listing;

/// The type of the reply, and the parts of each member that it contains.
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

/// A reply that reads the members of a collection while it is encoded.
#[derive(Clone, Debug)]
pub struct Listed {
    /// The members.
    pub listing: Listing,
    /// How the members appear in the reply.
    pub shape: Shape,
}

impl PartialEq for Listed {
    fn eq(&self, other: &Listed) -> bool {
        let all = |listed: &Listed| listed.listing.members(0, usize::MAX);
        self.shape == other.shape && all(self) == all(other)
    }
}
