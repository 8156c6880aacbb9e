//! Runs the requests of one Sentinel client, and builds the messages for its subscriptions.

use super::replies::Topology;
use super::roster::Sentinel;
use crate::command::acl::users::Users;
use crate::command::arguments::is;
use crate::command::connection::client::tracking;
use crate::command::connection::pubsub::{self, local_subscribers};
use crate::command::run::batch::admit::{NOT_AUTHENTICATED, admit};
use crate::command::step::Step;
use crate::command::{CommandContext, Server, connection, failure, table, text};
use crate::dynamo::message::publish::Published;
use crate::resp::encode::Protocol;
use crate::resp::reply::Reply;
use crate::session::Session;
use crate::session::subscriptions::Kind;
use crate::util::glob;
use bytes::Bytes;
use std::sync::Arc;

/// The commands that use their ordinary handlers, which touch only the session.
const SESSION_COMMANDS: [&str; 13] = [
    "ping",
    "quit",
    "client|id",
    "client|getname",
    "client|setname",
    "client|setinfo",
    "client|info",
    "client|capa",
    "client|no-evict",
    "client|no-touch",
    "client|reply",
    "unsubscribe",
    "punsubscribe",
];

/// The most subscriptions of one client. The port usually has no password, so a client must not be able to fill the memory.
const SUBSCRIPTIONS_MAX: usize = 64;

/// One client of the Sentinel port.
pub struct Dialogue {
    /// The node.
    pub server: Arc<Server>,
    /// The port's only user.
    pub users: Arc<Users>,
    /// The client's session, which belongs to the port's own client table.
    pub session: Session,
}

impl Dialogue {
    /// Runs one request. Returns `None` if `CLIENT REPLY` suppresses its reply.
    pub fn run(&mut self, topology: &Topology, arguments: &[Bytes]) -> Option<Reply> {
        let is_wanted = self.session.take_reply();
        let reply = self.reply_to(topology, arguments);
        ((is_wanted || self.session.answered_anyway) && !self.session.muted).then_some(reply)
    }

    fn reply_to(&mut self, topology: &Topology, arguments: &[Bytes]) -> Reply {
        let session = &mut self.session;
        if is(&arguments[0], "SENTINEL") {
            return if !session.is_logged_in() {
                Reply::error(NOT_AUTHENTICATED)
            } else if session.is_subscribed() && session.protocol == Protocol::Resp2 {
                pubsub::not_for_subscribers("sentinel")
            } else {
                topology.sentinel(arguments)
            };
        }
        let found = table::find(arguments).entry();
        let handler = match admit(found, arguments, session, false, &mut None) {
            Ok(handler) => handler,
            Err(refusal) => return refusal,
        };
        let subscriptions = session.subscriptions.iter().sum::<u32>() as usize;
        let (server, now_ms) = (&self.server, self.server.coordinator.now_ms());
        let context = &mut CommandContext { session, server, now_ms, may_wait: false };
        match found.map_or("", |entry| &entry.name) {
            "auth" => connection::sentinel_auth(context.session, arguments, &self.users),
            "hello" => connection::sentinel_hello(context.session, arguments, &self.users),
            "info" => topology.info(&arguments[1..]),
            "role" => topology.role(),
            // This port has no keys, and must not learn the names of the node's keys, so nothing is tracked.
            "client|tracking" => tracking::check(&self.server.sentinel_clients, arguments).err().unwrap_or(Reply::Ok),
            "subscribe" | "psubscribe" if subscriptions + arguments[1..].len() > SUBSCRIPTIONS_MAX => {
                Reply::error(format!(
                    "ERR a Sentinel client may have at most {SUBSCRIPTIONS_MAX} subscriptions; nothing was changed"
                ))
            }
            "subscribe" => pubsub::subscribe_here(context, arguments, Kind::Channel),
            "psubscribe" => pubsub::subscribe_here(context, arguments, Kind::Pattern),
            name if SESSION_COMMANDS.contains(&name) => match handler(context, arguments) {
                Step::Reply(reply) => reply,
                _ => failure::out_of_step(),
            },
            _ => Reply::error(format!(
                "ERR unknown command '{}' on the Sentinel port; nothing was changed; send it to the address that \
                 SENTINEL GET-MASTER-ADDR-BY-NAME returns",
                text(&arguments[0])
            )),
        }
    }

    /// Encodes the messages that announce a switch away from `previous`, for the channels that the client subscribes
    /// to.
    pub fn announce(&self, topology: &Topology, previous: &Sentinel) -> Vec<u8> {
        let names = |kind| self.server.sentinel_clients.subscriptions.read().names(self.session.client.id, kind);
        let mut output = Vec::new();
        for (channel, message) in topology.switch_events(previous) {
            let event = Published { shard: false, channel: channel.into(), message: message.into() };
            let patterns =
                names(Kind::Pattern).into_iter().filter(|pattern| glob::matches(pattern, &event.channel, false));
            let by_name = names(Kind::Channel).contains(&event.channel).then_some(None);
            for pattern in by_name.into_iter().chain(patterns.map(Some)) {
                output.extend(local_subscribers::encode(&event, self.session.protocol, pattern.as_ref()));
            }
        }
        output
    }
}
