//! Records a client's denied requests in `ACL LOG` and in the statistics.

use super::log::Refused;
use crate::command::Server;
use crate::command::connection::client::line;
use crate::session::Session;

/// Counts a denial and adds it to the ACL log.
pub fn note(server: &Server, session: &Session, refused: Refused) {
    server.stats.denials[refused.reason as usize].add(1);
    let client = line::describe(&session.client).trim_end().to_owned();
    server.users.refused(refused, client, server.coordinator.now_ms(), server.config.load().acllog_max_len);
}
