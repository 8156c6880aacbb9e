//! Records a client's denied requests in `ACL LOG` and in the statistics.

use super::log::Refused;
use crate::command::Server;
use crate::command::connection::client::line;
use crate::session::Session;

/// Counts a denial and adds it to the ACL log.
pub fn note(server: &Server, session: &Session, refused: Refused) {
    server.stats.denials[refused.reason as usize].add(1);
    let client = line::describe(&session.client).trim_end().to_owned();
    let (now_ms, entries_max) = (server.coordinator.now_ms(), server.config.load().acllog_max_len);
    server.users.log.lock().note(refused, now_ms, client, entries_max);
}
