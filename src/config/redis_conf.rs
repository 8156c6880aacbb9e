//! Reads a `redis.conf` into directives, with Redis's rules for quotes and `include`.
//!
//! Error messages never quote a value, because it may be a secret.

use crate::util::{glob, inline};
use bytes::Bytes;
use sha2::{Digest, Sha256};
use std::ffi::OsString;
use std::path::{Path, PathBuf};

/// How deeply files may include each other, and how many may be read in all.
const DEPTH_MAX: usize = 16;
const FILES_MAX: usize = 1000;

/// One line of a file, or one flag.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Directive {
    /// Where it was given, for messages.
    pub place: String,
    /// Its name in lower case.
    pub name: String,
    /// Its arguments, joined by spaces.
    pub value: String,
}

/// Access to included files.
pub trait Files {
    /// The text of a file. An error says why it cannot be read.
    fn read(&self, path: &Path) -> Result<String, String>;

    /// The names in a directory.
    fn list(&self, folder: &Path) -> Vec<OsString>;
}

/// The directives of a file and of those that it includes.
#[derive(Debug, Default)]
pub struct Parsed {
    /// In order, without `include`.
    pub directives: Vec<Directive>,
    /// The lines that could not be read.
    pub problems: Vec<String>,
    /// Redis changes its working directory as soon as it reads `dir`.
    dir: PathBuf,
    files: usize,
}

/// Parses a file.
pub fn parse(path: &Path, text: &str, files: &dyn Files) -> Parsed {
    let mut parsed = Parsed::default();
    parsed.add_file(path, text, files, 0);
    parsed
}

/// The rules of a user are split at spaces, so a quoted password that has some is replaced by its hash.
fn without_spaces(rule: &str) -> String {
    match rule.split_at_checked(1) {
        Some((sign @ (">" | "<"), password)) if password.contains(char::is_whitespace) => {
            let hash: String = Sha256::digest(password).iter().map(|byte| format!("{byte:02x}")).collect();
            format!("{}{hash}", if sign == ">" { '#' } else { '!' })
        }
        _ => rule.to_owned(),
    }
}

impl Parsed {
    fn add_file(&mut self, path: &Path, text: &str, files: &dyn Files, depth: usize) {
        for (number, line) in (1..).zip(text.trim_start_matches('\u{feff}').lines().map(str::trim_ascii)) {
            let place = format!("{}, line {number}", path.display());
            if !line.starts_with('#')
                && let Err(problem) = self.add_line(&place, line, files, depth)
            {
                self.problems.push(format!("{place}: {problem}"));
            }
        }
    }

    fn add_line(&mut self, place: &str, line: &str, files: &dyn Files, depth: usize) -> Result<(), String> {
        let words = inline::split(&Bytes::copy_from_slice(line.as_bytes()))
            .ok_or("a quote is not closed, or is followed by more text")?;
        let words: Vec<&str> = words
            .iter()
            .map(|word| str::from_utf8(word))
            .collect::<Result<_, _>>()
            .map_err(|_| "a value is not UTF-8")?;
        let Some((name, arguments)) = words.split_first() else { return Ok(()) };
        let (name, mut value) = (name.to_ascii_lowercase(), arguments.join(" "));
        match &*name {
            _ if arguments.is_empty() => {
                return Err("a directive needs a value; write \"\" for an empty one".to_owned());
            }
            "requirepass" if arguments.len() > 1 => {
                return Err("requirepass takes one value; put it in quotes".to_owned());
            }
            "user" => value = arguments.iter().map(|rule| without_spaces(rule)).collect::<Vec<_>>().join(" "),
            "include" => return self.include(&self.dir.join(value), files, depth + 1),
            "dir" => {
                self.dir = self.dir.join(&value);
                value = self.dir.to_string_lossy().into_owned();
            }
            _ => {}
        }
        self.directives.push(Directive { place: place.to_owned(), name, value });
        Ok(())
    }

    /// The last part of the path may have wildcards, which need not match anything.
    fn include(&mut self, pattern: &Path, files: &dyn Files, depth: usize) -> Result<(), String> {
        let (name, mut paths) = (pattern.file_name().unwrap_or_default().as_encoded_bytes(), vec![pattern.to_owned()]);
        if name.iter().any(|byte| b"*?[".contains(byte)) {
            let folder = pattern.parent().filter(|folder| *folder != Path::new("")).unwrap_or(Path::new("."));
            let matches = |found: &OsString| {
                !found.as_encoded_bytes().starts_with(b".") && glob::matches(name, found.as_encoded_bytes(), false)
            };
            paths = files.list(folder).into_iter().filter(matches).map(|found| folder.join(found)).collect();
            paths.sort();
        }
        for path in paths {
            self.files += 1;
            if depth > DEPTH_MAX || self.files > FILES_MAX {
                return Err("there are too many nested includes; check them for a loop".to_owned());
            }
            self.add_file(&path, &files.read(&path)?, files, depth);
        }
        Ok(())
    }
}
