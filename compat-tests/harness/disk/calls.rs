//! Records the file operations of a node, and makes one of them fail.

use super::compile;
use rustix::io::Errno;
use std::path::{Path, PathBuf};
use tempfile::TempDir;

/// The compiled `calls.c`, which intercepts file operations when it is preloaded into a node.
#[derive(Debug)]
pub struct Interceptor {
    library: PathBuf,
    _home: TempDir,
}

/// One file operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Call {
    /// The name of the C function.
    pub name: String,
    /// The file or directory.
    pub path: PathBuf,
    /// Whether the interceptor made it fail.
    pub failed: bool,
}

impl Interceptor {
    /// Compiles the library; `None` where there is no C compiler.
    pub fn new() -> Option<Interceptor> {
        let (home, library) = compile(include_str!("calls.c"))?;
        Some(Interceptor { library, _home: home })
    }

    /// Begins a new record of the operations at or below `root`, and returns the environment that a node needs for that.
    /// `failure` gives the number of the operation that fails, counted from 1, and its error.
    pub fn watch(&self, root: &Path, failure: Option<(usize, Errno)>) -> Vec<(String, String)> {
        std::fs::write(record_of(root), "").expect("the record can be emptied");
        let (number, errno) = failure.map_or((0, 0), |(number, errno)| (number, errno.raw_os_error()));
        let variables = [
            ("LD_PRELOAD", self.library.display().to_string()),
            ("DYNAMIS_TEST_ROOT", root.display().to_string()),
            ("DYNAMIS_TEST_CALLS", record_of(root).display().to_string()),
            ("DYNAMIS_TEST_FAIL_AT", number.to_string()),
            ("DYNAMIS_TEST_ERRNO", errno.to_string()),
        ];
        variables.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
    }

    /// The operations at or below `root` since [`Interceptor::watch`], in order.
    pub fn calls(&self, root: &Path) -> Vec<Call> {
        let record = std::fs::read_to_string(record_of(root)).expect("the record can be read");
        let call = |(name, path): (&str, &str)| Call {
            name: name.trim_start_matches('!').to_owned(),
            path: path.into(),
            failed: name.starts_with('!'),
        };
        record.lines().filter_map(|line| line.split_once(' ')).map(call).collect()
    }
}

/// The path of the record. It is outside `root`, so that writing it is not recorded.
fn record_of(root: &Path) -> PathBuf {
    root.with_file_name("file-operations")
}
