//! The part of the process's limit on open files that a node reserves for its tables, logs and connections to other
//! nodes.

use crate::runtime::env::open_files::limit;

/// What a node needs beside its clients, as long as there is room for it: tables kept open, and a third as much for the rest.
const OWN_FILES: u64 = 1_200;

/// How many files are kept for the node itself where so many may be open. Where that is few, clients get half.
pub fn own(limit: u64) -> u64 {
    OWN_FILES.min(limit / 2)
}

/// How many tables of objects are kept open.
pub fn tables() -> usize {
    (own(limit()) / 4 * 3) as usize
}

/// How many of hints and metadata are.
pub fn small_tables() -> usize {
    (own(limit()) / 16) as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_keeps_what_it_needs_and_leaves_half_to_clients() {
        assert_eq!([own(u64::MAX), own(2400), own(1024), own(0)], [1200, 1200, 512, 0]);
        assert!(tables() <= 900 && small_tables() <= 75);
    }
}
