//! Transport between nodes: framed, checksummed, authenticated TCP connections with request multiplexing and
//! back-pressure.
//!
//! # Contract
//! - [`Link`](link::Link): one outgoing TCP connection per peer, kept up by itself. Many calls share it, matched by id.
//! - [`serve`](listener::serve): the incoming side; hands each call to a [`Service`](listener::Service).
//! - [`ask_address`](dial::ask_address), [`identify`](dial::identify): one question to an address whose node id is unknown.
//! - [`frame`] and [`handshake`] are pure: bytes in, values out.
//!
//! # Invariants
//! - A frame that fails its checksum is never acted on: the link closes and [`PeerStats`](settings::PeerStats) counts it.
//! - No byte of a call reaches a service before both ends have proved that they know the cluster's secret.
//! - Where there is a secret, all that follows carries a MAC ([`seal`]); with `tls-cluster` it goes by TLS instead.
//! - Every call ends exactly once: an answer, `NotSent`, `Lost` or `Late`.
//! - Every buffer is bounded ([`Limits`](settings::Limits)); memory is reserved for bytes that came, not for bytes promised. All long
//!   frames together wait for [`Memory`](crate::runtime::memory_budget::Memory).
//!
//! # What it refuses to do
//! It does not know what a body means, and never sends a call twice. Without TLS whoever sees the packets can read them.

pub mod frame;
pub mod chunks;
pub mod inbound_connections;
pub mod own_address;
pub mod seal;
pub mod settings;
pub mod handshake;
pub mod stream;
pub mod outbox;
pub mod dial;
pub mod link;
mod long_frames;
pub mod listener;

#[cfg(test)]
mod tests;
