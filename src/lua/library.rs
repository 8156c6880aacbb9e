//! A function library: its source, its `#!lua name=…` line and the functions that it registers.

use super::script::{Script, sha1_hex};
use crate::util::inline;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// A function as `redis.register_function` has declared it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Declaration {
    /// The function's name, which is case-insensitive for callers.
    pub name: String,
    /// The text for `FUNCTION LIST`.
    pub description: Option<Vec<u8>>,
    /// The names of the function's flags, in lower case.
    pub flags: Vec<String>,
}

impl Declaration {
    pub fn has(&self, flag: &str) -> bool {
        self.flags.iter().any(|declared| declared == flag)
    }
}

/// A library that has been run once to find its functions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Library {
    /// The name from the library's first line.
    pub name: String,
    pub script: Script,
    /// The library's functions, in the order in which they were registered.
    pub functions: Vec<Declaration>,
}

/// Hashes a library's source. Its first line is not valid in a script, so a library and a script never share a digest.
pub fn script_of(body: Bytes) -> Script {
    Script { sha: sha1_hex(&body), body, flags: None }
}

/// The name that a library's first line declares. An error is Redis's error line.
pub fn name_of(source: &Bytes) -> Result<String, String> {
    if !source.starts_with(b"#!") {
        return Err("ERR Missing library metadata".to_owned());
    }
    let words = source.iter().position(|&byte| byte == b'\n').and_then(|end| inline::split(&source.slice(..end)));
    let Some([engine, options @ ..]) = words.as_deref() else { return Err("ERR Invalid library metadata".to_owned()) };
    let mut name = None;
    for option in options {
        let Some((_, value)) = option.split_at_checked(5).filter(|(key, _)| key.eq_ignore_ascii_case(b"name=")) else {
            return Err(format!("ERR Invalid metadata value given: {}", super::failure::line(option)));
        };
        if name.replace(value).is_some() {
            return Err("ERR Invalid metadata value, name argument was given multiple times".to_owned());
        }
    }
    let name = name.ok_or("ERR Library name was not given")?;
    if name.is_empty() || !name.iter().all(|&byte| byte.is_ascii_alphanumeric() || byte == b'_') {
        return Err("ERR Library names can only contain letters, numbers, or underscores(_) and must be at least one \
                    character long"
            .to_owned());
    }
    if !engine.eq_ignore_ascii_case(b"#!lua") {
        return Err(format!("ERR Engine '{}' not found", super::failure::line(&engine[2..])));
    }
    Ok(String::from_utf8_lossy(name).into_owned())
}
