//! Collects the status of the nodes.

use super::{Coordinator, ServeStatus};
use crate::dynamo::message::status::StatusRequest;
use crate::membership::view::Node;
use crate::runtime::env::spawn;
use bytes::Bytes;

impl Coordinator {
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
        let timeout = self.request_timeout();
        let ask = |node: &&Node| {
            let link = node.link.clone()?;
            let is_reachable = node.is_reachable();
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
