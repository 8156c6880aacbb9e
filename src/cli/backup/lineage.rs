//! Decides which clusters a repository belongs to, so that the empty replacement of a lost cluster cannot displace the
//! real backups.
//!
//! A repository may hold backups whose cluster was never checked. Such a backup is a *stray* if it comes from a new
//! cluster and has less than half the keys of the backup before it, because that cluster was evidently not restored.

use super::manifest::Manifest;
use super::names::BACKUPS;
use super::repository::{ReadError, Repository};
use std::collections::BTreeSet;

/// What the complete backups say about the repository's clusters.
#[derive(Default)]
pub struct Lineage {
    clusters: BTreeSet<String>,
    /// The newest backup that is not a stray.
    newest: Option<Manifest>,
    /// The IDs of the strays after it.
    pub strays: Vec<String>,
}

impl Lineage {
    /// Reads all manifests. A backup whose manifest is damaged cannot be restored, so it is ignored.
    pub fn read(repository: &Repository) -> Result<Lineage, String> {
        let mut lineage = Lineage::default();
        for id in repository.ids(BACKUPS)? {
            match repository.backup(&id) {
                Ok(manifest) => lineage.add(manifest),
                Err(ReadError::Damaged(_)) => {}
                Err(ReadError::Unavailable(error)) => return Err(error),
            }
        }
        Ok(lineage)
    }

    fn add(&mut self, manifest: Manifest) {
        let is_known = manifest.is_cluster_checked || self.clusters.contains(&manifest.cluster_id);
        if !is_known && self.newest.as_ref().is_some_and(|newest| 2 * manifest.keys() < newest.keys()) {
            self.strays.push(manifest.id);
        } else {
            self.strays.clear();
            self.clusters.insert(manifest.cluster_id.clone());
            self.newest = Some(manifest);
        }
    }

    /// Fails unless the repository has backups of this cluster, or of the cluster that it was restored from. An empty
    /// repository accepts any cluster.
    pub fn admit(&self, cluster_id: &str, restored_from: &str) -> Result<(), String> {
        match &self.newest {
            Some(newest) if !self.clusters.contains(cluster_id) && !self.clusters.contains(restored_from) => {
                Err(format!(
                    "the repository belongs to another cluster: its backup {} has {} keys of the cluster {}, but --from \
                     names the cluster {cluster_id}\nNothing was written. Restore that backup first, or use another \
                     repository. To let this cluster take the repository over, add --new-cluster.",
                    newest.id,
                    newest.keys(),
                    newest.cluster_id
                ))
            }
            _ => Ok(()),
        }
    }

    /// Fails if the newest backup is a stray.
    pub fn check_newest(&self) -> Result<(), String> {
        let (Some(stray), Some(real)) = (self.strays.last(), &self.newest) else { return Ok(()) };
        Err(format!(
            "the newest backup, {stray}, is of another cluster than the backup {}, and has less than half its {} keys",
            real.id,
            real.keys()
        ))
    }
}
