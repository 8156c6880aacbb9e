//! Redirects in the cluster view: `MOVED`, `CROSSSLOT`, and the commands that cluster clients may not run.
//!
//! # Contract
//! - [`refusal`] follows Redis Cluster. Keys in different slots cause `CROSSSLOT`. A key causes `MOVED` to its master
//!   if this node does not serve its slot, or has returned the slot while the client was connected
//!   ([`super::returned_slots`]). All other requests may run on this node, except commands that would leave database 0
//!   ([`leaves_the_database`]).
//! - A slot that has only just been returned causes no `MOVED`. Nor does `SUNSUBSCRIBE`, because a subscription stays
//!   on its node when its slot moves.

use super::cluster_map::ClusterMap;
use crate::command::arguments::{integer, is};
use crate::command::table::{self, Command, flag};
use crate::domain::key;
use crate::resp::reply::Reply;
use crate::resp::request::Request;
use crate::session::ClusterSession;
use bytes::Bytes;

/// Returns an error if this node must not run the request. A wrong number of arguments is reported elsewhere.
pub fn refusal(
    cluster_map: &ClusterMap,
    cluster_session: ClusterSession,
    command: &Command,
    arguments: &[Bytes],
) -> Option<Reply> {
    if !command.takes(arguments.len()) {
        return None;
    }
    let since =
        if cluster_session.reads_anywhere && command.is(flag::READONLY) { u32::MAX } else { cluster_session.since };
    refusal_of(cluster_map, ClusterSession { since, ..cluster_session }, slots(command, arguments))
}

/// Returns an error for an `EXEC` unless all keys of its requests are in one slot that this node still serves.
pub fn refusal_of_all<'a>(
    cluster_map: &ClusterMap,
    cluster_session: ClusterSession,
    requests: impl IntoIterator<Item = &'a Request>,
) -> Option<Reply> {
    let found = requests
        .into_iter()
        .filter_map(|Request { arguments }| Some(slots(table::find(arguments).entry()?.command, arguments)));
    refusal_of(cluster_map, cluster_session, found.flatten())
}

fn slots<'a>(command: &'a Command, arguments: &'a [Bytes]) -> impl Iterator<Item = u16> + 'a {
    command.key_places(arguments).filter(|_| command.name != "sunsubscribe").map(|place| key::slot(&arguments[place]))
}

fn refusal_of(
    cluster_map: &ClusterMap,
    session: ClusterSession,
    mut slots: impl Iterator<Item = u16>,
) -> Option<Reply> {
    let slot = slots.next()?;
    if slots.any(|other| other != slot) {
        return Some(Reply::error("CROSSSLOT Keys in request don't hash to the same slot"));
    }
    // A node that is cut off also gives up the slots that it has taken over, although their masters may still be down.
    let is_returned = cluster_map.returned_slots().is_since(slot, session.since) && !cluster_map.is_cut_off;
    let is_elsewhere = !cluster_map.is_own(slot) || is_returned;
    (is_elsewhere && !cluster_map.is_handing_back(slot)).then(|| cluster_map.moved(slot, session.is_tls))
}

/// Returns Redis's error if a command names another database. A transaction still queues such a command as usual.
pub fn leaves_the_database(arguments: &[Bytes]) -> Option<Reply> {
    let name = arguments.first()?;
    if is(name, "MOVE") || is(name, "SWAPDB") {
        let name = if is(name, "MOVE") { "MOVE" } else { "SWAPDB" };
        return Some(Reply::Error(format!("ERR {name} is not allowed in cluster mode")));
    }
    let elsewhere = |pair: &[Bytes]| is(&pair[0], "DB") && integer(&pair[1]).is_ok_and(|index| index != 0);
    let copies = is(name, "COPY") && arguments.get(3..).is_some_and(|options| options.windows(2).any(elsewhere));
    copies.then(|| Reply::error("ERR Copying to another database is not allowed in cluster mode"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::arguments::target::test_support::{arguments, error_line};

    #[test]
    fn commands_that_name_another_database_are_rejected() {
        let refused = |text: &str| leaves_the_database(&arguments(text)).map(error_line);
        assert_eq!(refused("move a 1").as_deref(), Some("ERR MOVE is not allowed in cluster mode"));
        assert_eq!(refused("SwapDB 0 1").as_deref(), Some("ERR SWAPDB is not allowed in cluster mode"));
        let copying = "ERR Copying to another database is not allowed in cluster mode";
        assert_eq!(refused("copy {a}1 {a}2 REPLACE db 3").as_deref(), Some(copying));
        for fine in ["copy {a}1 {a}2 DB 0", "copy {a}1 {a}2", "copy DB 3", "get move"] {
            assert_eq!(refused(fine), None, "{fine}");
        }
    }
}
