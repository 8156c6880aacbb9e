//! `--db` and `--match`: which keys are copied, and into which databases.

use super::progress::notice;
use crate::domain::key::DATABASES;
use crate::util::glob;
use std::collections::BTreeMap;

#[derive(Clone, Debug, Default)]
pub struct Selection {
    /// The target of each selected database. If it is empty, all are selected and keep their index.
    databases: BTreeMap<u64, u8>,
    pattern: Option<Vec<u8>>,
}

/// Parses the value of `--db`.
pub fn mapping(text: &str) -> Result<(u64, u8), String> {
    let (from, to) = text.split_once(':').unwrap_or((text, text));
    let mapping = from.parse().ok().zip(to.parse().ok().filter(|to| *to < DATABASES));
    mapping.ok_or_else(|| format!("write FROM or FROM:TO, where the target is a database from 0 to {}", DATABASES - 1))
}

impl Selection {
    /// Fails if two mappings have the same source or the same target.
    pub fn new(mappings: Vec<(u64, u8)>, pattern: Option<Vec<u8>>) -> Result<Selection, String> {
        for (at, (from, to)) in mappings.iter().enumerate() {
            if mappings[..at].iter().any(|other| other.0 == *from || other.1 == *to) {
                return Err(
                    "--db names the same source or the same target twice; run the command once for each".to_owned()
                );
            }
        }
        Ok(Selection { databases: mappings.into_iter().collect(), pattern })
    }

    /// Whether all keys are selected.
    pub fn is_everything(&self) -> bool {
        self.databases.is_empty() && self.pattern.is_none()
    }

    /// The target database for a source database, or `None` if it is not selected. Without a mapping, the index is
    /// returned unchanged, and may be one that Dynamis does not have.
    pub fn target(&self, database: u64) -> Option<u64> {
        if self.databases.is_empty() { Some(database) } else { self.databases.get(&database).map(|to| u64::from(*to)) }
    }

    /// The source's databases that `--db` names.
    pub fn named_databases(&self) -> impl Iterator<Item = u64> {
        self.databases.keys().copied()
    }

    /// Whether keys are copied into this database.
    pub fn has_target(&self, database: u64) -> bool {
        self.databases.is_empty() || self.databases.values().any(|to| u64::from(*to) == database)
    }

    /// Whether a selected database has the index of a target, so that both sides must not be the same server.
    pub fn reads_a_target(&self) -> bool {
        self.databases.is_empty() || self.named_databases().any(|database| self.has_target(database))
    }

    /// Warns if the options have selected no key of `source`, which usually means that they have a typo.
    pub fn warn_if_none(&self, selected: u64, source: &str) {
        if selected > 0 || self.is_everything() {
            return;
        }
        let pattern = self.pattern.iter().map(|pattern| format!(" --match '{}'", pattern.escape_ascii()));
        let options: String =
            self.named_databases().map(|database| format!(" --db {database}")).chain(pattern).collect();
        notice(&format!("warning: no key in {source} matches{options}; check the spelling and the quoting"));
    }

    pub fn matches(&self, key: &[u8]) -> bool {
        self.pattern.as_ref().is_none_or(|pattern| pattern == b"*" || glob::matches(pattern, key, false))
    }
}
