//! Reads a `redis.conf` into directives, with Redis's rules for quotes and `include`.
//!
//! Error messages never quote a value, because it may be a secret.

use super::{Config, text};
use crate::util::{config_lines, glob, inline};
use bytes::Bytes;
use sha2::{Digest, Sha256};
use std::ffi::OsString;
use std::path::{Path, PathBuf};

/// How deeply files may include each other, and how many may be read in all.
const DEPTH_MAX: usize = 16;
const FILES_MAX: usize = 1000;

/// The directives that Redis accepts without a value.
pub const MAY_BE_BARE: [&str; 2] = ["save", "latency-tracking-info-percentiles"];

/// One line of a file, or one flag.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Directive {
    /// Where the directive was given, for messages.
    pub place: String,
    /// The directive's name in lower case.
    pub name: String,
    /// The directive's arguments, joined by spaces.
    pub value: String,
}

/// Access to included files.
pub trait Files {
    /// The contents of a file. An error says why it cannot be read.
    fn read(&self, path: &Path) -> Result<String, String>;

    /// The names in a directory.
    fn list(&self, folder: &Path) -> Vec<OsString>;
}

/// The directives of a file and of those that it includes.
#[derive(Debug, Default)]
pub struct Parsed {
    /// The directives in order, except for `include`.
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

/// The rules of a user are text that is split at spaces, so a password that would not survive that is replaced by its
/// hash.
fn hash_awkward_password(rule: &mut Bytes) {
    if let [sign @ (b'>' | b'<'), password @ ..] = &rule[..]
        && !str::from_utf8(password).is_ok_and(|password| !password.contains(char::is_whitespace))
    {
        let hash = hex::encode(Sha256::digest(password));
        *rule = format!("{}{hash}", if *sign == b'>' { '#' } else { '!' }).into();
    }
}

/// Whether a line is an assignment, whose equals sign must not become a part of the value.
fn is_toml(name: &str, arguments: &[&str]) -> bool {
    // A password may begin with any character.
    let is_password = arguments.len() == 1 && Config::is_secret(name);
    name.contains('=') || (!is_password && arguments.first().is_some_and(|first| first.starts_with('=')))
}

fn has_wildcard(name: &[u8]) -> bool {
    name.iter().any(|byte| b"*?[".contains(byte))
}

impl Parsed {
    fn add_file(&mut self, path: &Path, text: &str, files: &dyn Files, depth: usize) {
        for (number, line) in config_lines::split(text.as_bytes()) {
            let place = format!("{}, line {number}", path.display());
            if let Err(problem) = line.map_err(str::to_owned).and_then(|line| self.add_line(&place, line, files, depth))
            {
                self.problems.push(format!("{place}: {problem}"));
            }
        }
    }

    fn add_line(&mut self, place: &str, line: &[u8], files: &dyn Files, depth: usize) -> Result<(), String> {
        text::check_decoded(&String::from_utf8_lossy(line))?;
        let mut words =
            inline::split(&Bytes::copy_from_slice(line)).ok_or("a quote is not closed, or is followed by more text")?;
        if words.first().is_some_and(|name| name.eq_ignore_ascii_case(b"user")) {
            words.iter_mut().skip(2).for_each(hash_awkward_password);
        }
        let words: Vec<&str> = words
            .iter()
            .map(|word| str::from_utf8(word))
            .collect::<Result<_, _>>()
            .map_err(|_| "a value is not UTF-8; change it, or if it is a password, give it in a user directive")?;
        let Some((name, arguments)) = words.split_first() else { return Ok(()) };
        let (name, mut value) = (name.to_ascii_lowercase(), arguments.join(" "));
        match &*name {
            _ if is_toml(&name, arguments) => {
                return Err(
                    "this line is in TOML, but a file whose name ends in .conf is read as a redis.conf; remove the \
                            equals sign, or rename a TOML file to end in .toml"
                        .to_owned(),
                );
            }
            _ if arguments.is_empty() && !MAY_BE_BARE.contains(&&*name) => {
                return Err("a directive needs a value; write \"\" for an empty one".to_owned());
            }
            "requirepass" if arguments.len() > 1 => {
                return Err("requirepass takes one value; put it in quotes".to_owned());
            }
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
        if has_wildcard(name) {
            let folder = pattern.parent().filter(|folder| *folder != Path::new("")).unwrap_or(Path::new("."));
            let names = files.list(folder);
            if names.is_empty() && has_wildcard(folder.as_os_str().as_encoded_bytes()) {
                return Err("only the file name may have wildcards; write one include for each directory".to_owned());
            }
            let matches = |found: &OsString| {
                !found.as_encoded_bytes().starts_with(b".") && glob::matches(name, found.as_encoded_bytes(), false)
            };
            paths = names.into_iter().filter(matches).map(|found| folder.join(found)).collect();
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
