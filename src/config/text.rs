//! Reads the text files that an operator writes: a TOML file, a `redis.conf`, an ACL file or a secret's file.
//!
//! # Contract
//! - A file is UTF-8, unless a byte order mark says that it is UTF-16. The mark is not part of the text.
//! - Bytes that cannot be decoded become U+FFFD, so that a comment may have any encoding. Callers pass everything that
//!   is not a comment to [`check_decoded`].

use std::io::Read;
use std::path::Path;

/// The maximum size of a file, far above that of the fully commented `config/dynamis.toml`.
pub const FILE_BYTES_MAX: u64 = 1 << 20;

/// Returns a file's text, or the reason why it cannot be read. The reason does not name the file. This function blocks.
pub fn read(path: &Path) -> Result<String, String> {
    read_at_most(path, FILE_BYTES_MAX)
}

/// Works like [`read`], for a kind of file that has another maximum size.
pub fn read_at_most(path: &Path, bytes_max: u64) -> Result<String, String> {
    let mut bytes = Vec::new();
    let opened = std::fs::File::open(path).map_err(|error| error.to_string())?;
    opened.take(bytes_max + 1).read_to_end(&mut bytes).map_err(|error| error.to_string())?;
    if bytes.len() as u64 > bytes_max {
        return Err(format!("it is longer than {bytes_max} bytes"));
    }
    let (text, _encoding, _has_errors) = encoding_rs::UTF_8.decode(&bytes);
    Ok(text.into_owned())
}

/// Refuses a part of a file in which some bytes could not be decoded, or that has the null characters of UTF-16
/// without a byte order mark. The error does not quote it.
pub fn check_decoded(part: &str) -> Result<(), &'static str> {
    if part.contains([char::REPLACEMENT_CHARACTER, '\0']) {
        return Err("a value is not UTF-8; save the file as UTF-8");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{check_decoded, read};

    fn text_of(bytes: &[u8]) -> String {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, bytes).unwrap();
        read(file.path()).unwrap()
    }

    #[test]
    fn a_byte_order_mark_chooses_the_encoding() {
        for bytes in [&b"a\xc3\xa9"[..], b"\xef\xbb\xbfa\xc3\xa9", b"\xff\xfea\0\xe9\0", b"\xfe\xff\0a\0\xe9"] {
            assert_eq!(text_of(bytes), "aé");
        }
    }

    #[test]
    fn undecodable_bytes_spoil_only_their_own_line() {
        let text = text_of(b"caf\xe9\nport 1\n");
        let decoded: Vec<bool> = text.lines().map(|line| check_decoded(line).is_ok()).collect();
        assert_eq!(decoded, [false, true]);
    }
}
