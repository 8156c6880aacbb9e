//! Finds the files of a backup that are damaged or missing.

use super::manifest::{Needed, Segment};
use super::repository::{ReadError, Repository};
use crate::cli::progress::Progress;
use std::collections::BTreeMap;

/// The names of damaged files, each with an error message.
#[derive(Debug, Default)]
pub struct Damage(pub BTreeMap<String, String>);

impl Damage {
    /// Reads files and checks their hashes. An outage of the storage is an error, and never counts as damage.
    pub fn find<'a>(repository: &Repository, files: impl IntoIterator<Item = Needed<'a>>) -> Result<Damage, String> {
        let (files, mut damage) = (Vec::from_iter(files), Damage::default());
        let progress = Progress::new("checking files", files.iter().map(|file| file.bytes).sum());
        for file in files {
            match repository.get(&file) {
                Ok(_) => {}
                Err(ReadError::Damaged(error)) => _ = damage.0.insert(file.name, error),
                Err(ReadError::Unavailable(error)) => return Err(error),
            }
            progress.add(0, file.bytes, file.bytes);
        }
        Ok(damage)
    }

    pub fn includes(&self, file: &Needed<'_>) -> bool {
        self.0.contains_key(&file.name)
    }

    pub fn includes_data_of(&self, segment: &Segment) -> bool {
        segment.data_files().any(|file| self.includes(&file))
    }

    /// Describes the losses in a segment that a restore cannot list by name, because the index is damaged.
    pub fn unnamed_loss(&self, segment: &Segment) -> Option<String> {
        let Segment { keys, deleted, .. } = *segment;
        let stale = (self.includes_data_of(segment) && keys > 0)
            .then(|| format!("up to {keys} keys are missing or have older values"));
        let revived = (deleted > 0).then(|| format!("up to {deleted} deleted keys have come back"));
        let losses: Vec<String> = stale.into_iter().chain(revived).collect();
        (self.includes(&segment.index()) && !losses.is_empty()).then(|| losses.join(", and "))
    }
}
