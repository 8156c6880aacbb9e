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

/// How a batch that repeats one command runs on the fast path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FastPath {
    /// Returns a string.
    GetString,
    /// Returns all fields of a hash.
    GetHash,
    /// Overwrites a key with a string. Requests with options take the general path.
    SetString,
    /// Adds the amount that follows the key, or 1, to a counter.
    Increment {
        /// 1 to add the amount, or -1 to subtract it.
        sign: i64,
    },
    /// Runs the command's evaluator on a node that stores its only key.
    Edit,
    /// Runs an update that does not need the value of its only key, such as `SET NX` or `EXPIRE`, on a single node.
    Update,
    /// Runs a lone script on a single node.
    Script,
}
