//! Large collections, which are stored as B+ tree pages plus a chain of recent deltas.

pub(super) mod delta_chain;
pub(super) mod pages;
pub(super) mod write_back;
pub(super) mod delta_writer;
pub(super) mod indexes;
pub(super) mod catalog;
pub(super) mod whole;
pub mod deltas;
pub mod staging;
