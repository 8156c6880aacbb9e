//! The commands that report on every node: `DYN.STATUS`, `DYN.TRAFFIC` and `DYN.SLOWLOG … CLUSTER`.
//!
//! # Contract
//! - The node that receives the command checks the user's permission, and then asks all nodes at once.
//! - A node that does not respond within the request timeout gets an `error` in the reply. It never fails the command.

use super::alerts::Values;
use super::alerts::rules::{self, Rule};
use super::traffic::{self, HISTORY_S, INTERVAL_S};
use super::{background, margins, metrics, slowlog};
use crate::command::admin::upgrade;
use crate::command::arguments::{integer, is, syntax_error};
use crate::command::connection::client;
use crate::command::dynamis::regions;
use crate::command::dynamis::ring::known_id;
use crate::command::step::Step;
use crate::command::{CommandContext, DYNAMIS_VERSION, Server, done};
use crate::domain::key::DATABASES;
use crate::dynamo::message::status::{Interval, StatusRequest};
use crate::membership::view::{Node, View};
use crate::resp::encode::Protocol;
use crate::resp::reply::Reply;
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;

/// How often the counters used by alerts are sampled. An alert's window is accurate to within this interval.
const SAMPLE_EVERY: Duration = Duration::from_secs(30);

/// The maximum number of slow log entries that `DYN.SLOWLOG … CLUSTER` returns for each node.
const SLOW_PER_NODE_MAX: usize = 128;

/// The numeric fields of a node's status, and the metrics from which they come.
const FIGURES: [(&str, &str); 10] = [
    ("uptime-s", "dynamis_uptime_seconds"),
    ("clients", "dynamis_connected_clients"),
    ("disk-used-bytes", "dynamis_disk_used_bytes"),
    ("disk-free-bytes", "dynamis_disk_free_bytes"),
    ("memory-bytes", "dynamis_memory_resident_bytes"),
    ("memory-limit-bytes", "dynamis_memory_limit_bytes"),
    ("disk-writable", "dynamis_disk_writable"),
    ("rebuilding", "dynamis_rebuilding"),
    ("last-backup-age-s", "dynamis_last_backup_age_seconds"),
    ("evicted-keys", "dynamis_evicted_keys_total"),
];

/// The counters that grow while requests lack their replicas.
const OUTAGE_COUNTERS: [&str; 3] =
    ["dynamis_quorums_missed_total", "dynamis_transactions_unisolated_total", "dynamis_unsure_waits_total"];

/// `DYN.STATUS`
pub fn status(context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    each_node(context, "status", StatusRequest::Summary { is_resp3: context.session.protocol == Protocol::Resp3 })
}

/// `DYN.SLOWLOG [count] [CLUSTER]`
pub fn slow_log(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    let is_cluster = arguments.len() > 1 && is(&arguments[arguments.len() - 1], "CLUSTER");
    let count = slowlog::count(&arguments[1..arguments.len() - usize::from(is_cluster)])?;
    if !is_cluster {
        return Ok(done(slowlog::explained(context.server, count)));
    }
    let is_resp3 = context.session.protocol == Protocol::Resp3;
    Ok(each_node(context, "entries", StatusRequest::SlowLog { is_resp3, count: count.min(SLOW_PER_NODE_MAX) as u32 }))
}

/// Returns a map for each node, in which `field` holds the node's response.
fn each_node(context: &CommandContext, field: &'static str, request: StatusRequest) -> Step {
    let coordinator = context.server.coordinator.clone();
    Step::Wait(Box::pin(async move {
        let view = coordinator.view();
        let nodes: Vec<&Node> = view.nodes.iter().collect();
        let rows = nodes.iter().zip(coordinator.inquiries.ask_status(&nodes, request).await).map(|(node, response)| {
            Reply::fields([
                ("id", Reply::text(node.id.to_string())),
                ("address", Reply::text(node.client_address())),
                response.map_or_else(|why| ("error", Reply::text(why)), |reply| (field, Reply::Encoded(reply))),
            ])
        });
        Reply::Array(rows.collect())
    }))
}

/// `DYN.TRAFFIC [seconds [node-id]]`
pub fn traffic(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    if arguments.len() > 3 {
        return Err(syntax_error());
    }
    let seconds = match arguments.get(1).map_or(Ok(HISTORY_S as i64), |seconds| integer(seconds))? {
        seconds if (1..=HISTORY_S as i64).contains(&seconds) => seconds.unsigned_abs(),
        _ => return Err(Reply::Error(format!("ERR seconds must be between 1 and {HISTORY_S}"))),
    };
    let only = arguments.get(2).map(|id| known_id(context, id)).transpose()?;
    let (coordinator, now_s) = (context.server.coordinator.clone(), context.now_ms / 1000);
    Ok(Step::Wait(Box::pin(async move {
        let view = coordinator.view();
        let nodes: Vec<&Node> = view.nodes.iter().filter(|node| only.is_none_or(|id| id == node.id)).collect();
        let request = StatusRequest::Traffic { after_s: now_s.saturating_sub(seconds) };
        let responses = coordinator.inquiries.ask_status(&nodes, request).await.into_iter().flatten();
        let intervals = responses.flat_map(|body| postcard::from_bytes::<Vec<Interval>>(&body).unwrap_or_default());
        // Ignore intervals that end in the future, so that a node whose clock is far ahead cannot add extra rows.
        let totals = traffic::totals(intervals.filter(|interval| interval.end_s <= now_s + INTERVAL_S));
        let rows = totals.into_iter().map(|(end_s, total)| {
            let percentile = |percent| total.latencies.percentile_us(percent).map_or(Reply::Null, Reply::number);
            Reply::fields([
                ("unix-time", Reply::number(end_s)),
                ("seconds", Reply::number(INTERVAL_S)),
                ("nodes", Reply::number(total.nodes)),
                ("commands", Reply::number(total.commands)),
                ("p50-us", percentile(50.0)),
                ("p99-us", percentile(99.0)),
                ("p99.9-us", percentile(99.9)),
            ])
        });
        Reply::Array(rows.collect())
    })))
}

/// Builds this node's response to a status request from any node.
pub fn serve(server: &Arc<Server>, request: StatusRequest) -> Vec<u8> {
    let encoded =
        |reply: Reply, is_resp3| reply.encoded(if is_resp3 { Protocol::Resp3 } else { Protocol::Resp2 }).into();
    match request {
        StatusRequest::Summary { is_resp3 } => encoded(summary(server), is_resp3),
        StatusRequest::SlowLog { is_resp3, count } => encoded(slowlog::explained(server, count as usize), is_resp3),
        StatusRequest::Upgrade => postcard::to_allocvec(&upgrade::stage(server)).unwrap_or_default(),
        StatusRequest::Clients => client::serve_list(&server.clients),
        StatusRequest::Pause { holds_reads, ms } => client::pause::serve_pause(&server.pause, holds_reads, ms),
        StatusRequest::Unpause => client::pause::serve_unpause(&server.pause),
        StatusRequest::Traffic { after_s } => {
            postcard::to_allocvec(&server.traffic.lock().after(after_s)).unwrap_or_default()
        }
    }
}

/// Samples the counters that have alerts, for as long as the node runs.
pub async fn watch_alerts(server: Arc<Server>) {
    tokio::join!(biased; sample_counters(&server), margins::count_forgotten(&server));
}

async fn sample_counters(server: &Arc<Server>) {
    loop {
        let values = metrics::values(server);
        server.alerts.lock().sample(server.started.elapsed().as_secs(), &values);
        tokio::time::sleep(SAMPLE_EVERY).await;
    }
}

fn summary(server: &Arc<Server>) -> Reply {
    let (values, view, replica) = (metrics::values(server), server.coordinator.view(), server.coordinator.replica());
    let mut fields = vec![
        ("version", Reply::text(DYNAMIS_VERSION)),
        ("commit", Reply::text(env!("DYNAMIS_COMMIT"))),
        ("clock-ahead-ms", Reply::Integer(replica.clock.time.own_ahead_ms())),
    ];
    fields.extend(FIGURES.map(|(name, metric)| {
        let known = values.get(metric).filter(|value| **value >= 0.0);
        (name, known.map_or(Reply::Null, |value| Reply::number(*value as u64)))
    }));
    let hints = view.nodes.iter().map(|node| (node, replica.hinted_bytes(node.tag))).filter(|(_, bytes)| *bytes > 0);
    let hints = hints.map(|(node, bytes)| (Reply::text(node.id.to_string()), Reply::number(bytes)));
    let rows = background::rows(server);
    let lost = view
        .nodes
        .iter()
        .filter_map(|node| Some((Reply::text(node.id.to_string()), Reply::number(node.health.link_lost_ms()? / 1000))));
    fields.extend([
        ("hinted-bytes", Reply::Map(hints.collect())),
        ("tasks", Reply::Array(rows.iter().filter(|row| !row.is_idle()).map(background::Row::shown).collect())),
        ("regions", regions::shown(&server.coordinator)),
        ("alerts", Reply::Array(alerts(server, &view, &values))),
        ("cluster-name", Reply::text(server.config.load().cluster_name.clone())),
        ("down-since", Reply::Map(lost.collect())),
        ("unserved-partitions", unserved_partitions(server, &view)),
        (
            "outage-events",
            Reply::number(OUTAGE_COUNTERS.iter().filter_map(|name| values.get(name)).sum::<f64>() as u64),
        ),
    ]);
    Reply::fields(fields)
}

/// For each database, the number of partitions in which this node cannot serve both the reads and the writes of Redis commands.
fn unserved_partitions(server: &Server, view: &View) -> Reply {
    let (membership, databases) = (server.coordinator.membership(), server.coordinator.databases());
    let count = |index| Reply::number(membership.unserved_partitions(view, databases.stored(index)));
    Reply::Array((0..DATABASES).map(count).collect())
}

fn alerts(server: &Server, view: &View, values: &Values) -> Vec<Reply> {
    let firing = server.alerts.lock().firing(values);
    let problems = firing.into_iter().flat_map(|rule| problems(server, view, rule).map(move |problem| (rule, problem)));
    let shown = |(rule, problem): (&Rule, String)| {
        Reply::fields([
            ("name", Reply::text(rule.name)),
            ("rank", Reply::number(rules::RULES.iter().take_while(|earlier| earlier.name != rule.name).count())),
            ("severity", Reply::text(rule.severity)),
            ("problem", Reply::text(problem)),
            ("remedy", Reply::text(rule.remedy)),
        ])
    };
    problems.map(shown).collect()
}

/// Describes a firing rule, once for each node that it blames.
fn problems(server: &Server, view: &View, rule: &Rule) -> impl Iterator<Item = String> + use<> {
    let culprits: Vec<Option<usize>> = match rule.name {
        rules::MEMBER_DOWN => (0..view.nodes.len()).filter(|at| !view.nodes[*at].is_reachable()).map(Some).collect(),
        rules::NOTHING_FORGOTTEN | rules::TOMBSTONES_PILE_UP => {
            vec![view.index_of_tag(server.coordinator.stability().status().holder)]
        }
        rules::CLOCK_WRONG => {
            let clocks = server.coordinator.replica().clock.time.wrong_clocks();
            clocks.iter().map(|clock| view.index_of(&clock.member)).collect()
        }
        _ => vec![None],
    };
    let problem = rule.problem.replace("{node}", &view.own().client_address());
    let name = |at: Option<usize>| at.map_or_else(|| "A node".to_owned(), |at| view.nodes[at].client_address());
    culprits.into_iter().map(|at| problem.replace("{culprit}", &name(at))).collect::<Vec<_>>().into_iter()
}
