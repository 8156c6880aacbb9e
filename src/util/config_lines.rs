//! Splits a `redis.conf` or an ACL file into lines. It also splits the manifest of an append-only file, so it works on
//! bytes.

/// The error for a carriage return without a line feed. Redis does not end a line there, so a comment would hide
/// settings that an editor shows as active.
const BARE_CR: &str = "a carriage return has no line feed after it; save the file with LF or CRLF line endings";

/// Returns the number and the trimmed text of each line that is neither blank nor a comment, or why it is unusable.
pub fn split(text: &[u8]) -> impl Iterator<Item = (usize, Result<&[u8], &'static str>)> {
    let lines = text.split(|byte| *byte == b'\n');
    (1..).zip(lines).filter_map(|(number, line)| match line.trim_ascii() {
        line if line.contains(&b'\r') => Some((number, Err(BARE_CR))),
        [] | [b'#', ..] => None,
        line => Some((number, Ok(line))),
    })
}
