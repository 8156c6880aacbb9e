//! Observability: `INFO`, metrics, the slow log, audit lines, latency monitoring and `MONITOR`, and the counters behind them.

pub mod stats;
pub mod rate;
pub mod redact;
pub mod executed;
pub mod audit;
pub mod observers;
pub mod monitor;
pub mod slowlog;
pub mod latency;
pub mod phases;
pub mod process;
pub mod memory;
pub mod background;
pub mod margins;
pub mod info;
pub mod metrics;
pub mod alerts;
pub mod traffic;
pub mod status;
pub mod keyspace_events;
