//! Selects the *lookups* of a command: the keys that it reads for the client, rather than only to modify them. Lookups
//! count as keyspace hits or misses, and cause `keymiss` events.

use bytes::Bytes;
use std::ops::Range;

/// Returns the positions of a request's lookups among the keys that it reads.
pub type FindLookups = fn(&[Bytes]) -> Range<usize>;

/// No key. This is the default for commands that are not read-only.
pub fn none(_arguments: &[Bytes]) -> Range<usize> {
    0..0
}

pub fn first(_arguments: &[Bytes]) -> Range<usize> {
    0..1
}

/// The keys that follow the destination.
pub fn all_but_first(_arguments: &[Bytes]) -> Range<usize> {
    1..usize::MAX
}

/// Every key. This is the default for read-only commands.
pub fn all(_arguments: &[Bytes]) -> Range<usize> {
    0..usize::MAX
}
