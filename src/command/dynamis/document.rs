//! Siblings of a JSON document.
//!
//! `DYN.SET` writes a string without reading the key first, so it cannot know the key's type. The context that `DYN.GET`
//! returns for a document therefore has a prefix, which makes `DYN.SET` write a document. Clients use the same loop for
//! both types.

use crate::domain::causality::token;
use crate::domain::collection::Kind;
use crate::domain::object::Object;
use crate::resp::reply::Reply;

/// Whether readers see a document in this key.
pub(super) fn is_shown(object: &Object, now_ms: u64) -> bool {
    object.shown(now_ms).is_some_and(|shown| shown.kind() == Some(Kind::Json))
}

/// The reply to `DYN.GET`.
pub(super) fn context_and_values(object: &Object, now_ms: u64) -> Reply {
    let values = object.siblings_of(Kind::Json, b"", now_ms).into_iter().map(|(_, text)| Reply::Bulk(text));
    Reply::Array(vec![prefixed(&token::encode(&object.client_context())), Reply::Array(values.collect())])
}

/// Marks a token as that of a document.
pub(super) fn prefixed(token: &str) -> Reply {
    Reply::text(format!("{}{token}", token::DOCUMENT_PREFIX))
}
