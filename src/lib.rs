//! Dynamis: Amazon's Dynamo (SOSP 2007) that speaks the Redis protocol.
//!
//! Picture: a town with one ledger kept in several houses. You may walk into any house, say what you want written
//! down, and the clerk there sees to it that enough other houses write it down too before telling you "OK". No house
//! is the town hall; when one burns, the others go on. When two people change one line at the same time in different
//! houses, both versions are kept side by side until somebody who has read both settles it.
//!
//! # The map
//!
//! Modules are listed bottom-up. **A module names only modules listed above it**; `compat-tests/checks/layers.rs` holds that.
//!
//! ```text
//! process   node                                        assemble, start, stop
//! clients   resp → session → command → server           bytes ⇄ request; command table; request → Reply
//! drivers   throttle → replica → membership → repair    async loops that drive the state machines
//!           → coordinator
//! I/O       env → tls → memory → storage (fjall)        clock, randomness, memory, disk, network; decide nothing
//!           → peer (tokio)
//! ───────── below this line: no tokio, no files, no clock, no printing ─────────
//! machines  merkle, message, gossip, quorum, scan,      state machines: event + now → effects
//!           handoff, rate_limit, admission, stability,
//!           transfer, slot_owners, expiry_events
//! types     mutation, allowance, key, causality,        values and their laws
//!           policy, collection, object, ring,
//!           configuration
//! base      codec, glob, striped, histogram,            no Dynamo idea in here
//!           ranked_map, prefetch, config
//! ```
//!
//! The way of a write: `server` reads bytes, `resp` cuts them into requests, `command` turns each into
//! operations, `coordinator` runs a `quorum` machine for each operation, `replica` stamps and stores the local copy
//! through `storage`, `peer` carries the object to the other homes, and the reply goes back up.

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
pub mod session;
pub mod command;
pub mod server;

pub mod node;
