//! Compares the kinds of databases on two regions of three nodes each.
//!
//! For latency, one client per region sends each request in turn, on new keys and through each of its nodes. For errors,
//! every request has its own client in each region and database. These clients are already running when the link is cut,
//! and again when one node of each region is killed. They do not connect to those nodes.

use super::{ROUND_TRIP_MS, percentile};
use crate::harness::regions::World;
use crate::harness::resp::Connection;
use crate::harness::table::fits;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

/// The kind of each database.
const KINDS: [&str; 3] = ["local", "regional", "exact"];
/// How long one run measures the latency of one database.
const RUN_TIME: Duration = Duration::from_secs(3);

/// Commands on a new key, which `#` stands for.
struct Request {
    name: &'static str,
    /// A command that runs first, and is not timed.
    preparation: Option<&'static str>,
    pipeline: &'static [&'static str],
    /// Any other reply to the last command counts as an error.
    reply: &'static str,
}

const LIMITER: &str = "EVAL \"local n = redis.call('INCR', KEYS[1]) redis.call('EXPIRE', KEYS[1], 600) return n\" 1 #";
const REQUESTS: [Request; 6] = [
    Request { name: "`GET`", preparation: Some("SET # 1"), pipeline: &["GET #"], reply: "\"1\"" },
    Request { name: "`SET`", preparation: None, pipeline: &["SET # 1"], reply: "+OK" },
    Request { name: "`SET NX`", preparation: None, pipeline: &["SET # 1 NX EX 600"], reply: "+OK" },
    Request {
        name: "`MULTI`",
        preparation: None,
        pipeline: &["MULTI", "INCR #", "EXPIRE # 600", "EXEC"],
        reply: "[:1, :1]",
    },
    Request { name: "Script", preparation: None, pipeline: &[LIMITER], reply: ":1" },
    Request { name: "`BLPOP`", preparation: Some("RPUSH # job"), pipeline: &["BLPOP # 1"], reply: "[\"key:…" },
];

impl Request {
    /// Returns the latency in round trips between the regions, or the wrong reply.
    fn send(&self, connection: &mut Connection) -> Result<f64, String> {
        static KEYS: AtomicUsize = AtomicUsize::new(0);
        let key = format!("key:{}", KEYS.fetch_add(1, Ordering::Relaxed));
        let prepared = self.preparation.map(|line| connection.run(&line.replace('#', &key)));
        if let Some(error) = prepared.filter(|reply| reply.is_error()) {
            return Err(error.to_string());
        }
        let lines = Vec::from_iter(self.pipeline.iter().map(|line| line.replace('#', &key)));
        let sent = Instant::now();
        connection.send_lines(&Vec::from_iter(lines.iter().map(String::as_str)));
        let replies = Vec::from_iter(lines.iter().map(|_| connection.receive().expect("the node replies")));
        let round_trips = sent.elapsed().as_secs_f64() * 1000.0 / ROUND_TRIP_MS as f64;
        if fits(&replies[lines.len() - 1], self.reply) { Ok(round_trips) } else { Err(format!("{replies:?}")) }
    }
}

fn connect(nodes: &[SocketAddr], database: usize) -> Vec<Connection> {
    let open = |node: &SocketAddr| {
        let mut connection = Connection::open(*node).expect("the node is up");
        connection.done(&format!("SELECT {database}"));
        connection
    };
    nodes.iter().map(open).collect()
}

/// The median latency of each request in one run.
fn medians(nodes: &[SocketAddr], database: usize) -> [f64; REQUESTS.len()] {
    let (mut connections, until) = (connect(nodes, database), Instant::now() + RUN_TIME);
    let mut samples = REQUESTS.map(|_| Vec::new());
    while Instant::now() < until {
        for connection in &mut connections {
            for (request, samples) in REQUESTS.iter().zip(&mut samples) {
                sleep(Duration::from_millis(10));
                samples.push(request.send(connection).unwrap_or_else(|reply| panic!("{}: {reply}", request.name)));
            }
        }
    }
    samples.map(|samples| percentile(&samples, 50))
}

fn row(title: &str, cells: impl Iterator<Item = String>) -> String {
    format!("| {title} | {} |\n", Vec::from_iter(cells).join(" | "))
}

fn header(title: &str) -> String {
    row(title, REQUESTS.iter().map(|request| request.name.to_owned())) + "|---|" + &"--:|".repeat(REQUESTS.len()) + "\n"
}

/// One row for each region.
fn latency_rows(regions: &[Vec<SocketAddr>; 2], database: usize, remark: &str, runs: usize) -> String {
    let measure = |name: &str, nodes: &[SocketAddr]| {
        let results = Vec::from_iter((0..runs).map(|_| medians(nodes, database)));
        let cell = |request: usize| {
            let figures = Vec::from_iter(results.iter().map(|run| run[request]));
            let [median, least, most] = [50, 0, 100].map(|percent| percentile(&figures, percent));
            let digits = if median < 0.1 { 3 } else { 2 };
            format!("{median:.digits$} ({least:.digits$}–{most:.digits$})")
        };
        row(&format!("`{}`, {name} region{remark}", KINDS[database]), (0..REQUESTS.len()).map(cell))
    };
    scope(|scope| {
        let second = scope.spawn(|| measure("second", &regions[1]));
        measure("first", &regions[0]) + &second.join().expect("no client fails")
    })
}

/// Repeats a request, and returns whether each attempt that ended within `period` or later has failed.
fn failures(request: &Request, nodes: &[SocketAddr], database: usize, period: [Instant; 2]) -> Vec<bool> {
    let (mut connections, mut failed) = (connect(nodes, database), Vec::new());
    for turn in (0..nodes.len()).cycle().take_while(|_| Instant::now() < period[1]) {
        let result = request.send(&mut connections[turn]);
        if let (Err(reply), "local") = (&result, KINDS[database]) {
            eprintln!("{} failed in the local database: {reply}", request.name);
        }
        failed.extend((Instant::now() >= period[0]).then_some(result.is_err()));
        sleep(Duration::from_millis(50));
    }
    failed
}

/// One row for each kind, with the errors of both regions in the `time` after a fault.
fn error_rows(regions: &[Vec<SocketAddr>; 2], remark: &str, time: Duration, fault: impl FnOnce()) -> String {
    let lead = Duration::from_millis(500);
    let period = [lead, lead + time].map(|offset| Instant::now() + offset);
    scope(|scope| {
        let start = |database, request: usize| {
            regions.each_ref().map(|nodes| scope.spawn(move || failures(&REQUESTS[request], nodes, database, period)))
        };
        let start_all = |database| Vec::from_iter((0..REQUESTS.len()).map(|request| start(database, request)));
        let clients = Vec::from_iter((0..KINDS.len()).map(start_all));
        sleep(lead);
        fault();
        let rows = KINDS.iter().zip(clients).map(|(kind, clients)| {
            let cells = clients.into_iter().map(|pair| {
                let failed = pair.map(|client| client.join().expect("no client fails")).concat();
                format!("{} of {}", failed.iter().filter(|failed| **failed).count(), failed.len())
            });
            row(&format!("`{kind}`{remark}"), cells)
        });
        rows.collect()
    })
}

/// Returns the tables. Each fault lasts for `time`.
pub fn measure(time: Duration, runs: usize) -> String {
    const DEGRADED: &str = ", one of three nodes down";
    let mut world = World::start(&[3, 3], |_| {});
    (0..).zip(KINDS).for_each(|(database, kind)| world.cluster.set_policy(0, database, &format!("KIND {kind}")));
    world.converge();
    world.set_round_trip(ROUND_TRIP_MS);
    let address = |node: &usize| world.cluster.nodes[*node].address;
    let all = [0, 1].map(|region| Vec::from_iter(world.regions[region].iter().map(address)));
    let survivors = all.each_ref().map(|nodes| nodes[1..].to_vec());

    let mut latency = header(&format!("Median latency, in round trips of {ROUND_TRIP_MS} ms"));
    latency.extend((0..KINDS.len()).map(|database| latency_rows(&all, database, "", runs)));
    let mut errors = header("Errors of both regions in a cut");
    errors += &error_rows(&all, "", time, || world.set_cut(1, true));
    errors += &error_rows(&survivors, DEGRADED, time, || {
        world.regions.iter_mut().for_each(|nodes| world.cluster.nodes[nodes.remove(0)].kill9());
    });
    world.set_cut(1, false);
    world.nodes().into_iter().for_each(|node| world.cluster.wait_until_reachable(node, &world.nodes()));
    latency += &latency_rows(&survivors, 0, DEGRADED, runs);
    format!("{latency}\n{errors}")
}
