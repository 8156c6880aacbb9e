//! The commands on strings, including counters and bitmaps.

pub mod strings;
pub mod substrings;
pub mod lcs;
pub mod bits;
pub mod counters;
pub mod comparison;
pub mod updates;
pub mod bit_updates;
pub mod increx;
