//! Counts the replies of a batch against the memory budget until they are written. When large values have used up that
//! budget, it sends the finished replies early, so that the remaining requests can continue.
//!
//! # Contract
//! - Every command's reply passes through here, so a command needs no check of its own unless a single reply can be far larger than its request.
//! - A pipeline whose replies have grown large stops to write them, and then continues.
//! - An EXEC cannot stop. A large reply that does not fit is replaced by `OOM`, unless its command has changed something.
//! - Replies are always sent in request order. The reply to `EXEC` or `MGET` cannot be split. It needs memory for all its
//!   values at once, and fails if that much may never become available.

use super::pending_reply::PendingReply;
use super::presence::Presence;
use crate::command::table::{Entry, flag};
use crate::coordinator::request::read_budget::ReadBudget;
use crate::domain::allowance::{Account, Claim, Refused, UNCOUNTED_BYTES};
use crate::resp::reply::Reply;
use crate::runtime::memory_budget::BUDGETED_BYTES_MIN;
use crate::session::Session;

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

/// The progress of a batch since it last exhausted its memory budget.
#[derive(Default)]
pub struct EarlyReplies {
    /// Whether a command was answered.
    pub made_progress: bool,
    /// The number of requests whose replies have been passed to the connection.
    handed_over: usize,
    /// Whether the last attempt to get more memory failed.
    was_refused: bool,
}

impl EarlyReplies {
    /// Whether restarting a command is pointless: more memory was refused, and no reply has freed any since. This outlasts a
    /// round, because a command may run out of memory only in its second round.
    pub(super) fn is_exhausted(&self) -> bool {
        self.was_refused && !self.made_progress
    }

    /// Frees memory for the deferred operations by sending the finished replies at the start of the batch. Returns
    /// false if no memory is available, or if the client is gone, in which case nothing more is read.
    pub(super) async fn send<P: Presence + Sync>(
        &mut self,
        requests: &mut [PendingReply],
        session: &mut Session,
        presence: &P,
    ) -> bool {
        let made_progress = std::mem::take(&mut self.made_progress);
        let ready = requests.iter_mut().skip(self.handed_over).take_while(|pending_reply| pending_reply.is_whole());
        let (mut answers, mut claim) = (Vec::new(), Claim::default());
        for pending_reply in ready {
            self.handed_over += 1;
            answers.extend(pending_reply.hand_over());
            claim.join(std::mem::take(&mut pending_reply.claim));
        }
        let is_here = answers.is_empty() || presence.hand_over(answers).await;
        drop(claim);
        let has_room = tokio::select! {
            biased;
            () = std::future::ready(()), if !is_here => None,
            has_room = session.read_budget.widen(made_progress) => Some(has_room),
            () = session.client.killed() => None,
            () = presence.gone() => None,
        };
        if has_room.is_none() {
            session.read_budget.close();
        }
        self.was_refused = has_room != Some(true);
        !self.was_refused
    }
}
