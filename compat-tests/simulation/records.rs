//! The terms that the clients' records and the checkers share: the outcome of a request, and the name of a key.

use dynamis::domain::key::StorageKey;

/// How a request ended.
#[derive(Clone, Debug, PartialEq)]
pub enum Outcome {
    /// The request succeeded, and may have returned a context.
    Acknowledged(Option<String>),
    /// The node says that nothing was changed.
    Refused(String),
    /// The request may have taken effect, or may still do so.
    Unsure(String),
}

/// The name that clients use for a key.
pub fn shown(key: &StorageKey) -> String {
    String::from_utf8_lossy(key.user_key()).into_owned()
}
