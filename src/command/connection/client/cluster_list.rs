//! `CLIENT LIST` with `client-list-scope cluster`.
//!
//! Contract: the reply omits the nodes that do not respond within the request timeout.

use super::line::describe;
use crate::command::CommandContext;
use crate::command::step::Step;
use crate::dynamo::message::status::{ListedClient, StatusRequest};
use crate::membership::view::Node;
use crate::resp::reply::Reply;
use crate::session::clients::Clients;

/// The maximum size of one node's lines, which is enough for about 50,000 clients.
const NODE_BYTES_MAX: usize = 16 << 20;

const TOO_LARGE: &str =
    "ERR the client list of one node exceeds 16 MiB; set client-list-scope to node, and ask each node";

/// Lists the matching clients of all reachable nodes.
pub fn list(context: &CommandContext, is_wanted: impl Fn(&ListedClient) -> bool + Send + 'static) -> Step {
    let coordinator = context.server.coordinator.clone();
    Step::Wait(Box::pin(async move {
        let view = coordinator.view();
        let mut nodes: Vec<&Node> = view.nodes.iter().collect();
        nodes.retain(|node| node.link.as_ref().map_or(node.id == view.own().id, |link| link.is_up()));
        let mut lines = String::new();
        for response in coordinator.inquiries.ask_status(&nodes, StatusRequest::Clients).await.into_iter().flatten() {
            let Ok(clients) = postcard::from_bytes::<Option<Vec<ListedClient>>>(&response) else { continue };
            let Some(clients) = clients else { return Reply::error(TOO_LARGE) };
            lines.extend(clients.into_iter().filter(&is_wanted).map(|client| client.line));
        }
        Reply::Verbatim(lines)
    }))
}

/// Builds this node's response to [`StatusRequest::Clients`].
pub fn serve(clients: &Clients) -> Vec<u8> {
    let mut bytes = 0;
    let listed = clients.all().into_iter().map(|client| {
        let line = describe(&client);
        bytes += line.len();
        (bytes <= NODE_BYTES_MAX).then(|| ListedClient { id: client.id, is_subscribed: client.is_subscribed(), line })
    });
    postcard::to_allocvec(&listed.collect::<Option<Vec<_>>>()).unwrap_or_default()
}
