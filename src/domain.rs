//! The values that Dynamis stores and exchanges: keys, causal contexts, objects and the ring, with the rules for merging them.

pub mod fault_injection;
pub mod allowance;
pub mod key;
pub mod causality;
pub mod policy;
pub mod update;
pub mod kind;
pub mod collection;
pub mod sketch;
pub mod object;
pub mod ring;
pub mod ring_config;
pub mod slot_map;
