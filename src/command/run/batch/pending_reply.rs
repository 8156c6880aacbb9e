//! The pending reply of a request in its batch.
//!
//! The reply slots of the client's requests come first, followed by those of each `EXEC`'s queued commands, in the order of
//! the `EXEC`s.

use crate::command::acl::check::Denied;
use crate::command::observe::executed::Executed;
use crate::command::run::timings::{Reading, Timings};
use crate::command::table::{self, Entry};
use crate::command::{Server, failure};
use crate::domain::allowance::Claim;
use crate::domain::policy::Policy;
use crate::resp::encode::Protocol;
use crate::resp::reply::Reply;
use crate::resp::request::Request;
use crate::session::{PortKind, Scope, Session};
use smallvec::SmallVec;

/// A reply and how to write it.
#[derive(Debug)]
pub struct ClientReply {
    pub reply: Reply,
    /// The connection's protocol when the command ran.
    pub protocol: Protocol,
    /// The number of items from the [push queue](crate::session::push_queue) that must be sent before this reply.
    pub after: u64,
}

/// See [`failure::with_extent`].
pub(super) fn finish_error(server: &Server, session: &Session, line: &mut String) {
    failure::with_extent(line, session.port_kind == PortKind::ClusterView, || {
        let (coordinator, database) = (&server.coordinator, session.stored());
        let (view, policy) =
            (coordinator.view(), coordinator.session_policy(database, (session.scope.r, session.scope.w)));
        let policy = Policy { n: view.policy(database).n, ..policy };
        !view.serves_any_key(coordinator.membership().for_redis(&view, database, policy))
    });
}

/// The state of a request whose reply has not been sent yet.
#[derive(Default)]
pub struct PendingReply {
    pub found: Option<&'static Entry>,
    pub reply: Option<Reply>,
    pub claim: Claim,
    pub protocol: Protocol,
    /// See [`ClientReply::after`].
    pub after: u64,
    /// The database that was selected when the request began.
    pub database: u8,
    pub began: Reading,
    pub answered: Reading,
    pub scope: Scope,
    pub silent: bool,
    pub rejected: bool,
    /// Whether the request was queued after MULTI.
    pub queued: bool,
    /// Whether it is a queued command that EXEC is now running.
    pub child: bool,
    /// Whether it has been added to the statistics.
    pub counted: bool,
    /// Whether it has started, and has yet to get its audit line.
    pub awaits_audit: bool,
    /// For an EXEC that ran, the index of its first queued command in the batch, and the number of those commands.
    pub children: Option<(usize, usize)>,
    /// The redirect or error, if the cluster view does not run the request on this node.
    pub refusal: Option<Box<Reply>>,
    /// The cached result of the ACL check.
    pub permitted: Option<Result<(), Denied>>,
}

impl PendingReply {
    /// Creates the pending reply of a request. `refuse` returns an error if the command must not run on this node.
    pub fn of(
        request: &Request,
        protocol: Protocol,
        refuse: impl FnOnce(&'static Entry) -> Option<Reply>,
    ) -> PendingReply {
        let found = table::find(&request.arguments).entry();
        PendingReply { found, protocol, refusal: found.and_then(refuse).map(Box::new), ..PendingReply::default() }
    }

    /// Whether the handler ran and produced a reply or, for EXEC, started the queued commands.
    pub fn has_run(&self) -> bool {
        !self.rejected && !self.queued && (self.reply.is_some() || self.children.is_some())
    }

    /// Whether the request has finished but is not in the statistics yet.
    pub fn is_due(&self) -> bool {
        !self.counted && (self.rejected || self.has_run())
    }

    pub fn is(&self, flag: u16) -> bool {
        self.found.is_some_and(|entry| entry.command.is(flag))
    }

    pub fn publishes(&self) -> bool {
        self.found.is_some_and(|entry| entry.command.publishes())
    }

    pub fn opens_queue(&self) -> bool {
        self.found.is_some_and(|entry| entry.name == "multi")
    }

    pub fn runs_queue(&self) -> bool {
        self.found.is_some_and(|entry| entry.command.runs_queue())
    }

    /// Whether the reply is complete, and can therefore be sent before the batch ends.
    pub fn is_whole(&self) -> bool {
        self.reply.is_some() && self.children.is_none()
    }

    /// Takes the reply for sending. Only an error is kept, because the statistics need it.
    pub fn hand_over(&mut self) -> Option<ClientReply> {
        let error = match &self.reply {
            Some(Reply::Error(line)) => Some(line.clone()),
            _ => None,
        };
        let answer = self.take_answer();
        self.reply = Some(error.map_or(Reply::Ok, Reply::Error));
        self.silent = true;
        answer
    }

    fn take_answer(&mut self) -> Option<ClientReply> {
        let reply = self.reply.take().filter(|_| !self.silent)?;
        Some(ClientReply { reply, protocol: self.protocol, after: self.after })
    }
}

/// Returns the requests that have run but are not counted yet, with each transaction's commands before its EXEC.
/// `asked` is the prefix of `pending` that the client sent in this batch.
pub fn executed<'a>(
    asked: &'a [PendingReply],
    pending: &'a [PendingReply],
    requests: &'a [Request],
    timings: &'a Timings,
) -> impl Iterator<Item = Executed<'a>> + Clone {
    let with_children = |(at, pending_reply): (usize, &PendingReply)| {
        let (first, count) = pending_reply.children.unwrap_or_default();
        (first..first + count).chain([at])
    };
    asked.iter().enumerate().flat_map(with_children).filter_map(move |at| {
        let pending_reply = &pending[at];
        let entry = pending_reply.found.filter(|_| pending_reply.has_run() && pending_reply.is_due())?;
        let took_us = timings.between_us(pending_reply.began, pending_reply.answered);
        let waits = timings.waits_between(pending_reply.began, pending_reply.answered);
        Some(Executed { entry, arguments: &requests[at].arguments, database: pending_reply.database, took_us, waits })
    })
}

/// Builds the replies to the first `asked` requests. The remaining entries are the queued commands of each EXEC.
pub fn answers(mut pending: Vec<PendingReply>, asked: usize) -> Vec<ClientReply> {
    let mut children = pending.split_off(asked).into_iter();
    let mut answers = Vec::with_capacity(asked);
    for mut pending_reply in pending {
        if let Some((_, count)) = pending_reply.children {
            let whole: Vec<ClientReply> =
                children.by_ref().take(count).filter_map(|mut one| one.take_answer()).collect();
            // A queued command may have changed the protocol, so use that of the last one.
            pending_reply.protocol = whole.last().map_or(pending_reply.protocol, |last| last.protocol);
            pending_reply.after = whole.iter().map(|answer| answer.after).fold(pending_reply.after, u64::max);
            pending_reply.reply = match whole.len() == count {
                // The commit has failed.
                true if pending_reply.reply.is_some() => pending_reply.reply.take(),
                true => Some(Reply::Array(whole.into_iter().map(|answer| answer.reply).collect())),
                // The client disconnected before the EXEC finished.
                false => None,
            };
        }
        answers.extend(pending_reply.take_answer());
    }
    answers
}

/// The positions of the replies that an executor returns for `asked` requests, in the order of execution. `None` stands
/// for an `EXEC` that has run its queue.
pub fn reply_order(pending: &[PendingReply], asked: usize) -> SmallVec<[Option<usize>; 4]> {
    let mut order = SmallVec::new();
    for (at, request) in pending[..asked].iter().enumerate().filter(|(_, one)| !one.queued && !one.opens_queue()) {
        match (&request.reply, request.children) {
            (None, Some((first, count))) => order.extend([None].into_iter().chain((first..first + count).map(Some))),
            _ => order.push(Some(at)),
        }
    }
    order
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::arguments::target::test_support::arguments;
    use bytes::Bytes;

    /// Returns the reply of an EXEC, given its commands and their replies.
    fn exec(children: &[(&str, Option<Reply>)]) -> Option<Reply> {
        let pending_reply = |line: &str, reply| {
            let request = Request { arguments: arguments(line).into() };
            PendingReply { reply, ..PendingReply::of(&request, Protocol::Resp2, |_| None) }
        };
        let mut pending = vec![PendingReply { children: Some((1, children.len())), ..pending_reply("exec", None) }];
        pending.extend(children.iter().map(|(line, reply)| pending_reply(line, reply.clone())));
        let mut answers = answers(pending, 1);
        assert!(answers.len() <= 1);
        answers.pop().map(|answer| answer.reply)
    }

    #[test]
    fn exec_returns_the_replies_of_its_commands() {
        let (ok, value) = (|| Some(Reply::Ok), Reply::Bulk(Bytes::from_static(b"v")));
        let whole = exec(&[("get a", Some(value.clone())), ("set a v", ok())]);
        assert_eq!(whole, Some(Reply::Array(vec![value.clone(), Reply::Ok])));
        assert_eq!(exec(&[("get a", Some(value)), ("set a v", None)]), None, "the client was gone before the end");
    }
}
