//! Carries the requests that the command layer of another node answers: those about scripts, and those for its status.

use super::peers::Peers;
use crate::dynamo::message::script::ScriptRequest;
use crate::dynamo::message::status::StatusRequest;
use crate::membership::view::Node;
use crate::runtime::env::spawn;
use bytes::Bytes;
use std::sync::OnceLock;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

/// A handler for another node's request about scripts. It is called on the links' tasks, and must not block.
pub type ServeScripts = Box<dyn Fn(ScriptRequest) -> Vec<u8> + Send + Sync>;

/// Reports this node's status to itself or to another node.
pub type ServeStatus = Box<dyn Fn(StatusRequest) -> Vec<u8> + Send + Sync>;

/// Sends requests about scripts and status, and holds this node's handlers for them.
pub struct Inquiries {
    peers: Peers,
    scripts: OnceLock<ServeScripts>,
    status: OnceLock<ServeStatus>,
}

impl Inquiries {
    pub(super) fn new(peers: Peers) -> Inquiries {
        Inquiries { peers, scripts: OnceLock::new(), status: OnceLock::new() }
    }

    /// Sets the handler for requests about scripts. A second call changes nothing.
    pub fn set_scripts(&self, serve: ServeScripts) {
        let _ = self.scripts.set(serve);
    }

    /// Sends a request to every other reachable node. The channel closes after the last response.
    pub fn ask_about_scripts(&self, request: &ScriptRequest) -> UnboundedReceiver<Bytes> {
        let (view, (sender, responses)) = (self.peers.view(), unbounded_channel());
        let links = view.nodes.iter().filter(|node| node.is_reachable()).filter_map(|node| node.link.as_ref());
        for (link, sender) in links.zip(std::iter::repeat(sender)) {
            // The caller may have stopped waiting.
            let done = move |response: Result<Bytes, _>| drop(response.map(|response| sender.send(response)));
            link.call(request.body(), self.peers.request_timeout(), Box::new(done));
        }
        responses
    }

    pub(super) fn serve_scripts(&self, request: ScriptRequest) -> Vec<u8> {
        self.scripts.get().map(|serve| serve(request)).unwrap_or_default()
    }

    /// Sets the handler that reports this node's status. A second call changes nothing.
    pub fn set_status(&self, serve: ServeStatus) {
        let _ = self.status.set(serve);
    }

    /// Reports this node's status.
    pub(super) fn serve_status(&self, request: StatusRequest) -> Vec<u8> {
        self.status.get().map(|serve| serve(request)).unwrap_or_default()
    }

    /// Sends a request to these nodes at once, and returns each node's response or the reason why there is none. It
    /// takes at most the request timeout.
    pub async fn ask_status(&self, nodes: &[&Node], request: StatusRequest) -> Vec<Result<Bytes, String>> {
        let timeout = self.peers.request_timeout();
        let ask = |node: &&Node| {
            let (link, is_reachable) = (node.link.clone()?, node.is_reachable());
            Some(spawn(async move {
                if !is_reachable {
                    return Err("it is unreachable".to_owned());
                }
                link.ask(request.body(), timeout).await.map_err(|error| error.to_string())
            }))
        };
        let mut responses = Vec::with_capacity(nodes.len());
        for call in nodes.iter().map(ask).collect::<Vec<_>>() {
            let response = match call {
                Some(call) => call.await.unwrap_or_else(|error| Err(error.to_string())),
                None => Ok(self.serve_status(request).into()),
            };
            let is_starting = response.as_ref().is_ok_and(Bytes::is_empty);
            responses.push(if is_starting { Err("it is starting".to_owned()) } else { response });
        }
        responses
    }
}
