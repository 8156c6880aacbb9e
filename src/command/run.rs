//! Running commands: the requests of one read buffer, from admission to their replies.
//!
//! [`batch`] runs them; [`scheduler`] says which may run together; [`watch_guard`] holds the first write of a watched key on what `EXEC` saw.

pub mod timings;
pub mod scheduler;
pub mod watch_guard;
pub mod batch;
pub mod collection;
