//! Decides when a node that is [cut off](crate::membership::contact) closes a data connection, which makes a Sentinel
//! client look for another node. This applies only if `sentinel-port` is set.
//!
//! # Contract
//! - When the node loses its quorum, it closes its connections, even in the middle of a request.
//! - Operators can connect afterwards. Such a connection is closed when it uses keys or channels.
//! - A request that fails because the node is cut off gets no reply, because some workers exit on that error.
//! - A connection is spared if the node can still meet the quorums of its database or of its `DYN.QUORUM`.
//!   Fallback nodes count for a connection that has used `DYN.GET`, `DYN.SET` or `DYN.DEL`.

use crate::command::Server;
use crate::command::run::batch::ClientReply;
use crate::command::table::{self, Entry, flag};
use crate::domain::policy::Policy;
use crate::membership::Membership;
use crate::membership::view::View;
use crate::resp::reply::Reply;
use crate::resp::request::Request;
use crate::session::{Scope, Session};
use std::sync::Arc;
use tokio::sync::watch;

/// The error prefixes that an outage causes. `EXECABORT` and the errors of scripts quote them.
const OUTAGE_ERRORS: [&str; 5] = ["UNAVAILABLE ", "NOREPLICAS ", "NOQUORUM ", "CLUSTERDOWN ", "BUSY "];

/// Watches the node's quorum for one connection.
pub(super) struct Dismissal {
    membership: Arc<Membership>,
    /// `None` if the node is not a Sentinel.
    cut_off: Option<watch::Receiver<bool>>,
}

impl Dismissal {
    pub(super) fn new(server: &Server) -> Dismissal {
        let membership = server.coordinator.membership().clone();
        let cut_off = (server.config.load().sentinel_port != 0).then(|| membership.cut_off_changes());
        Dismissal { membership, cut_off }
    }

    /// Whether [`Dismissal::quorum_lost`] can ever return.
    pub(super) fn is_watching(&self) -> bool {
        self.cut_off.is_some()
    }

    /// Waits until the node is cut off and cannot meet the quorums of a connection with this scope. This method is
    /// cancel safe.
    pub(super) async fn quorum_lost(&mut self, scope: Scope) {
        while let Some(cut_off) = &mut self.cut_off
            && cut_off.changed().await.is_ok()
        {
            if self.lacks_quorum(scope) {
                return;
            }
        }
        std::future::pending().await
    }

    /// Whether to close the connection instead of running these requests. While the node is cut off, they would either
    /// time out or publish a message that the other nodes miss.
    pub(super) fn refuses(&self, session: &Session, requests: &[Request]) -> bool {
        let commands = requests.iter().filter_map(|request| table::find(&request.arguments).entry());
        // Stop at `SELECT` or a `DYN.*` command, because these can choose other quorums.
        let mut commands = commands.take_while(|entry| entry.name != "select" && !entry.name.starts_with("dyn."));
        self.lacks_quorum(session.scope)
            && commands.any(|Entry { command, .. }| {
                command.is(flag::WRITE | flag::READONLY) || command.runs_script() || command.publishes()
            })
    }

    /// Whether the client is waiting for elements or messages that cannot arrive.
    pub(super) fn is_wait_futile(&self, session: &Session) -> bool {
        (session.waiter.is_some() || session.is_subscribed()) && self.lacks_quorum(session.scope)
    }

    /// The position of the first reply that an outage may have caused.
    pub(super) fn first_failure(&self, replies: &[ClientReply]) -> Option<usize> {
        self.cut_off.as_ref()?;
        replies.iter().position(|ClientReply { reply, .. }| match reply {
            Reply::Array(replies) => replies.iter().any(is_outage_error),
            reply => is_outage_error(reply),
        })
    }

    /// Asks the other nodes whether this one is cut off, because a request can fail before the heartbeats show that.
    pub(super) async fn confirm(&self, scope: Scope) -> bool {
        let view = self.membership.view();
        !self.membership.confirm_quorum(&[self.membership.main_policy(&view), self.policy(&view, scope)]).await
    }

    fn lacks_quorum(&self, scope: Scope) -> bool {
        self.cut_off.as_ref().is_some_and(|cut_off| *cut_off.borrow()) && {
            let view = self.membership.view();
            !view.reaches_quorum(self.policy(&view, scope))
        }
    }

    fn policy(&self, view: &View, scope: Scope) -> Policy {
        let database = view.places.databases().stored(scope.database);
        let policy = view.policy(database);
        let policy = Policy { r: scope.r.unwrap_or(policy.r), w: scope.w.unwrap_or(policy.w), ..policy };
        if scope.uses_dynamo { policy } else { self.membership.for_redis(view, database, policy) }
    }
}

fn is_outage_error(reply: &Reply) -> bool {
    let line = match reply {
        Reply::Error(line) => line.as_bytes(),
        Reply::Encoded(line) if line.starts_with(b"-") => line,
        _ => return false,
    };
    OUTAGE_ERRORS.iter().any(|prefix| memchr::memmem::find(line, prefix.as_bytes()).is_some())
}
