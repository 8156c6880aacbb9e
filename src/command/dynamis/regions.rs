//! `DYN.REGIONS`: names the regions, and reports on each of them as this node sees it.

use crate::command::CommandContext;
use crate::command::arguments::{is, syntax_error};
use crate::command::dynamis::ring::split_force;
use crate::command::step::Step;
use crate::coordinator::Coordinator;
use crate::domain::ring_config::regions::Regions;
use crate::membership::NotDone;
use crate::resp::reply::Reply;
use bytes::Bytes;
use std::time::Duration;

/// One region, as this node sees it.
pub struct Region {
    pub name: String,
    /// Whether this node is outside it.
    pub is_distant: bool,
    /// The number of its nodes.
    pub nodes: usize,
    /// How many of them are reachable.
    pub reachable: usize,
    /// The round trip to the nearest of its reachable peers.
    pub round_trip: Option<Duration>,
    /// The age of the oldest write of this node that one of its nodes may lack.
    pub behind: Duration,
    /// The copies that its nodes have missed.
    pub missed_writes: u64,
    /// The size of the requests to its nodes.
    pub sent_bytes: u64,
}

pub fn report(coordinator: &Coordinator) -> Vec<Region> {
    let (view, now_ms) = (coordinator.view(), coordinator.now_ms());
    let region = |name: &String| {
        let nodes = view.nodes.iter().filter(|node| !node.is_dead && node.region == *name);
        let reachable = nodes.clone().filter(|node| node.is_reachable());
        let lags = nodes.clone().map(|node| coordinator.stability().lag_of(node.tag));
        let since_ms = lags.clone().filter_map(|lag| lag.since_ms).min();
        Region {
            name: name.clone(),
            is_distant: *name != view.own().region,
            nodes: nodes.clone().count(),
            reachable: reachable.clone().count(),
            round_trip: reachable.flat_map(|node| &node.link).map(|link| link.round_trip()).min(),
            behind: Duration::from_millis(since_ms.map_or(0, |since_ms| now_ms.saturating_sub(since_ms))),
            missed_writes: lags.map(|lag| lag.missed).sum(),
            sent_bytes: nodes.flat_map(|node| &node.link).map(|link| link.sent_bytes()).sum(),
        }
    };
    view.configuration.ring.regions.0.iter().map(region).collect()
}

pub fn shown(coordinator: &Coordinator) -> Reply {
    let row = |region: Region| {
        Reply::fields([
            ("name", Reply::text(region.name)),
            ("local", Reply::text(if region.is_distant { "no" } else { "yes" })),
            ("nodes", Reply::Integer(region.nodes as i64)),
            ("reachable", Reply::Integer(region.reachable as i64)),
            ("round-trip-us", region.round_trip.map_or(Reply::Null, |time| Reply::Integer(time.as_micros() as i64))),
            ("behind-ms", Reply::Integer(region.behind.as_millis() as i64)),
            ("missed-writes", Reply::Integer(region.missed_writes as i64)),
            ("sent-bytes", Reply::Integer(region.sent_bytes as i64)),
        ])
    };
    Reply::Array(report(coordinator).into_iter().map(row).collect())
}

/// `DYN.REGIONS [name [name ...] [FORCE] | NONE]`.
pub fn regions(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    let (names, force) = split_force(&arguments[1..]);
    let names = match names {
        [] if force => return Step::Reply(syntax_error()),
        [] => return Step::Reply(shown(&context.server.coordinator)),
        [word] if is(word, "NONE") => Vec::new(),
        names => names.iter().map(|name| String::from_utf8_lossy(name).into_owned()).collect(),
    };
    let membership = context.server.coordinator.membership().clone();
    Step::Wait(Box::pin(async move {
        let line = match membership.set_regions(Regions(names), force).await {
            Ok(()) => return Reply::Ok,
            Err(NotDone::NothingChanged(why)) => format!("ERR {why}"),
            Err(NotDone::NotEverywhere(why)) => format!("NOQUORUM {why}"),
        };
        Reply::Error(line.replace(char::is_control, " "))
    }))
}
