//! Secrets that are kept in files of their own. The setting `NAME-file` supplies the value of the secret setting `NAME`.

use super::table::{ChangedBy, SETTINGS, Setting};
use super::{Config, ConfigError, text};
use std::path::{Path, PathBuf};

/// The file that supplies a setting's value, if there is one.
pub(super) fn path(config: &Config, setting: &Setting) -> Option<PathBuf> {
    let path = config.get(&format!("{}-file", setting.name))?;
    (Config::is_secret(setting.name) && !path.is_empty()).then(|| path.into())
}

/// Sets each secret that has a file.
pub(super) fn apply(config: &mut Config) -> Result<(), ConfigError> {
    for setting @ Setting { name, .. } in SETTINGS {
        let Some(path) = path(config, setting) else { continue };
        if !(setting.get)(config, &setting.range).is_empty() {
            return Err(ConfigError::Other(format!("{name} and {name}-file must not both be set: keep one")));
        }
        config.set(name, &value(name, &path)?)?;
    }
    Ok(())
}

/// Fails if a restart would undo a `CONFIG SET` of a secret, because its file has another value.
pub(super) fn check_saved(running: &Config) -> Result<(), ConfigError> {
    for setting in SETTINGS.iter().filter(|setting| setting.changed_by == ChangedBy::ConfigSet) {
        let (Some(path), name) = (path(running, setting), setting.name) else { continue };
        let saved = value(name, &path)?;
        if saved != (setting.get)(running, &setting.range) {
            return Err(ConfigError::Other(format!(
                "{name} differs from the contents of {name}-file; nothing was written; make them equal first"
            )));
        }
    }
    Ok(())
}

/// The secret in a file, without the final line breaks that editors add.
pub(super) fn read(path: &Path) -> Result<String, String> {
    let text = text::read(path)?;
    text::check_decoded(&text).map_err(|_| "it is not UTF-8; save it as UTF-8")?;
    Ok(text.trim_end_matches(['\r', '\n']).to_owned())
}

/// Reads the value of a setting. An empty secret is refused, because it would turn authentication off.
fn value(name: &str, path: &Path) -> Result<String, ConfigError> {
    // The path is not shown, because it may be the secret itself by mistake.
    let unusable = |why: &str| {
        ConfigError::Other(format!("cannot use the file that {name}-file names: {why}; correct the path or the file"))
    };
    let secret = read(path).map_err(|why| unusable(&why))?;
    if secret.is_empty() { Err(unusable("it is empty")) } else { Ok(secret) }
}

impl Config {
    /// The other secret that this node accepts from its peers while `cluster-secret` is being replaced.
    pub fn second_cluster_secret(&self) -> Option<&str> {
        Some(self.previous_cluster_secret.as_str())
            .filter(|secret| !secret.is_empty() && *secret != self.cluster_secret)
    }
}
