//! The `JSON.*` commands.
//!
//! A document is a collection with one unnamed member, whose value is [normalized](normalize()) JSON text. A command
//! finds values by scanning that text and edits it by splicing, so it never builds a tree.
//!
//! # Contract
//! - Every edit replaces the whole member, although it is logged and sent as a patch. Concurrent edits therefore become
//!   siblings, and each of them is a document that a client has produced.
//! - A command that exceeds one of the [`limits`] fails and changes nothing. They also bound every recursion.
//! - Replies match RedisJSON 2.8, with the exceptions in `docs/json.md`.

pub mod limits;
pub mod estimate;
mod text;
mod parse;
mod splice;
mod path;
mod pattern;
mod select;
mod job;
pub mod read;
pub mod write;
pub mod arrays;
pub mod scalars;

pub use job::run;
pub use parse::normalize;
