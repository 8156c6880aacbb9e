//! Scalable Bloom filters, with the commands, sizes and hashing of RedisBloom.
//!
//! A filter is a sequence of [layers](layer). New items go into the last one, and a larger layer is added when it is full.
//!
//! # Contract
//! - No merge of replicas loses an item. The siblings of a block are merged by OR, and layers that were created
//!   concurrently remain separate, so that neither is filled beyond its capacity.
//! - An addition rewrites its layer's description and all blocks of its item, so it survives a concurrent `DEL`.
//! - A command reads and writes only the blocks of its items. Blocks without a set bit are not stored.

pub mod layer;
pub mod filter;
pub mod chunks;
pub mod commands;

#[cfg(test)]
mod tests;
