//! RESP, the Redis protocol: parses requests, and encodes and decodes replies.
//!
//! # Contract
//! - [`request::RequestParser`] yields complete [`request::Request`]s in arrival order, however the stream was
//!   split into packets.
//! - [`reply::Reply::encode`] writes one complete reply that the `redis-protocol` crate can decode.
//!
//! # Invariants
//! - Parsing time is linear in the bytes received. Memory grows with the bytes received, not with the lengths that a
//!   client declares.
//! - A request is an array of bulk strings or one inline line, so client input is never nested.
//!
//! This module opens no files or sockets and knows no commands. The caller decides what to do with a connection that
//! violates the protocol.

pub mod listed;
pub mod reply;
pub mod request;
pub mod encode;
pub mod decode;
