//! Keeps secrets that were given as flags out of the process list, by re-executing the program without them.
//!
//! Any user of the machine can read a command line, but only the process's own user can read its environment. Flags
//! that hold a secret are therefore moved into the environment ([`take_out`]), and read back from there ([`put_back`]).

use crate::config::Config;
use crate::config::flags::{self, Item};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStringExt;

/// The environment variable for hidden flags. It holds space-separated `name=value` pairs with base64 values.
pub const VARIABLE: &str = "DYNAMIS_HIDDEN_FLAGS";

/// The value of [`VARIABLE`] for these flags.
pub fn hidden<'a>(flags: impl Iterator<Item = (&'a str, &'a [u8])>) -> String {
    let one = |(name, value): (&str, &[u8])| format!("{name}={}", STANDARD.encode(value));
    flags.map(one).collect::<Vec<_>>().join(" ")
}

/// The arguments without flags that hold a secret, and the value of [`VARIABLE`] for those. `None` if there are none,
/// or if the command line is invalid and the program is about to exit.
pub fn take_out(arguments: &[OsString]) -> Option<(Vec<OsString>, String)> {
    let items = flags::items(arguments).ok()?;
    let secrets = items.iter().filter_map(|item| match item {
        Item::Flag { name, value, span } if Config::is_secret(name) => Some((*name, value.as_bytes(), span)),
        _ => None,
    });
    let secrets: Vec<_> = secrets.collect();
    let mut shown = arguments.to_vec();
    for (_, _, span) in secrets.iter().rev() {
        shown.drain(span.start..span.end);
    }
    (!secrets.is_empty()).then(|| (shown, hidden(secrets.iter().map(|(name, value, _)| (*name, *value)))))
}

/// Appends the flags from [`VARIABLE`] to the arguments.
pub fn put_back(mut arguments: Vec<OsString>, variable: Option<&OsStr>) -> Vec<OsString> {
    let words = variable.and_then(OsStr::to_str).unwrap_or_default().split(' ');
    for (name, value) in words.filter_map(|word| word.split_once('=')) {
        if let Ok(value) = STANDARD.decode(value) {
            arguments.push(OsString::from_vec([format!("--{name}=").into_bytes(), value].concat()));
        }
    }
    arguments
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(words: &[&str]) -> Vec<OsString> {
        words.iter().map(OsString::from).collect()
    }

    #[test]
    fn secret_flags_round_trip_through_the_environment() {
        let given = words(&["server", "a.toml", "--requirepass", "a b=", "--port", "1", "--cluster-secret=x"]);
        let (shown, hidden) = take_out(&given).unwrap();
        assert_eq!(shown, words(&["server", "a.toml", "--port", "1"]));
        assert!(!hidden.contains("a b"));
        let back = put_back(shown, Some(OsStr::new(&hidden)));
        let flags = ["--requirepass=a b=", "--cluster-secret=x"];
        assert_eq!(back, words(&[&["server", "a.toml", "--port", "1"][..], &flags].concat()));
    }

    #[test]
    fn every_word_of_a_secret_flag_is_hidden() {
        let (shown, hidden) = take_out(&words(&["server", "--user", "a", "on", ">b", "--port", "1"])).unwrap();
        let back = put_back(shown, Some(OsStr::new(&hidden)));
        assert_eq!(back, words(&["server", "--port", "1", "--user=a on >b"]));
    }

    #[test]
    fn command_line_without_secrets_is_unchanged() {
        assert_eq!(take_out(&words(&["server", "--port", "1", "requirepass"])), None);
        assert_eq!(take_out(&words(&["server", "--requirepass"])), None);
        assert_eq!(put_back(words(&["server"]), None), words(&["server"]));
    }
}
