//! The time complexities that `COMMAND DOCS` reports for collection commands. N is the number of members in the
//! collection, and M is the number that the command names or requests.

/// Members are looked up one by one, or taken from an end.
pub const EACH: &str = "O(log N) for each member that is named or asked for";

/// One position is looked up.
pub const RANK: &str = "O(log N)";

/// Adjacent members are read.
pub const RANGE: &str = "O(log N + M) for M members in the range";

/// Every member is read.
pub const ALL: &str = "O(N) in the number of members";

/// Every member of every key is read.
pub const ALL_KEYS: &str = "O(N) in the number of members of all keys";

/// The members of the smallest key are looked up in the others.
pub const INTERSECTION: &str = "O(M log N) for each key, where the smallest has M members";

/// The members of the first key are looked up in the others.
pub const DIFFERENCE: &str = "O(M log N) for each key, where the first has M members";
