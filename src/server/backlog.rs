//! Delays a client's batch while the store, or a link that its writes would use, has a backlog.

use crate::command::Server;
use crate::command::table::{self, Entry, Found, flag};
use crate::coordinator::backlog::is_written_to;
use crate::domain::key::StorageKey;
use crate::membership::view::View;
use crate::peer::outbox::Size;
use crate::resp::request::Request;
use crate::session::Session;

/// Waits until a batch may start.
pub(super) async fn cleared(server: &Server, session: &Session, requests: &[Request]) {
    let uses = |view: &View, node: u16| requests.iter().any(|request| uses_link(server, session, request, view, node));
    server.coordinator.writable(Size::Short, uses).await;
}

/// Whether [`cleared`] may have to wait.
pub(super) fn exists(server: &Server) -> bool {
    server.coordinator.has_backlog(Size::Short)
}

/// Whether a request may send a write or a message to a node. A write without declared keys may reach any node.
fn uses_link(server: &Server, session: &Session, request: &Request, view: &View, node: u16) -> bool {
    let (arguments, coordinator) = (&request.arguments, &server.coordinator);
    let Found::Command(Entry { command, .. }) = table::find(arguments) else { return false };
    if !command.takes(arguments.len()) {
        return false;
    }
    if command.runs_queue() {
        let mut queued = session.transaction.iter().flat_map(|transaction| transaction.requests());
        return queued.any(|request| uses_link(server, session, request, view, node));
    }
    if command.publishes() {
        return coordinator.pubsub.may_send_to(&view.nodes[usize::from(node)], &arguments[1]);
    }
    let database = coordinator.databases().stored(session.scope.database);
    let is_sent = |name: &[u8]| StorageKey::new(database, name).is_ok_and(|key| is_written_to(view, &key, node));
    let mut keys = command.keys_in(arguments).peekable();
    (command.is(flag::WRITE) || command.runs_script()) && (keys.peek().is_none() || keys.any(|name| is_sent(name)))
}
