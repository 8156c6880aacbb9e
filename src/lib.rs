//! Dynamis: Amazon's Dynamo (SOSP 2007) with the Redis protocol.
//!
//! Dynamis is a leaderless, replicated key-value store. A client may send any command to any node. That node acts as the
//! coordinator: it sends a write to the key's N replicas and replies once W of them have stored it. Writes that did not see
//! each other are kept as siblings until a client merges them.
//!
//! This library exists only for the `dynamis-server` binary, its tests and its benchmarks. No release has offered it to users,
//! and any of it may change.
//!
//! # The map
//!
//! **A module imports only from the modules listed before it**, and no files import each other in a cycle, except
//! that those of `coordinator::request` import their parent. `compat-tests/checks/layers.rs` checks both rules.
//!
//! | module | job |
//! |---|---|
//! | [`util`] | data structures and encodings that know nothing about Dynamo |
//! | [`config`] | the server's settings |
//! | [`domain`] | keys, causal contexts, objects and the ring, with the rules for merging them |
//! | [`dynamo`] | protocol state machines and their messages |
//! | | *the modules above use no tokio, sockets or clocks* |
//! | [`runtime`] | clocks, randomness, sockets, TLS, the memory budget and the background throttle |
//! | [`storage`] | the write-ahead log, the LSM tree and the data directory |
//! | [`peer`] | connections between nodes |
//! | [`replica`] | this node's copies: reading, timestamping, merging and storing them |
//! | [`membership`] | the cluster's nodes and ring; it drives gossip and failure detection |
//! | [`repair`] | hinted handoff, anti-entropy, rebuilding and garbage collection |
//! | [`coordinator`] | quorum reads and writes, and transactions |
//! | [`resp`] | the Redis protocol |
//! | [`lua`] | the sandboxed interpreter for scripts |
//! | [`session`] | the state of client connections |
//! | [`command`] | the command table and the handlers |
//! | [`server`] | the listeners for clients, the admin port and the web console |
//! | [`node`] | assembling, starting and stopping a node |
//! | [`cli`] | the subcommands that connect as clients: backup, restore, import and migration |
//! | [`program`] | the command line and the process's signals |
//!
//! # The path of a write
//!
//! `server` reads bytes, `resp` splits them into requests, and `command` turns each request into operations. `coordinator`
//! sends a write to its key's first home node, which runs it on a private copy from `replica`. The result is a *draft*.
//! [`coordinator::draft`] logs it through `storage`, and offers it through `peer` to the other home nodes, which log it too. Each
//! node votes after its fsync, and the machines in [`dynamo::draft`] count the votes. A node that knows of two stores the draft, and
//! the reply returns along the same path. What fits no draft takes [locks](coordinator::transaction), and a `DYN.*` write is
//! stored first and replicated afterwards.

// Proving that the nested futures of a request are `Send` can exceed the default depth in an incremental build.
#![recursion_limit = "256"]

pub mod util;
pub mod config;
pub mod domain;
pub mod dynamo;

pub mod runtime;
pub mod storage;
pub mod peer;

pub mod replica;
pub mod membership;
pub mod repair;
pub mod coordinator;

pub mod resp;
pub mod lua;
pub mod session;
pub mod command;
pub mod server;

pub mod node;
pub mod cli;
pub mod program;
