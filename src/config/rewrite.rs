//! CONFIG REWRITE: updates the configuration file with the running settings, and keeps its comments.
//!
//! # Contract
//! - [`rewritten`] is a pure function from the file's text to its new text. Loading the new text gives the running
//!   settings.
//! - A key whose value already equals the running one is not touched ("512mb" stays "512mb"). A missing key is added
//!   after the other top-level keys, unless its running value is the default. Comments, order and `[[database]]` tables
//!   are preserved.
//! - Settings without effect ([`super::inert`]) and secrets that come from their own files are not written.

use super::table::SETTINGS;
use super::{Config, ConfigError, file, secret_files};
use toml_edit::{DocumentMut, Item, Value};

/// Returns the file's text, updated with the running settings. Fails if an edit since startup has made the file
/// invalid, so that the edit is not overwritten.
pub fn rewritten(text: &str, running: &Config) -> Result<String, ConfigError> {
    let written = file::parse(text)?;
    let mut document: DocumentMut =
        text.parse().map_err(|error: toml_edit::TomlError| ConfigError::Syntax(error.message().replace('\n', "; ")))?;
    for setting in SETTINGS.iter().filter(|setting| secret_files::path(running, setting).is_none()) {
        let [old, new] = [&written, running].map(|config| (setting.get)(config, &setting.range));
        if old != new {
            set_key(&mut document, setting.name, &new);
        }
    }
    Ok(document.to_string())
}

fn set_key(document: &mut DocumentMut, name: &str, text: &str) {
    let mut value = match text.parse::<i64>() {
        // "007" may be a password, so a value is written as a number only if it round-trips.
        Ok(number) if number.to_string() == text => Value::from(number),
        _ => Value::from(text),
    };
    match document.get_mut(name).and_then(Item::as_value_mut) {
        // Keep the whitespace before the value and the comment after it.
        Some(old) => {
            *value.decor_mut() = old.decor().clone();
            *old = value;
        }
        None => {
            document.insert(name, Item::Value(value));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn running(pairs: &[(&str, &str)]) -> Config {
        let mut config = Config::default();
        pairs.iter().for_each(|(name, text)| config.set(name, text).unwrap());
        config
    }

    #[test]
    fn only_changed_settings_are_rewritten() {
        let text = "# A note.\nport = 7001   # ours\n\nproto-max-bulk-len = '512mb' # as it comes\nsloppy = true\n\n# More.\n\
            [[database]]\nindex = 1\nn = 1\nr = 1\nw = 1 # alone\n";
        let mut config = file::parse(text).unwrap();
        assert_eq!(rewritten(text, &config).unwrap(), text);
        for (name, value) in [("port", "7002"), ("sloppy", "no"), ("timeout", "30"), ("requirepass", "a \"b\"")] {
            config.set(name, value).unwrap();
        }
        let expected = "# A note.\nport = 7002   # ours\n\nproto-max-bulk-len = '512mb' # as it comes\nsloppy = \"no\"\n\
            requirepass = 'a \"b\"'\ntimeout = 30\n\n# More.\n[[database]]\nindex = 1\nn = 1\nr = 1\nw = 1 # alone\n";
        let again = rewritten(text, &config).unwrap();
        assert_eq!(again, expected);
        assert_eq!(file::parse(&again), Ok(config));
    }

    #[test]
    fn empty_file_gets_only_non_default_settings() {
        assert_eq!(rewritten("", &Config::default()).unwrap(), "");
        assert_eq!(rewritten("", &running(&[("maxclients", "7"), ("hz", "50")])).unwrap(), "maxclients = 7\n");
        assert_eq!(rewritten("maxclients = 7", &Config::default()).unwrap(), "maxclients = 10000\n");
    }

    #[test]
    fn numeric_password_keeps_its_leading_zeros() {
        let config = running(&[("requirepass", "007")]);
        assert_eq!(file::parse(&rewritten("", &config).unwrap()), Ok(config));
    }

    #[test]
    fn invalid_file_is_not_rewritten() {
        assert!(rewritten("port = ", &Config::default()).is_err());
        assert!(rewritten("prot = 1", &Config::default()).is_err());
    }

    proptest! {
        #[test]
        fn rewritten_file_loads_as_the_running_config(password in "[ -~é\n]{0,20}", timeout in 0u32..100, backlog in 1u32..100, sloppy: bool) {
            let mut config = running(&[("timeout", &timeout.to_string()), ("requirepass", &password)]);
            let text = format!("tcp-backlog = {backlog} # kept\n# kept, too\nsloppy = {sloppy}\n");
            config.set("tcp-backlog", "9").unwrap();
            let new = rewritten(&text, &config).unwrap();
            prop_assert_eq!(file::parse(&new), Ok(config));
            prop_assert!(new.contains(" # kept\n# kept, too\n"));
        }
    }
}
