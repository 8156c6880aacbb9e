//! The audit lines, which say who has flushed or swapped a database, or changed users, settings, functions, policies or
//! members. `audit-commands` adds other commands.
//!
//! # Contract
//! - The client's node logs one line for each such command that it has admitted, whatever its outcome and the log level.
//! - A line holds no password, no value of a key and no code. Its outcome is only the error's first word, because the
//!   rest may quote an argument.
//! - Every argument is quoted and escaped, so it cannot pass for another field or line.

use super::redact::{quote, shown};
use crate::command::acl::rules::{self, ParseOptions, Unknown};
use crate::command::table::{Entry, table};
use crate::config::REDACTED;
use crate::resp::reply::Reply;
use crate::session::Session;
use crate::session::user::Commands;
use bytes::Bytes;
use chrono::{DateTime, SecondsFormat};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

/// The commands that are always audited, each with the fewest arguments with which it changes anything.
const ALWAYS: [(&str, usize); 24] = [
    ("acl|deluser", 0),
    ("acl|load", 0),
    ("acl|setuser", 0),
    ("cluster|forget", 0),
    ("cluster|meet", 0),
    ("config|rewrite", 0),
    ("config|set", 0),
    ("dyn.acceptloss", 0),
    ("dyn.background|pause", 0),
    ("dyn.background|rate", 0),
    ("dyn.cancel", 0),
    ("dyn.confirmupgrade", 0),
    ("dyn.database", 3),
    ("dyn.leave", 0),
    ("dyn.regions", 2),
    ("dyn.replace", 0),
    ("dyn.split", 0),
    ("flushall", 0),
    ("flushdb", 0),
    ("function|delete", 0),
    ("function|flush", 0),
    ("function|load", 0),
    ("function|restore", 0),
    ("swapdb", 0),
];

/// A line shows at most this many arguments, and this much of each.
const ARGUMENTS_MAX: usize = 1000;
const ARGUMENT_BYTES_MAX: usize = 512;

/// Whether each command of the table is audited. Every request checks this, so it takes no lock.
pub struct Audit(Box<[AtomicBool]>);

impl Default for Audit {
    fn default() -> Audit {
        Audit(table().entries.iter().map(|entry| fewest_arguments(entry).is_some().into()).collect())
    }
}

impl Audit {
    #[inline]
    pub fn covers(&self, entry: &Entry) -> bool {
        self.0[usize::from(entry.number)].load(Relaxed)
    }

    /// Applies `audit-commands`. A value that only a later release understands is ignored.
    pub fn configure(&self, setting: &str) {
        let Ok(added) = parse(setting) else { return };
        for (entry, is_covered) in table().entries.iter().zip(&self.0) {
            is_covered.store(added.has(entry.number) || fewest_arguments(entry).is_some(), Relaxed);
        }
    }
}

/// Parses the value of `audit-commands`.
pub fn parse(setting: &str) -> Result<Commands, String> {
    let words: Vec<&str> = setting.split_ascii_whitespace().collect();
    if words.iter().any(|word| !word.starts_with(['+', '-'])) {
        return Err("write commands and categories as in ACL rules, such as +del +unlink or +@write".to_owned());
    }
    let mut rules = rules::read_configured(&words, ParseOptions { all_channels: false, unknown: Unknown::Refused })
        .map_err(|why| why.replace("Error in ACL SETUSER modifier", "invalid rule"))?;
    let selector = rules.selectors.swap_remove(0);
    match selector.first_arguments.is_empty() {
        true => Ok(selector.commands),
        false => Err("a rule cannot name an argument; name only the command".to_owned()),
    }
}

fn fewest_arguments(entry: &Entry) -> Option<usize> {
    ALWAYS.iter().find(|(name, _)| *name == entry.name).map(|(_, fewest)| *fewest)
}

/// A command that has run.
pub struct Audited<'a> {
    pub entry: &'static Entry,
    pub arguments: &'a [Bytes],
    pub database: u8,
    /// A time before the command had any effect, in Unix milliseconds.
    pub began_ms: u64,
    /// `None` if the client has left before the command ended.
    pub reply: Option<&'a Reply>,
}

/// Writes a command's line, unless the command has only shown something.
pub fn log(session: &Session, audited: &Audited<'_>) {
    if fewest_arguments(audited.entry).is_some_and(|fewest| audited.arguments.len() < fewest) {
        return;
    }
    let outcome = match audited.reply {
        None => "unknown",
        Some(Reply::Error(line)) => line.split(' ').next().unwrap_or_default(),
        Some(_) => "OK",
    };
    let began = DateTime::from_timestamp_millis(audited.began_ms.cast_signed()).unwrap_or_default();
    tracing::info!(
        user = &*session.user.name,
        address = &*session.client.address,
        db = audited.database,
        began = %began.to_rfc3339_opts(SecondsFormat::Millis, true),
        outcome,
        command = %command_text(audited.entry, audited.arguments, outcome == "OK"),
        "audit"
    );
}

fn command_text(entry: &Entry, arguments: &[Bytes], has_succeeded: bool) -> String {
    let (mut text, logged) = (entry.name.replace('|', " ").to_uppercase(), logged(entry, arguments, has_succeeded));
    for argument in logged.iter().take(ARGUMENTS_MAX) {
        text.push(' ');
        quote(&argument[..argument.len().min(ARGUMENT_BYTES_MAX)], &mut text);
        text += if argument.len() > ARGUMENT_BYTES_MAX { "..." } else { "" };
    }
    if logged.len() > ARGUMENTS_MAX {
        text += &format!(" and {} more", logged.len() - ARGUMENTS_MAX);
    }
    text
}

/// The arguments after the command's name that a line may show.
fn logged<'a>(entry: &Entry, arguments: &'a [Bytes], has_succeeded: bool) -> Vec<&'a [u8]> {
    let start = 1 + usize::from(entry.name.contains('|'));
    let is_password = |rule: &[u8]| matches!(rule.first(), Some(b'>' | b'<' | b'#' | b'!'));
    match &*entry.name {
        "acl|setuser" if has_succeeded => {
            arguments[start..].iter().map(|rule| if is_password(rule) { REDACTED.as_bytes() } else { rule }).collect()
        }
        // A refused command may have a password in the wrong place.
        "acl|setuser" | "config|set" if !has_succeeded => Vec::new(),
        // The first line names the library.
        "function|load" => Vec::from_iter(arguments.last().and_then(|code| code.split(|byte| *byte == b'\n').next())),
        "function|restore" => Vec::new(),
        _ if fewest_arguments(entry).is_some() => shown(entry, arguments).skip(start).collect(),
        _ => entry.command.keys_in(arguments).map(|key| &key[..]).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::arguments::target::test_support::arguments;
    use crate::command::table::find;

    fn text(line: &str, has_succeeded: bool) -> String {
        let arguments = arguments(line);
        command_text(find(&arguments).entry().unwrap(), &arguments, has_succeeded)
    }

    #[test]
    fn every_listed_command_exists() {
        for (name, _) in ALWAYS {
            assert!(table().whole_name(name.as_bytes()).is_some(), "{name}");
        }
    }

    #[test]
    fn a_line_has_no_secret_and_no_value() {
        assert_eq!(text("acl setuser ann on >sesame +get", true), r#"ACL SETUSER "ann" "on" "(redacted)" "+get""#);
        assert_eq!(text("acl setuser ann on sesame", false), "ACL SETUSER");
        assert_eq!(text("config set requirepass sesame", true), r#"CONFIG SET "requirepass" "(redacted)""#);
        assert_eq!(text("config set requirepas sesame", false), "CONFIG SET");
        assert_eq!(text("mset a sesame b sesame", true), r#"MSET "a" "b""#);
        assert_eq!(text("auth sesame", true), "AUTH");
    }

    #[test]
    fn a_line_is_bounded() {
        let line = text(&format!("del {} {}", "k".repeat(600), ["k"; 1001].join(" ")), true);
        assert!(
            line.starts_with(&format!("DEL \"{}\"... \"k\"", "k".repeat(512))) && line.ends_with("\"k\" and 2 more")
        );
    }

    #[test]
    fn the_setting_adds_commands_and_removes_none_of_the_usual_ones() {
        let (audit, covers) =
            (Audit::default(), |audit: &Audit, name: &str| audit.covers(table().whole_name(name.as_bytes()).unwrap()));
        audit.configure("+@write -set -flushdb");
        assert_eq!(["del", "set", "flushdb", "get"].map(|name| covers(&audit, name)), [true, false, true, false]);
        audit.configure("");
        assert_eq!(["del", "flushdb"].map(|name| covers(&audit, name)), [false, true]);
        assert!(["del", "+nosuch", "+select|0", "~*"].into_iter().all(|setting| parse(setting).is_err()));
    }
}
