//! Applies changed settings to the components of a running node.

use super::logging::LogHandle;
use super::protection::Protection;
use super::recovery::fsync;
use crate::command::Apply;
use crate::config::Config;
use crate::coordinator::Coordinator;
use crate::dynamo::handoff::hint_limits::HintLimits;
use crate::repair::exchange;
use std::sync::Arc;
use std::time::Duration;

pub(super) fn hint_limits(config: &Config) -> HintLimits {
    HintLimits { ttl_ms: config.hint_ttl_ms, bytes_max: config.hint_bytes_max }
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
        coordinator.replica().store().set_fsync(fsync(config.appendfsync));
        coordinator.replica().store().set_free_bytes_min(config.free_space_min_bytes);
        coordinator.replica().store().set_stall_max(Duration::from_millis(config.request_timeout_ms));
        log.iter().for_each(|log| log.set(config.loglevel, config.log_format));
    })
}
