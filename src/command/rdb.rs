//! RDB, Redis's serialization format.
//!
//! A [`payload`] is one value, as `DUMP` returns it. A [`record`] is a value with its key, expiry time and siblings. An
//! RDB file is a sequence of records: [`file_writer`] writes those of backups and exports, and [`file_reader`] reads
//! those of any Redis version.

mod containers;
pub mod expiring_hash;
pub mod file_reader;
pub mod file_writer;
mod input;
pub mod large_record;
pub mod libraries;
pub mod lzf;
pub mod module;
pub mod payload;
mod reader;
pub mod record;
pub mod spool;
mod stream;
mod stream_producers;
mod writer;
