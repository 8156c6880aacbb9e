//! The properties of a row that select how a command is run.

/// How a command combines several keys. This determines how much of each key it reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MultiKey {
    /// Reads every source whole.
    Whole,
    /// Takes the members that any source has.
    Union,
    /// Takes the members that all sources have.
    Intersection,
    /// Takes the members that only the first source has.
    Difference,
    /// Takes a range of its only source.
    Range,
    /// Pops from the first key that is not empty.
    PopsFirst,
    /// Moves an element from one end of a list to one end of another.
    MovesElement,
    /// Moves the member that its last argument names.
    MovesMember,
    /// Reads or writes all its keys in one round, which can be made atomic without a transaction.
    OneRound,
}

impl MultiKey {
    /// Whether the command's access pattern applies to each of its keys, so that it reads only excerpts.
    pub fn reads_excerpts(self) -> bool {
        matches!(self, MultiKey::PopsFirst | MultiKey::MovesElement | MultiKey::MovesMember)
    }
}
