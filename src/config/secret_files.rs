//! Secrets that are kept in files of their own. The setting `NAME-file` supplies the value of the secret setting `NAME`.

use super::table::{ChangedBy, SETTINGS, Setting};
use super::{Config, ConfigError};
use std::path::{Path, PathBuf};

/// Returns a file's text, or the reason why it cannot be read.
type Read = fn(&Path) -> Result<String, String>;

/// The file that supplies a setting's value, if there is one.
pub(super) fn path(config: &Config, setting: &Setting) -> Option<PathBuf> {
    let path = config.get(&format!("{}-file", setting.name))?;
    (setting.secret && !path.is_empty()).then(|| path.into())
}

/// Sets each secret that has a file.
pub(super) fn apply(config: &mut Config, read: Read) -> Result<(), ConfigError> {
    for setting @ Setting { name, .. } in SETTINGS {
        let Some(path) = path(config, setting) else { continue };
        if !(setting.get)(config, &setting.range).is_empty() {
            return Err(ConfigError::Other(format!("{name} and {name}-file must not both be set: keep one")));
        }
        config.set(name, &value(name, &path, read)?)?;
    }
    Ok(())
}

/// Fails if a restart would undo a `CONFIG SET` of a secret, because its file has another value.
pub(super) fn check_saved(running: &Config, read: Read) -> Result<(), ConfigError> {
    for setting in SETTINGS.iter().filter(|setting| setting.changed_by == ChangedBy::ConfigSet) {
        let (Some(path), name) = (path(running, setting), setting.name) else { continue };
        let saved = value(name, &path, read)?;
        if saved != (setting.get)(running, &setting.range) {
            return Err(ConfigError::Other(format!(
                "{name} differs from the contents of {name}-file; nothing was written; make them equal first"
            )));
        }
    }
    Ok(())
}

/// The secret in a file's text, without the byte order mark and the final line breaks that editors add.
pub(super) fn trimmed(text: &str) -> &str {
    text.trim_start_matches('\u{feff}').trim_end_matches(['\r', '\n'])
}

/// Reads the value of a setting. An empty secret is refused, because it would turn authentication off.
fn value(name: &str, path: &Path, read: Read) -> Result<String, ConfigError> {
    // The path is not shown, because it may be the secret itself by mistake.
    let unusable = |why: &str| {
        ConfigError::Other(format!("cannot use the file that {name}-file names: {why}; correct the path or the file"))
    };
    let text = read(path).map_err(|why| unusable(&why))?;
    let secret = match trimmed(&text) {
        "" => return Err(unusable("it is empty")),
        // Nodes of 0.5 remove only one line break. `Config::second_cluster_secret` adds the trimmed form.
        _ if name.ends_with("cluster-secret") => text.strip_suffix("\r\n").or(text.strip_suffix('\n')).unwrap_or(&text),
        secret => secret,
    };
    Ok(secret.to_owned())
}

impl Config {
    /// The other secret that this node accepts from its peers: the previous one, or else the current one without a byte
    /// order mark and final line breaks.
    pub fn second_cluster_secret(&self) -> Option<&str> {
        let candidates = [self.previous_cluster_secret.as_str(), trimmed(&self.cluster_secret)];
        candidates.into_iter().find(|secret| !secret.is_empty() && *secret != self.cluster_secret)
    }
}
