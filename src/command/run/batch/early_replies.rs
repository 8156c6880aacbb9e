//! Sends the finished replies of a batch early when large values have used up their memory budget, so that the
//! remaining requests can continue.
//!
//! Contract: replies are always sent in request order. The reply to `EXEC` or `MGET` cannot be split. It needs memory
//! for all its values at once, and fails if that much may never become available.

use super::pending_reply::PendingReply;
use super::presence::Presence;
use crate::domain::allowance::Claim;
use crate::dynamo::message::operation::{Failure, Outcome};
use crate::session::{PortKind, Session};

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

/// Fails the operations that are still deferred for lack of memory.
pub fn fail(outcomes: &mut [Outcome]) {
    let left_out = outcomes.iter_mut().filter(|outcome| matches!(outcome, Outcome::Deferred));
    left_out.for_each(|outcome| *outcome = Outcome::Failed(Failure::NoMemory));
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
            if session.port_kind == PortKind::ClusterView {
                pending_reply.translate_for_cluster_view();
            }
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
