//! Gives a process its own clock: libfaketime intercepts the calls that read the time and adds an offset from a file.
//!
//! Only the wall clock is shifted. The monotonic clock, which timers and timeouts use, is not affected.

use std::path::{Path, PathBuf};

/// The library directory of Debian and its derivatives.
const LIBRARIES: &str = "/usr/lib";

/// How long a process caches the offset, in seconds. This is libfaketime's minimum.
const CACHED_SECONDS: &str = "1";

/// Writes the clock's offset to its file.
pub fn set(clock: &Path, ahead_ms: i64) {
    // The process may read the file at any moment, so it is replaced atomically.
    let new = clock.with_extension("clock-new");
    std::fs::write(&new, format!("{:+.3}\n", ahead_ms as f64 / 1000.0)).expect("a file can be written");
    std::fs::rename(&new, clock).expect("a file can be renamed");
}

/// The environment variables that make a process use the offset in this file.
pub fn environment(clock: &Path) -> [(&'static str, PathBuf); 4] {
    [
        ("LD_PRELOAD", library()),
        ("FAKETIME_TIMESTAMP_FILE", clock.to_path_buf()),
        ("FAKETIME_CACHE_DURATION", CACHED_SECONDS.into()),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1".into()),
    ]
}

fn library() -> PathBuf {
    let places = std::fs::read_dir(LIBRARIES).into_iter().flatten().flatten();
    let found = places.map(|place| place.path().join("faketime/libfaketimeMT.so.1")).find(|path| path.exists());
    found.expect("libfaketime is not installed; run compat-tests/install")
}

/// Removes the shared memory that a killed process has left. It would keep a later process with that id from starting.
pub fn clean_up(pid: u32) {
    for name in ["faketime_shm", "sem.faketime_sem"] {
        let _ = std::fs::remove_file(format!("/dev/shm/{name}_{pid}"));
    }
}
