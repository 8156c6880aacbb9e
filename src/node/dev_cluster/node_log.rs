//! The log file of one node of a development cluster, and the warnings in it that belong on the terminal.
//!
//! The node writes the file itself and the parent process reads it, so a stalled or closed terminal never blocks a
//! node.

use std::fs::{File, OpenOptions};
use std::io::{self, BufRead, BufReader, Seek, SeekFrom};
use std::path::Path;

/// Reads what a node appends to its log.
pub(super) struct NodeLog {
    reader: BufReader<File>,
    /// The start of a line that the node has not finished writing.
    line: Vec<u8>,
}

impl NodeLog {
    /// Opens or creates the log. Returns the file for the node to append to, and a reader of the new lines.
    pub(super) fn open(path: &Path) -> io::Result<(File, NodeLog)> {
        let writer = OpenOptions::new().create(true).append(true).open(path)?;
        let mut reader = File::open(path)?;
        reader.seek(SeekFrom::End(0))?;
        Ok((writer, NodeLog { reader: BufReader::new(reader), line: Vec::new() }))
    }

    /// The next warning or error, if the node has written one.
    pub(super) fn next_warning(&mut self) -> Option<String> {
        loop {
            self.reader.read_until(b'\n', &mut self.line).ok()?;
            let line = String::from_utf8_lossy(self.line.strip_suffix(b"\n")?).into_owned();
            self.line.clear();
            if !is_routine(&line) {
                return Some(line);
            }
        }
    }
}

/// Whether a line of either log format is below the level of a warning. A line without a level says why a node exited.
fn is_routine(line: &str) -> bool {
    let level = if line.starts_with('{') { line.split('"').nth(7) } else { line.split_whitespace().nth(1) };
    matches!(level, Some("INFO" | "DEBUG" | "TRACE"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_classified_by_their_log_level_alone() {
        assert!(is_routine("2026-01-01T00:00:00.000000Z  INFO a WARN b"));
        assert!(is_routine(r#"{"time":"2026-01-01T00:00:00Z","level":"INFO","message":"WARN"}"#));
        assert!(!is_routine("2026-01-01T00:00:00.000000Z  WARN a INFO b"));
        assert!(!is_routine(r#"{"time":"2026-01-01T00:00:00Z","level":"ERROR","message":"INFO"}"#));
        assert!(!is_routine("dynamis-server: the port is in use"));
    }
}
