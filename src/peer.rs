//! Transport between nodes: framed, checksummed, authenticated TCP connections with request multiplexing and
//! back-pressure.
//!
//! # Contract
//! - A [`Link`](link::Link) is one outgoing TCP connection per peer, which reconnects automatically. Many calls share
//!   it, and responses are matched by id. [Bulk reads](link::Link::ask_bulk) get a second connection.
//! - [`serve`](listener::serve) is the incoming side. It passes each call to a [`Service`](listener::Service).
//! - [`ask_address`](dial::ask_address) and [`identify`](dial::identify) send one request to an address whose node id
//!   is unknown.
//! - [`frame`] and [`handshake`] are pure: they turn bytes into values.
//!
//! # Invariants
//! - A frame that fails its checksum is never acted on. The link closes, and [`PeerStats`](settings::PeerStats) counts
//!   it.
//! - No byte of a call reaches a service before both ends have proved that they know the cluster's secret.
//! - A node with a password connects only to the members of its cluster, and to nodes that have both a secret and a
//!   password ([`admission`]).
//! - If there is a secret, everything after the handshake is encrypted and authenticated ([`seal`]). With
//!   `tls-cluster`, TLS is used instead.
//! - Every call ends exactly once, with a response, `NotSent`, `Lost` or `Late`.
//! - Every buffer is bounded ([`Limits`](settings::Limits)). Memory is reserved for bytes that have arrived, not for
//!   announced lengths. All large frames share the node's [`Memory`](crate::runtime::memory_budget::Memory) budget and
//!   wait for it.
//!
//! # Out of scope
//! The transport does not interpret message bodies, and never sends a call twice. Without a secret or TLS, traffic is
//! not encrypted.
//!
//! # Waits
//! - Connecting and the handshake take at most 2 s, and so does the wait for one of the 256 handshake slots. A link
//!   retries after at most 2 s, or at once when its peer connects to this node.
//! - A call waits until its deadline. A connection is closed if a call is overdue and it has been silent for 5 s.
//!   However it ends, it fails its calls and wakes the tasks that wait for its outbox.
//! - The operating system drops a peer that has not read for 30 s.
//! - A large frame waits 60 s for memory and 5 s for each chunk. Its sender keeps 4 to 128 chunks of 256 KiB
//!   unacknowledged, depending on the bandwidth and delay, and small frames overtake it.

pub mod frame;
pub mod chunks;
pub mod inbound_connections;
pub mod own_address;
pub mod seal;
pub mod settings;
pub mod handshake;
pub mod admission;
pub mod witness;
pub mod stream;
pub mod outbox;
pub mod dial;
pub mod link;
mod long_frames;
pub mod listener;

#[cfg(test)]
mod tests;
