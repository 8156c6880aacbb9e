//! The process and its resources: clocks, randomness, sockets, TLS, the memory budget and the background throttle.

pub mod heap;
pub mod env;
pub mod news;
pub mod offload;
pub mod ticks;
pub mod background;
pub mod tls;
pub mod memory_budget;
pub mod blocking;
pub mod throttle;
