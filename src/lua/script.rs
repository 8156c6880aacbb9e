//! A script's source, its SHA-1 digest and the flags of its `#!lua` line.

use bytes::Bytes;
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};

/// The flags that a script declares with `#!lua flags=…`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Flags {
    /// `no-writes`: the script only reads.
    pub no_writes: bool,
    /// `allow-oom`: accepted, but it has no effect, because `maxmemory` never refuses a script.
    pub allow_oom: bool,
    /// `no-cluster`: the script must not run in cluster mode.
    pub no_cluster: bool,
}

/// A script whose shebang is valid. Its Lua code has not been checked yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Script {
    /// The SHA-1 digest of the body, in lower-case hexadecimal.
    pub sha: [u8; 40],
    /// The source as the client sent it, including any shebang.
    pub body: Bytes,
    /// The declared flags, or `None` if the script has no shebang.
    pub flags: Option<Flags>,
}

impl Script {
    /// Hashes a script and parses its shebang. An error is Redis's error line.
    pub fn parse(body: Bytes) -> Result<Script, String> {
        let flags = match shebang(&body) {
            Some(line) if line.len() == body.len() => return Err("ERR Invalid script shebang".to_owned()),
            Some(line) => Some(parse_flags(&String::from_utf8_lossy(line))?),
            None => None,
        };
        Ok(Script { sha: sha1_hex(&body), body, flags })
    }

    /// The Lua code. It keeps the shebang's line ending, so that errors have the right line numbers.
    pub(super) fn code(&self) -> &[u8] {
        &self.body[shebang(&self.body).map_or(0, <[u8]>::len)..]
    }
}

fn shebang(body: &[u8]) -> Option<&[u8]> {
    body.starts_with(b"#!").then(|| body.split(|&byte| byte == b'\n').next()).flatten()
}

fn parse_flags(line: &str) -> Result<Flags, String> {
    let mut parts = line.split_ascii_whitespace();
    let engine = parts.next().unwrap_or_default();
    if engine != "#!lua" {
        return Err(format!("ERR Unexpected engine in script shebang: {engine}"));
    }
    let mut flags = Flags::default();
    for option in parts {
        let names = option.strip_prefix("flags=").ok_or_else(|| format!("ERR Unknown lua shebang option: {option}"))?;
        if names.is_empty() {
            continue;
        }
        for name in names.split(',') {
            match name {
                "no-writes" => flags.no_writes = true,
                "allow-oom" => flags.allow_oom = true,
                "no-cluster" => flags.no_cluster = true,
                // These are accepted, and have no effect.
                "allow-stale" | "allow-cross-slot-keys" => {}
                _ => return Err(format!("ERR Unexpected flag in script shebang: {name}")),
            }
        }
    }
    Ok(flags)
}

/// The SHA-1 digest of `bytes`, in lower-case hexadecimal.
pub(super) fn sha1_hex(bytes: &[u8]) -> [u8; 40] {
    let mut digits = [0; 40];
    hex::encode_to_slice(digest(&SHA1_FOR_LEGACY_USE_ONLY, bytes), &mut digits).expect("SHA-1 has 20 bytes");
    digits
}
