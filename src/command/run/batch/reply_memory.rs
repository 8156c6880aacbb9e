//! Counts the replies of a batch against the memory budget until they are written.
//!
//! # Contract
//! - Every command's reply passes through here, so a command needs no check of its own unless a single reply can be far larger than its request.
//! - A pipeline whose replies have grown large stops to write them, and then continues.
//! - An EXEC cannot stop. A large reply that does not fit is replaced by `OOM`, unless its command has changed something.

use crate::command::table::{Entry, flag};
use crate::coordinator::request::read_budget::ReadBudget;
use crate::domain::allowance::{Account, Claim, Refused, UNCOUNTED_BYTES};
use crate::resp::reply::Reply;
use crate::runtime::memory_budget::BUDGETED_BYTES_MIN;

/// A batch begins no further request once its replies take this much memory.
const BATCH_BYTES_MAX: usize = 4 << 20;

/// The replies of one batch.
#[derive(Default)]
pub struct ReplyMemory {
    bytes: usize,
    /// The numbers of the commands whose reply in a transaction was replaced.
    refused: Vec<u16>,
    /// Whether the next reply was produced outside the rounds, so that its large values are not counted yet.
    pub was_waited_for: bool,
}

impl ReplyMemory {
    /// Whether the replies are to be written before another request begins.
    pub fn is_full(&self) -> bool {
        self.bytes >= BATCH_BYTES_MAX
    }

    /// Whether a command of a transaction is refused before it runs. Building thousands of replies only to drop them would take minutes.
    pub fn refuses(&self, entry: &Entry) -> bool {
        self.refused.contains(&entry.number)
    }

    /// Counts a reply's memory, or replaces the reply if it does not fit. `is_child` marks a command inside an EXEC.
    pub fn count(&mut self, read_budget: &ReadBudget, entry: &Entry, is_child: bool, reply: &mut Reply) -> Claim {
        let was_waited_for = std::mem::take(&mut self.was_waited_for);
        // Large values were counted when they were read or made.
        let bytes = if was_waited_for { reply.bytes() } else { reply.bytes_without(BUDGETED_BYTES_MIN) };
        if bytes < UNCOUNTED_BYTES {
            return Claim::default();
        }
        self.bytes += bytes;
        let has_keys = entry.command.key_specifications().next().is_some();
        // The replies of a pipeline are bounded by its read budget and by `is_full`.
        if (!is_child && !was_waited_for) || entry.command.is(flag::WRITE) || matches!(reply, Reply::Several(_)) {
            return read_budget.charge(bytes as u64);
        }
        read_budget.claim(bytes as u64, false).unwrap_or_else(|_| {
            if is_child && !has_keys {
                self.refused.push(entry.number);
            }
            *reply = Refused::NoMemory.into();
            Claim::default()
        })
    }
}
