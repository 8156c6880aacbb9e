//! The commands that work on keys of any type.

pub mod keys;
pub mod scan;
pub mod rename;
pub mod dump;
pub mod object;
