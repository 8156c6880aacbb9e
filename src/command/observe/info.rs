//! INFO: the state of a node for operators, dashboards and client libraries.
//!
//! Contract: lines are `key:value` and CRLF under `# Section`; sections come in Redis's order, each once, however often it
//! is named. Unknown sections are ignored. All of Redis 7.0's keys are there (facts of the process come from /proc); a key
//! of which we have no such thing has the value that is true here: no fork ever ran, no script is cached. Nothing here
//! asks other nodes: what is counted is this node's. After an unclean stop keys are counted behind everybody's back: until that is
//! done `INFO keyspace` waits, and where the section comes with others it is left out rather than wrong.

mod counted;
mod dynamo;
mod lines;
pub mod lifetimes;
mod process;

use super::latency;
use crate::command::step::Step;
use crate::command::{CommandContext, Server, done};
use crate::resp::reply::Reply;
use crate::session::PortKind;
use bytes::Bytes;
use lines::line;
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

/// So long a reply with other sections waits for the keys to be counted: client libraries ask for it before they do anything else.
const COUNTING_WAIT_MAX: Duration = Duration::from_millis(200);

/// `INFO [section …]`
pub fn info(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    let (server, port_kind, mut wanted) = (context.server.clone(), context.session.port_kind, wanted(&arguments[1..]));
    let is_counting = server.coordinator.replica().is_backfilling();
    if !wanted.contains(&KEYSPACE) || !(is_counting || server.lifetimes.is_old(server.coordinator.replica())) {
        return done(Reply::Verbatim(render(&server, port_kind, &wanted)));
    }
    Step::Wait(Box::pin(async move {
        let counted = server.coordinator.replica().counted();
        let is_counted = match wanted == [KEYSPACE] {
            true => counted.await,
            false => tokio::time::timeout(COUNTING_WAIT_MAX, counted).await.unwrap_or_default(),
        };
        if !is_counted {
            wanted.retain(|section| *section != KEYSPACE);
        } else if server.lifetimes.is_old(server.coordinator.replica()) {
            server.lifetimes.clone().look(server.coordinator.replica().clone()).await;
        }
        Reply::Verbatim(render(&server, port_kind, &wanted))
    }))
}

/// What INFO says now of all that is counted here.
pub(super) fn numbers(server: &Arc<Server>) -> String {
    render(server, PortKind::Plain, &["server", "clients", "memory", "persistence", "stats", "cpu", "dynamo"])
}

/// The sections that the words name, in order.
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
            "server" => process::server(server, port_kind, &mut out),
            "clients" => process::clients(server, &mut out),
            "memory" => process::memory(server, &mut out),
            "persistence" => process::persistence(server, &mut out),
            "stats" => counted::stats(server, &mut out),
            "replication" => process::replication(server, &mut out),
            "cpu" => process::cpu(&mut out),
            "commandstats" => counted::commands(server, &mut out),
            "errorstats" => counted::errors(server, &mut out),
            // Libraries choose by it whether they look for other nodes and keep to one slot.
            "cluster" => {
                line(&mut out, format_args!("cluster_enabled:{}", u8::from(port_kind == PortKind::ClusterView)))
            }
            KEYSPACE => process::keyspace(server, &mut out),
            "dynamo" => dynamo::dynamo(server, &mut out),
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
    fn sections_come_once_and_in_order() {
        assert_eq!(sections("keyspace SERVER server nothing"), ["server", "keyspace"]);
        assert_eq!(sections("everything"), SECTIONS);
        assert_eq!(sections("all"), SECTIONS);
        assert!(!sections("").contains(&"commandstats"));
        assert_eq!(sections("default latencystats commandstats"), SECTIONS);
        assert!(sections("nothing").is_empty());
    }
}
