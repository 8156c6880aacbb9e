//! Represents a key that Dynamis cannot store on the temporary node of a replay, so that the logged commands can rename,
//! overwrite and delete it.
//!
//! A placeholder is a hash with a field that no log can know. Commands for other types fail on it, and those for hashes
//! leave the field alone.

use crate::cli::local_node::random_secret;
use crate::command::rdb::file_reader::Unsupported;
use bytes::Bytes;
use std::sync::LazyLock;

/// The field that marks a placeholder. Its value is the reason.
pub static FIELD: LazyLock<Bytes> = LazyLock::new(|| random_secret().into());

pub fn value(reason: &Unsupported) -> &'static [u8] {
    match reason {
        Unsupported::Module => b"module",
        Unsupported::JsonEncoding => b"json",
        Unsupported::Array => b"array",
        Unsupported::Oversized => b"oversized",
    }
}

/// The reason that a value of the field stands for.
pub fn reason(stored: &[u8]) -> Option<Unsupported> {
    let all = [Unsupported::Module, Unsupported::JsonEncoding, Unsupported::Array, Unsupported::Oversized];
    all.into_iter().find(|reason| value(reason) == stored)
}
