//! Configuration errors, worded for the operator who wrote the configuration.

use super::range::Refusal;
use super::redact::redacted;
use std::path::{Path, PathBuf};

/// The maximum number of characters that an error quotes, because the offending text may be huge.
const QUOTED_CHARS_MAX: usize = 64;

/// A configuration that is refused. Nothing has been changed, opened or started.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// An unknown name in `CONFIG SET` or a related command.
    #[error("there is no setting {name}")]
    Unknown {
        /// The name, shortened.
        name: String,
    },
    /// An invalid value for a setting.
    #[error("{name} cannot be {text:?}: {why}")]
    Refused {
        name: String,
        /// The text, shortened.
        text: String,
        why: Refusal,
    },
    /// The setting can only be given at start.
    #[error("{name} cannot change while the node runs; change it in the file and restart")]
    Immutable { name: &'static str },
    /// An attempt to change a Redis setting that has a fixed value in Dynamis.
    #[error("{name} is always {value:?} here and cannot be set to anything else: {why}")]
    Fixed { name: &'static str, value: &'static str, why: &'static str },
    /// A `[[database]]` table that cannot be used.
    #[error("[[database]] {0}")]
    Database(String),
    #[error("not a TOML file: {0}")]
    Syntax(String),
    /// Directives of Redis that are refused, each with its place and its remedy.
    #[error("these settings cannot be used:\n  {}", .0.join("\n  "))]
    Directives(Vec<String>),
    #[error("the configuration file {} cannot be read: {why}", redacted(&path.to_string_lossy()))]
    Unreadable {
        path: PathBuf,
        /// The reason, usually from the operating system.
        why: String,
    },
    /// The command line cannot be understood.
    #[error("{0}; --help lists all flags")]
    Usage(String),
    /// Any other problem, such as settings that contradict each other.
    #[error("{0}")]
    Other(String),
}

impl ConfigError {
    pub(super) fn unknown(name: &str) -> ConfigError {
        ConfigError::Unknown { name: shortened(name) }
    }

    pub(super) fn refused(name: &str, text: &str, why: Refusal) -> ConfigError {
        ConfigError::Refused { name: name.to_string(), text: shortened(text), why }
    }

    /// Reports an unknown key or flag, and suggests the known name with the smallest edit distance.
    pub(super) fn mistyped<'a>(kind: &'static str, name: &str, known: impl Iterator<Item = &'a str>) -> ConfigError {
        let name = shortened(name);
        let nearest = known.min_by_key(|known| strsim::damerau_levenshtein(&name, known)).unwrap_or_default();
        ConfigError::Other(format!("there is no {kind} {name}; the nearest known one is {nearest}"))
    }

    pub(super) fn in_file(self, path: &Path) -> ConfigError {
        ConfigError::Other(format!("{}: {self}", path.display()))
    }

    /// The text that follows `ERR CONFIG SET failed (possibly related to argument '…') - `. It matches Redis where
    /// possible.
    pub fn reason(&self) -> String {
        match self {
            ConfigError::Refused { why, .. } => why.to_string(),
            ConfigError::Immutable { .. } => "can't set immutable config".to_string(),
            ConfigError::Fixed { value, why, .. } => {
                format!("can't set immutable config: it is always '{value}' here, because {why}")
            }
            other => other.to_string(),
        }
    }
}

/// Removes secrets from `text`, and truncates it with an ellipsis if it is too long.
fn shortened(text: &str) -> String {
    let text = redacted(text);
    match text.char_indices().nth(QUOTED_CHARS_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text,
    }
}

#[cfg(test)]
mod tests {
    use super::ConfigError;

    #[test]
    fn the_nearest_name_is_the_one_with_fewest_changes() {
        let known = ["port", "bind", "cluster-port"];
        for (typed, nearest) in [("prot", "port"), ("cluster_port", "cluster-port"), ("bnd", "bind")] {
            let error = ConfigError::mistyped("key", typed, known.into_iter());
            assert_eq!(error.to_string(), format!("there is no key {typed}; the nearest known one is {nearest}"));
        }
    }

    #[test]
    fn errors_truncate_long_input() {
        let huge = "é".repeat(1 << 20);
        assert!(ConfigError::unknown(&huge).to_string().len() < 200);
        assert!(ConfigError::mistyped("key", &huge, ["port"].into_iter()).to_string().len() < 250);
    }
}
