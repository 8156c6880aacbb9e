//! ACL files: one line per user, in the format of `ACL LIST`.
//!
//! Contract: a file is loaded completely or not at all, and the error names every invalid line without revealing its
//! passwords. Saving is atomic: the file is either replaced completely or left unchanged.

use super::rules::{self, ParseOptions};
use crate::config::text;
use crate::session::user::Rules;
use crate::util::config_lines;
use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// The maximum size of an ACL file.
const FILE_BYTES_MAX: u64 = 4 << 20;

/// Formats a user as one line, without a trailing newline.
pub fn line(name: &str, rules: &Rules) -> String {
    format!("user {name} {}", rules::describe(rules))
}

/// The text of a file with these users.
pub fn lines(users: &[(String, Rules)]) -> String {
    users.iter().map(|(name, rules)| line(name, rules) + "\n").collect()
}

/// Reads and parses an ACL file. One without users is refused, because that is what a failed template leaves.
pub fn read(path: &Path, manner: ParseOptions) -> Result<Vec<(String, Rules)>, String> {
    let source = path.display().to_string();
    let contents = text::read_at_most(path, FILE_BYTES_MAX)
        .map_err(|why| format!("Error loading ACLs, opening file '{source}': {why}"))?;
    let users = parse(&contents, &source, manner)?;
    if users.is_empty() {
        return Err(format!(
            "'{source}' defines no user; no user was changed; restore its lines, or remove the setting aclfile"
        ));
    }
    Ok(users)
}

/// Parses the text of an ACL file. `source` names its origin in error messages.
pub fn parse(contents: &str, source: &str, manner: ParseOptions) -> Result<Vec<(String, Rules)>, String> {
    let (mut users, mut errors): (Vec<(String, Rules)>, Vec<String>) = Default::default();
    for (number, line) in config_lines::split(contents.as_bytes()) {
        let line = line.map(String::from_utf8_lossy).and_then(|line| text::check_decoded(&line).map(|()| line));
        let words: Vec<&str> = match &line {
            Ok(line) => line.split_ascii_whitespace().collect(),
            Err(why) => {
                errors.push(format!("{source}:{number}: {why}."));
                continue;
            }
        };
        match &words[..] {
            ["user", name, _rules @ ..] if users.iter().any(|(known, _)| known == name) => {
                errors.push(format!("WARNING: Duplicate user '{name}' found on line {number}."));
            }
            ["user", name, rules @ ..] => match rules::read_configured(rules, manner) {
                Ok(rules) => users.push(((*name).to_owned(), rules)),
                Err(why) => errors.push(format!("{source}:{number}: {why}.")),
            },
            _ => errors.push(format!("{source}:{number} should start with user keyword followed by the username.")),
        }
    }
    if errors.is_empty() {
        return Ok(users);
    }
    let end = "WARNING: ACL errors detected, no change to the previously active ACL rules was performed";
    Err(format!("{} {end}", errors.join(" ")))
}

/// Replaces the file durably. Only the owner can read the new file, because it contains password hashes.
pub fn write(path: &Path, lines: &str) -> io::Result<()> {
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(format!(".{}.tmp", std::process::id()));
    let written = (|| {
        let mut file = fs::OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
        file.write_all(lines.as_bytes())?;
        file.sync_all()?;
        fs::rename(&temporary, path)?;
        let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
        fs::File::open(parent.unwrap_or(Path::new(".")))?.sync_all()
    })();
    if written.is_err() {
        // The write error is the one to report; a leftover temporary file is harmless.
        let _ = fs::remove_file(&temporary);
    }
    written
}

#[cfg(test)]
mod tests {
    use super::super::rules::Unknown;
    use super::*;

    const MANNER: ParseOptions = ParseOptions { all_channels: false, unknown: Unknown::Refused };

    #[test]
    fn file_round_trips() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("users.acl");
        let text = "user alice on >alice ~* &* +@all\n\nuser bob on -@all +@set (+get ~rw*)\n";
        let users = parse(text, "x", MANNER).unwrap();
        write(&path, &lines(&users)).unwrap();
        assert_eq!(read(&path, MANNER).unwrap(), users);
        assert!(!fs::read_to_string(&path).unwrap().contains(">alice"));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn a_file_needs_a_user_and_only_its_comments_may_be_undecodable() {
        let read_bytes = |bytes: &[u8]| {
            let file = tempfile::NamedTempFile::new().unwrap();
            fs::write(&file, bytes).unwrap();
            read(file.path(), MANNER)
        };
        assert_eq!(read_bytes(b"\xef\xbb\xbf# caf\xe9\r\nuser a on\r\n").unwrap().len(), 1);
        assert!(read_bytes(b"user a on >caf\xe9\n").unwrap_err().contains(":1: a value is not UTF-8"));
        for empty in [&b""[..], b"\n# no users\n"] {
            assert!(read_bytes(empty).unwrap_err().contains("defines no user"));
        }
    }

    #[test]
    fn error_names_every_invalid_line_but_no_password() {
        let text = "user a on >sesame\nuser a off\nuse b\nuser c <sesame\nuser d +nosuch";
        let why = parse(text, "users.acl", MANNER).unwrap_err();
        for part in
            ["Duplicate user 'a' found on line 2", "users.acl:3 should", "users.acl:4: ", "users.acl:5: ", "no change"]
        {
            assert!(why.contains(part), "{why}");
        }
        assert!(!why.contains("sesame"), "{why}");
        assert!(read(Path::new("/nowhere"), MANNER).unwrap_err().contains("opening file '/nowhere'"));
    }
}
