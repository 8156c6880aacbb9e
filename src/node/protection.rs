//! Keeps others away from a node's data: applies protected mode, tells the bus whether clients need a password, and
//! warns of what is still open.
//!
//! A node that listens only on 127.0.0.1 or ::1 logs nothing about protected mode.

pub mod private_files;

use super::error::StartError;
use crate::command::Server;
use crate::command::acl::password;
use crate::config::Config;
use crate::dynamo::gossip::registers::Registers;
use crate::peer::settings::PeerSettings;
use crate::runtime::env::net::is_loopback;
use crate::session::user::Rules;
use crate::storage::data_dir::DataDir;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::sync::Notify;

/// Refuses a start that would lose a password. Otherwise returns whether clients will need one.
pub(super) fn check_password(
    config: &Config,
    users: &[(String, Rules)],
    registers: &Registers,
    data_dir: &DataDir,
) -> Result<bool, StartError> {
    // The record is only a second witness beside the registers, so damage to it does not prevent the start.
    let last_read = data_dir.read_checksummed(password::LAST_READ_FILE).ok().flatten();
    password::check_present(config, users, registers, last_read.as_deref()).map_err(StartError::Setting)?;
    Ok(password::is_expected(config, users, registers))
}

/// Tells the bus whether clients need a password, before any change of it is acknowledged. The result is notified of
/// each change to the users.
pub(super) fn follow_password(server: &Server, peers: Arc<PeerSettings>) -> Arc<Notify> {
    let changed = Arc::new(Notify::new());
    let notified = changed.clone();
    server.users.watch(Box::new(move |has_password| {
        peers.identity.has_password.store(has_password, Ordering::Relaxed);
        notified.notify_one();
    }));
    changed
}

/// The warnings for a node that other machines can reach.
fn warnings(config: &Config, has_password: bool) -> Vec<String> {
    let missing = [
        ("requirepass", !has_password, "clients", "set it to accept them"),
        (
            "cluster-secret",
            config.cluster_secret.is_empty(),
            "nodes",
            "set the same secret on all nodes to accept them",
        ),
    ];
    let missing = missing.into_iter().filter(|(_, is_missing, ..)| *is_missing);
    if config.protected_mode {
        let refused = |(name, _, whose, remedy)| {
            format!("protected mode: {whose} on other machines are refused, because {name} is not set; {remedy}")
        };
        return missing.map(refused).collect();
    }
    // With a password, the bus admits no new node without a secret.
    if has_password {
        return Vec::new();
    }
    let names: Vec<_> = missing.map(|(name, ..)| name).collect();
    let (are, names) = (if names.len() > 1 { "are" } else { "is" }, names.join(" and "));
    vec![format!(
        "protected-mode is no, and {names} {are} not set: anyone who can reach this node may read and change \
         everything; set {names} on every node, and then set protected-mode yes"
    )]
}

/// Applies `protected-mode` to the bus, and logs its consequences.
pub(super) struct Protection {
    peers: Arc<PeerSettings>,
    /// Whether other machines can reach this node.
    is_exposed: bool,
}

impl Protection {
    /// Logs the warnings of a starting node that listens on these addresses.
    pub(super) fn start(config: &Config, peers: Arc<PeerSettings>, addresses: &[IpAddr]) -> Protection {
        let protection = Protection { peers, is_exposed: addresses.iter().any(|address| !is_loopback(*address)) };
        protection.warn(config);
        protection
    }

    /// Applies `CONFIG SET`. Existing connections stay open.
    pub(super) fn set(&self, config: &Config) {
        if self.peers.protected_mode.swap(config.protected_mode, Ordering::Relaxed) != config.protected_mode {
            self.warn(config);
        }
    }

    fn warn(&self, config: &Config) {
        if self.is_exposed {
            let has_password = self.peers.identity.has_password.load(Ordering::Relaxed);
            warnings(config, has_password).iter().for_each(|warning| tracing::warn!("{warning}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warnings_name_only_the_missing_secrets() {
        let mut config = Config::default();
        assert_eq!(warnings(&config, false).len(), 2);
        let refused = warnings(&config, true);
        assert!(refused.len() == 1 && refused[0].contains("cluster-secret"), "{refused:?}");
        config.set("protected-mode", "no").unwrap();
        assert_eq!(warnings(&config, true), [""; 0]);
        config.set("cluster-secret", "s").unwrap();
        let open = warnings(&config, false);
        assert!(open.len() == 1 && open[0].contains("requirepass is not set"), "{open:?}");
    }
}
