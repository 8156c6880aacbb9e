//! A transaction's turn in its group.

use super::group::{Committed, RunningGroup};
use tokio::sync::oneshot;

/// A transaction's request to commit: the highest W of its writes, and the channel for the outcome.
pub(super) type Kept = (u8, oneshot::Sender<Committed>);

/// Returns the group to its task when a turn ends.
pub(super) type HandBack = oneshot::Sender<(Box<RunningGroup>, Option<Kept>)>;

/// The time during which one transaction has its group to itself. Dropping it undoes the transaction's writes.
pub struct GroupTurn(Option<(Box<RunningGroup>, HandBack)>);

impl GroupTurn {
    pub(super) fn new(group: Box<RunningGroup>, back: HandBack) -> GroupTurn {
        GroupTurn(Some((group, back)))
    }

    /// The group.
    pub fn group(&mut self) -> &mut RunningGroup {
        &mut self.0.as_mut().expect("a turn has its group until it ends").0
    }

    /// Ends the turn. The transaction commits with its group.
    pub fn keep(mut self, w: u8) -> oneshot::Receiver<Committed> {
        let (report, committed) = oneshot::channel();
        self.end(Some((w, report)));
        committed
    }

    fn end(&mut self, kept: Option<Kept>) {
        // If the group's task is gone, the group aborts.
        self.0.take().into_iter().zip([kept]).for_each(|((group, back), kept)| drop(back.send((group, kept))));
    }
}

impl Drop for GroupTurn {
    fn drop(&mut self) {
        self.end(None);
    }
}
