//! Decides which plain writes run as transactions, so that their keyspace events follow the order of the writes.
//!
//! A plain write holds no lock when its client's node learns its outcome, so the event of the next write could overtake
//! its own. A transaction [publishes before it unlocks](crate::dynamo::message_order). Without a subscriber for the
//! events, writes take their usual routes.

use super::RequestBatch;
use crate::command::table::group::Group;
use crate::command::table::{Entry, flag};
use crate::coordinator::transaction::mode::TransactionKind;
use crate::domain::key::Token;
use bytes::Bytes;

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
                coordinator.session_policy(session.stored(), (session.r, session.w)),
                command.key_places(arguments).filter_map(|place| arguments.get(place)).map(|key| Token::of(key)),
            )
    }
}
