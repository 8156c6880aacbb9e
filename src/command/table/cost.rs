//! The time complexities that `COMMAND DOCS` reports for collection commands. N is the number of members in the
//! collection, and M is the number that the command names or requests.

/// Members are found one by one, or at an end.
pub const EACH: &str = "O(log N) for each member that is named or asked for";

/// One place in the order.
pub const RANK: &str = "O(log N)";

/// Members that lie side by side.
pub const RANGE: &str = "O(log N + M) for M members in the range";

/// Every member is looked at.
pub const ALL: &str = "O(N) in the number of members";

/// Every member of every key is.
pub const ALL_KEYS: &str = "O(N) in the number of members of all keys";

/// Only members of one key matter in the others.
pub const INTERSECTION: &str = "O(M log N) for each key, where the smallest has M members";

/// The same, of the first key.
pub const DIFFERENCE: &str = "O(M log N) for each key, where the first has M members";
