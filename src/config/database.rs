//! `[[database]]` tables: the policies of individual databases.
//!
//! In the paper each service ran its own Dynamo instance, with its own N, R, W and conflict resolution (§2.3, §6). Here
//! each Redis database has its own. The policies are cluster state, which is replicated with the member map and changed by
//! `DYN.DATABASE`. The tables apply when a cluster is founded, and when they have been edited.

use std::collections::BTreeMap;

/// One `[[database]]` table. Omitted settings default to the top-level ones.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DatabaseSettings {
    /// Which database: 0 to 15.
    pub index: u8,
    /// The names and values of the table's settings. [`Config::set`](super::Config::set) accepts each of them.
    pub(super) settings: BTreeMap<String, String>,
}

impl DatabaseSettings {
    /// The keys of a table: the index, and settings with the same meaning as at the top level.
    pub const KEYS: &[&str] =
        &["index", "n", "r", "w", "dw", "sloppy", "conflict", "best-effort", "first-homes", "reads"];

    /// Whether the table contains this setting.
    pub fn names(&self, setting: &str) -> bool {
        self.settings.contains_key(setting)
    }
}
