//! The part of the process's limit on open files that a node reserves for its tables, logs and connections to other
//! nodes.

use crate::runtime::env::open_files::limit;

/// The descriptors that a node reserves if the limit allows: three quarters for tables and the rest for other uses.
const OWN_FILES: u64 = 1_200;

/// Returns the number of descriptors reserved for the node. Clients always get at least half of `limit`.
pub fn own(limit: u64) -> u64 {
    OWN_FILES.min(limit / 2)
}

/// How many tables of objects are kept open.
pub fn tables() -> usize {
    (own(limit()) / 4 * 3) as usize
}

/// How many tables of hints and metadata are kept open.
pub fn small_tables() -> usize {
    (own(limit()) / 16) as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_reserves_at_most_half_of_the_file_limit() {
        assert_eq!([own(u64::MAX), own(2400), own(1024), own(0)], [1200, 1200, 512, 0]);
        assert!(tables() <= 900 && small_tables() <= 75);
    }
}
