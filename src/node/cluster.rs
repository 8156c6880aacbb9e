//! Starts the cluster components of a node from its configuration: its identity towards other nodes, membership,
//! policies and shared registers, and the files that persist them.

use super::error::StartError;
use crate::config::{Config, Conflict as ConfiguredConflict};
use crate::domain::causality::NodeId;
use crate::domain::key::Partitions;
use crate::domain::policy::{Conflict, Policy};
use crate::domain::ring_config::FirstHomes;
use crate::dynamo::gossip::detector;
use crate::dynamo::gossip::identity::Lineage;
use crate::dynamo::gossip::registers::Registers;
use crate::dynamo::gossip::state::ClusterState;
use crate::dynamo::message::control::{Incarnation, JoinRequest};
use crate::membership::announced_address::AnnouncedAddress;
use crate::membership::registers::SharedRegisters;
use crate::membership::{Hooks, Membership, Saving, Settings as MembershipSettings, forced_removals};
use crate::peer::settings::{Identity, Limits, PeerSettings};
use crate::peer::witness::SharedWitness;
use crate::replica::Replica;
use crate::runtime::env::{random_u64, spawn_blocking};
use crate::runtime::memory_budget::Memory;
use crate::runtime::tls::Tls;
use crate::storage::data_dir::DataDir;
use crate::storage::data_dir::checksummed_file::{FileError, absent_if_damaged};
use crate::storage::open::Opened;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The file that stores the member list.
pub(super) const CLUSTER_FILE: &str = "cluster";

/// The file that stores this node's vote on the next ring configuration.
const VOTE_FILE: &str = "vote";

/// The file that stores the registers that all nodes share.
pub(super) const REGISTERS_FILE: &str = "registers";

/// The file that stores the directory's [`Lineage`], in postcard.
const LINEAGE_FILE: &str = "lineage";

/// The value of `previous-cluster-secret` which says that the other nodes have no secret yet.
const NO_PREVIOUS_SECRET: &str = "none";

/// The saved cluster state, if this node has joined a cluster.
pub(super) fn saved_state(data_dir: &DataDir) -> Result<Option<ClusterState>, StartError> {
    let state = data_dir.read_checksummed(CLUSTER_FILE)?.map(|saved| ClusterState::decode(&saved));
    Ok(state.transpose().map_err(crate::membership::StartError::Saved)?)
}

/// The saved registers, for the checks that precede the shared registers. [`shared_registers`] reports a file that
/// cannot be decoded.
pub(super) fn saved_registers(data_dir: &DataDir) -> Result<Arc<Registers>, FileError> {
    let saved = data_dir.read_checksummed(REGISTERS_FILE)?;
    let decoded = saved.and_then(|saved| SharedRegisters::decode(&saved).ok());
    Ok(decoded.map(|(_, registers)| registers).unwrap_or_default())
}

/// Durably adds this incarnation to the directory's lineage.
fn extend_lineage(opened: &Opened) -> Result<Lineage, FileError> {
    let saved = absent_if_damaged(opened.data_dir.read_checksummed(LINEAGE_FILE))?.filter(|_| !opened.lost);
    let mut lineage: Lineage = saved.and_then(|saved| postcard::from_bytes(&saved).ok()).unwrap_or_default();
    lineage.begin(Incarnation { start_number: opened.start_number, nonce: random_u64() }, opened.last_commit);
    opened.data_dir.write_checksummed(LINEAGE_FILE, &postcard::to_allocvec(&lineage).unwrap_or_default())?;
    Ok(lineage)
}

pub(super) fn peer_settings(
    config: &Config,
    opened: &Opened,
    memory: Arc<Memory>,
    tls: Arc<Tls>,
    registers: &Registers,
    has_password: bool,
) -> Result<Arc<PeerSettings>, StartError> {
    let previous_secret =
        config.second_cluster_secret().map(|secret| if secret == NO_PREVIOUS_SECRET { "" } else { secret });
    let identity = Identity {
        cluster_name: config.cluster_name.clone(),
        secret: config.cluster_secret.clone().into_bytes(),
        previous_secret: previous_secret.map(Vec::from),
        node_id: opened.node_id,
        start_number: opened.start_number,
        lineage: extend_lineage(opened)?,
        host: config.announced_host().to_owned(),
        cluster_port: config.announced_cluster_port(),
        has_password: has_password.into(),
    };
    let mut peers = PeerSettings::new(identity, Limits::default(), memory, PeerSettings::random_seed());
    peers.tls = tls;
    peers.protected_mode.store(config.protected_mode, Ordering::Relaxed);
    peers.witness = SharedWitness::load(&opened.data_dir)?;
    // Handshakes begin before the membership and the shared registers are running.
    peers.set_forced_out(forced_removals::recorded(registers));
    if let Some(state) = saved_state(&opened.data_dir)? {
        peers.set_members(state.ids().copied().collect());
    }
    Ok(Arc::new(peers))
}

/// The database policies to use if this node founds a cluster.
pub(super) fn policies(config: &Config) -> [Policy; 16] {
    std::array::from_fn(|index| {
        let of = config.for_database(index as u8);
        let conflict = match of.conflict {
            ConfiguredConflict::Siblings => Conflict::Siblings,
            ConfiguredConflict::Newest => Conflict::Newest,
        };
        Policy { n: of.n, r: of.r, w: of.w, dw: of.dw, sloppy: of.sloppy, conflict }
    })
}

/// The configured first homes of a database.
pub(super) fn first_homes(config: &Config, index: u8) -> FirstHomes {
    match config.for_database(index).first_homes {
        crate::config::FirstHomes::Auto => FirstHomes::Auto,
        crate::config::FirstHomes::Shared => FirstHomes::Shared,
        crate::config::FirstHomes::Spread => FirstHomes::Spread,
    }
}

pub(super) async fn start_membership(
    config: &Config,
    given: &BTreeSet<String>,
    opened: &Opened,
    replica: &Arc<Replica>,
    peers: Arc<PeerSettings>,
    seeds: Vec<String>,
    is_successor: bool,
) -> Result<Arc<Membership>, StartError> {
    let partitions = Partitions::new(config.partitions.into())
        .ok_or_else(|| StartError::Setting(format!("partitions must be a power of two, not {}", config.partitions)))?;
    let AnnouncedAddress { host, cluster_port, announced, is_provisional } = AnnouncedAddress::of(config);
    peers.own_address.want(is_provisional);
    let settings = MembershipSettings {
        me: JoinRequest {
            cluster_name: config.cluster_name.clone(),
            cluster_id: None,
            id: opened.node_id,
            host,
            port: config.main_port(),
            cluster_port,
            zone: config.zone.clone(),
            weight: config.weight,
            start_number: opened.start_number,
            announced,
        },
        seeds,
        partitions,
        policies: policies(config),
        first_homes: std::array::from_fn(|index| first_homes(config, index as u8)),
        peers,
        detector: detector::Settings::paced(
            Duration::from_millis(config.probe_period_ms),
            Duration::from_millis(config.suspicion_timeout_ms),
        ),
        random_seed: random_u64(),
        is_zone_given: given.contains("zone"),
        is_weight_given: given.contains("weight"),
        vote: opened.data_dir.read_checksummed(VOTE_FILE)?,
        instead_of: instead_of(config)?.filter(|_| !is_successor),
        may_found: !is_successor,
    };
    let votes = opened.data_dir.clone();
    let (data_dir, holder, clock) = (opened.data_dir.clone(), replica.clone(), replica.clock.clone());
    let (writer, flushed) = (replica.clone(), replica.clone());
    let hooks = Hooks {
        save: Box::new(move |state| save(data_dir.clone(), CLUSTER_FILE, state)),
        save_vote: Box::new(move |vote| save(votes.clone(), VOTE_FILE, vote)),
        holds_data: Box::new(move || holder.holds_data()),
        now_ms: Box::new(move || clock.now_ms()),
        clock: replica.clock.clone(),
        reached: Box::new(move |databases| writer.reached(databases)),
        apply_flush: Box::new(move |lines| flushed.apply_flush(lines)),
    };
    let saved = opened.data_dir.read_checksummed(CLUSTER_FILE)?;
    Ok(Membership::start(settings, hooks, saved).await?)
}

/// The dead node that this node replaces, if `replace` is set.
fn instead_of(config: &Config) -> Result<Option<NodeId>, StartError> {
    let wrong = || StartError::Setting(format!("replace must be a node id of 40 hex digits, not {:?}", config.replace));
    let named = Some(&config.replace).filter(|id| !id.is_empty());
    named.map(|id| NodeId::parse(id).ok_or_else(wrong)).transpose()
}

/// Restores the shared registers from this node's saved copy.
pub(super) fn shared_registers(
    membership: &Arc<Membership>,
    data_dir: &Arc<DataDir>,
) -> Result<Arc<SharedRegisters>, StartError> {
    let (saved, writer) = (data_dir.read_checksummed(REGISTERS_FILE)?, data_dir.clone());
    let save = Box::new(move |registers| save(writer.clone(), REGISTERS_FILE, registers));
    let registers = SharedRegisters::new(membership.clone(), saved.as_deref(), save);
    Ok(Arc::new(registers.map_err(|error| StartError::Setting(error.to_string()))?))
}

fn save(data_dir: Arc<DataDir>, file: &'static str, bytes: Vec<u8>) -> Saving {
    Box::pin(async move {
        let saved = spawn_blocking(move || data_dir.write_checksummed(file, &bytes)).await;
        match saved {
            Ok(saved) => saved.map_err(|error| error.to_string()),
            Err(error) => Err(error.to_string()),
        }
    })
}
