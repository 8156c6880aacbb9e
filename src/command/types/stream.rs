//! The stream commands, implemented as pure functions of one [`Stream`](layout::Stream).
//!
//! # Contract
//! - A command reads only the members that it uses, so its cost does not depend on the length of the stream.
//! - A command that returns an error changes nothing.
//! - Replies, errors and the order of error checks match Redis 8.8.

pub mod id;
pub mod event;
pub mod layout;
pub mod producers;
pub mod idempotency;
pub mod delete;
pub mod entries;
pub mod lag;
pub mod groups;
pub mod redelivery;
pub mod read;
pub mod pending;
pub mod info;
