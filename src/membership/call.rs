//! Sends a control request to another node and decodes the response.
//!
//! In a cluster of hundreds of nodes the state takes tens of kilobytes, and each step of a change goes to every node. A
//! [`LongRequest`] is therefore sent as a difference from the preceding state, which takes only a few hundred bytes. A
//! node with a different state gets the full request.

use crate::dynamo::message::control::{Control, Patched};
use crate::peer::link::Link;
use crate::util::codec::patch;
use crate::util::simulated::is_simulated;
use bytes::Bytes;
use std::time::Duration;

pub(super) async fn ask(link: &Link, question: Control, limit: Duration) -> Result<Control, String> {
    answer_to(link, question.encode(), limit).await
}

/// Sends an encoded request and decodes the response.
async fn answer_to(link: &Link, question: Vec<u8>, limit: Duration) -> Result<Control, String> {
    let answer = link.ask(question, limit).await.map_err(|error| error.to_string())?;
    Control::decode(&answer).map_err(|error| error.to_string())
}

/// The size up to which a request is always sent whole. Tests send a patch whenever they can.
fn whole_bytes_max() -> usize {
    if cfg!(test) || is_simulated() { 0 } else { 4096 }
}

/// A request encoded in full and, where that saves space, as a patch.
#[derive(Clone)]
pub(super) struct LongRequest {
    whole: Bytes,
    patched: Option<Bytes>,
}

impl LongRequest {
    /// Encodes `request`. `known` is the encoded cluster state that most nodes have.
    pub(super) fn new(request: &Control, known: &[u8]) -> LongRequest {
        let whole = request.encode();
        let patched = (whole.len() > whole_bytes_max() && !known.is_empty()).then(|| {
            let pieces = patch::between(known, &whole);
            Control::Patched(Patched { known: Patched::digest(known), pieces }).encode()
        });
        let patched = patched.filter(|patched| patched.len() < whole.len() / 2 || whole_bytes_max() == 0);
        LongRequest { whole: whole.into(), patched: patched.map(Bytes::from) }
    }

    /// Sends the request to a node, trying the patch first.
    pub(super) async fn ask(&self, link: &Link, limit: Duration) -> Result<Control, String> {
        if let Some(patched) = &self.patched {
            match answer_to(link, patched.to_vec(), limit).await {
                // The node has a different state, so it needs the full request.
                Ok(Control::Pull) => {}
                answer => return answer,
            }
        }
        answer_to(link, self.whole.to_vec(), limit).await
    }

    /// Returns the size of the request as a patch, and its full size.
    #[cfg(test)]
    pub(super) fn bytes(&self) -> (usize, usize) {
        (self.patched.as_ref().map_or(self.whole.len(), Bytes::len), self.whole.len())
    }
}
