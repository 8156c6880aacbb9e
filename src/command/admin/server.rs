//! TIME and ROLE.

use crate::command::step::Step;
use crate::command::{CommandContext, done};
use crate::resp::reply::Reply;
use bytes::Bytes;
use std::time::Duration;
use std::time::{SystemTime, UNIX_EPOCH};

/// `TIME`: the clock by which keys expire, which follows the other nodes if this machine's clock is wrong.
pub fn time(context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    let own = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let corrected = Duration::from_millis(context.server.coordinator.now_ms());
    // Only the machine's clock has microseconds.
    let now = if own.as_millis() == corrected.as_millis() { own } else { corrected };
    done(Reply::Array(vec![Reply::text(now.as_secs().to_string()), Reply::text(now.subsec_micros().to_string())]))
}

/// `ROLE`: every node is a master without replicas; there is no stream of writes with an offset.
pub fn role(_context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    done(Reply::Array(vec![Reply::text("master"), Reply::Integer(0), Reply::Array(vec![])]))
}
