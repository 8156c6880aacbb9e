//! A JSON document in RDB: one string of JSON text or of [CBOR](cbor).

use super::cbor::{self, OVERSIZED, UNKNOWN_ENCODING};
use super::format::{Format, Items, Problem, begin_string};
use crate::command::types::json::limits::DOCUMENT_BYTES_MAX;
use crate::command::types::json::normalize;
use crate::domain::collection::{Kind, Member};
use crate::runtime::offload;
use bytes::Bytes;

/// The encoding that every RedisJSON since 2.0 can read.
const TEXT: u64 = 3;

/// The encoding of Redis 8.8.
const BINARY: u64 = 4;

pub const FORMAT: Format = Format { kind: Kind::Json, module: "RedisJSON", encoding: TEXT, read, write };

fn read(encoding: u64, items: &mut Items<'_, '_>) -> Result<Vec<Member>, Problem> {
    match encoding {
        TEXT => members(&items.string()?),
        BINARY => {
            let binary = items.string()?;
            let text_bytes = cbor::text_bytes_max(&binary);
            items.count_bytes(text_bytes)?;
            members(&offload::run_if(offload::is_large(0, text_bytes), || cbor::to_text(&binary))?)
        }
        _ => Err(UNKNOWN_ENCODING),
    }
}

pub fn members(text: &[u8]) -> Result<Vec<Member>, Problem> {
    match normalize(text) {
        Ok(value) => Ok(vec![Member { name: Bytes::new(), value }]),
        // Skipping a value checks its syntax at any depth.
        Err(_) if text.len() > DOCUMENT_BYTES_MAX || serde_json::from_slice::<serde::de::IgnoredAny>(text).is_ok() => {
            Err(OVERSIZED)
        }
        Err(_) => Err(Problem::Damaged),
    }
}

fn write(out: &mut Vec<u8>, members: &[Member]) {
    let text = members.first().map_or(&[][..], |member| &member.value[..]);
    begin_string(out, text.len());
    out.extend_from_slice(text);
}
