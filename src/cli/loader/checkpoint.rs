//! The local file from which an interrupted load continues. Keys are identified by their number in the input.
//!
//! ```text
//! position N    the first N keys are done, and on the disks of all their home nodes
//! failed N      the cluster has refused N of them
//! empty 1       the cluster had no keys when the load began
//! begun N       key N may have been written in part
//! ```
//! Later lines override earlier ones.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::path::PathBuf;

/// An open checkpoint file.
pub struct Checkpoint {
    pub path: PathBuf,
    file: File,
    /// Whether the file was left by an earlier run.
    pub is_resumed: bool,
    pub position: u64,
    pub failed: u64,
    pub was_empty: bool,
    pub begun: BTreeSet<u64>,
}

impl Checkpoint {
    /// Opens or creates the checkpoint file. Fails if another process is using it.
    pub fn open(path: PathBuf) -> Result<Checkpoint, String> {
        let failed = |error: io::Error| {
            format!("cannot use the checkpoint file {}: {error}; choose another --state-dir", path.display())
        };
        let text = match fs::read_to_string(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            text => Some(text.map_err(failed)?),
        };
        let file = File::options().create(true).append(true).open(&path).map_err(failed)?;
        if matches!(file.try_lock(), Err(fs::TryLockError::WouldBlock)) {
            return Err(format!("another process is running the same load; it has locked {}", path.display()));
        }
        // A crash may have truncated the last line.
        let complete = text.as_deref().and_then(|text| Some(&text[..=text.rfind('\n')?])).unwrap_or_default();
        file.set_len(complete.len() as u64).map_err(failed)?;
        let mut checkpoint = Checkpoint {
            path,
            file,
            is_resumed: text.is_some(),
            position: 0,
            failed: 0,
            was_empty: false,
            begun: BTreeSet::new(),
        };
        for (name, number) in complete.lines().filter_map(|line| line.split_once(' ')) {
            checkpoint.apply(name, number.parse().unwrap_or(0));
        }
        Ok(checkpoint)
    }

    fn apply(&mut self, name: &str, number: u64) {
        match name {
            "position" => (self.position, self.begun) = (number, self.begun.split_off(&number)),
            "failed" => self.failed = number,
            "empty" => self.was_empty = true,
            "begun" => _ = self.begun.insert(number),
            _ => {}
        }
    }

    /// Adds a line, and waits until it is on disk.
    pub fn record(&mut self, name: &str, number: u64) -> Result<(), String> {
        self.apply(name, number);
        let written = self.file.write_all(format!("{name} {number}\n").as_bytes()).and_then(|()| self.file.sync_data());
        written.map_err(|error| format!("cannot write the checkpoint file {}: {error}", self.path.display()))
    }

    /// Deletes the file, so that the same command starts from the beginning.
    pub fn remove(&self) -> Result<(), String> {
        fs::remove_file(&self.path)
            .map_err(|error| format!("the load is complete, but {} cannot be deleted: {error}", self.path.display()))
    }
}
