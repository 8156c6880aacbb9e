//! Runs Lua 5.1 scripts and functions with the API, libraries and conversions of Redis 7.
//!
//! The engine performs no I/O and starts no threads: a script reaches the store only through a [`host::Host`]. Create
//! one [`interpreter::Interpreter`] per thread, on a thread with [`STACK_BYTES`] of stack. An inline interpreter needs only
//! an ordinary stack, because it stops a script that recurses deeply.

pub mod script;
pub mod library;
pub mod host;
pub mod interpreter;

mod number;
mod state;
mod native;
mod failure;
mod to_reply;
mod redis;
mod random;
mod bit;
mod structs;
mod msgpack;
mod json;
mod loader;
mod prelude;
mod sandbox;

/// The stack size that an interpreter's thread needs. The deepest recursion that the limits allow fits in it, even in
/// an unoptimized build.
pub const STACK_BYTES: usize = 32 << 20;

#[cfg(test)]
mod tests;
