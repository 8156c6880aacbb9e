//! `[[database]]` tables: per-database policy overrides for a *new* cluster.
//!
//! In the paper each service ran its own Dynamo instance, with its own N, R, W and conflict resolution (§2.3, §6). Here
//! each Redis database has its own. Only the node that founds a cluster reads these tables. After that the policies are
//! cluster state, replicated with the member map and changed by `DYN.DATABASE`.

use super::value::{BestEffort, Conflict, Reads};

/// One `[[database]]` table. Omitted settings default to the top-level ones.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DatabaseSettings {
    /// Which database: 0 to 15.
    pub index: u8,
    /// Copies of each key.
    pub n: Option<u8>,
    /// Replicas a read waits for.
    pub r: Option<u8>,
    /// Replicas a write waits for.
    pub w: Option<u8>,
    /// How many of those must have fsynced.
    pub dw: Option<u8>,
    /// Whether fallbacks count.
    pub sloppy: Option<bool>,
    /// What merging does with concurrent values.
    pub conflict: Option<Conflict>,
    /// Whether a possibly wrong answer is preferred to an error.
    pub best_effort: Option<BestEffort>,
    /// Whether home nodes read alone.
    pub reads: Option<Reads>,
}

impl DatabaseSettings {
    /// The keys of a table: the index, and settings with the same meaning as at the top level.
    pub const KEYS: &[&str] = &["index", "n", "r", "w", "dw", "sloppy", "conflict", "best-effort", "reads"];

    /// Whether the table contains this setting.
    pub fn names(&self, setting: &str) -> bool {
        match setting {
            "n" => self.n.is_some(),
            "r" => self.r.is_some(),
            "w" => self.w.is_some(),
            "dw" => self.dw.is_some(),
            "sloppy" => self.sloppy.is_some(),
            "conflict" => self.conflict.is_some(),
            "best-effort" => self.best_effort.is_some(),
            "reads" => self.reads.is_some(),
            _ => false,
        }
    }
}
