//! Runs a transaction again after the failure of another node has aborted it, so that its client sees no error.
//!
//! The batch has consumed its session's queue and watches by then, so further attempts run in a [proxy].

use super::message::{Ran, Repeatable, Shape, Verdict};
use super::segment::Segment;
use super::{Presence, RequestBatch, proxy};
use crate::coordinator::request::read_budget::ReadBudget;
use crate::dynamo::message::operation::Failure;
use crate::resp::reply::Reply;
use std::ops::Range;
use tokio::time::Instant;

impl<P: Presence + Sync> RequestBatch<'_, P> {
    pub(super) fn copy_of(&self, segment: &Segment) -> Repeatable {
        let requests = self.requests_of(segment).into_iter().cloned().collect();
        Repeatable { shape: segment.shape, requests, watched: self.watched_by(segment) }
    }

    /// Prepares for an abort of the segment that this batch is about to run. Scripts and blocking commands make their own
    /// attempts.
    pub(super) fn keep_for_retry(&mut self, segment: &Segment) {
        self.repeatable = match segment.shape {
            Shape::Commands => Some(Repeatable::COMMANDS),
            Shape::Exec => Some(self.copy_of(segment)),
            _ => None,
        };
    }

    /// Commits the open transaction, if there is one, and repeats it if it aborts.
    pub(super) async fn commit_or_retry(&mut self) {
        let repeatable = self.repeatable.take().zip(self.isolation.positions());
        if repeatable.is_some() {
            self.isolation.failure = None;
        }
        self.isolation.commit(&mut self.pending).await;
        if let Some((repeatable, positions)) = repeatable.filter(|_| self.isolation.failure == Some(Failure::Aborted)) {
            Box::pin(self.retry(repeatable, positions)).await;
        }
    }

    async fn retry(&mut self, mut repeatable: Repeatable, positions: Range<usize>) {
        if repeatable.requests.is_empty() {
            repeatable.requests = self.requests[positions.clone()].to_vec();
        }
        let deadline = Instant::now() + self.server.coordinator.lock_wait_max();
        let replies = loop {
            match self.run_here(repeatable.clone()).await {
                Verdict::Declined if Instant::now() < deadline => {}
                Verdict::Ran(Ran { mut replies, .. }) if repeatable.shape == Shape::Exec && replies[0] == Reply::Ok => {
                    break vec![Reply::Array(replies.split_off(1))];
                }
                Verdict::Ran(ran) => break ran.replies,
                Verdict::InDoubt(line) => break vec![Reply::Error(line); positions.len()],
                _ => return,
            }
        };
        self.pending[positions].iter_mut().zip(replies).for_each(|(pending, reply)| pending.reply = Some(reply));
    }

    /// Runs a transaction in a copy of the session.
    pub(super) async fn run_here(&self, Repeatable { shape, requests, watched }: Repeatable) -> Verdict {
        let mut session = self.session.for_script();
        (session.is_script, session.read_budget) = (false, ReadBudget::new(self.session.read_budget.holder.clone()));
        session.watches.replace(watched);
        proxy::run(self.server, &mut session, shape, requests).await
    }
}
