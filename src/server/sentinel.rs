//! The Sentinel port, which serves the [Sentinel protocol](crate::command::sentinel).
//!
//! # Contract
//! - The port and its connections are closed while this node is loading or cut off. An error would not be enough,
//!   because several libraries try the next Sentinel only if they cannot connect.
//! - A node that has a `tls-port` also accepts TLS here, and requires it if `port` is 0.
//! - Protected mode refuses other machines if neither this port nor the default user has a password.
//! - Its clients count towards `maxclients`.
//! - A connection queues nothing: a subscriber that falls behind learns only of its latest node.
//! - The roster has only the nodes of this node's region.
//! - A node that is being cut off loses its peers one after another, and must not redirect their clients to itself
//!   meanwhile. It therefore confirms its own quorum before it reports another node as down.

use super::{HANDSHAKE_MAX, PROTECTED, TOO_MANY_CLIENTS, is_refused, pause_after, prepare};
use crate::command::Server;
use crate::command::acl::users::Users;
use crate::command::cluster::cluster_map::endpoint;
use crate::command::sentinel::dialogue::Dialogue;
use crate::command::sentinel::ports::{self, Ports};
use crate::command::sentinel::replies::{Route, Topology};
use crate::command::sentinel::roster::{Probation, Roster, Sentinel};
use crate::config::Config;
use crate::membership::view::Node;
use crate::resp::reply::Reply;
use crate::resp::request::{Limits, RequestParser};
use crate::runtime::env::boxed;
use crate::runtime::env::net::{self, TcpListener, TcpStream, listen_at};
use crate::runtime::tls::stream::Stream;
use crate::session::Session;
use bytes::BytesMut;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

/// The pause after a failure to reopen the port.
const REOPEN_PAUSE: Duration = Duration::from_secs(1);

/// The request limits. They are small, because the longest argument that a Sentinel needs is a password.
const LIMITS: Limits = Limits { request_arguments: 128, bulk_bytes: 1 << 10, request_bytes: 16 << 10 };

/// A client that does not accept a reply within this time is disconnected.
const WRITE_MAX: Duration = Duration::from_secs(10);

/// How long a request waits for the roster to drop a node that has just failed.
const UPDATE_WAIT_MAX: Duration = Duration::from_millis(200);

/// How often the roster is compared with the membership. This adds to a client's pause after its node has died.
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// How often a node checks that its ports are published. It loses its registers when it moves to another cluster.
const PUBLISH_INTERVAL: Duration = Duration::from_secs(1);

/// Acts as a Sentinel on these addresses until the future is dropped, which closes every connection.
pub async fn serve(addresses: Vec<SocketAddr>, server: Arc<Server>) {
    let requirepass = server.config.load().sentinel_password.clone();
    let users = Arc::new(Users::new(&Config { requirepass, ..Config::default() }));
    let (roster, mut ports) = (watch::Sender::new(Arc::default()), JoinSet::new());
    for address in addresses {
        let port = Port { server: server.clone(), users: users.clone(), roster: roster.subscribe() };
        ports.spawn(boxed(port.open_while_serving(address)));
    }
    tokio::join!(follow_nodes(&server, &roster), keep_ports_published(&server), ports.join_all());
}

/// The state that the connections of the port share.
#[derive(Clone)]
struct Port {
    server: Arc<Server>,
    users: Arc<Users>,
    /// The roster, which is empty while the port has to be closed.
    roster: watch::Receiver<Arc<Roster>>,
}

impl Port {
    async fn open_while_serving(self, address: SocketAddr) {
        let (mut roster, backlog) = (self.roster.clone(), self.server.config.load().tcp_backlog);
        while roster.wait_for(|roster| roster.serving().next().is_some()).await.is_ok() {
            match listen_at(address, backlog).await {
                Ok(listener) => tokio::select! {
                    biased;
                    _ = roster.wait_for(|roster| roster.serving().next().is_none()) => {}
                    () = self.accept(listener) => {}
                },
                Err(why) => {
                    tracing::warn!(
                        "cannot open the Sentinel port {address}: {why}; will retry; check what else uses it"
                    );
                    tokio::time::sleep(REOPEN_PAUSE).await;
                }
            }
        }
    }

    async fn accept(&self, listener: TcpListener) {
        let mut connections = JoinSet::new();
        loop {
            let accepted = listener.accept().await;
            while connections.try_join_next().is_some() {}
            match accepted {
                Ok((stream, from)) => drop(connections.spawn(boxed(self.clone().serve_client(stream, from)))),
                Err(why) => pause_after(why).await,
            }
        }
    }

    /// Serves a client until it disconnects, or until the roster has no node to send it to.
    async fn serve_client(self, stream: TcpStream, from: SocketAddr) {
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

/// Publishes this node's ports whenever it serves clients and the registers lack them. It never returns.
async fn keep_ports_published(server: &Server) {
    loop {
        if !server.is_loading()
            && let Err(why) = ports::publish(&server.coordinator, &server.config.load_full()).await
        {
            tracing::info!("not all nodes know this node's Sentinel port yet: {why}");
        }
        sleep(PUBLISH_INTERVAL).await;
    }
}

/// Publishes each change of the roster, which is empty while this node is loading or cut off. It never returns.
async fn follow_nodes(server: &Server, published: &watch::Sender<Arc<Roster>>) {
    let (membership, origin, mut probation) = (server.coordinator.membership(), Instant::now(), Probation::default());
    loop {
        let (before, roster) = (published.borrow().clone(), observe(server, &mut probation, origin.elapsed()));
        let drops_node = !roster.0.is_empty() && before.serving().any(|node| !roster.serves(node.id));
        if roster != *before
            && (!drops_node || membership.confirm_quorum(&[membership.main_policy(&membership.view())]).await)
        {
            published.send_replace(Arc::new(roster));
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn observe(server: &Server, probation: &mut Probation, now: Duration) -> Roster {
    let (view, registers) = (server.coordinator.view(), server.coordinator.registers.get());
    if server.is_loading() || server.coordinator.membership().is_cut_off(&view) {
        probation.forget_others(view.own().id);
        probation.observe(view.own().id, false, now);
        return Roster::default();
    }
    let endpoints = server.config.load().cluster_preferred_endpoint_type;
    let sentinel = |(at, node): (usize, &Node)| {
        let ports = Ports::of(&registers, &node.id)?;
        let is_stopping = if at == view.me { server.is_stopping() } else { node.is_leaving() };
        let is_stalled =
            if at == view.me { server.coordinator.replica().is_stalled() } else { node.health.is_stalled() };
        // After a partition, gossip briefly reports healthy nodes as suspected, so only a lasting suspicion moves
        // clients.
        let is_healthy = node.responds() && !node.health.stays_suspected() && !is_stalled;
        let serves = is_healthy && !is_stopping && ports.incarnation == node.incarnation && view.is_in_ring(at);
        let host = endpoint(endpoints, node, &node.host).unwrap_or(&node.host).to_owned();
        Some(Sentinel {
            id: node.id,
            host,
            weight: node.weight,
            ports,
            status: probation.observe(node.id, serves, now),
        })
    };
    Roster(view.nodes.iter().enumerate().filter(|(_, node)| !node.is_distant).filter_map(sentinel).collect())
}
