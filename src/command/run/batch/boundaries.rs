//! Finds the places in a batch at which a transaction ends or starts, and ends or starts it.
//!
//! Four kinds of work begin at such a boundary: an [isolated](super::isolation) part of the batch, one attempt of a
//! [blocking] command, a [pipeline](super::pipeline) of plain commands, and a run of consecutive scripts.
//!
//! The scripts run at the boundary itself, and so does work that is [forwarded](super::forwarding). Those commands then
//! only collect the replies, and cannot be held back any more.
//!
//! # The order of keyspace events
//! A plain write holds no lock when its client's node learns its outcome, so the event of the next write could overtake
//! its own. It therefore runs as a transaction, which [publishes before it unlocks](crate::dynamo::message_order).
//! Without a subscriber for the events, writes take their usual routes.

use super::admit::admit;
use super::blocking::{self, Attempt};
use super::message::Repeatable;
use super::{Presence, RequestBatch, isolation};
use crate::command::run::scheduler::Host;
use crate::command::script;
use crate::command::table::group::Group;
use crate::command::table::{Entry, flag};
use crate::command::types::blocking::Block;
use crate::coordinator::transaction::mode::TransactionKind;
use crate::domain::key::Token;
use bytes::Bytes;

impl<P: Presence + Sync> RequestBatch<'_, P> {
    /// See [`Host::is_boundary`].
    pub(super) fn has_boundary_before(&self, next: usize) -> bool {
        let is_open = self.isolation.is_open() || matches!(self.attempt, Attempt::Running(..));
        next >= self.isolation.end
            && self.ready_replies.is_empty()
            && (is_open
                || self.may_forward_script(next)
                || self.starts_transaction(next)
                || self.block(next).is_some()
                || self.starts_scripts(next)
                || self.starts_pipeline(next))
    }

    /// See [`Host::cross_boundary`].
    pub(super) async fn cross_boundary_before(&mut self, next: usize) {
        if self.proxied.is_some() {
            self.isolation.record_replies(self.session, &self.pending, (self.lookups.hits, self.lookups.misses));
        }
        if let Attempt::Running(position, line) = std::mem::take(&mut self.attempt) {
            let RequestBatch { server, session, isolation, pending, delivery, proxied, .. } = self;
            self.attempt =
                blocking::finish(server, session, isolation, pending, (position, line), delivery.take(), *proxied)
                    .await;
            return;
        }
        let committing = self.isolation.positions();
        self.commit_or_retry().await;
        if let Some(positions) = committing {
            self.restore_scope_if_failed(positions.start).await;
        }
        if next >= self.count() || self.is_closing(next) || self.is_held(next) {
            return;
        }
        let first = self.order[next];
        if self.may_forward_script(next) {
            self.isolation.end = next + 1;
            if self.delegate(next, |batch, first| batch.segment(first)).await {
                return;
            }
        }
        if self.starts_scripts(next) {
            return self.run_scripts(next).await;
        }
        if self.starts_pipeline(next) {
            if !self.delegate(next, Self::pipeline).await {
                self.mixes_from = self.mixes_from.max(first + 1);
            }
            return;
        }
        if let Some((entry, block)) = self.block(next) {
            (self.attempt, self.isolation.end) = (Attempt::Running(first, block.line.clone()), next + 1);
            let request = (entry, &self.requests[first].arguments[..]);
            let pending_reply = &mut self.pending[first];
            // A client without permission for the keys must not join their wait queues.
            if admit(Some(entry), request.1, self.session, false, &mut pending_reply.permitted).is_ok()
                && let Err(refusal) = blocking::join(self.server, self.session, request, block)
            {
                pending_reply.refusal = Some(Box::new(refusal));
            }
        }
        if !self.starts_transaction(next) || blocking::ending(self.session).is_some() {
            return;
        }
        if self.may_delegate() && self.delegate(next, |batch, first| batch.segment(first)).await {
            return;
        }
        if self.pending[first].is(flag::READONLY) && self.may_delegate() {
            self.repeatable = Some(Repeatable::COMMANDS);
        }
        let is_shared = self.session.transaction.is_none() && !self.server.coordinator.is_single_node();
        let kind = self.transaction_kind(next);
        if is_shared && kind == Some(TransactionKind::PlainWrites) {
            self.repeatable = Some(Repeatable::COMMANDS);
        }
        let only_reads = |number: usize| self.pending[self.order[number]].is(flag::READONLY);
        let most = match is_shared && self.block(next).is_none() {
            true if only_reads(next) => isolation::SHARED_READS_MAX,
            true => isolation::SHARED_MAX,
            false => 1,
        };
        // A command that may run without isolation must not be refused together with one that may not.
        let joins = |number: usize| {
            self.starts_transaction(number)
                && self.order[number] == first + (number - next)
                && self.block(number).is_none()
                && (self.transaction_kind(number), only_reads(number)) == (kind, only_reads(next))
        };
        let count = (next..next + most).take_while(|number| *number == next || joins(*number)).count();
        self.isolation.end = next + count;
        let may_repeat = self.repeatable.is_some() || self.block(next).is_some();
        // The wait for the locks counts toward the duration of the commands.
        self.read_clock();
        let begun = self
            .isolation
            .begin(&self.server.coordinator, self.session, kind, (first..first + count, &self.requests), may_repeat)
            .await;
        self.pending[first..first + count].iter_mut().for_each(|one| one.refusal = begun.clone().err().map(Box::new));
        self.now_ms();
    }

    /// Undoes the `SELECT` or `DYN.QUORUM` of a failed `EXEC`, so that a client that repeats it writes to the same databases.
    async fn restore_scope_if_failed(&mut self, exec: usize) {
        let (before, after) = (self.pending[exec].scope, self.session.scope);
        if self.pending[exec].children.is_none()
            || (before.database, before.r, before.w) == (after.database, after.r, after.w)
        {
            return;
        }
        self.settle().await;
        // An `EXEC` with children has a reply of its own only if its commit has failed.
        if self.pending[exec].reply.is_some() {
            self.session.scope = before;
        }
    }

    fn starts_pipeline(&self, next: usize) -> bool {
        self.may_start_pipeline(next)
            && !self.is_script(next)
            && !self.starts_transaction(next)
            && self.block(next).is_none()
    }

    /// Whether a command needs a transaction of its own.
    fn starts_transaction(&self, next: usize) -> bool {
        let Some(pending_reply) = self.order.get(next) else { return false };
        let (request, pending_reply) = (&self.requests[*pending_reply], &self.pending[*pending_reply]);
        pending_reply.found.is_some_and(|entry| {
            isolation::is_wanted(&self.server.coordinator, self.session, entry, request)
                || (self.kind_for_events(entry, &request.arguments).is_some() && self.session.transaction.is_none())
        }) && pending_reply.refusal.is_none()
            && !self.server.is_loading()
    }

    fn transaction_kind(&self, number: usize) -> Option<TransactionKind> {
        let position = self.order[number];
        let (entry, arguments) = (self.pending[position].found?, &self.requests[position].arguments);
        let kind = entry.command.transaction_kind(arguments, || self.server.coordinator.is_single_node());
        kind.or_else(|| self.kind_for_events(entry, arguments))
    }

    /// How a command would wait if it found nothing.
    fn block(&self, next: usize) -> Option<(&'static Entry, Block)> {
        let position = *self.order.get(next)?;
        let may_wait = !self.pending[position].child && self.session.transaction.is_none() && !self.session.is_script;
        let entry = self.pending[position].found.filter(|_| may_wait)?;
        Some((entry, blocking::wanted_outside_multi(entry, &self.requests[position].arguments)?))
    }

    fn is_script(&self, number: usize) -> bool {
        let Some(pending_reply) = self.order.get(number) else { return false };
        let pending_reply = &self.pending[*pending_reply];
        pending_reply.found.is_some_and(|entry| entry.command.runs_script()) && !pending_reply.child
    }

    fn may_forward_script(&self, next: usize) -> bool {
        self.is_script(next) && self.session.transaction.is_none() && self.may_delegate()
    }

    /// Whether several scripts that may share a transaction start here. Monitors and tracked reads require each
    /// script to run separately.
    fn starts_scripts(&self, next: usize) -> bool {
        self.is_script(next)
            && self.is_script(next + 1)
            && self.session.transaction.is_none()
            && self.session.tracking.as_ref().is_none_or(|tracking| tracking.ignores_reads())
            && !self.server.clients.is_watched()
    }

    async fn run_scripts(&mut self, next: usize) {
        let (first, mut count) = (self.order[next], 0);
        while count < isolation::SHARED_SCRIPTS_MAX && self.is_script(next + count) && !self.is_held(next + count) {
            let (pending_reply, arguments) =
                (&mut self.pending[first + count], &self.requests[first + count].arguments);
            let admitted = admit(pending_reply.found, arguments, self.session, false, &mut pending_reply.permitted);
            if admitted.is_err() || pending_reply.refusal.is_some() || self.server.is_loading() {
                break;
            }
            count += 1;
        }
        self.session.scope.databases = self.server.coordinator.databases();
        self.read_clock();
        self.ready_replies =
            script::run_together(self.server, self.session, &self.requests[first..first + count]).await.into();
        // After a failed attempt, the handler runs all of these scripts one by one.
        self.isolation.end = next + if self.ready_replies.is_empty() { count.max(1) } else { self.ready_replies.len() };
        self.now_ms();
    }
}

impl<P> RequestBatch<'_, P> {
    /// Whether the batch may have plain writes whose events have a subscriber.
    pub(super) fn has_observed_writes(&self) -> bool {
        self.watching.as_ref().is_some_and(|watching| {
            !self.session.is_script
                && self.pending.iter().any(|pending| pending.is(flag::WRITE))
                && watching.has_audience(&self.server.coordinator)
        })
    }

    /// The transaction that a request outside `MULTI` needs for the sake of its events.
    #[inline]
    pub(super) fn kind_for_events(&self, entry: &Entry, arguments: &[Bytes]) -> Option<TransactionKind> {
        (self.orders_events && self.can_lock(entry, arguments)).then_some(TransactionKind::PlainWrites)
    }

    fn can_lock(&self, Entry { command, .. }: &Entry, arguments: &[Bytes]) -> bool {
        let (coordinator, session) = (&self.server.coordinator, &*self.session);
        command.is(flag::WRITE)
            && command.keys[0].is_some()
            && !matches!(command.group, Group::Scripting | Group::Dynamis | Group::Server)
            && command.takes(arguments.len())
            && session.is_logged_in()
            && coordinator.can_lock_plain_writes(
                session.stored(),
                coordinator.session_policy(session.stored(), (session.scope.r, session.scope.w)),
                command.keys_in(arguments).map(|key| Token::of(key)),
            )
    }
}
