//! Estimates the work of a command from the text of its paths.
//!
//! The estimate decides only whether the command is [heavy](crate::replica::Replica::is_heavy), and so runs without the locks
//! that other keys share. It never refuses a command.

use crate::domain::collection::AccessPattern;
use bytes::Bytes;

/// Even the simplest command scans the document, and copies it a few times.
const PASSES_MIN: u32 = 4;

/// A path is heavy from this length on, whatever it contains.
const EXAMINED_BYTES_MAX: usize = 1024;

/// The access pattern of a command whose only path follows the key.
pub fn one_path(arguments: &[Bytes]) -> AccessPattern {
    all_paths(&arguments[..arguments.len().min(3)])
}

/// The access pattern of a command in which any argument after the key may be a path.
pub fn all_paths(arguments: &[Bytes]) -> AccessPattern {
    let passes = arguments.iter().skip(2).map(|path| passes(path)).fold(PASSES_MIN, u32::saturating_add);
    AccessPattern::Document { passes }
}

fn passes(path: &[u8]) -> u32 {
    if path.len() > EXAMINED_BYTES_MAX {
        return u32::MAX;
    }
    let factor = |pair: &[u8]| match pair {
        b"=~" => u32::MAX,
        b".." => 64,
        [b'?', _] => 16,
        [_, b'*'] => 4,
        [b',', _] | b"&&" | b"||" => 2,
        _ => 1,
    };
    path.windows(2).map(factor).fold(1, u32::saturating_mul)
}
