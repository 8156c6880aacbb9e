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

use super::cluster::{CLUSTER_FILE, REGISTERS_FILE, saved_state};
use super::error::{Exit, StartError};
use crate::command::cluster::tls_ports;
use crate::command::dynamis::backup::{BACKUP_DUE, LAST_BACKUP, RESTORED_FROM};
use crate::command::sentinel::ports;
use crate::config::Config;
use crate::dynamo::gossip::identity::Dismissal;
use crate::dynamo::gossip::state::Member;
use crate::dynamo::message::control::Announced;
use crate::membership::registers::SharedRegisters;
use crate::peer::dial::NOWHERE;
use crate::storage::data_dir::DataDir;
use crate::storage::data_dir::checksummed_file::FileError;
use crate::storage::error::OpenError;
use std::sync::Arc;
use xxhash_rust::xxh3::xxh3_64_with_seed;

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
    rewrite_shared_state(config, &data_dir)?;
    data_dir.remove_checksummed(DUPLICATE_FILE)?;
    data_dir.remove_checksummed(REMOVED_FILE)?;
    data_dir.rename_cluster(&config.cluster_name)?;
    tracing::warn!(from = config.copied_from, to = config.cluster_name, "moved this directory to a separate cluster");
    Ok(data_dir)
}

/// Moves the member list and the registers to the cluster `cluster-name`, whose id all copies derive alike. It can be
/// repeated after a crash.
///
/// The copy forgets every address of the original, so no reply can lead a client there. Each other node has a
/// placeholder until its own copy starts, and announces itself through the seeds.
fn rewrite_shared_state(config: &Config, data_dir: &DataDir) -> Result<(), StartError> {
    let Some(mut state) = saved_state(data_dir)?.filter(|state| state.cluster_name != config.cluster_name) else {
        return Ok(());
    };
    let original_id = state.cluster_id;
    state.cluster_id = xxh3_64_with_seed(config.cluster_name.as_bytes(), original_id).max(1);
    state.cluster_name.clone_from(&config.cluster_name);
    for member in state.members.values_mut() {
        (member.host, member.cluster_port) = if member.id == data_dir.node_id() {
            warn_of_kept_address(config, member);
            (config.announced_host().to_owned(), config.announced_cluster_port())
        } else {
            // A member list with the bus port 0 is invalid.
            (format!("not-started-{:.8}{NOWHERE}", member.id.to_string()), 1)
        };
        (member.port, member.announced) = (0, Announced::default());
    }
    move_registers(data_dir, original_id, state.cluster_id)?;
    Ok(data_dir.write_checksummed(CLUSTER_FILE, &state.encode())?)
}

/// This is no error, because the same name may lead to the copy in an isolated network.
fn warn_of_kept_address(config: &Config, original: &Member) {
    for (setting, own, theirs) in [
        ("cluster-announce-ip", &config.cluster_announce_ip, &original.host),
        ("cluster-announce-hostname", &config.cluster_announce_hostname, &original.announced.hostname),
    ] {
        if !own.is_empty() && own == theirs {
            tracing::warn!(
                "{setting} is the same as the original's, so it may send this copy's clients there; check it"
            );
        }
    }
}

/// Keeps the users, functions and settings, but not the original's ports or its ties to a backup repository.
fn move_registers(data_dir: &DataDir, original_id: u64, new_id: u64) -> Result<(), StartError> {
    let Some(saved) = data_dir.read_checksummed(REGISTERS_FILE)? else { return Ok(()) };
    let (id, registers) = SharedRegisters::decode(&saved).map_err(|error| StartError::Setting(error.to_string()))?;
    if id == original_id {
        let mut registers = Arc::unwrap_or_clone(registers);
        for prefix in [tls_ports::PREFIX, ports::PREFIX, LAST_BACKUP, BACKUP_DUE, RESTORED_FROM] {
            registers.discard(prefix);
        }
        data_dir.write_checksummed(REGISTERS_FILE, &SharedRegisters::encode(new_id, &registers))?;
    }
    Ok(())
}
