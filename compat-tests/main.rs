//! The black box tests. They run the real binary as several processes with real clients, and communicate only through
//! sockets.
//!
//! All tests form one program, so that it is linked only once. `cargo test --test compat quorum::` runs the tests of
//! one file. `compat-tests/install` provides the clients that they need, and `compat-tests/run` divides them among its steps.

mod harness;

mod redis {
    mod batches;
    mod blocking;
    mod client_list;
    mod clients;
    mod cluster_view;
    mod commands;
    mod field_expiry;
    mod json;
    mod keyspace_events;
    mod protocol;
    mod pubsub;
    mod redis_7_2;
    mod redis_8;
    mod rename;
    mod scan;
    mod sentinel;
    mod strlen;
    mod swapdb;
    mod tracking;
    mod users;
}

mod cluster {
    mod absent_nodes;
    mod clocks;
    mod carts;
    mod contexts;
    mod copied_disks;
    mod counters;
    mod defaults;
    mod detection;
    mod exchange;
    mod expiry;
    mod expiry_churn;
    mod faults;
    mod field_expiry;
    mod flush;
    mod handoff;
    mod hot_keys;
    mod in_doubt;
    mod late_seeds;
    mod linearizable;
    mod ordering;
    mod paper;
    mod planned_restart;
    mod quorum;
    mod readiness;
    mod regions;
    mod retries;
    mod ring_change;
    mod siblings;
    mod slow;
    mod small_changes;
    mod snapshots;
    mod status;
    mod takeover;
    mod tombstone_gc;
    mod tutorial;
    mod upgrade;
    mod wildcard_bind;
}

mod transactions {
    mod faults;
    mod functions;
    mod isolation;
    mod large;
    mod multi;
    mod routing;
    mod scripts;
}

mod collections {
    mod basics;
    mod bloom;
    mod lengths;
    mod long_collections;
    mod paged_collections;
    mod pieces;
    mod repaired_collections;
    mod streams;
}

mod storage {
    mod bit_rot;
    mod crash_recovery;
    mod disk;
    mod full_disk;
    mod large;
    mod memory;
    mod outage;
    mod overload;
    mod transfers;
}

mod node {
    mod admin;
    mod audit;
    mod console;
    mod dev_cluster;
    mod limits;
    mod protection;
    mod running;
    mod secrets;
    mod settings;
    mod tls;
    mod tls_files;
    mod unix_socket;
}
