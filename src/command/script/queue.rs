//! The scripts of different clients that are about to [share a transaction](super::combine).

use super::invocation::Invocation;
use crate::coordinator::caller::CallerState;
use crate::resp::reply::Reply;
use crate::session::Session;
use std::sync::Arc;
use tokio::sync::oneshot;

/// The most scripts that share a transaction.
const SCRIPTS_MAX: usize = 256;

/// Scripts whose sessions are interchangeable.
pub(super) struct Queue {
    /// A copy of the first client's session, with an acknowledgement log of its own.
    pub session: Session,
    pub invocations: Vec<Invocation>,
    /// The reply channel of each script's client. If a channel is dropped, that client runs its script separately.
    pub clients: Vec<(Arc<CallerState>, oneshot::Sender<Reply>)>,
}

impl Queue {
    pub fn new(first: &Session) -> Queue {
        let mut session = first.for_script();
        session.caller = Arc::default();
        Queue { session, invocations: Vec::new(), clients: Vec::new() }
    }

    /// Adds a script, unless the queue is full or the script would behave differently in the queue's session.
    pub fn join(&mut self, session: &Session, invocation: &Invocation) -> Option<oneshot::Receiver<Reply>> {
        let is_alike = (session.scope(), session.protocol) == (self.session.scope(), self.session.protocol)
            && Arc::ptr_eq(&session.user, &self.session.user);
        (is_alike && self.clients.len() < SCRIPTS_MAX).then(|| {
            let (report, reply) = oneshot::channel();
            self.invocations.push(invocation.clone());
            self.clients.push((session.caller.clone(), report));
            reply
        })
    }
}
