//! General-purpose data structures and encodings that know nothing about Dynamo.

pub mod simulated;
pub mod codec;
pub mod decimal;
pub mod long_double;
pub mod glob;
pub mod murmur;
pub mod inline;
pub mod config_lines;
pub mod striped;
pub mod shared_log;
pub mod grace_period;
pub mod histogram;
pub mod btree;
pub mod prefetch;
