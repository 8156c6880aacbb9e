//! Decides when the commands of a batch get their [audit lines](crate::command::observe::audit), and with which outcome.

use super::RequestBatch;
use super::pending_reply::PendingReply;
use crate::command::observe::audit::{self, Audited};
use crate::command::table::Entry;
use crate::resp::reply::Reply;

impl<P> RequestBatch<'_, P> {
    /// Only the batch of the client itself knows the user, the address and the final outcome.
    pub(super) fn is_audited(&self, entry: &Entry) -> bool {
        self.server.audit.covers(entry) && !self.session.is_script && self.proxied.is_none()
    }

    /// Logs the audited commands whose outcome is final, once their commits have settled. When the batch `is_over`, that
    /// includes any command whose client has left without waiting for it.
    pub(super) fn audit(&mut self, is_over: bool) {
        if !self.has_audited || (self.isolation.is_open() && !is_over) {
            return;
        }
        for asked in 0..self.asked {
            let (first, count) = self.pending[asked].children.unwrap_or_default();
            for at in (first..first + count).chain([asked]) {
                let pending = &self.pending[at];
                let is_final = pending.has_run() || (is_over && !pending.rejected && !pending.queued);
                // A blocking command that has to wait counts as done, and starts again in a later batch.
                let Some(entry) = pending.found.filter(|_| pending.awaits_audit && is_final) else { continue };
                if !matches!(self.attempt, super::Attempt::Blocked(blocked) if blocked == at) {
                    let (arguments, database) = (&self.requests[at].arguments[..], pending.scope.database);
                    let reply = final_reply(entry, pending, &self.pending[asked]);
                    audit::log(self.session, &Audited { entry, arguments, database, began_ms: self.began_ms, reply });
                }
                self.pending[at].awaits_audit = false;
            }
        }
    }
}

/// The reply that says what has become of a command. `request` is its `EXEC`, or else the command itself.
fn final_reply<'a>(entry: &Entry, command: &'a PendingReply, request: &'a PendingReply) -> Option<&'a Reply> {
    match &request.reply {
        // The commit has failed.
        Some(failed) if command.child && !entry.command.bypasses_commit() => Some(failed),
        None if command.children.is_some() => Some(&Reply::Ok),
        _ => command.reply.as_ref(),
    }
}
