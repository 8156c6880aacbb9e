//! One connection to the Sentinel port. It queues nothing: a subscriber that falls behind learns only of its latest node.

use super::Port;
use crate::command::sentinel::dialogue::Dialogue;
use crate::command::sentinel::replies::{Route, Topology};
use crate::resp::reply::Reply;
use crate::resp::request_parser::{Limits, RequestParser};
use crate::runtime::env::net::{self, TcpStream};
use crate::runtime::tls::stream::Stream;
use crate::server::{HANDSHAKE_MAX, PROTECTED, TOO_MANY_CLIENTS, is_refused, prepare};
use crate::session::Session;
use bytes::BytesMut;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{sleep, timeout};

/// The request limits. They are small, because the longest argument that a Sentinel needs is a password.
const LIMITS: Limits = Limits { request_arguments: 128, bulk_bytes: 1 << 10, request_bytes: 16 << 10 };

/// A client that does not accept a reply within this time is disconnected.
const WRITE_MAX: Duration = Duration::from_secs(10);

/// How long a request waits for the roster to drop a node that has just failed.
const UPDATE_WAIT_MAX: Duration = Duration::from_millis(200);

impl Port {
    /// Serves a client until it disconnects, or until the roster has no node to send it to.
    pub(super) async fn serve_client(self, stream: TcpStream, from: SocketAddr) {
        if let Err(why) = self.admit(stream, from).await {
            tracing::debug!("a connection from {from} to the Sentinel port failed: {why}");
        }
    }

    async fn admit(self, stream: TcpStream, from: SocketAddr) -> io::Result<()> {
        let (server, users) = (self.server.clone(), self.users.clone());
        let (config, local) = (server.config.load_full(), stream.local_addr()?);
        prepare(&stream, config.tcp_keepalive)?;
        let limit = (config.maxclients as usize).saturating_sub(server.clients.count());
        let client =
            server.sentinel_clients.enter(limit, from.to_string(), local.to_string(), net::descriptor(&stream));
        let is_protected = is_refused(&users, &config, from) && is_refused(&server.users, &config, from);
        let Some(client) = client.filter(|_| !is_protected) else {
            server.stats.connections_refused.add(1);
            let refusal = Reply::error(if is_protected { PROTECTED } else { TOO_MANY_CLIENTS });
            return write(&mut Stream::Plain(stream), &refusal.encoded(Default::default())).await;
        };
        let mut stream = match config.tls_port {
            0 => Stream::Plain(stream),
            _ if config.has_plain_port() => timeout(HANDSHAKE_MAX, server.tls.accept_client_or_plain(stream)).await??,
            _ => timeout(HANDSHAKE_MAX, server.tls.accept_client(stream)).await??,
        };
        let route = Route { from: from.ip(), local: local.ip(), is_tls: stream.is_tls() };
        let mut session = Session::new(client, false);
        session.become_user(users.default(), false);
        self.converse(&mut stream, Dialogue { server, users, session }, route).await?;
        timeout(WRITE_MAX, stream.shutdown()).await?
    }

    async fn converse(mut self, stream: &mut Stream, mut dialogue: Dialogue, route: Route) -> io::Result<()> {
        let (mut parser, mut input, mut previous) = (RequestParser::new(LIMITS), BytesMut::new(), None);
        parser.set_authenticated(true);
        loop {
            let (config, view) = (self.server.config.load_full(), self.server.coordinator.view());
            let roster = self.roster.borrow_and_update().clone();
            let Some(master) = roster.master(
                config.sentinel_spread_clients.then_some(route.from),
                route.is_tls,
                config.sentinel_prefer_closest,
            ) else {
                return Ok(());
            };
            // A client asks as soon as its node dies, and some libraries sleep for a second after a stale reply. So if
            // the node is not responding, wait briefly for the roster to change.
            let is_stale = view.index_of(&master.id).is_some_and(|at| !view.nodes[at].responds());
            if is_stale && matches!(timeout(UPDATE_WAIT_MAX, self.roster.changed()).await, Ok(Ok(()))) {
                continue;
            }
            let topology = Topology { config: &config, view: &view, roster: &roster, master, route };
            if let Some(previous) = previous.replace(master.clone()) {
                write(stream, &dialogue.announce(&topology, &previous)).await?;
            }
            while let Some(request) = parser.next(&mut input).transpose() {
                let reply = match &request {
                    Ok(request) => dialogue.run(&topology, &request.arguments),
                    Err(fault) => Some(Reply::error(format!("ERR {fault}"))),
                };
                if let Some(reply) = reply {
                    write(stream, &reply.encoded(dialogue.session.protocol)).await?;
                }
                if request.is_err() || dialogue.session.closing {
                    return Ok(());
                }
            }
            parser.make_room(&mut input);
            let may_time_out = config.timeout > 0 && !dialogue.session.is_subscribed();
            let is_open = tokio::select! {
                biased;
                changed = self.roster.changed() => changed.is_ok(),
                read = stream.read_buf(&mut input) => read? > 0,
                () = sleep(Duration::from_secs(config.timeout)), if may_time_out => false,
            };
            if !is_open {
                return Ok(());
            }
        }
    }
}

async fn write(stream: &mut Stream, bytes: &[u8]) -> io::Result<()> {
    timeout(WRITE_MAX, stream.write_all(bytes)).await??;
    timeout(WRITE_MAX, stream.flush()).await?
}
