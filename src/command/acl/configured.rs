//! The users defined by the `user` or `aclfile` setting, and how a node applies them to the cluster at startup.
//!
//! Users belong to the cluster, but each node has its own configuration, which may be out of date. At startup, a node
//! therefore applies only what the operator has edited: it records the users that it last read, and compares the
//! configuration with that record. A user that was not edited keeps any rules set by `ACL SETUSER` since then.
//!
//! A failed template can leave a truncated file, which looks like an edit. The node refuses to start if such a file
//! would remove the default user's password from the cluster.

use super::rules::{self, ParseOptions, Unknown};
use super::users::{self, PREFIX, Provisional};
use super::{file, password};
use crate::command::Server;
use crate::config::Config;
use crate::domain::causality::NodeTag;
use crate::dynamo::gossip::registers::Registers;
use crate::membership::NotDone;
use crate::runtime::env::spawn_blocking;
use crate::session::user::{DEFAULT_USER, Rules};
use crate::storage::data_dir::checksummed_file;
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;
use tokio::time::timeout;

/// The file in the data directory that holds the users that this node last read, in the syntax of an ACL file.
const LAST_READ_FILE: &str = "acl-read";

/// How long a node tries to learn the cluster's current users before it refuses to start.
const CATCH_UP: Duration = Duration::from_secs(5);

/// Reads the users of the configuration. An error says why the node cannot start.
pub fn read(config: &Config) -> Result<Vec<(String, Rules)>, String> {
    let manner = users::manner(config);
    if !config.aclfile.is_empty() {
        return file::read(Path::new(&config.aclfile), manner)
            .map_err(|why| format!("invalid users in aclfile: {why}"));
    }
    let lines = config.users.0.iter().map(|line| format!("user {line}\n")).collect::<String>();
    file::parse(&lines, "user", manner).map_err(|why| format!("invalid users in the configuration: {why}"))
}

/// Checks a user's name and rules.
pub fn check(line: &str) -> Result<(), String> {
    let rules: Vec<&str> = line.split_ascii_whitespace().skip(1).collect();
    rules::read_configured(&rules, users::manner(&Config::default())).map(drop).map_err(|why| why.to_string())
}

/// Puts the configured users in force on this node, as [`apply`] will later do on all nodes. Call it before any port
/// opens.
pub async fn anticipate(server: &Server, users: &[(String, Rules)], is_new_to_cluster: bool) {
    let last_read =
        if is_new_to_cluster || users.is_empty() { None } else { last_read(&server.config.load_full()).await };
    let before = last_read.as_deref().unwrap_or(users);
    let (added, edited): (Vec<_>, Vec<_>) = users.iter().cloned().partition(|user| before.contains(user));
    // The default user keeps its password until `apply` has checked that its line was removed on purpose.
    let is_removed = |name: &&String| *name != DEFAULT_USER && users.iter().all(|(kept, _)| kept != *name);
    let removed = before.iter().map(|(name, _)| name).filter(is_removed).map(|name| (name.clone(), None));
    let edited = edited.into_iter().map(|(name, rules)| (name, Some(rules))).chain(removed).collect();
    server.users.set_provisional(Some(Provisional { added, edited }));
    refresh(server);
}

/// Replaces the provisional users with those of the cluster.
pub fn settle(server: &Server) {
    // The users stay provisional for this last change, so that it ends the logins which the cluster would refuse.
    server.users.set_provisional(Some(Provisional::default()));
    refresh(server);
    server.users.set_provisional(None);
}

fn refresh(server: &Server) {
    server.users.follow(&server.coordinator.registers.get(), &server.config.load(), &server.clients);
}

/// Applies the changes made to the configured users since this node last read them, and adds the users that the cluster
/// has never had. A node that is new to the cluster only adds users. An error says why the node cannot start.
pub async fn apply(server: &Server, users: &[(String, Rules)], is_new_to_cluster: bool) -> Result<(), String> {
    password::check_present(&server.config.load(), users, &server.coordinator.registers.get(), None)?;
    apply_users(server, users, is_new_to_cluster).await?;
    // As in Redis, a configured default user overrides `requirepass`.
    if users.iter().all(|(name, _)| name != DEFAULT_USER) {
        password::apply_edit(server, is_new_to_cluster).await;
    }
    if let Err(why) = password::announce(server).await {
        tracing::error!("{why}; will retry");
    }
    Ok(())
}

async fn apply_users(server: &Server, users: &[(String, Rules)], is_new_to_cluster: bool) -> Result<(), String> {
    let config = server.config.load_full();
    // Starting one node without the setting must not delete the users of the whole cluster.
    if users.is_empty() {
        return Ok(());
    }
    let last_read = if is_new_to_cluster { None } else { last_read(&config).await };
    let before = last_read.as_deref().unwrap_or(users);
    let shared = &server.coordinator.registers;
    if check_removals(&shared.get(), &config, before, users).is_err() {
        // The operator may have removed the password on purpose while this node was down.
        let _ = timeout(CATCH_UP, shared.caught_up()).await;
        check_removals(&shared.get(), &config, before, users)?;
    }
    let (now_ms, by) = (server.coordinator.now_ms(), server.coordinator.view().own().tag);
    let change = |registers: &mut Registers| {
        let edited = update(registers, &config, before, users, now_ms, by);
        if !edited.is_empty() {
            tracing::info!(users = ?edited, "applying the users that were edited in the configuration since it was last read");
        }
    };
    match shared.change(change).await {
        Ok(()) => {}
        Err(NotDone::NotEverywhere(why)) => {
            tracing::info!("the configured users have not reached every node yet: {why}")
        }
        Err(NotDone::NothingChanged(why)) if closes_default(&shared.get(), &config, users) => {
            return Err(format!(
                "could not apply the configured users, so clients would need no password: {why}; correct the cause and \
                 start this node again"
            ));
        }
        Err(NotDone::NothingChanged(why)) => {
            tracing::error!(
                "could not apply the configured users, so the previous users remain in effect: {why}; correct the cause and \
                 restart this node"
            );
            return Ok(());
        }
    }
    record(&config, users).await;
    let registers = shared.get();
    let differs = |(name, rules): &&(String, Rules)| users::rules_of(&registers, &config, name).as_ref() != Some(rules);
    let differing: Vec<&String> = users.iter().filter(differs).map(|(name, _)| name).collect();
    if !differing.is_empty() {
        tracing::warn!(
            users = ?differing,
            "the cluster's users differ from the configuration, and the cluster's remain in effect; ACL SETUSER changes a \
             user, and ACL LOAD applies all of aclfile"
        );
    }
    Ok(())
}

/// Whether the cluster shares a default user that has a password or is switched off.
fn is_default_protected(registers: &Registers, config: &Config) -> bool {
    users::is_default_shared(registers)
        && users::rules_of(registers, config, DEFAULT_USER).is_some_and(|rules| !rules.needs_no_password())
}

/// Whether the default user needs no password until the configured users are applied, and needs one afterwards.
fn closes_default(registers: &Registers, config: &Config, configured: &[(String, Rules)]) -> bool {
    password::is_expected(config, configured, registers) && !password::is_expected(config, &[], registers)
}

/// Refuses an omission that would open the default user.
fn check_removals(
    registers: &Registers,
    config: &Config,
    before: &[(String, Rules)],
    now: &[(String, Rules)],
) -> Result<(), String> {
    let defines_default = |users: &[(String, Rules)]| users.iter().any(|(name, _)| name == DEFAULT_USER);
    let is_omitted = defines_default(before) && !defines_default(now) && config.requirepass.is_empty();
    if !is_omitted || !is_default_protected(registers, config) {
        return Ok(());
    }
    let source = match config.aclfile.as_str() {
        "" => "the configuration".to_owned(),
        path => format!("aclfile ({path})"),
    };
    Err(format!(
        "{source} no longer defines the user default, so this start would remove its password on every node; no user \
         was changed; restore its line; to remove the password on purpose, first run ACL SETUSER default on nopass on a \
         running node"
    ))
}

/// Writes the difference between `before` and `now` to the registers, and returns the names of the edited users.
fn update(
    registers: &mut Registers,
    config: &Config,
    before: &[(String, Rules)],
    now: &[(String, Rules)],
    now_ms: u64,
    by: NodeTag,
) -> Vec<String> {
    let mut removed: BTreeMap<&String, &Rules> = before.iter().map(|(name, rules)| (name, rules)).collect();
    let mut edited = Vec::new();
    for (name, rules) in now {
        let (register, text) = (format!("{PREFIX}{name}"), rules::describe(rules));
        if removed.remove(name) == Some(rules) {
            registers.found(&register, text, by);
        } else {
            registers.set(&register, Some(text), now_ms, by);
            edited.push(name.clone());
        }
    }
    for name in removed.into_keys() {
        // Other nodes may have no `requirepass` to fall back on, so they get this node's.
        let stays_shared = name == DEFAULT_USER && is_default_protected(registers, config);
        let text = stays_shared.then(|| rules::describe(&users::default_rules(config)));
        registers.set(&format!("{PREFIX}{name}"), text, now_ms, by);
        edited.push(name.clone());
    }
    edited
}

/// The users that this node last read, unless there is no usable record of them.
async fn last_read(config: &Config) -> Option<Vec<(String, Rules)>> {
    let dir = config.dir.clone();
    let saved = spawn_blocking(move || checksummed_file::read(&dir, LAST_READ_FILE)).await.ok()?;
    let manner = ParseOptions { all_channels: false, unknown: Unknown::Kept };
    let parse = |bytes: Vec<u8>| file::parse(&String::from_utf8_lossy(&bytes), LAST_READ_FILE, manner);
    let parsed = saved.map_err(|error| error.to_string()).and_then(|saved| saved.map(parse).transpose());
    parsed.unwrap_or_else(|error| {
        tracing::error!(%error, "cannot tell which configured users were edited, so no edits are applied; run ACL LOAD");
        None
    })
}

/// Records that the configuration names exactly these users, and that the cluster has received them.
pub async fn record(config: &Config, users: &[(String, Rules)]) {
    let (dir, lines) = (config.dir.clone(), file::lines(users));
    if let Ok(Err(error)) =
        spawn_blocking(move || checksummed_file::write(&dir, LAST_READ_FILE, lines.as_bytes())).await
    {
        tracing::warn!(%error, "could not record which users were read; the next start may apply the same edits again; check this node's disk");
    }
}
