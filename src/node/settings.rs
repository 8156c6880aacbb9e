//! Applies changed settings: those that were edited before a start, and those that `CONFIG SET` changes.

use super::error::StartError;
use super::founding;
use super::logging::LogHandle;
use super::protection::Protection;
use super::recovery::fsync;
use crate::command::{Apply, Server};
use crate::config::Config;
use crate::config::value::EvictionPolicy;
use crate::coordinator::Coordinator;
use crate::dynamo::eviction::Rounds;
use crate::dynamo::handoff::hint_limits::HintLimits;
use crate::repair::exchange;
use crate::storage::data_dir::DataDir;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

pub(super) fn hint_limits(config: &Config) -> HintLimits {
    HintLimits { ttl_ms: config.hint_ttl_ms, bytes_max: config.hint_bytes_max }
}

/// Applies the edits of the configuration to the cluster that this node has found, or refuses them. `given` names the
/// settings that were set explicitly.
pub(super) async fn apply_edits(
    server: &Server,
    config: &Config,
    given: &BTreeSet<String>,
    data_dir: &DataDir,
    is_new_to_cluster: bool,
) -> Result<(), StartError> {
    if config.maxdisk > 0 && !given.contains("maxdisk") {
        check_implied_maxdisk(server, config.maxdisk)?;
    }
    founding::apply_edits(&server.coordinator, config, given, data_dir, is_new_to_cluster).await
}

/// Refuses to turn a database into a cache that would evict its keys at once, under a limit that nobody has written.
fn check_implied_maxdisk(server: &Server, maxdisk: u64) -> Result<(), StartError> {
    let (replica, registers) = (server.coordinator.replica(), server.coordinator.registers.get());
    let evicts = registers.get("maxmemory-policy").is_some_and(|policy| policy != EvictionPolicy::NoEviction.word());
    let disk_bytes = replica.store().disk_bytes();
    if evicts || !replica.holds_data() || !Rounds::default().is_due(disk_bytes, maxdisk) {
        return Ok(());
    }
    Err(StartError::Setting(format!(
        "this maxmemory-policy would evict keys at once, because the store has {disk_bytes} bytes, and maxdisk would \
         be four times maxmemory ({maxdisk} bytes); nothing was changed; set maxdisk, or remove maxmemory-policy"
    )))
}

/// Returns the callback that applies `CONFIG SET` to the running components.
pub(super) fn apply_settings(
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
        coordinator.participant.set_fsync(fsync(config));
        coordinator.replica().store().set_free_bytes_min(config.free_space_min_bytes);
        coordinator.replica().store().set_stall_max(Duration::from_millis(config.request_timeout_ms));
        log.iter().for_each(|log| log.set(config.loglevel, config.log_format));
    })
}
