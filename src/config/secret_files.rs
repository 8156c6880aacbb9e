//! Secrets that are kept in files of their own. The setting `NAME-file` supplies the value of the secret setting `NAME`.

use super::table::{ChangedBy, SETTINGS, Setting};
use super::{Config, ConfigError};
use std::path::{Path, PathBuf};

/// Returns a file's contents, or the reason why it cannot be read.
type Read = fn(&Path) -> Result<Vec<u8>, String>;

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
            return Err(ConfigError::Contradiction(format!("{name} and {name}-file must not both be set: keep one")));
        }
        config.set(name, &read(&path).and_then(parse).map_err(|why| ConfigError::SecretFile { name, why })?)?;
    }
    Ok(())
}

/// Fails if a restart would undo a `CONFIG SET` of a secret, because its file has another value.
pub(super) fn check_saved(running: &Config, read: Read) -> Result<(), ConfigError> {
    for setting in SETTINGS.iter().filter(|setting| setting.changed_by == ChangedBy::ConfigSet) {
        let (Some(path), name) = (path(running, setting), setting.name) else { continue };
        let saved = read(&path).and_then(parse).map_err(|why| ConfigError::SecretFile { name, why })?;
        if saved != (setting.get)(running, &setting.range) {
            return Err(ConfigError::Contradiction(format!(
                "{name} differs from the contents of {name}-file; nothing was written; make them equal first"
            )));
        }
    }
    Ok(())
}

/// Removes one final line break. An empty secret is refused, because it would turn authentication off.
fn parse(contents: Vec<u8>) -> Result<String, String> {
    let text = String::from_utf8(contents).map_err(|_| "it is not UTF-8")?;
    match text.strip_suffix("\r\n").or_else(|| text.strip_suffix('\n')).unwrap_or(&text) {
        "" => Err("it is empty".to_owned()),
        secret => Ok(secret.to_owned()),
    }
}
