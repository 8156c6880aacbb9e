//! Finds panics in logs. A node survives most panics, so a test's other checks may not notice one.

use std::path::Path;

/// The number of panics that a failure prints.
const PANICS_SHOWN: usize = 10;

/// Fails the test if a log reports a panic. If the test is already failing, this only prints the panics, so it is safe
/// to call from a destructor.
pub fn check(log: &Path) {
    // A node that was never started has no log.
    let bytes = std::fs::read(log).unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    let panics: Vec<&str> = text.lines().filter(|line| line.contains("panicked")).take(PANICS_SHOWN).collect();
    if !panics.is_empty() {
        eprintln!("---- the panics in {}:\n{}", log.display(), panics.join("\n"));
        assert!(std::thread::panicking(), "a node panicked: {}", panics[0]);
    }
}
