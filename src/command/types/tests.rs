//! Differential tests of the evaluators, and helpers for their unit tests.

mod partial_reads;
mod redis_oracle;
pub(super) mod support;
