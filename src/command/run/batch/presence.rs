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
    /// Ends when a command that waits is to be given up: the client is gone, or the node stops.
    fn gone(&self) -> impl Future<Output = ()> + Send;

    /// Hands over the first answers, before the others are known. False: the client is gone.
    fn hand_over(&self, answers: Vec<ClientReply>) -> impl Future<Output = bool> + Send;
}
