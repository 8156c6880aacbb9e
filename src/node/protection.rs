//! Protected mode: decides its value at startup, applies changes to it, and logs the consequences.
//!
//! # Contract
//! - A data directory that was created before protected mode existed stays unprotected unless the operator sets the
//!   mode. The log warns about this and gives the remedy. Once a directory has been protected, it is protected by
//!   default.
//! - A node that listens only on 127.0.0.1 or ::1 logs nothing about protected mode.

use crate::config::Config;
use crate::peer::settings::PeerSettings;
use crate::runtime::env::net::{TcpListener, is_loopback};
use crate::runtime::env::spawn_blocking;
use crate::storage::data_dir::DataDir;
use crate::storage::data_dir::checksummed_file::FileError;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Whether other machines can reach one of these sockets.
pub(super) fn is_exposed<'a>(mut listeners: impl Iterator<Item = &'a TcpListener>) -> bool {
    listeners.any(|listener| listener.local_addr().is_ok_and(|address| !is_loopback(address.ip())))
}

/// Resolves `protected-mode` for this data directory. `given` names the settings that were set explicitly.
pub(super) fn effective_config(
    mut config: Config,
    given: &BTreeSet<String>,
    data_dir: &DataDir,
    is_exposed: bool,
) -> Result<Config, FileError> {
    let is_kept_open = config.protected_mode && !given.contains("protected-mode") && !data_dir.is_protected()?;
    if is_kept_open {
        config.protected_mode = false;
    } else if config.protected_mode && !data_dir.is_protected()? {
        data_dir.note_protected()?;
    }
    if is_exposed {
        warnings(&config, is_kept_open).iter().for_each(|warning| tracing::warn!("{warning}"));
    }
    Ok(config)
}

/// The warnings for a node that other machines can reach. `is_kept_open` means that protected mode is off only because
/// the data directory predates it.
fn warnings(config: &Config, is_kept_open: bool) -> Vec<String> {
    let missing = [
        ("requirepass", config.requirepass.is_empty(), "clients", "set it to accept them"),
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
    let names: Vec<_> = missing.map(|(name, ..)| name).collect();
    let are = if names.len() > 1 { "are" } else { "is" };
    let why = match is_kept_open {
        true => " because an earlier release created this directory",
        false => "",
    };
    match names.join(" and ") {
        none if none.is_empty() => Vec::new(),
        names => vec![format!(
            "protected-mode is no{why}, and {names} {are} not set: anyone who can reach this node may read and change \
             everything; set {names} on every node, and then set protected-mode yes"
        )],
    }
}

/// Applies `CONFIG SET protected-mode` to the running node.
pub(super) struct Protection {
    pub peers: Arc<PeerSettings>,
    pub data_dir: Arc<DataDir>,
    pub is_exposed: bool,
}

impl Protection {
    /// Applies the setting. Existing connections stay open.
    pub(super) fn set(&self, config: &Config) {
        if self.peers.protected_mode.swap(config.protected_mode, Ordering::Relaxed) == config.protected_mode {
            return;
        }
        if self.is_exposed {
            warnings(config, false).iter().for_each(|warning| tracing::warn!("{warning}"));
        }
        if config.protected_mode {
            let data_dir = self.data_dir.clone();
            spawn_blocking(move || {
                // Record the mode in the data directory, because `CONFIG REWRITE` may omit a default value.
                if let Err(error) = data_dir.note_protected() {
                    tracing::warn!(%error, "protected-mode may revert to no at the next start; set it in the configuration file");
                }
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_old_directory_stays_open_until_it_was_protected_once() {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = DataDir::open(dir.path(), "north", None).unwrap();
        let is_protected = |given: &[&str]| {
            let given = given.iter().map(|name| (*name).to_owned()).collect();
            effective_config(Config::default(), &given, &data_dir, true).unwrap().protected_mode
        };
        assert!(is_protected(&[]), "a new one is protected");
        std::fs::remove_file(dir.path().join("protected")).unwrap();
        assert!(!is_protected(&["port"]));
        assert!(is_protected(&["protected-mode"]), "an explicit setting applies");
        assert!(is_protected(&[]), "the directory stays protected");
    }

    #[test]
    fn warnings_name_only_the_missing_secrets() {
        let mut config = Config::default();
        assert_eq!(warnings(&config, false).len(), 2);
        config.set("requirepass", "p").unwrap();
        let refused = warnings(&config, false);
        assert!(refused.len() == 1 && refused[0].contains("cluster-secret"), "{refused:?}");
        config.set("protected-mode", "no").unwrap();
        let open = warnings(&config, true);
        assert!(open.len() == 1 && open[0].contains("earlier release") && !open[0].contains("requirepass"), "{open:?}");
        config.set("cluster-secret", "s").unwrap();
        assert_eq!(warnings(&config, true), [""; 0]);
    }
}
