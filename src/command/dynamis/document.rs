//! Siblings of a JSON document.
//!
//! `DYN.SET` writes a string without reading the key first, so it cannot know the key's type. The context that `DYN.GET`
//! returns for a document therefore has a prefix, which makes `DYN.SET` write a document. Clients use the same loop for
//! both types.

use super::options::WriteOptions;
use crate::command::arguments::Lifetime;
use crate::command::arguments::target::{Target, reply_or_error, written_one};
use crate::command::failure;
use crate::command::step::{Outcomes, Step, Then};
use crate::command::types::json::normalize;
use crate::domain::causality::{Context, token};
use crate::domain::collection::{Kind, Member};
use crate::domain::object::Object;
use crate::dynamo::message::operation::{Edit, Work};
use crate::resp::reply::Reply;
use bytes::Bytes;
use smallvec::smallvec;

/// Whether readers see a document in this key.
pub(super) fn is_shown(object: &Object, now_ms: u64) -> bool {
    object.shown(now_ms).is_some_and(|shown| shown.kind() == Some(Kind::Json))
}

/// The reply to `DYN.GET`.
pub(super) fn context_and_values(object: &Object, now_ms: u64) -> Reply {
    let values = object.siblings_of(Kind::Json, b"", now_ms).into_iter().map(|(_, text)| Reply::Bulk(text));
    Reply::Array(vec![prefixed(&object.context), Reply::Array(values.collect())])
}

/// Replaces the documents that the context covers.
pub(super) fn set(mut target: Target, text: &[u8], options: WriteOptions) -> Result<Step, Reply> {
    if !matches!(options.lifetime, Lifetime::Unstated | Lifetime::Keep) || options.id.is_some() {
        return Err(Reply::error(
            "ERR DYN.SET takes neither an expiry nor an ID for a JSON document; nothing was changed; omit them",
        ));
    }
    target.w = options.w.or(target.w);
    let (member, writer) = (Member { name: Bytes::new(), value: normalize(text)? }, target.clone());
    let settle = Work::Resolve { kind: Kind::Json, member, seen: options.context.unwrap_or_default() };
    Ok(target.probe(move |metadata, now_ms| {
        if metadata.shown(now_ms).is_some_and(|shown| shown.kind() != Some(Kind::Json)) {
            return Err(Reply::error(failure::WRONG_TYPE));
        }
        Ok(Step::Ask(smallvec![writer.operation(Edit::kind(settle))], Then::Plain(wrote)))
    }))
}

fn wrote(outcomes: Outcomes, _now_ms: u64) -> Reply {
    reply_or_error(written_one(outcomes).map(|context| prefixed(&context)))
}

fn prefixed(context: &Context) -> Reply {
    Reply::text(format!("{}{}", token::DOCUMENT_PREFIX, token::encode(context)))
}
