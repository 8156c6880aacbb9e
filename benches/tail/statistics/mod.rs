//! The parts of the tail latency benchmark that need no sockets or processes. They schedule the requests at fixed
//! times, record the latency of each, and turn the samples into a table and a chart.
//!
//! These modules are also built as a separate test program (`cargo test --test tail`), because the benchmark program
//! has no test harness.

pub mod marked;
pub mod phase;
pub mod plot;
pub mod sample;
pub mod schedule;
pub mod table;
