//! Records in the data directory why a node had to stop serving, and acts on that record at the next start.
//!
//! | [`Dismissal`] | Marker | The next start |
//! |---|---|---|
//! | `Outdated` | `outdated` | rebuilds the store from the other nodes |
//! | `Duplicate` | `duplicate` | fails, unless `copied-from` moves the directory to a separate cluster |
//! | `Forgotten` | `forgotten`, with the node's id | sets the files aside and joins as a new node, if self-healing is on |
//! | `Removed` | `removed` | ends at once |
//! | `Lone` | none | [joins its seeds' cluster, or fails](super::lone_node) |
//!
//! This module deletes no data.

use super::error::{Exit, StartError};
use super::separation;
use crate::config::Config;
use crate::dynamo::gossip::identity::Dismissal;
use crate::storage::data_dir::DataDir;
use crate::storage::data_dir::checksummed_file::FileError;
use crate::storage::error::OpenError;

/// `--dev-cluster` and the containers of the Helm chart also look for this marker.
pub(super) const REMOVED_FILE: &str = "removed";
const FORGOTTEN_FILE: &str = "forgotten";
const DUPLICATE_FILE: &str = "duplicate";

/// The files that describe the installation, and so stay when a new node takes over the directory.
pub(super) const KEPT_FILES: [&str; 2] = [FORGOTTEN_FILE, "redis-origin"];

/// A node that keeps failing stays out after this many returns, because each makes the cluster copy its share twice.
const RETURNS_MAX: usize = 3;

/// Records a dismissal, and returns what the process has to do.
pub(super) fn record(dismissal: Dismissal, config: &Config, data_dir: &DataDir) -> Exit {
    let restart = |recorded: Result<(), FileError>| match recorded {
        Ok(()) => Exit::Restart,
        Err(error) => Exit::Fail(format!("could not prepare this node's return to its cluster: {error}")),
    };
    match dismissal {
        Dismissal::Outdated(start_number) => {
            tracing::warn!("the data directory is an old copy; restarting to rebuild it from the other nodes");
            restart(data_dir.note_outdated(start_number))
        }
        Dismissal::Lone => {
            tracing::warn!(
                "this node runs alone, but a seed has another cluster; restarting to check whether it can join"
            );
            Exit::Restart
        }
        Dismissal::Duplicate => {
            mark(data_dir, DUPLICATE_FILE);
            refuse_duplicate(config)
        }
        Dismissal::Forgotten if config.auto_forget_after_ms > 0 => {
            tracing::warn!("the cluster has forgotten this node; restarting to join as a new node");
            restart(data_dir.write_checksummed(FORGOTTEN_FILE, &data_dir.node_id().0))
        }
        Dismissal::Forgotten | Dismissal::Removed => {
            mark(data_dir, REMOVED_FILE);
            stay_out()
        }
    }
}

fn mark(data_dir: &DataDir, marker: &str) {
    if let Err(error) = data_dir.write_checksummed(marker, &[]) {
        tracing::warn!(%error, "could not record why this node stops; the other nodes will refuse it again");
    }
}

fn stay_out() -> Exit {
    tracing::warn!(
        "this node was permanently removed from the cluster; stopping; keep its directory until you have checked that \
         the remaining nodes hold all the data; to join as a new node, start with an empty directory"
    );
    Exit::Stop
}

fn refuse_duplicate(config: &Config) -> Exit {
    Exit::Fail(format!(
        "another process was found running as this node, so one of their directories is a copy; this one serves \
         nothing, and keeps its data; {}; if the other process is gone for good, delete {} instead",
        separation_advice(config),
        config.dir.join(DUPLICATE_FILE).display()
    ))
}

/// Says how copied directories become a cluster of their own.
pub(super) fn separation_advice(config: &Config) -> String {
    format!(
        "to run the copies as a separate cluster, start each with --copied-from {} and a new --cluster-name",
        config.cluster_name
    )
}

/// Acts on `copied-from` and on the markers, before the store is opened. Returns whether this node succeeds a forgotten
/// one in its directory.
pub(super) fn prepare_directory(config: &Config) -> Result<bool, StartError> {
    if config.copied_from == config.cluster_name {
        let why = "copied-from names the original cluster, so cluster-name must be a different name; nothing changed";
        return Err(StartError::Setting(why.to_owned()));
    }
    if !DataDir::is_used(&config.dir) {
        return Ok(false);
    }
    let mut data_dir = match DataDir::open(&config.dir, &config.cluster_name, None) {
        Err(OpenError::OtherCluster { found, .. }) if found == config.copied_from => separate(config)?,
        opened => opened?,
    };
    if data_dir.read_checksummed(DUPLICATE_FILE)?.is_some() {
        return Err(refuse_duplicate(config).into());
    }
    if data_dir.read_checksummed(REMOVED_FILE)?.is_some() {
        return Err(stay_out().into());
    }
    let Some(forgotten) = data_dir.read_checksummed(FORGOTTEN_FILE)? else { return Ok(false) };
    if forgotten == data_dir.node_id().0 {
        if let Some(why) = obstacle_to_return(config, &data_dir)? {
            tracing::warn!("this forgotten node does not return by itself, because {why}");
            return Err(record(Dismissal::Removed, config, &data_dir).into());
        }
        let needed = data_dir.engine_bytes() + config.free_space_min_bytes;
        let free = data_dir.free_bytes().unwrap_or(u64::MAX);
        if free < needed {
            // Space may return, so the node is not marked as removed, and its supervisor starts it again.
            let why = format!(
                "the cluster has forgotten this node, and a new store beside the old one needs {needed} free bytes, \
                 but the disk has {free}; nothing changed; free some space, and start the node again"
            );
            return Err(Exit::Fail(why).into());
        }
        let aside = data_dir.replace_node(&KEPT_FILES)?;
        tracing::warn!(?aside, "set the forgotten node's files aside; delete them once the cluster has all the data");
    }
    Ok(true)
}

fn obstacle_to_return(config: &Config, data_dir: &DataDir) -> Result<Option<&'static str>, FileError> {
    Ok(if config.auto_forget_after_ms == 0 {
        Some("its flags and configuration file do not set auto-forget-after-ms")
    } else if config.seeds.is_empty() {
        Some("it has no seeds")
    } else if data_dir.former_nodes()? >= RETURNS_MAX {
        Some("it has returned too often, as its former-member directories show")
    } else {
        None
    })
}

/// Moves a copied directory to the cluster `cluster-name`. The identity changes last, so an interrupted attempt is
/// repeated.
fn separate(config: &Config) -> Result<DataDir, StartError> {
    let mut data_dir = DataDir::open(&config.dir, &config.copied_from, None)?;
    separation::rewrite_shared_state(config, &data_dir)?;
    data_dir.remove_checksummed(DUPLICATE_FILE)?;
    data_dir.remove_checksummed(REMOVED_FILE)?;
    data_dir.rename_cluster(&config.cluster_name)?;
    tracing::warn!(from = config.copied_from, to = config.cluster_name, "moved this directory to a separate cluster");
    Ok(data_dir)
}
