//! The protocol state machines and their messages. Each machine takes events and the current time, and returns effects
//! for a driver to perform.

pub mod merkle;
pub mod message;
pub mod paxos;
pub mod completeness;
pub mod collected;
pub mod gossip;
pub mod quorum;
pub mod disk_watch;
pub mod standing;
pub mod first_home;
pub mod ledger;
pub mod plain_write;
pub mod draft;
pub mod settled_pops;
pub mod lock_table;
pub mod transaction;
pub mod read_lease;
pub mod scan;
pub mod snapshot;
pub mod handoff;
pub mod stability;
pub mod transfer;
pub mod eviction;
pub mod expiry_events;
pub mod interest;
pub mod audience;
pub mod census;
pub mod message_order;
