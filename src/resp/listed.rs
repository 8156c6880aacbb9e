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
    pub listing: Listing,
    /// How the members appear in the reply.
    pub shape: Shape,
}

/// The number of members that are read at once to find the size of a reply.
const MEASURED_AT_ONCE: usize = 16;

impl Listed {
    /// The size of the members' names and values. They are read only until that exceeds `enough`.
    pub fn bytes(&self, enough: usize) -> usize {
        let (mut bytes, mut from) = (0, 0);
        while from < self.listing.len() && bytes <= enough {
            let members = self.listing.members(from, MEASURED_AT_ONCE).unwrap_or_default();
            bytes += members.iter().map(|member| member.name.len() + member.value.len()).sum::<usize>();
            from += MEASURED_AT_ONCE;
        }
        bytes
    }
}

impl PartialEq for Listed {
    fn eq(&self, other: &Listed) -> bool {
        let all = |listed: &Listed| listed.listing.members(0, usize::MAX);
        self.shape == other.shape && all(self) == all(other)
    }
}
