//! Applies an edited `requirepass` at startup, once `ACL SETUSER` has made the default user cluster-wide.
//!
//! As with the [configured users](super::configured), only an edit counts. A node that restarts with its old
//! configuration, or that is new to the cluster, must not bring back an old password.

use super::rules;
use super::users::{PREFIX, rules_of};
use crate::command::Server;
use crate::config::Config;
use crate::dynamo::gossip::registers::Registers;
use crate::membership::NotDone;
use crate::runtime::env::spawn_blocking;
use crate::session::user::{DEFAULT_USER, hash};
use crate::storage::data_dir::checksummed_file;

/// The file in the data directory that holds the hash of the password that this node last read.
const LAST_READ_FILE: &str = "password-read";

/// Gives the default user the configured password if it has changed since this node's last start.
pub(super) async fn apply(server: &Server, is_new_to_cluster: bool) {
    let config = server.config.load_full();
    let (dir, password) = (config.dir.clone(), config.requirepass.as_bytes());
    let saved = spawn_blocking(move || checksummed_file::read(&dir, LAST_READ_FILE).ok().flatten()).await;
    let (last_read, current) = (saved.ok().flatten(), hash(password));
    if last_read.as_deref() != Some(&current[..]) {
        // Starting one node without a password must not open the whole cluster.
        if let Some(old) = last_read.filter(|_| !is_new_to_cluster && !password.is_empty())
            && let Err(NotDone::NothingChanged(why)) = replace(server, &config, &old).await
        {
            return tracing::error!(
                "could not apply the new requirepass, so the old password remains valid: {why}; correct the cause and \
                 restart this node"
            );
        }
        let dir = config.dir.clone();
        if let Ok(Err(error)) = spawn_blocking(move || checksummed_file::write(&dir, LAST_READ_FILE, &current)).await {
            tracing::warn!(%error, "could not record which password was read; the next start may misjudge whether it has changed; check this node's disk");
        }
    }
    let rules = rules_of(&server.coordinator.registers.get(), &config, DEFAULT_USER);
    if !password.is_empty() && rules.is_some_and(|rules| !rules.passwords.contains(&current)) {
        tracing::warn!(
            "requirepass has no effect, because it is not a password of the cluster's default user; correct the \
             setting, or change the cluster's password with CONFIG SET requirepass"
        );
    }
}

async fn replace(server: &Server, config: &Config, old_hash: &[u8]) -> Result<(), NotDone> {
    let new_hash = hash(config.requirepass.as_bytes());
    let edit = |registers: &Registers| {
        let Some(before) = rules_of(registers, config, DEFAULT_USER) else { return Vec::new() };
        let mut after = before.clone();
        if before.passwords.contains(&new_hash) {
            after.passwords.retain(|known| known[..] != *old_hash);
        } else {
            (after.any_password, after.passwords) = (false, vec![new_hash]);
        }
        if after == before {
            return Vec::new();
        }
        tracing::info!("requirepass has changed; replacing the default user's password on all nodes");
        vec![(DEFAULT_USER.to_owned(), Some(rules::describe(&after)))]
    };
    server.coordinator.registers.edit(PREFIX, server.coordinator.now_ms(), edit).await
}
