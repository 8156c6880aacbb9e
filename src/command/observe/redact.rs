//! Redacts a command's arguments before operators see them: hides secrets, truncates long arguments and escapes
//! unprintable bytes.
//!
//! Contract: passwords are never shown. As in Redis, `(redacted)` replaces the arguments of `AUTH`, those after `AUTH`
//! in `HELLO`, and the values of secret settings in `CONFIG SET`. It also replaces the user name and rules in `ACL
//! SETUSER`, and the arguments of the command that `ACL DRYRUN` checks.

use crate::command::arguments::is;
use crate::command::table::Entry;
use crate::config::{Config, REDACTED};
use bytes::Bytes;
use std::fmt::Write;

/// The arguments, with secrets redacted.
pub fn shown<'a>(entry: &Entry, arguments: &'a [Bytes]) -> impl Iterator<Item = &'a [u8]> {
    let hides: fn(&[Bytes], usize) -> bool = match &*entry.name {
        "auth" => |_, at| at > 0,
        "hello" => after_auth,
        "acl|setuser" => |_, at| at > 1,
        "acl|dryrun" => |_, at| at > 3,
        "config|set" => |arguments, at| at > 2 && at % 2 == 1 && is_secret(&arguments[at - 1]),
        _ => |_, _| false,
    };
    arguments
        .iter()
        .enumerate()
        .map(move |(at, argument)| if hides(arguments, at) { REDACTED.as_bytes() } else { argument })
}

fn after_auth(arguments: &[Bytes], at: usize) -> bool {
    (1..=2).any(|before| at.checked_sub(before).is_some_and(|at| at > 1 && is(&arguments[at], "AUTH")))
}

fn is_secret(name: &[u8]) -> bool {
    Config::is_secret(&String::from_utf8_lossy(name))
}

/// Appends a quoted and escaped argument, in the format of `MONITOR`.
pub fn quote(argument: &[u8], out: &mut String) {
    out.push('"');
    for byte in argument {
        match byte {
            b'\\' | b'"' => out.extend(['\\', char::from(*byte)]),
            b'\n' => out.push_str("\\n"),
            b'\r' => out.push_str("\\r"),
            b'\t' => out.push_str("\\t"),
            7 => out.push_str("\\a"),
            8 => out.push_str("\\b"),
            b' '..=b'~' => out.push(char::from(*byte)),
            // Writing to a String cannot fail.
            _ => drop(write!(out, "\\x{byte:02x}")),
        }
    }
    out.push('"');
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::arguments::target::test_support::arguments;
    use crate::command::table::{Found, find};

    fn line(text: &str) -> String {
        let arguments = arguments(text);
        let Found::Command(entry) = find(&arguments) else { panic!("{text} is not a command") };
        let arguments: Vec<_> = shown(entry, &arguments).map(String::from_utf8_lossy).collect();
        arguments.join(" ")
    }

    #[test]
    fn secrets_are_hidden() {
        assert_eq!(line("AUTH a b"), "AUTH (redacted) (redacted)");
        assert_eq!(line("hello 3 auth a b setname c"), "hello 3 auth (redacted) (redacted) setname c");
        assert_eq!(line("hello 3 setname auth"), "hello 3 setname auth");
        assert_eq!(line("CONFIG SET RequirePass a timeout 3"), "CONFIG SET RequirePass (redacted) timeout 3");
        assert_eq!(line("CONFIG SET timeout 3 masterauth x"), "CONFIG SET timeout 3 masterauth (redacted)");
        assert_eq!(line("CONFIG SET PrimaryAuth x"), "CONFIG SET PrimaryAuth (redacted)");
        assert_eq!(line("SET auth b"), "SET auth b");
        assert_eq!(line("CONFIG SET tls-key-file-pass a"), "CONFIG SET tls-key-file-pass (redacted)");
        assert_eq!(line("acl SETUSER a >b"), "acl SETUSER (redacted) (redacted)");
        assert_eq!(line("acl dryrun a AUTH b"), "acl dryrun a AUTH (redacted)");
    }

    #[test]
    fn special_bytes_are_escaped() {
        let mut out = String::new();
        quote(b"a \"b\"\\\r\n\t\x07\x08\x00\xff~", &mut out);
        assert_eq!(out, r#""a \"b\"\\\r\n\t\a\b\x00\xff~""#);
    }
}
