//! Memory reservations: a command reserves memory before it builds something that may be much larger than its request.
//!
//! # Contract
//! - The data that a command reads and the reply that it returns are counted automatically. It has to
//!   [claim](Allowance::claim) only what it builds in between, such as a value whose length the client chose, a
//!   decompressed payload, or a result whose size is the product of two counts.
//! - A claim never waits. A command claims before it changes anything, so a [`Refused`] command has changed nothing.
//! - The memory stays reserved until the [`Claim`] is dropped.

use bytes::Bytes;
use std::fmt;
use std::sync::Arc;

/// The memory overhead of a decoded collection member, excluding its name and value. It covers both the sibling and the
/// copy that a command sees.
pub const DECODED_MEMBER_BYTES: usize = 224;

/// Smaller claims are not counted: every command takes about this much anyway.
pub const UNCOUNTED_BYTES: usize = 1024;

/// Why a command does not get memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refused {
    /// The command needs more than one request may use, or other requests hold the memory and it cannot wait.
    NoMemory,
    /// The command must restart after its connection has waited for the memory.
    Deferred,
}

impl Refused {
    /// The error line. A command that returns the line of [`Refused::Deferred`] is restarted by the scheduler.
    pub const fn line(self) -> &'static str {
        match self {
            Refused::NoMemory => {
                "OOM this request needs more memory than is available to it; nothing was changed; ask for less at a time, or try \
                 again later (INFO shows request_bytes_max and large_values_bytes)"
            }
            Refused::Deferred => {
                "OOM other requests hold the memory that this one needs; nothing was changed; try again"
            }
        }
    }
}

/// The memory account of one client's requests.
pub trait Account: Send + Sync {
    /// Reserves `bytes` until the claim is dropped. `may_defer` is true if the command can be restarted.
    fn claim(&self, bytes: u64, may_defer: bool) -> Result<Claim, Refused>;
}

/// A command's access to its client's [`Account`]. The default one has no limit.
#[derive(Clone, Default)]
pub struct Allowance {
    account: Option<Arc<dyn Account>>,
    may_defer: bool,
}

impl Allowance {
    /// Creates an allowance for a step that follows a read and has changed nothing, so the scheduler can restart its
    /// command.
    pub fn deferring(account: Arc<dyn Account>) -> Allowance {
        Allowance { account: Some(account), may_defer: true }
    }

    /// Creates an allowance for code that cannot be restarted. Its claims succeed or fail immediately.
    pub fn immediate(account: Arc<dyn Account>) -> Allowance {
        Allowance { account: Some(account), may_defer: false }
    }

    /// Asks for `bytes` before they are allocated.
    pub fn claim(&self, bytes: usize) -> Result<Claim, Refused> {
        match &self.account {
            Some(account) if bytes >= UNCOUNTED_BYTES => account.claim(bytes as u64, self.may_defer),
            _ => Ok(Claim::default()),
        }
    }

    /// Returns a meter for a result whose size is not known in advance.
    pub fn meter(&self) -> Meter {
        Meter { allowance: self.clone(), claim: Claim::default(), claimed: UNCOUNTED_BYTES, used: 0, refused: None }
    }
}

/// All allowances compare equal, so that they do not affect the equality of requests.
impl PartialEq for Allowance {
    fn eq(&self, _: &Allowance) -> bool {
        true
    }
}

impl Eq for Allowance {}

impl fmt::Debug for Allowance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Allowance")
    }
}

/// Memory that counts against the budget until this is dropped.
#[derive(Default)]
pub struct Claim(Vec<Box<dyn Send + Sync>>);

impl Claim {
    /// A claim that lasts as long as `guard` does.
    pub fn of(guard: impl Send + Sync + 'static) -> Claim {
        Claim(vec![Box::new(guard)])
    }

    /// Whether nothing is counted.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Takes over another claim.
    pub fn join(&mut self, other: Claim) {
        self.0.extend(other.0);
    }

    /// Attaches the claim to `bytes`, so that it lasts until their last clone is dropped. Do not use this for stored
    /// values, because a cache may retain them.
    pub fn cover(self, bytes: Bytes) -> Bytes {
        if self.is_empty() { bytes } else { Bytes::from_owner(Covered { bytes, _claim: self }) }
    }
}

impl fmt::Debug for Claim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Claim")
    }
}

struct Covered {
    bytes: Bytes,
    _claim: Claim,
}

impl AsRef<[u8]> for Covered {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// A claim that grows with a result.
pub struct Meter {
    allowance: Allowance,
    claim: Claim,
    claimed: usize,
    used: usize,
    refused: Option<Refused>,
}

impl Meter {
    /// Counts `bytes` more. After one refusal it refuses everything.
    pub fn add(&mut self, bytes: usize) -> Result<(), Refused> {
        self.used = self.used.saturating_add(bytes);
        if self.used > self.claimed && self.refused.is_none() {
            // Claim in growing steps, so that many small additions lock the budget only a few times.
            let step = (self.used - self.claimed).max(self.claimed / 8).max(UNCOUNTED_BYTES);
            match self.allowance.claim(step) {
                Ok(claim) => self.claim.join(claim),
                Err(refused) => self.refused = Some(refused),
            }
            self.claimed = self.claimed.saturating_add(step);
        }
        self.refused.map_or(Ok(()), Err)
    }

    /// Returns the accumulated claim, or the error if an addition was refused.
    pub fn finish(&mut self) -> Result<Claim, Refused> {
        self.refused.map_or_else(|| Ok(std::mem::take(&mut self.claim)), Err)
    }
}
