//! Carries requests about scripts between the nodes.

use super::{Coordinator, ServeScripts};
use crate::dynamo::message::script::ScriptRequest;
use bytes::Bytes;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

impl Coordinator {
    /// Sets the handler for the requests of other nodes. A second call changes nothing.
    pub fn set_scripts(&self, serve: ServeScripts) {
        let _ = self.scripts.set(serve);
    }

    /// Sends a request to every other reachable node. The channel closes after the last response.
    pub fn ask_about_scripts(&self, request: &ScriptRequest) -> UnboundedReceiver<Bytes> {
        let (view, (sender, responses)) = (self.view(), unbounded_channel());
        let links = view.nodes.iter().filter(|node| node.is_reachable()).filter_map(|node| node.link.as_ref());
        for (link, sender) in links.zip(std::iter::repeat(sender)) {
            // The caller may have stopped waiting.
            let done = move |response: Result<Bytes, _>| drop(response.map(|response| sender.send(response)));
            link.call(request.body(), self.request_timeout(), Box::new(done));
        }
        responses
    }
}
