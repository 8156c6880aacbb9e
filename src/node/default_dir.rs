//! Lets a service manager choose the data directory without overriding `dir` in the configuration file.
//!
//! An old systemd unit did override it. A file may therefore name a directory that the node has never
//! used, and starting there would abandon its data.

use crate::config::load::Loaded;
use crate::storage::data_dir::DataDir;
use std::path::PathBuf;

/// The environment variable with the default of `dir`, which is also the base of a relative `dir` in the file.
const VARIABLE: &str = "DYNAMIS_DEFAULT_DIR";

/// Sets the data directory, unless a flag has done so. An error says why the node cannot start.
pub fn apply(loaded: &mut Loaded) -> Result<(), String> {
    let has_flag = loaded.overrides.iter().any(|(name, _)| name == "dir");
    let Some(default) = std::env::var_os(VARIABLE).filter(|dir| !dir.is_empty() && !has_flag).map(PathBuf::from) else {
        return Ok(());
    };
    let named = if loaded.given.contains("dir") { default.join(&loaded.config.dir) } else { default.clone() };
    if !DataDir::is_used(&default) || named.canonicalize().ok() == default.canonicalize().ok() {
        loaded.config.dir = named;
        return Ok(());
    }
    let (old, new) = (default.display(), named.display());
    if DataDir::is_used(&named) {
        return Err(format!(
            "both {old} and {new} hold a node's data, so the node has not started; remove the setting dir to use the \
             first, or move the files out of the first to use the second"
        ));
    }
    tracing::warn!(
        "ignoring dir, because this node's data is in {old}; to use {new}, stop the node and move the files there"
    );
    loaded.config.dir = default;
    Ok(())
}
