//! The interface through which a batch checks whether its client is still connected, and sends it early replies.

use super::pending_reply::ClientReply;

/// The client of a script's commands, which is the script itself.
pub struct ScriptClient;

impl Presence for ScriptClient {
    fn gone(&self) -> impl Future<Output = ()> + Send {
        std::future::pending()
    }

    /// A script sends one command at a time, so it has no earlier replies.
    async fn hand_over(&self, _: Vec<ClientReply>) -> bool {
        true
    }
}

/// Whether the client is still there.
pub trait Presence {
    /// Completes when a blocked command must be abandoned, because the client is gone or the node is stopping.
    fn gone(&self) -> impl Future<Output = ()> + Send;

    /// Sends the first replies of a batch before the rest are ready. Returns false if the client is gone.
    fn hand_over(&self, answers: Vec<ClientReply>) -> impl Future<Output = bool> + Send;
}
