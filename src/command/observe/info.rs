//! INFO: the state of a node for operators, dashboards and client libraries.
//!
//! The reply consists of `name:value` lines, ended by CRLF, under `# Section` titles. Sections appear once each and in
//! Redis's order, and unknown sections are ignored. Every field of Redis 7.2 is present, with facts about the process
//! read from /proc. A field for a feature that Dynamis lacks has the value that is true here: for example, no fork has
//! ever run.
//!
//! INFO never asks other nodes. After an unclean stop the node counts its keys in the background. Until it has
//! finished, `INFO keyspace` waits, and a request for several sections omits the keyspace section instead of returning
//! wrong counts.

mod counted;
mod dynamo;
pub mod metric;
mod process;
mod section;

use super::latency;
use crate::command::step::Step;
use crate::command::{CommandContext, Server, done};
use crate::resp::reply::Reply;
use crate::session::PortKind;
use bytes::Bytes;
use metric::Metric;
use section::{Output, line};
use std::sync::Arc;
use std::time::Duration;

const SECTIONS: [&str; 14] = [
    "server",
    "clients",
    "memory",
    "persistence",
    "stats",
    "replication",
    "cpu",
    "modules",
    "commandstats",
    "errorstats",
    "latencystats",
    "cluster",
    KEYSPACE,
    "dynamo",
];

/// The section that needs the keys to be counted.
const KEYSPACE: &str = "keyspace";

/// Sections that are shown only when named, or with `all`.
const ON_DEMAND: [&str; 2] = ["commandstats", "latencystats"];

/// How long a request for several sections waits for the key count. It is short because client libraries send `INFO`
/// before anything else.
const COUNTING_WAIT_MAX: Duration = Duration::from_millis(200);

/// `INFO [section …]`
pub fn info(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    let (server, port_kind, mut wanted) = (context.server.clone(), context.session.port_kind, wanted(&arguments[1..]));
    let is_counting = server.coordinator.replica().is_backfilling();
    // A cluster client expects its writes in the count of their slots' master, which may have been the last to vote.
    let awaits_drafts =
        port_kind == PortKind::ClusterView && context.may_wait && !server.coordinator.locks.drafts.is_empty();
    if !wanted.contains(&KEYSPACE) || !(is_counting || awaits_drafts) {
        return done(Reply::Verbatim(render(&server, port_kind, &wanted)));
    }
    Step::Wait(Box::pin(async move {
        if awaits_drafts {
            let _ = tokio::time::timeout(COUNTING_WAIT_MAX, server.coordinator.locks.drafts.all_closed()).await;
        }
        let counted = server.coordinator.replica().counted();
        let is_counted = match wanted == [KEYSPACE] {
            true => counted.await,
            false => tokio::time::timeout(COUNTING_WAIT_MAX, counted).await.unwrap_or_default(),
        };
        if !is_counted {
            wanted.retain(|section| *section != KEYSPACE);
        }
        Reply::Verbatim(render(&server, port_kind, &wanted))
    }))
}

/// Every field that is also a metric.
pub fn metrics() -> impl Iterator<Item = &'static Metric> {
    [
        process::SERVER,
        process::CLIENTS,
        process::MEMORY,
        process::PERSISTENCE,
        process::REPLICATION,
        process::CPU,
        counted::STATS,
        dynamo::DYNAMO,
    ]
    .into_iter()
    .flatten()
}

/// The current values of those [`metrics`] that are known.
pub(super) fn numbers(server: &Arc<Server>) -> Vec<(&'static Metric, f64)> {
    let mut numbers = Vec::new();
    let out = &mut Output::Numbers(&mut numbers);
    process::server(server, PortKind::Plain, out);
    process::clients(server, out);
    process::memory(server, out);
    process::persistence(server, out);
    process::cpu(out);
    counted::stats(server, out);
    dynamo::dynamo(server, out);
    numbers
}

/// The sections that the arguments select, in output order.
fn wanted(arguments: &[Bytes]) -> Vec<&'static str> {
    let named = |name: &str| arguments.iter().any(|argument| argument.eq_ignore_ascii_case(name.as_bytes()));
    let (all, default) = (named("all") || named("everything"), arguments.is_empty() || named("default"));
    let takes = |section: &&str| all || named(section) || (default && !ON_DEMAND.contains(section));
    SECTIONS.into_iter().filter(takes).collect()
}

fn render(server: &Arc<Server>, port_kind: PortKind, wanted: &[&'static str]) -> String {
    let mut out = String::new();
    for section in wanted {
        if !out.is_empty() {
            out.push_str("\r\n");
        }
        let title = section[..1].to_uppercase() + &section[1..];
        let title = if *section == "cpu" { "CPU" } else { &title };
        line(&mut out, format_args!("# {title}"));
        match *section {
            "server" => {
                process::server(server, port_kind, &mut Output::Text(&mut out));
                process::listeners(server, &mut out);
            }
            "clients" => process::clients(server, &mut Output::Text(&mut out)),
            "memory" => process::memory(server, &mut Output::Text(&mut out)),
            "persistence" => process::persistence(server, &mut Output::Text(&mut out)),
            "stats" => counted::stats(server, &mut Output::Text(&mut out)),
            "replication" => process::replication(server, &mut Output::Text(&mut out)),
            "cpu" => process::cpu(&mut Output::Text(&mut out)),
            "commandstats" => counted::commands(server, &mut out),
            "errorstats" => counted::errors(server, &mut out),
            // Client libraries use this field to decide whether to discover other nodes and route requests by slot.
            "cluster" => {
                line(&mut out, format_args!("cluster_enabled:{}", u8::from(port_kind == PortKind::ClusterView)))
            }
            KEYSPACE => process::keyspace(server, &mut out),
            "dynamo" => {
                dynamo::dynamo(server, &mut Output::Text(&mut out));
                dynamo::wrong_clocks(server, &mut out);
            }
            "latencystats" => {
                latency::info_lines(server).iter().for_each(|text| line(&mut out, format_args!("{text}")));
            }
            // No modules.
            _ => {}
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sections(text: &str) -> Vec<&'static str> {
        let arguments: Vec<Bytes> =
            text.split_whitespace().map(|argument| Bytes::copy_from_slice(argument.as_bytes())).collect();
        wanted(&arguments)
    }

    #[test]
    fn metric_names_are_unique_and_follow_the_conventions_of_prometheus() {
        for (at, metric) in metrics().enumerate() {
            let Metric { name, field, kind, .. } = metric;
            assert!(metrics().take(at).all(|other| other.name != *name && other.field != *field), "{name} twice");
            assert_eq!(name.ends_with("_total"), *kind == metric::Kind::Counter, "{name}");
            assert!(!["_ms", "_us", "_percent", "_count", "_sum"].iter().any(|end| name.ends_with(end)), "{name}");
            assert!(metric.help.ends_with('.') && !metric.help.contains(['\\', '\n']), "{name}");
        }
    }

    #[test]
    fn sections_come_once_and_in_order() {
        assert_eq!(sections("keyspace SERVER server nothing"), ["server", "keyspace"]);
        assert_eq!(sections("everything"), SECTIONS);
        assert_eq!(sections("all"), SECTIONS);
        assert!(!sections("").contains(&"commandstats"));
        assert_eq!(sections("default latencystats commandstats"), SECTIONS);
        assert!(sections("nothing").is_empty());
    }
}
