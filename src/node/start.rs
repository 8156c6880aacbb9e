//! Starts a node, step by step.

use super::cluster::{CLUSTER_FILE, peer_settings, shared_registers, start_membership};
use super::error::StartError;
use super::listen::{ListenError, listen};
use super::logging::LogHandle;
use super::notify;
use super::protection::{self, Protection, is_exposed};
use super::recovery::{engine, fsync, open_storage, take_gc_watermark, take_sums, wind_clock};
use super::{Node, note_removal};
use crate::command::admin::shared_settings;
use crate::command::cluster::tls_ports;
use crate::command::connection::pubsub::local_subscribers::LocalSubscribers;
use crate::command::observe::{keyspace_events, latency, status};
use crate::command::run::{batch, collection};
use crate::command::{self, Apply, Server, acl};
use crate::config::Config;
use crate::coordinator::Coordinator;
use crate::coordinator::expiry_events::Tell;
use crate::coordinator::peer_service::PeerService;
use crate::domain::collection::Evaluator;
use crate::dynamo::handoff::hint_limits::HintLimits;
use crate::membership::Membership;
use crate::membership::view;
use crate::peer::listener;
use crate::repair::rebuild::{self, Rebuilder};
use crate::repair::stability::{self, StabilityDriver};
use crate::repair::{backfill, damage, exchange, flush_purge, handoff, pauses, reap, scrub, transfer};
use crate::replica::Replica;
use crate::replica::clock::LEASE_RENEW_MS;
use crate::runtime::env::{restart_on_panic, spawn, spawn_blocking};
use crate::runtime::memory_budget::Memory;
use crate::runtime::memory_budget::sizes::Sizes;
use crate::runtime::tls::Tls;
use crate::server::unix_socket::UnixSocket;
use crate::server::{ClientServer, Entrance, admin};
use crate::session::PortKind;
use crate::session::user::Rules;
use crate::storage::data_dir::DataDir;
use crate::storage::open::EngineChoice;
use crate::util::simulated::is_simulated;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::timeout;

/// The longest that a starting node keeps clients waiting while it connects to the other nodes and learns what it missed.
const CATCH_UP: Duration = Duration::from_millis(500);

/// How long clients are not accepted at most while this node looks for its cluster. A usual start takes less, and nobody hears
/// of it; whoever asks for longer must not take the node for dead.
const SHUT: Duration = Duration::from_secs(1);

impl Node {
    /// Starts a node and returns once it serves clients. A fresh node with seeds looks for its cluster here; when that takes
    /// long, clients are told so.
    /// `given`: the settings that somebody has chosen.
    pub async fn start(
        config: Config,
        file: Option<PathBuf>,
        given: &BTreeSet<String>,
        log: Option<LogHandle>,
    ) -> Result<Node, StartError> {
        let config = command::admin::maxclients::fitted(config);
        let engine = engine(&config);
        Node::start_on(engine, config, file, given, log).await
    }

    /// As [`Node::start`], on this engine whatever the configuration says.
    pub async fn start_on(
        engine: EngineChoice,
        config: Config,
        file: Option<PathBuf>,
        given: &BTreeSet<String>,
        log: Option<LogHandle>,
    ) -> Result<Node, StartError> {
        let tls = Arc::new(Tls::default());
        tls.load(&config)?;
        let users: Arc<[(String, Rules)]> = acl::configured::read(&config).map_err(StartError::Setting)?.into();
        let entrances = entrances(&config).await?;
        let nodes = listen(&config.bind, config.cluster_port(), config.tcp_backlog).await?;
        let admin = match config.admin_port {
            0 => Vec::new(),
            port => listen(&config.admin_bind, port, config.tcp_backlog).await?,
        };
        let (checkpoint, is_volatile) = (engine.checkpoint(), matches!(engine, EngineChoice::Memory));
        let opened = open_storage(engine, &config).await?;
        let (data_dir, store) = (opened.data_dir.clone(), opened.store.clone());
        let is_exposed = is_exposed(entrances.iter().flat_map(|entrance| &entrance.listeners).chain(&nodes));
        let config = protection::effective_config(config, given, &data_dir, is_exposed)?;
        let (clock, actor_epochs_valid_from) = wind_clock(&config, &opened)?;
        let tag = opened.node_id.tag();
        let replica = Arc::new(Replica::new(store, tag, clock, actor_epochs_valid_from, config.max_siblings));
        replica.throttle.set(config.background_latency_target_ms, config.background_bytes_per_s_max);
        // Before any other node can ask: what was lost here answers no reads until it is rebuilt.
        replica.resume_rebuild(&opened)?;
        if opened.lost {
            replica.gc_watermark_unknown();
        }
        replica.report_log_damage()?;
        replica.watch_reopening();
        take_gc_watermark(&replica, &data_dir)?;
        take_sums(&replica, &opened, &checkpoint).await?;
        let newcomer = data_dir.read_checksummed(CLUSTER_FILE)?.is_none();
        let sizes = Sizes::of(&config);
        let memory = Memory::with_request_limit(sizes.large_value_bytes, sizes.request_bytes());
        let peers = peer_settings(&config, &opened, memory.clone(), tls.clone());
        let peer_service = Arc::new(PeerService::default());
        let (stamping, place, steered, counting) =
            (replica.clone(), data_dir.clone(), replica.clone(), replica.clone());
        let mut tasks = vec![
            for_ever("renewing the clock lease", move || renew_lease(stamping.clone(), place.clone())),
            for_ever("controlling background work", move || steer_throttle(steered.clone())),
            for_ever("counting records", move || backfill::run(counting.clone())),
        ];
        let writing = replica.clone();
        tasks.push(for_ever("writing back collections", move || writing.clone().write_back()));
        if !is_simulated() {
            tasks.push(spawn(replica.store().run_inline()));
        }
        // The simulated disk has no files that could rot.
        let has_files = !is_simulated();
        if has_files {
            let damaged = replica.clone();
            tasks.push(for_ever("repairing damaged data", move || damage::run(damaged.clone())));
        }
        for socket in nodes {
            tasks.push(spawn(listener::serve(socket, peers.clone(), peer_service.clone())));
        }
        let stability = StabilityDriver::new(tag, peers.clone(), replica.clone());
        let protection = Protection::new(peers.clone(), data_dir.clone(), is_exposed);
        let membership = start_membership(&config, given, &opened, &replica, peers).await?;
        let config = with_place(config, given, membership.view().own());
        let registers = shared_registers(&membership, &data_dir)?;
        let (timeout_ms, shared) = (config.request_timeout_ms, registers.clone());
        let coordinator =
            Coordinator::new(membership.clone(), replica.clone(), stability.clone(), memory, timeout_ms, shared);
        coordinator.set_hedge_percentile(config.hedge_percentile);
        coordinator.first_homes.set_timeout_ms(config.first_home_timeout_ms);
        // Before peers are served, and before garbage collection or a ring change can proceed.
        coordinator.restore_groups()?;
        let watcher = coordinator.clone();
        tasks.push(for_ever("watching requests", move || {
            let watcher = watcher.clone();
            async move { watcher.watch().await }
        }));
        replica.set_hint_limits(hint_limits(&config));
        peer_service.open(coordinator.clone());
        let (driver, members, place, lost) = (stability.clone(), membership.clone(), data_dir.clone(), opened.lost);
        tasks.push(for_ever("causal stability", move || {
            stability::run(driver.clone(), members.clone(), place.clone(), lost)
        }));
        // Before this node serves: a newcomer takes part in the change that lets it in.
        let (driver, members, copies) = (stability.clone(), membership.clone(), replica.clone());
        tasks.push(for_ever("changing the ring", move || {
            transfer::run(members.clone(), driver.clone(), copies.clone())
        }));
        let shared = registers.clone();
        tasks.push(for_ever("comparing shared registers", move || shared.clone().run()));
        rebuild::report::follow(&registers, replica.clone());
        let rebuilder = Rebuilder { membership: membership.clone(), replica: replica.clone(), registers, is_volatile };
        let rebuilding = rebuilder.clone();
        tasks.push(for_ever("rebuilding", move || rebuilding.clone().run()));
        rebuilder.decided_if_alone().await;
        if !membership.is_formed() {
            // A member that leaves, and was started anew: it serves nobody, and still hands back what it keeps for others.
            let (members, copies) = (membership.clone(), replica.clone());
            tasks.push(for_ever("handing off hints before serving", move || {
                hand_back_unserved(members.clone(), copies.clone())
            }));
            tracing::info!(seeds = ?config.seeds, "looking for the cluster; clients are not served until it is found");
        }
        let exchange_interval = Arc::new(exchange::Interval::new(config.exchange_interval_ms));
        let (id, port, cluster_port) = (opened.node_id, config.main_port(), config.cluster_port());
        let apply = apply_settings(coordinator.clone(), exchange_interval.clone(), protection, log);
        let configured = config.clone();
        let server = Server::new(coordinator.clone(), config, file, tls.clone(), apply, batch::run_for_script);
        shared_settings::take(&server, &configured);
        coordinator.replica().set_evaluator(Evaluator {
            evaluate: collection::evaluate_request,
            evaluate_stream: collection::evaluate_stream,
            tell: collection::tell,
            needs: collection::needs,
        });
        coordinator.set_subscribers(Box::new(LocalSubscribers::new(&server)));
        let scripts = Arc::downgrade(&server);
        coordinator.set_scripts(Box::new(move |request| {
            scripts.upgrade().map_or_else(Vec::new, |server| server.scripts.serve(request))
        }));
        let reporting = Arc::downgrade(&server);
        coordinator.set_status(Box::new(move |request| {
            reporting.upgrade().map_or_else(Vec::new, |server| status::serve(&server, request))
        }));
        acl::follow(&server);
        let watched = server.clone();
        tasks.push(for_ever("watching the TLS files", move || {
            let watched = watched.clone();
            tls.clone().watch(move || watched.config.load_full())
        }));
        for socket in admin {
            tasks.push(spawn(admin::serve(socket, server.clone())));
        }
        // Also one that was started anew while it waited for its place.
        let newcomer = newcomer || !membership.is_formed();
        let found = find_cluster(&server, &users, newcomer.then_some(&*stability), &data_dir);
        let gone = async {
            membership.gone().await;
            note_removal(&data_dir);
        };
        let client_server = open_to_clients(found, entrances, &server, gone).await?;
        shared_settings::found(&server, &configured, given).await;
        tracing::info!(%id, port, cluster_port, "ready");
        if has_files {
            let (scrubbed, place, configured) = (replica.clone(), data_dir.clone(), server.clone());
            tasks.push(for_ever("scrubbing", move || {
                let configured = configured.clone();
                scrub::run(scrubbed.clone(), place.clone(), move || configured.config.load().scrub_interval_ms)
            }));
            let evicting = server.clone();
            tasks.push(for_ever("evicting", move || evict(evicting.clone())));
        }
        let following = stability.clone();
        tasks.extend(repairs(&membership, &replica, &data_dir, stability, exchange_interval));
        let watched = server.clone();
        tasks.push(for_ever("watching the log", move || latency::watch_log(watched.clone())));
        let (followed, place) = (server.clone(), data_dir.clone());
        tasks.push(for_ever("following the cluster", move || {
            follow_cluster(followed.clone(), users.clone(), following.clone(), place.clone())
        }));
        let (coordinating, publishing) = (coordinator.clone(), server.clone());
        let tell: Arc<Tell> = Arc::new(Box::new(move |key| keyspace_events::tell_expired(&publishing, key)));
        tasks.push(for_ever("publishing expiry events", move || coordinating.clone().tell_expired(tell.clone())));
        let watched = server.clone();
        tasks.push(for_ever("watching rates", move || watched.clone().watch_rates()));
        let watched = server.clone();
        tasks.push(for_ever("watching alerts", move || status::watch_alerts(watched.clone())));
        Ok(Node { data_dir, replica, membership, coordinator, server, client_server, tasks })
    }
}

/// The settings with the zone and weight that this node has in the ring, where nobody has chosen others for this start.
fn with_place(mut config: Config, given: &BTreeSet<String>, own: &view::Node) -> Config {
    if !given.contains("zone") {
        config.zone.clone_from(&own.zone);
    }
    if !given.contains("weight") {
        config.weight = own.weight;
    }
    config
}

/// Spawns work that others wait for, as long as the node lives: a panic in it does not end it.
fn for_ever<F>(what: &'static str, work: impl Fn() -> F + Send + Sync + 'static) -> JoinHandle<()>
where
    F: Future<Output = ()> + Send + 'static,
{
    spawn(async move { restart_on_panic(what, work).await })
}

/// What makes copies whole again, and forgets what is settled.
fn repairs(
    membership: &Arc<Membership>,
    replica: &Arc<Replica>,
    data_dir: &Arc<DataDir>,
    stability: Arc<StabilityDriver>,
    exchange_interval: Arc<exchange::Interval>,
) -> [JoinHandle<()>; 4] {
    let both = || (membership.clone(), replica.clone());
    let (purged, noted) = (replica.clone(), data_dir.clone());
    let ((members, copies), (others, hints), (all, compared)) = (both(), both(), both());
    [
        for_ever("purging flushed data", move || flush_purge::run(purged.clone(), noted.clone())),
        for_ever("handoff", move || handoff::run(others.clone(), hints.clone())),
        for_ever("reaping", move || reap::run(members.clone(), copies.clone())),
        for_ever("comparing", move || {
            exchange::run(all.clone(), stability.clone(), compared.clone(), exchange_interval.clone())
        }),
    ]
}

/// Returns once the node may serve: it is in its cluster, and knows what was flushed while it was away, as far as others can
/// tell it soon. `newcomer`: it has never been in one. `users`: those of the configuration.
async fn find_cluster(
    server: &Arc<Server>,
    users: &[(String, Rules)],
    newcomer: Option<&StabilityDriver>,
    data_dir: &Arc<DataDir>,
) -> Result<(), StartError> {
    let (membership, registers) = (server.coordinator.membership(), &server.coordinator.registers);
    membership.formed().await;
    if let Some(stability) = newcomer {
        // Who may do what here is known by the others alone.
        registers.caught_up().await;
        // Its clock may be behind: what it stamps must lie above all that was settled before it came.
        stability.counted_in().await;
        persist_lease(server.coordinator.replica(), data_dir).await?;
    }
    // Who has been away goes by what was known then, if nobody can be asked soon.
    let _ = tokio::join!(membership.caught_up(CATCH_UP), timeout(CATCH_UP, registers.caught_up()));
    acl::configured::apply(server, users, newcomer.is_some()).await;
    if let Err(why) = tls_ports::publish(&server.coordinator, &server.config.load()).await {
        tracing::info!("not all nodes know this node's TLS port yet: {why}");
    }
    Ok(())
}

/// Hands back what is kept for others until this node serves; from then on that is done [anyway](repairs).
async fn hand_back_unserved(membership: Arc<Membership>, replica: Arc<Replica>) {
    tokio::select! {
        biased;
        () = membership.formed() => {}
        () = async {
            while membership.view().epoch == 0 {
                tokio::time::sleep(SHUT).await;
            }
            handoff::run(membership.clone(), replica.clone()).await;
        } => {}
    }
}

/// Has clients told that this node looks for its cluster whenever it has come to another one, for ever.
async fn follow_cluster(
    server: Arc<Server>,
    users: Arc<[(String, Rules)]>,
    stability: Arc<StabilityDriver>,
    data_dir: Arc<DataDir>,
) {
    loop {
        server.coordinator.membership().unformed().await;
        server.seek_cluster();
        if let Err(error) = find_cluster(&server, &users, Some(&stability), &data_dir).await {
            tracing::error!(%error, "could not save the clock lease; clients are not served until it is saved; check this node's disk");
            tokio::time::sleep(SHUT).await;
            continue;
        }
        server.found_cluster();
    }
}

/// Lets clients in once the cluster is found, or, to tell them that it is not, once they have waited for long enough.
async fn open_to_clients(
    found: impl Future<Output = Result<(), StartError>>,
    entrances: Vec<Entrance>,
    server: &Arc<Server>,
    gone: impl Future<Output = ()>,
) -> Result<ClientServer, StartError> {
    let mut found = std::pin::pin!(found);
    if let Ok(found) = timeout(SHUT, &mut found).await {
        found?;
        server.found_cluster();
        let client_server = ClientServer::open(entrances, server.clone());
        notify::tell(notify::SERVING);
        return Ok(client_server);
    }
    let client_server = ClientServer::open(entrances, server.clone());
    notify::tell(notify::SEEKING);
    tokio::select! {
        found = found => found?,
        () = server.shutdown.asked() => return Err(StartError::ToldToStop),
        () = gone => return Err(StartError::ToldToStop),
    }
    server.found_cluster();
    notify::tell(notify::SERVING);
    Ok(client_server)
}

/// The sockets where clients come in.
async fn entrances(config: &Config) -> Result<Vec<Entrance>, ListenError> {
    let wanted = [
        (config.has_plain_port().then_some(config.port), PortKind::Plain, false),
        (config.view_port(), PortKind::ClusterView, false),
        (Some(config.tls_port).filter(|port| *port != 0), PortKind::Plain, true),
        (config.view_tls_port(), PortKind::ClusterView, true),
    ];
    let mut entrances = Vec::new();
    for (port, port_kind, is_tls) in wanted {
        if let Some(port) = port {
            let listeners = listen(&config.bind, port, config.tcp_backlog).await?;
            entrances.push(Entrance { listeners, unix_socket: None, port_kind, is_tls });
        }
    }
    if !config.unixsocket.is_empty() {
        let socket = UnixSocket::listen(&config.unixsocket, config.unixsocket_mode().unwrap_or(0), config.tcp_backlog)
            .map_err(|why| ListenError::Unix { path: config.unixsocket.clone(), why })?;
        entrances.push(Entrance {
            listeners: Vec::new(),
            unix_socket: Some(socket),
            port_kind: PortKind::Plain,
            is_tls: false,
        });
    }
    Ok(entrances)
}

/// Persists a lease at once, after the clock was put forward.
async fn persist_lease(replica: &Replica, data_dir: &Arc<DataDir>) -> Result<(), StartError> {
    let (lease, data_dir) = (replica.clock.next_lease(), data_dir.clone());
    spawn_blocking(move || data_dir.write_lease(lease)).await??;
    replica.clock.extend(lease);
    Ok(())
}

/// Persists the clock's lease ahead of use, for ever. When the disk does not answer, the clock stops stamping at the
/// lease's end and writes fail with a clear error.
async fn renew_lease(replica: Arc<Replica>, data_dir: Arc<DataDir>) {
    let mut ticks = tokio::time::interval(Duration::from_millis(LEASE_RENEW_MS));
    loop {
        tokio::select! {
            biased;
            _ = ticks.tick() => {}
            () = replica.clock.lease_wanted() => {}
        }
        let lease = replica.clock.next_lease();
        let data_dir = data_dir.clone();
        match spawn_blocking(move || data_dir.write_lease(lease)).await {
            Ok(Ok(())) => replica.clock.extend(lease),
            Ok(Err(error)) => {
                tracing::error!(%error, "could not renew the clock lease; if this continues, writes will be refused within seconds; check \
                     this node's disk")
            }
            Err(error) if error.is_panic() => {
                tracing::error!("saving the clock lease panicked; will retry")
            }
            Err(_) => return,
        }
    }
}

async fn evict(server: Arc<Server>) {
    server.coordinator.evict(&|| server.config.load_full(), &|key| keyspace_events::tell_evicted(&server, key)).await;
}

/// Lets background work yield to requests, for ever.
async fn steer_throttle(replica: Arc<Replica>) {
    tokio::join!(replica.throttle.run(), pauses::run(&replica));
}

fn hint_limits(config: &Config) -> HintLimits {
    HintLimits { ttl_ms: config.hint_ttl_ms, bytes_max: config.hint_bytes_max }
}

/// What CONFIG SET changes beside the settings themselves.
fn apply_settings(
    coordinator: Arc<Coordinator>,
    exchange_interval: Arc<exchange::Interval>,
    protection: Protection,
    log: Option<LogHandle>,
) -> Apply {
    Box::new(move |config| {
        protection.set(config);
        coordinator.set_request_timeout_ms(config.request_timeout_ms);
        coordinator.set_hedge_percentile(config.hedge_percentile);
        coordinator.first_homes.set_timeout_ms(config.first_home_timeout_ms);
        coordinator.replica().set_hint_limits(hint_limits(config));
        coordinator.replica().set_siblings_max(config.max_siblings);
        let throttle = &coordinator.replica().throttle;
        throttle.set(config.background_latency_target_ms, config.background_bytes_per_s_max);
        coordinator.replica().clock.set_drift_ms_max(config.max_clock_drift_ms);
        exchange_interval.set(config.exchange_interval_ms);
        coordinator.replica().store().set_fsync(fsync(config.appendfsync));
        coordinator.replica().store().set_free_bytes_min(config.free_space_min_bytes);
        coordinator.replica().store().set_stall_max(Duration::from_millis(config.request_timeout_ms));
        log.iter().for_each(|log| log.set(config.loglevel, config.log_format));
    })
}
