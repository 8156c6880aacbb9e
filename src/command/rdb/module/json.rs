//! A JSON document in RDB: one string of JSON text.

use super::format::{Format, Items, Problem, begin_string};
use crate::command::types::json::limits::DOCUMENT_BYTES_MAX;
use crate::command::types::json::normalize;
use crate::domain::collection::{Kind, Member};
use bytes::Bytes;

/// The encoding that every RedisJSON since 2.0 can read.
const TEXT: u64 = 3;

/// Names the documents that cannot be read.
pub const OTHER_ENCODING: &str = "JSON document that is not stored as text (such as RedisJSON's encoding 4)";

/// The format of JSON documents.
pub const FORMAT: Format = Format { kind: Kind::Json, encoding: TEXT, read, write, large: None };

fn read(encoding: u64, items: &mut Items<'_, '_>) -> Result<Vec<Member>, Problem> {
    match encoding {
        TEXT => members(&items.string()?),
        _ => Err(Problem::Unsupported(OTHER_ENCODING)),
    }
}

/// The members of the document with this text.
pub fn members(text: &[u8]) -> Result<Vec<Member>, Problem> {
    match normalize(text) {
        Ok(value) => Ok(vec![Member { name: Bytes::new(), value }]),
        // Skipping a value checks its syntax at any depth.
        Err(_) if text.len() > DOCUMENT_BYTES_MAX || serde_json::from_slice::<serde::de::IgnoredAny>(text).is_ok() => {
            Err(Problem::Oversized("JSON document beyond the limits on size and depth"))
        }
        Err(_) => Err(Problem::Damaged),
    }
}

fn write(out: &mut Vec<u8>, members: &[Member]) {
    let text = members.first().map_or(&[][..], |member| &member.value[..]);
    begin_string(out, text.len());
    out.extend_from_slice(text);
}
