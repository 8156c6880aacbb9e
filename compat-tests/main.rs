//! The black box tests: the real binary, several processes, real clients, and only sockets in between.
//!
//! One test program, so that it is linked once. `cargo test --test compat quorum::` runs the tests of one file.
//! `compat-tests/run` installs the clients these tests need and runs everything.

mod admin;
mod batches;
mod bit_rot;
mod clients;
mod clocks;
mod collections;
mod cluster_view;
mod commands;
mod counters;
mod dev_cluster;
mod detection;
mod disk;
mod everywhere;
mod exchange;
mod expiry;
mod faults;
mod flush;
mod full_disk;
mod handoff;
mod harness;
mod in_doubt;
mod keyspace_events;
mod large;
mod lengths;
mod limits;
mod long_collections;
mod memory;
mod moving;
mod moving_ring;
mod overload;
mod paged_collections;
mod paper;
mod protection;
mod protocol;
mod pubsub;
mod quorum;
mod repaired_collections;
mod retries;
mod running;
mod scan;
mod secrets;
mod settling;
mod siblings;
mod slow;
mod survival;
mod swapdb;
mod tls;
mod tls_files;
mod transactions;
mod users;
