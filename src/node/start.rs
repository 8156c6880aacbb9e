//! Starts a node, step by step.

use super::cluster::{CLUSTER_FILE, peer_settings, saved_registers, shared_registers, start_membership};
use super::error::{Exit, StartError};
use super::listen::listen;
use super::logging::LogHandle;
use super::lone_node::{self, LoneNode};
use super::protection::{self, Protection, private_files};
use super::recovery::{engine, open_storage, restore_clock, saved_timestamp, take_sums};
use super::settings::{apply_edits, apply_settings, hint_limits};
use super::{Node, dev_cluster, disk_watch, dismissal, notify, roll_call, upgrade};
use crate::command::admin::shared_settings;
use crate::command::cluster::tls_ports;
use crate::command::connection::pubsub::local_subscribers::LocalSubscribers;
use crate::command::dynamis::policy;
use crate::command::observe::{audit, keyspace_events, latency, status};
use crate::command::run::{batch, collection};
use crate::command::{self, Server, acl};
use crate::config::Config;
use crate::coordinator::Coordinator;
use crate::coordinator::expiry_events::OnExpired;
use crate::coordinator::peer_service::PeerService;
use crate::domain::causality::Hlc;
use crate::domain::collection::Evaluator;
use crate::dynamo::gossip::identity::Dismissal;
use crate::membership::healing::HealingInputs;
use crate::membership::{Membership, forced_removals, view};
use crate::peer::listener;
use crate::repair::rebuild::{self, Rebuilder};
use crate::repair::stability::{self, StabilityDriver};
use crate::repair::{
    backfill, checkpoints, damage, exchange, flush_purge, handoff, pauses, reap, reclaim, resumable_round, scrub,
    transfer,
};
use crate::replica::Replica;
use crate::replica::clock::LEASE_RENEW_MS;
use crate::runtime::env::{restart_on_panic, spawn, spawn_blocking};
use crate::runtime::memory_budget::Memory;
use crate::runtime::memory_budget::sizes::Sizes;
use crate::runtime::tls::Tls;
use crate::server::unix_socket::UnixSocket;
use crate::server::{ClientServer, Entrance, admin, sentinel};
use crate::session::PortKind;
use crate::session::user::Rules;
use crate::storage::checkpoint::Checkpoint;
use crate::storage::data_dir::DataDir;
use crate::storage::open::{EngineChoice, Opened};
use crate::util::simulated::is_simulated;
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::timeout;

/// The longest that a starting node keeps clients waiting while it connects to the other nodes and learns what it
/// missed.
const CATCH_UP: Duration = Duration::from_millis(500);

/// The longest that clients wait to be accepted while this node looks for its cluster. A normal start is faster, so
/// clients notice nothing. After this time they get `LOADING`, so that they do not consider the node dead.
const ACCEPT_DELAY_MAX: Duration = Duration::from_secs(1);

impl Node {
    /// Starts a node, and returns once it serves clients. A new node with seeds first looks for its cluster, and
    /// replies with `LOADING` if that takes long. `given` names the settings that were set explicitly.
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

    /// Like [`Node::start`], but uses `engine` instead of the configured storage engine.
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
        audit::parse(&config.audit_commands).map_err(|why| StartError::Setting(format!("audit-commands: {why}")))?;
        let entrances = entrances(&config).await?;
        let nodes = listen(&config.bind, config.cluster_port(), config.tcp_backlog).await?;
        let admin = match config.admin_port {
            0 => Vec::new(),
            port => listen(&config.admin_bind, port, config.tcp_backlog).await?,
        };
        let sentinel_addresses = sentinel_addresses(&config).await?;

        let (checkpoint, is_volatile) = (engine.checkpoint(), matches!(engine, EngineChoice::Memory));
        let is_successor = dismissal::prepare_directory(&config)?;
        let seeds = lone_node::prepare_directory(&config)?;
        let opened = open_storage(engine, &config).await?;
        let data_dir = opened.data_dir.clone();
        if !is_simulated()
            && let Err(error) = private_files::tighten(&data_dir)
        {
            tracing::warn!(%error, "could not list the data directory, so other users may be able to read its files");
        }
        let saved_registers = saved_registers(&data_dir)?;
        let has_password = protection::check_password(&config, &users, &saved_registers, &data_dir)?;
        // Clients and other nodes are served on the same addresses.
        let addresses: Vec<IpAddr> = nodes.iter().filter_map(|socket| Some(socket.local_addr().ok()?.ip())).collect();
        let replica = open_replica(&config, &opened, &checkpoint).await?;
        let newcomer = data_dir.read_checksummed(CLUSTER_FILE)?.is_none();
        let sizes = Sizes::of(&config);
        let memory = Memory::with_request_limit(sizes.large_value_bytes, sizes.request_bytes());
        replica.large_work.charge_to(memory.clone());
        let peers = peer_settings(&config, &opened, memory.clone(), tls.clone(), &saved_registers, has_password)?;
        let protection = Protection::start(&config, peers.clone(), &addresses);
        let peer_service = Arc::new(PeerService::default());
        let mut tasks = replica_tasks(&replica, &data_dir);

        let reachable_ms = replica.clock.now_ms();
        peers.witness.is_checking_itself.store(true, Ordering::Relaxed);
        for socket in nodes {
            tasks.push(spawn(listener::serve(socket, peers.clone(), peer_service.clone())));
        }
        roll_call::run(&config, &peers, &data_dir).await?;
        // Whether a forgotten node may return depends on the member list, so membership decides that.
        if let Some(dismissal) = peers.witness.dismissal().filter(|dismissal| *dismissal != Dismissal::Forgotten) {
            return Err(dismissal::record(dismissal, &config, &data_dir).into());
        }
        peers.witness.is_checking_itself.store(false, Ordering::Relaxed);
        let stability = StabilityDriver::new(opened.node_id.tag(), peers.clone(), replica.clone());
        let membership =
            start_membership(&config, given, &opened, &replica, peers.clone(), seeds, is_successor).await?;
        let watched = (replica.clone(), membership.clone(), peers.clone(), data_dir.clone());
        tasks.push(spawn_supervised("watching the disk", watched, |(replica, membership, peers, data_dir)| {
            disk_watch::run(replica, membership, peers, data_dir)
        }));
        let config = with_place(config, given, membership.view().own());
        let registers = shared_registers(&membership, &data_dir)?;
        forced_removals::follow(&registers, peers.clone());
        let coordinator = Coordinator::new(
            membership.clone(),
            replica.clone(),
            stability.clone(),
            memory,
            config.request_timeout_ms,
            registers,
        );
        tasks.push(upgrade::follow(&coordinator, data_dir.clone()));
        coordinator.set_hedge_percentile(config.hedge_percentile);
        coordinator.first_homes.set_timeout_ms(config.first_home_timeout_ms);
        let is_outdated = data_dir.is_outdated()?;
        let (participant, drops_notes) = (&coordinator.participant, is_outdated && replica.is_rebuilding());
        // This must happen before peers are served, and before garbage collection or a ring change can proceed.
        let restored = participant.restore_groups(drops_notes).and_then(|()| participant.restore_drafts(drops_notes));
        restored.map_err(|error| StartError::of_store(&opened, error))?;

        coordinator.participant.detect_reboot(&opened).map_err(|error| StartError::of_store(&opened, error))?;
        if !coordinator.participant.publish_stored_flushes().await {
            tracing::error!(
                "could not save the flush of a committed transaction, so its database still has the old keys; check this node's disk, and restart it"
            );
        }
        tasks.push(spawn_supervised("watching requests", coordinator.clone(), |coordinator| async move {
            coordinator.watch().await
        }));
        replica.set_hint_limits(hint_limits(&config));
        peer_service.open(coordinator.clone());
        tasks.extend(cluster_tasks(&coordinator, &stability, &opened, &config, is_volatile, is_outdated).await);

        let exchange_interval = Arc::new(exchange::Interval::new(config.exchange_interval_ms));
        let (id, port, cluster_port) = (opened.node_id, config.main_port(), config.cluster_port());
        let apply = apply_settings(coordinator.clone(), exchange_interval.clone(), protection, log);
        let configured = config.clone();
        let server = Server::new(coordinator.clone(), config, file, tls.clone(), apply, batch::SCRIPT_COMMANDS);
        shared_settings::take(&server, &configured);
        server.has_automatic_threads.store(!given.contains("io-threads"), Ordering::Relaxed);
        register_callbacks(&server);
        // A node that restarted while it was waiting to join also counts as new.
        let is_joining = newcomer || !membership.is_formed();
        let users_changed = protection::follow_password(&server, peers.clone());
        acl::configured::anticipate(&server, &users, is_joining).await;
        acl::follow(&server);
        tasks.push(spawn(policy::initialize_reads(coordinator.clone(), Config::clone(&configured))));
        tasks.push(spawn_supervised("watching the TLS files", (tls, server.clone()), |(tls, server)| {
            tls.watch(move || server.config.load_full())
        }));
        for socket in admin {
            tasks.push(spawn(admin::serve(socket, server.clone(), addresses.clone())));
        }
        // A joining node takes part too, because its join may be waiting for the dead node.
        tasks.push(spawn_supervised("self-healing", (membership.clone(), server.clone()), |(membership, server)| {
            let replica = server.coordinator.replica().clone();
            let times = move |catches_up: bool| {
                if catches_up {
                    replica.clock.advance();
                }
                (Hlc::from_ms(replica.clock.now_ms()), replica.collectable_up_to())
            };
            membership.heal(move || healing_inputs(&server), times)
        }));

        let lone_node = LoneNode::detect(&coordinator, &peers, &configured).filter(|_| !newcomer);
        let found = async {
            if let Some(lone_node) = &lone_node {
                lone_node.check(&data_dir).await?;
            }
            find_cluster(&server, &users, is_joining.then_some(&*stability), &data_dir).await?;
            if peers.witness.dismissal().is_some() {
                // Membership is about to report this, and no client may be served until then.
                std::future::pending::<()>().await;
            }
            apply_edits(&server, &configured, given, &data_dir, is_joining).await
        };
        let gone = async { dismissal::record(membership.gone().await, &configured, &data_dir) };
        let client_server = open_to_clients(found, entrances, &server, gone).await?;
        shared_settings::found(&server, &configured, given).await;
        tracing::info!(%id, port, cluster_port, "ready");

        tasks.extend(lone_node.map(|node| spawn_supervised("watching the seeds", node, LoneNode::watch)));
        if !is_simulated() {
            tasks.extend(disk_tasks(&server, &data_dir));
        }
        tasks.push(spawn_supervised("watching the upgrade", server.clone(), upgrade::watch));
        if !is_temporary(&configured) {
            let shared = (server.clone(), users_changed);
            tasks.push(spawn_supervised("announcing the password", shared, |(server, changed)| {
                acl::password::keep_announced(server, changed)
            }));
        }
        tasks.extend(repairs(&membership, &replica, &data_dir, stability.clone(), exchange_interval));
        // The other nodes have left the events of its keys to this one ever since they could reach it.
        replica.expired.look_back(reachable_ms);
        tasks.extend(serving_tasks(&server, users, stability, &data_dir));
        let sentinel = sentinel_addresses.map(|addresses| {
            spawn_supervised("the Sentinel port", server.clone(), move |server| {
                sentinel::serve(addresses.clone(), server)
            })
        });
        Ok(Node { data_dir, replica, membership, coordinator, server, client_server, sentinel, tasks })
    }
}

/// Creates the replica, and restores the state that the previous incarnation saved.
async fn open_replica(config: &Config, opened: &Opened, checkpoint: &Checkpoint) -> Result<Arc<Replica>, StartError> {
    let (clock, actor_epochs_valid_from) = restore_clock(config, opened)?;
    let (store, tag) = (opened.store.clone(), opened.node_id.tag());
    let replica = Arc::new(Replica::new(store, tag, clock, actor_epochs_valid_from, config.max_siblings));
    replica.throttle.set(config.background_latency_target_ms, config.background_bytes_per_s_max);
    // This must precede serving peers, because a replica that lost data may serve no reads until it is rebuilt.
    replica.resume_rebuild(opened)?;
    if opened.lost {
        replica.gc_watermark_unknown();
    }
    replica.report_log_damage()?;
    replica.watch_reopening();
    replica.raise_gc_watermark(saved_timestamp(&opened.data_dir, stability::GC_WATERMARK_FILE)?);
    take_sums(&replica, opened, checkpoint).await?;
    Ok(replica)
}

/// Spawns the tasks that need only this node's replica.
fn replica_tasks(replica: &Arc<Replica>, data_dir: &Arc<DataDir>) -> Vec<JoinHandle<()>> {
    let incarnation = data_dir.start_number();
    let mut tasks = vec![
        spawn_supervised("renewing the clock lease", (replica.clone(), data_dir.clone()), |(replica, data_dir)| {
            renew_lease(replica, data_dir)
        }),
        spawn_supervised("controlling background work", replica.clone(), steer_throttle),
        spawn_supervised("counting records", replica.clone(), backfill::run),
        spawn_supervised("writing checkpoints", replica.clone(), move |replica| checkpoints::run(replica, incarnation)),
        spawn_supervised("writing back collections", replica.clone(), Replica::write_back),
    ];
    if !is_simulated() {
        tasks.push(spawn(replica.store().run_inline()));
        // The simulated disk has no files that could become corrupted.
        tasks.push(spawn_supervised("repairing damaged data", replica.clone(), damage::run));
    }
    tasks
}

/// Spawns the tasks that take part in the cluster before this node serves clients.
async fn cluster_tasks(
    coordinator: &Coordinator,
    stability: &Arc<StabilityDriver>,
    opened: &Opened,
    config: &Config,
    is_volatile: bool,
    is_outdated: bool,
) -> Vec<JoinHandle<()>> {
    let (membership, replica) = (coordinator.membership(), coordinator.replica());
    let (registers, data_dir) = (coordinator.registers.clone(), &opened.data_dir);
    let mut tasks = Vec::new();
    let (shared, lost) = ((stability.clone(), membership.clone(), data_dir.clone()), opened.lost);
    tasks.push(spawn_supervised("causal stability", shared, move |(driver, membership, data_dir)| {
        stability::run(driver, membership, data_dir, lost)
    }));
    let parts = resumable_round::Parts {
        stability: stability.clone(),
        membership: membership.clone(),
        replica: replica.clone(),
        data_dir: data_dir.clone(),
    };
    let (incarnation, has_lost_power) = (data_dir.start_number(), is_volatile || coordinator.participant.is_unsure());
    tasks.push(spawn_supervised("resumable rounds", parts, move |parts| {
        resumable_round::run(parts, incarnation, has_lost_power)
    }));
    // This starts before clients are served, because a new node takes part in the ring change that adds it.
    let shared = (membership.clone(), stability.clone(), replica.clone());
    tasks.push(spawn_supervised("changing the ring", shared, |(membership, stability, replica)| {
        transfer::run(membership, stability, replica)
    }));
    tasks.push(spawn_supervised("comparing shared registers", registers.clone(), |registers| registers.run()));
    rebuild::report::follow(&registers, replica.clone());
    let outdated = is_outdated.then(|| data_dir.clone());
    let rebuilder =
        Rebuilder { membership: membership.clone(), replica: replica.clone(), registers, is_volatile, outdated };
    tasks.push(spawn_supervised("rebuilding", rebuilder.clone(), Rebuilder::run));
    rebuilder.decided_if_alone().await;
    if !membership.is_formed() {
        // A node that restarts while leaving serves no clients, but must still deliver its hints.
        let shared = (membership.clone(), replica.clone());
        tasks.push(spawn_supervised("handing off hints before serving", shared, |(membership, replica)| {
            hand_back_unserved(membership, replica)
        }));
        tracing::info!(seeds = ?config.seeds, "looking for the cluster; clients are not served until it is found");
    }
    tasks
}

/// Gives the lower layers their callbacks into the command layer, which they cannot import.
fn register_callbacks(server: &Arc<Server>) {
    let coordinator = &server.coordinator;
    coordinator.replica().set_evaluator(Evaluator {
        update: crate::command::run::update::evaluate,
        evaluate: collection::evaluate_request,
        evaluate_stream: collection::evaluate_stream,
        reply_in_place: collection::reply_in_place,
        needs: collection::needs,
        sets_deadline: crate::command::run::update::sets_deadline,
    });
    coordinator.routing.set_handler(batch::proxy::handler(server));
    coordinator.pubsub.set_subscribers(Box::new(LocalSubscribers::new(server)));
    let scripts = Arc::downgrade(server);
    coordinator.inquiries.set_scripts(Box::new(move |request| {
        scripts.upgrade().map_or_else(Vec::new, |server| server.scripts.serve(request))
    }));
    let reporting = Arc::downgrade(server);
    coordinator.inquiries.set_status(Box::new(move |request| {
        reporting.upgrade().map_or_else(Vec::new, |server| status::serve(&server, request))
    }));
}

/// Spawns the scrub, eviction and full compactions, which need real files.
fn disk_tasks(server: &Arc<Server>, data_dir: &Arc<DataDir>) -> [JoinHandle<()>; 3] {
    [
        spawn_supervised("scrubbing", (server.clone(), data_dir.clone()), |(server, data_dir)| {
            let replica = server.coordinator.replica().clone();
            scrub::run(replica, data_dir, move || server.config.load().scrub_interval_ms)
        }),
        spawn_supervised("evicting", server.clone(), evict),
        spawn_supervised("reclaiming space", server.coordinator.clone(), |coordinator| {
            reclaim::run(coordinator.replica().clone(), coordinator.stability().clone())
        }),
    ]
}

/// Spawns the tasks that watch the node and its cluster while it serves clients.
fn serving_tasks(
    server: &Arc<Server>,
    users: Arc<[(String, Rules)]>,
    stability: Arc<StabilityDriver>,
    data_dir: &Arc<DataDir>,
) -> Vec<JoinHandle<()>> {
    let (coordinator, publishing) = (&server.coordinator, server.clone());
    let on_expired: Arc<OnExpired> =
        Arc::new(Box::new(move |expiry| keyspace_events::publish_expired(&publishing, expiry)));
    let followed = (server.clone(), users, stability, data_dir.clone());
    vec![
        spawn_supervised("watching the log", server.clone(), latency::watch_log),
        spawn_supervised("following the cluster", followed, |(server, users, stability, data_dir)| {
            follow_cluster(server, users, stability, data_dir)
        }),
        spawn_supervised("publishing expiry events", coordinator.clone(), move |coordinator| {
            coordinator.publish_expired(on_expired.clone())
        }),
        spawn_supervised("replacing expired values", coordinator.clone(), Coordinator::replace_expired_values),
        spawn_supervised("watching rates", server.clone(), Server::watch_rates),
        spawn_supervised("watching alerts", server.clone(), status::watch_alerts),
        spawn_supervised("sending heartbeats", coordinator.membership().clone(), Membership::watch_contact),
    ]
}

fn healing_inputs(server: &Server) -> HealingInputs {
    let (config, store) = (server.config.load(), server.coordinator.replica().store().stats());
    HealingInputs {
        delay: Duration::from_millis(config.auto_forget_after_ms),
        below_n: config.auto_forget_below_n,
        is_incomplete: server.coordinator.may_lack_writes(),
        used_bytes: store.disk_bytes,
        spare_bytes: store.free_bytes.saturating_sub(config.free_space_min_bytes),
    }
}

/// Takes the zone and weight from this node's entry in the ring, unless they were set explicitly.
fn with_place(mut config: Config, given: &BTreeSet<String>, own: &view::Node) -> Config {
    if !given.contains("zone") {
        config.zone.clone_from(&own.zone);
    }
    if !given.contains("weight") {
        config.weight = own.weight;
    }
    config
}

/// Spawns a task that runs for the node's lifetime, and is restarted if it panics. Each run gets a clone of `state`.
fn spawn_supervised<S, F>(what: &'static str, state: S, work: impl Fn(S) -> F + Send + Sync + 'static) -> JoinHandle<()>
where
    S: Clone + Send + Sync + 'static,
    F: Future<Output = ()> + Send + 'static,
{
    let run = move || work(state.clone());
    spawn(async move { restart_on_panic(what, run).await })
}

/// Spawns the tasks for purging flushed data, hinted handoff, garbage collection and anti-entropy.
fn repairs(
    membership: &Arc<Membership>,
    replica: &Arc<Replica>,
    data_dir: &Arc<DataDir>,
    stability: Arc<StabilityDriver>,
    exchange_interval: Arc<exchange::Interval>,
) -> [JoinHandle<()>; 4] {
    let both = || (membership.clone(), replica.clone());
    [
        spawn_supervised("purging flushed data", (replica.clone(), data_dir.clone()), |(replica, data_dir)| {
            flush_purge::run(replica, data_dir)
        }),
        spawn_supervised("handoff", both(), |(membership, replica)| handoff::run(membership, replica)),
        spawn_supervised("reaping", both(), |(membership, replica)| reap::run(membership, replica)),
        spawn_supervised("comparing", both(), move |(membership, replica)| {
            exchange::run(membership, stability.clone(), replica, exchange_interval.clone())
        }),
    ]
}

/// Waits until the node may serve clients. It must be in its cluster, and briefly tries to learn of the flushes that it
/// missed. `newcomer` is set if the node is joining for the first time, and `users` are the configured users.
async fn find_cluster(
    server: &Arc<Server>,
    users: &[(String, Rules)],
    newcomer: Option<&StabilityDriver>,
    data_dir: &Arc<DataDir>,
) -> Result<(), StartError> {
    let (membership, registers) = (server.coordinator.membership(), &server.coordinator.registers);
    membership.formed().await;
    if let Some(stability) = newcomer {
        // Only the other nodes know the cluster's users and permissions.
        registers.caught_up().await;
        // This node's clock may be behind, and its timestamps must exceed all that were causally stable before it
        // joined.
        stability.counted_in().await;
        persist_lease(server.coordinator.replica(), data_dir).await?;
    }
    // If no other node responds in time, a restarted node continues with its saved state.
    let _ = tokio::join!(membership.caught_up(CATCH_UP), timeout(CATCH_UP, registers.caught_up()));
    command::admin::upgrade::confirm_if_due(server).await;
    if !is_temporary(&server.config.load()) {
        acl::configured::apply(server, users, newcomer.is_some()).await.map_err(StartError::Setting)?;
    }
    acl::configured::settle(server);
    if let Err(why) = tls_ports::publish(&server.coordinator, &server.config.load()).await {
        tracing::info!("not all nodes know this node's TLS port yet: {why}");
    }
    Ok(())
}

/// Whether a subcommand has started this node for itself. Its random password must leave no trace in the directory,
/// where the operator's node would miss it. The other nodes with a parent form a development cluster, and have seeds.
fn is_temporary(config: &Config) -> bool {
    dev_cluster::has_parent() && config.seeds.is_empty()
}

/// Runs hinted handoff until this node serves clients, when the task from [`repairs`] takes over.
async fn hand_back_unserved(membership: Arc<Membership>, replica: Arc<Replica>) {
    tokio::select! {
        biased;
        () = membership.formed() => {}
        () = async {
            while membership.view().epoch == 0 {
                tokio::time::sleep(ACCEPT_DELAY_MAX).await;
            }
            handoff::run(membership.clone(), replica.clone()).await;
        } => {}
    }
}

/// Whenever this node moves to another cluster, makes it reply with `LOADING` until it has joined. It never returns.
async fn follow_cluster(
    server: Arc<Server>,
    users: Arc<[(String, Rules)]>,
    stability: Arc<StabilityDriver>,
    data_dir: Arc<DataDir>,
) {
    loop {
        server.coordinator.membership().unformed().await;
        server.seek_cluster();
        acl::configured::anticipate(&server, &users, true).await;
        while let Err(error) = find_cluster(&server, &users, Some(&stability), &data_dir).await {
            tracing::error!(%error, "could not finish joining the cluster; clients get LOADING; will retry; check this node's disk and settings");
            tokio::time::sleep(ACCEPT_DELAY_MAX).await;
        }
        server.found_cluster();
    }
}

/// Starts accepting clients when the cluster is found, or after [`ACCEPT_DELAY_MAX`] so that they get `LOADING`.
async fn open_to_clients(
    found: impl Future<Output = Result<(), StartError>>,
    entrances: Vec<Entrance>,
    server: &Arc<Server>,
    gone: impl Future<Output = Exit>,
) -> Result<ClientServer, StartError> {
    let mut found = std::pin::pin!(async {
        tokio::select! {
            biased;
            exit = gone => Err(StartError::Dismissed(exit)),
            found = found => found,
        }
    });
    if let Ok(found) = timeout(ACCEPT_DELAY_MAX, &mut found).await {
        found?;
        server.found_cluster();
        let client_server = ClientServer::open(entrances, server.clone());
        notify::report(notify::SERVING);
        return Ok(client_server);
    }
    let client_server = ClientServer::open(entrances, server.clone());
    notify::report(notify::SEEKING);
    tokio::select! {
        found = found => found?,
        () = server.shutdown.asked() => return Err(StartError::ToldToStop),
    }
    server.found_cluster();
    notify::report(notify::SERVING);
    Ok(client_server)
}

/// Opens the listening sockets for clients.
async fn entrances(config: &Config) -> Result<Vec<Entrance>, StartError> {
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
        let (path, mode) = (&config.unixsocket, config.unixsocket_mode().unwrap_or(0));
        let socket = UnixSocket::listen(path, mode, config.tcp_backlog).map_err(|why| {
            let remedy = "choose an unused path in a directory that the node may write to";
            StartError::Listen(format!("cannot listen on unixsocket {path}: {why}; {remedy}"))
        })?;
        entrances.push(Entrance {
            listeners: Vec::new(),
            unix_socket: Some(socket),
            port_kind: PortKind::Plain,
            is_tls: false,
        });
    }
    Ok(entrances)
}

/// Checks that the Sentinel port, if one is configured, is free, and returns its addresses. The port stays closed until
/// the node serves clients.
async fn sentinel_addresses(config: &Config) -> Result<Option<Vec<SocketAddr>>, StartError> {
    if config.sentinel_port == 0 {
        return Ok(None);
    }
    let listeners = listen(&config.bind, config.sentinel_port, config.tcp_backlog).await?;
    Ok(Some(listeners.iter().filter_map(|listener| listener.local_addr().ok()).collect()))
}

async fn evict(server: Arc<Server>) {
    server
        .coordinator
        .evict(&|| server.config.load_full(), &|key| keyspace_events::publish_evicted(&server, key))
        .await;
}

/// Runs the control loops for the repair throttle and for pauses. It never returns.
async fn steer_throttle(replica: Arc<Replica>) {
    tokio::join!(replica.throttle.run(), pauses::run(&replica));
}

/// Persists a new lease immediately, which is needed after the clock has jumped forward. The lease is the upper limit
/// on the timestamps that this node may issue.
async fn persist_lease(replica: &Replica, data_dir: &Arc<DataDir>) -> Result<(), StartError> {
    let (lease, data_dir) = (replica.clock.next_lease(), data_dir.clone());
    spawn_blocking(move || data_dir.write_lease(lease)).await??;
    replica.clock.extend(lease);
    Ok(())
}

/// Keeps renewing the clock's lease before it runs out. If the disk stalls, the clock stops issuing timestamps at the
/// end of the lease, and [`disk_watch`] makes the node unavailable.
async fn renew_lease(replica: Arc<Replica>, data_dir: Arc<DataDir>) {
    let mut ticks = tokio::time::interval(Duration::from_millis(LEASE_RENEW_MS));
    loop {
        tokio::select! {
            biased;
            _ = ticks.tick() => {}
            () = replica.clock.lease_wanted() => {}
        }
        match persist_lease(&replica, &data_dir).await {
            Ok(()) => {}
            Err(StartError::Interrupted(error)) if error.is_panic() => {
                tracing::error!("saving the clock lease panicked; will retry")
            }
            Err(StartError::Interrupted(_)) => return,
            Err(error) => {
                replica.clock.renewal_failed();
                tracing::error!(%error, "could not renew the clock lease; if this continues, writes will be refused within seconds; check \
                     this node's disk")
            }
        }
    }
}
