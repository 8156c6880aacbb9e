//! Holds back the offers of a round until this node has [logged](crate::coordinator::request::voted::log) its votes.

use super::{Round, note_of};
use crate::coordinator::peers::RETRY_PAUSE;
use crate::coordinator::request::voted::log::Records;
use crate::dynamo::plain_write::draft::{Event, Stage};
use crate::runtime::env::boxed;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// After this wait for a blocked disk, the writes run as transactions.
const LOG_WAIT_MAX: Duration = Duration::from_millis(200);

impl Round {
    /// Logs the votes and calls `offer`, or else declines all drafts.
    pub(super) fn when_logged(self: Arc<Self>, records: Records, offer: impl FnOnce() + Send + 'static) {
        if let Some(is_logged) = self.try_log(&records) {
            return self.log_writes(is_logged, offer);
        }
        self.runtime.clone().spawn(boxed(async move {
            while !self.give_up_if_overdue() {
                sleep(RETRY_PAUSE / 10).await;
                if let Some(is_logged) = self.try_log(&records) {
                    return self.log_writes(is_logged, offer);
                }
            }
        }));
    }

    /// Returns whether the votes are logged, or `None` if the disk is blocking another thread.
    pub(super) fn try_log(self: &Arc<Self>, records: &Records) -> Option<bool> {
        if records.is_empty() {
            return Some(true);
        }
        let logged = self.coordinator.replica.store().write_inline(|| {
            self.coordinator.draft_queue.0.lock().logging = Arc::downgrade(self);
            self.coordinator.locks.drafts.log.write(records)
        })?;
        let logged = logged.inspect_err(|error| {
            tracing::warn!(%error, "could not log a draft, so its writes take a slower route; check this node's disk");
        });
        Some(logged.map(|logged| self.state.lock().logged.extend(logged)).is_ok())
    }

    /// Logs the note of the round's logged drafts, if it has any.
    fn log_writes(self: Arc<Self>, is_logged: bool, offer: impl FnOnce() + Send + 'static) {
        let state = self.state.lock();
        let Some(key) = state.note_key.clone().filter(|_| is_logged) else {
            drop(state);
            return self.proceed(is_logged, offer);
        };
        let (round, note) = (self.clone(), note_of(&state.proposals));
        drop(state);
        self.coordinator.draft_queue.0.lock().noting.push_back((self.sent, Arc::downgrade(&self)));
        self.coordinator.participant.log_note(key, note, move |is_logged| {
            round.coordinator.draft_queue.0.lock().noting.retain(|(_, other)| other.as_ptr() != Arc::as_ptr(&round));
            round.proceed(is_logged, offer);
        });
    }

    fn proceed(self: &Arc<Self>, is_logged: bool, offer: impl FnOnce()) {
        if !is_logged {
            self.state.lock().proposals.iter_mut().for_each(|proposal| proposal.note = None);
            return self.step_all(Event::NotLogged);
        }
        // The drafts leave their first stage together, so either all of them were given up meanwhile, or none.
        let are_open = self.state.lock().proposals.iter_mut().all(|proposal| {
            proposal.draft.step(Event::Logged);
            proposal.draft.stage() == Stage::Voting
        });
        if are_open {
            offer();
        }
    }

    /// Declines the drafts if they have waited too long for the log. Returns whether that time has passed.
    pub(in crate::coordinator::request::voted) fn give_up_if_overdue(self: &Arc<Self>) -> bool {
        let is_overdue = self.sent.elapsed() >= LOG_WAIT_MAX;
        if is_overdue {
            self.step_all(Event::NotLogged);
        }
        is_overdue
    }
}
