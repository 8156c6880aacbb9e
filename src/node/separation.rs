//! Rewrites the shared state in a copied directory for `copied-from`.
//!
//! The copy forgets every address of the original, so no reply can lead a client there. Each other node has a
//! placeholder until its own copy starts, and announces itself through the seeds.

use super::cluster::{CLUSTER_FILE, REGISTERS_FILE, saved_state};
use super::error::StartError;
use crate::command::cluster::tls_ports;
use crate::command::dynamis::backup::{LAST_BACKUP, RESTORED_FROM};
use crate::command::sentinel::ports;
use crate::config::Config;
use crate::dynamo::gossip::state::Member;
use crate::dynamo::message::control::Announced;
use crate::membership::registers::SharedRegisters;
use crate::peer::dial::NOWHERE;
use crate::storage::data_dir::DataDir;
use std::sync::Arc;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Moves the member list and the registers to the cluster `cluster-name`, whose id all copies derive alike. It can be
/// repeated after a crash.
pub(super) fn rewrite_shared_state(config: &Config, data_dir: &DataDir) -> Result<(), StartError> {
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
        for prefix in [tls_ports::PREFIX, ports::PREFIX, LAST_BACKUP, RESTORED_FROM] {
            registers.discard(prefix);
        }
        data_dir.write_checksummed(REGISTERS_FILE, &SharedRegisters::encode(new_id, &registers))?;
    }
    Ok(())
}
