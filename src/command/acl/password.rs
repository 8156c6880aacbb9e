//! `requirepass`, which each node has for itself until the default user is shared.
//!
//! # Contract
//! - A node with a `requirepass` announces that in a shared register, without the password. A node that starts without
//!   one then refuses to serve, because it would hand out the same data to anyone. An emptied configuration file
//!   therefore opens nothing.
//! - Only a command removes the announcement. It is gone once every node that had a password has run
//!   `CONFIG SET requirepass ""`, or once the default user is shared.
//! - An edited `requirepass` changes the password of a shared default user. A node that restarts with its old
//!   configuration, or that is new to the cluster, must not bring back an old password.

use super::rules;
use super::users::{self, PASSWORD_REGISTER, PREFIX};
use crate::command::Server;
use crate::config::Config;
use crate::dynamo::gossip::registers::Registers;
use crate::membership::NotDone;
use crate::runtime::env::spawn_blocking;
use crate::session::user::{DEFAULT_USER, Rules, hash};
use crate::storage::data_dir::checksummed_file;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::sleep;

/// The file in the data directory that holds the hash of the password that this node last read.
pub const LAST_READ_FILE: &str = "password-read";

/// The pause after a failure to save the announcement.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Whether clients will need a password, as far as a starting node can tell from its saved registers.
pub fn is_expected(config: &Config, configured: &[(String, Rules)], registers: &Registers) -> bool {
    let is_closed = |rules: &Rules| !rules.needs_no_password();
    configured.iter().any(|(name, rules)| name == DEFAULT_USER && is_closed(rules))
        || users::rules_of(registers, config, DEFAULT_USER).is_some_and(|rules| is_closed(&rules))
}

/// Refuses a node that lacks the password which it or another node has had. `last_read` is the content of
/// [`LAST_READ_FILE`], which counts only if the directory is older than the announcement.
pub fn check_present(
    config: &Config,
    configured: &[(String, Rules)],
    registers: &Registers,
    last_read: Option<&[u8]>,
) -> Result<(), String> {
    let has_own = !config.requirepass.is_empty() || configured.iter().any(|(name, _)| name == DEFAULT_USER);
    let had_own = !registers.is_known(PASSWORD_REGISTER) && last_read.is_some_and(|read| *read != hash(b""));
    if has_own || users::is_default_shared(registers) || !(had_own || users::is_password_announced(registers)) {
        return Ok(());
    }
    Err("requirepass is not set, but this node or another node of its cluster has had a password, so this node would \
         serve their data to anyone; it serves nothing; set requirepass; to remove the password on purpose, start with \
         it, and run CONFIG SET requirepass \"\" on every node"
        .to_owned())
}

fn is_in_force(server: &Server) -> bool {
    !server.config.load().requirepass.is_empty() && !users::is_default_shared(&server.coordinator.registers.get())
}

/// Announces this node's `requirepass` to the other nodes, if it is in force.
pub async fn announce(server: &Server) -> Result<(), String> {
    if is_in_force(server) { set_announced(server, true).await } else { Ok(()) }
}

/// Keeps the announcement up to date. `changed` is notified whenever the registers or the settings change. It never
/// returns.
pub async fn keep_announced(server: Arc<Server>, changed: Arc<Notify>) {
    let (mut was_in_force, mut was_exposing) = (false, false);
    loop {
        let is_in_force = is_in_force(&server);
        // If this node withdraws the announcement, any node that still has a password renews it.
        if (is_in_force || was_in_force)
            && let Err(why) = set_announced(&server, is_in_force).await
        {
            tracing::error!("{why}; will retry");
            sleep(RETRY_PAUSE).await;
            continue;
        }
        was_in_force = is_in_force;
        let is_exposing = !is_in_force && users::is_password_announced(&server.coordinator.registers.get());
        if is_exposing && !was_exposing {
            tracing::warn!(
                "another node has a password, but this one serves the same data without one; set requirepass"
            );
        }
        was_exposing = is_exposing;
        changed.notified().await;
    }
}

async fn set_announced(server: &Server, is_announced: bool) -> Result<(), String> {
    let shared = &server.coordinator.registers;
    if shared.get().get(PASSWORD_REGISTER).is_some() == is_announced {
        return Ok(());
    }
    let (now_ms, by) = (server.coordinator.now_ms(), server.coordinator.view().own().tag);
    let text = is_announced.then(|| "yes".to_owned());
    match shared.change(|registers| registers.set(PASSWORD_REGISTER, text, now_ms, by)).await {
        Err(NotDone::NothingChanged(why)) => Err(format!("could not record whether this node has a password: {why}")),
        // The nodes that have missed the change receive it later.
        Ok(()) | Err(NotDone::NotEverywhere(_)) => Ok(()),
    }
}

/// Gives the default user the configured password if it has changed since this node's last start.
pub(super) async fn apply_edit(server: &Server, is_new_to_cluster: bool) {
    let config = server.config.load_full();
    let (dir, password) = (config.dir.clone(), config.requirepass.as_bytes());
    let saved = spawn_blocking(move || checksummed_file::read(&dir, LAST_READ_FILE).ok().flatten()).await;
    let (last_read, current) = (saved.ok().flatten(), hash(password));
    if last_read.as_deref() != Some(&current[..]) {
        // Starting one node without a password must not open the whole cluster.
        if let Some(old) = last_read.filter(|_| !is_new_to_cluster && !password.is_empty())
            && let Err(NotDone::NothingChanged(why)) = replace_password(server, &config, &old).await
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
    let rules = users::rules_of(&server.coordinator.registers.get(), &config, DEFAULT_USER);
    if !password.is_empty() && rules.is_some_and(|rules| !rules.passwords.contains(&current)) {
        tracing::warn!(
            "requirepass has no effect, because it is not a password of the cluster's default user; correct the \
             setting, or change the cluster's password with CONFIG SET requirepass"
        );
    }
}

async fn replace_password(server: &Server, config: &Config, old_hash: &[u8]) -> Result<(), NotDone> {
    let new_hash = hash(config.requirepass.as_bytes());
    let edit = |registers: &Registers| {
        let Some(before) = users::rules_of(registers, config, DEFAULT_USER) else { return Vec::new() };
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
