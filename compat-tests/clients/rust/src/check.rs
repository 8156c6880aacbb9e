//! Shared code for the checks: collects every mismatch, prints them, and exits with their count.

use std::fmt::{Debug, Display};
use std::process::ExitCode;

/// An error that aborts a check.
pub type Failure = Box<dyn std::error::Error>;

/// The mismatches found so far.
#[derive(Default)]
pub struct Checks(Vec<String>);

impl Checks {
    /// Records a mismatch if `got` differs from `wanted`.
    pub fn expect<G: PartialEq<W> + Debug, W: Debug>(&mut self, what: &str, got: G, wanted: W) {
        if got != wanted {
            self.0.push(format!("{what}: expected {wanted:?}, got {got:?}"));
        }
    }

    /// Records a mismatch unless the call failed with an error that contains `text`.
    pub fn refused<T: Debug, E: Display>(&mut self, what: &str, outcome: Result<T, E>, text: &str) {
        match outcome {
            Err(error) if error.to_string().contains(text) => {}
            Err(error) => self.0.push(format!("{what}: expected an error with {text:?}, got {error}")),
            Ok(got) => self.0.push(format!("{what}: expected an error, got {got:?}")),
        }
    }

    /// Prints all mismatches, and returns their number (at most 100) as the exit code.
    pub fn finish(self) -> ExitCode {
        println!("{}", if self.0.is_empty() { "ok".to_owned() } else { self.0.join("\n") });
        ExitCode::from(self.0.len().min(100) as u8)
    }
}
