//! The interface through which a batch checks whether its client is still connected, and sends it early replies.

use super::pending_reply::ClientReply;

/// Whether the client is still there.
pub trait Presence {
    /// Completes when a blocked command must be abandoned, because the client is gone or the node is stopping.
    fn gone(&self) -> impl Future<Output = ()> + Send;

    /// Sends the first replies of a batch before the rest are ready. Returns false if the client is gone.
    fn hand_over(&self, answers: Vec<ClientReply>) -> impl Future<Output = bool> + Send;
}

/// The placeholder client of a segment, or of a script's commands. It never disconnects, and accepts no early replies:
/// those of a segment wait for its commit, and a script sends one command at a time.
pub struct Detached;

impl Presence for Detached {
    fn gone(&self) -> impl Future<Output = ()> + Send {
        std::future::pending()
    }

    async fn hand_over(&self, _: Vec<ClientReply>) -> bool {
        false
    }
}
