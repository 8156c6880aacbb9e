//! A low-overhead load generator that sends the same requests to every system under test.
//!
//! Each connection runs a closed loop: it sends a batch of P commands, waits for the replies, and sends the next batch.
//! redis-benchmark does the same, but it does not report p99.9, cannot send `WAIT` after its `SET` commands, and
//! connects to only one address.
//!
//! ```text
//! load --addresses HOST:PORT,… --task set|get|mixed|fill [--requests 100000] [--clients 50] [--threads 1] [--pipeline 1]
//!      [--command "HSET hash:{key} field:{digit} {value}"] [--keys 100000] [--value-bytes 100] [--wait none|each|batch] [--replicas 1] [--routed] [--seconds-max 120]
//!      [--values FILE] [--seed 1]
//! ```
//!
//! `--command` is sent instead of `SET` and `GET`. At the end of an argument, `{key}` is replaced by a key's number,
//! `{digit}` by one random digit, `{score}` by six random digits, and `{value}` by a value. Values are random text,
//! unless `--values` names a file of concatenated values, each of `--value-bytes`, to choose from. Several commands are
//! separated by ` ; `. They count as one request, and each gets a key of its own.
//!
//! Connections are assigned to the addresses round-robin. With `--routed`, which requires the addresses of a cluster
//! view, each connection requests only the keys of its node. The tool prints one line of JSON to standard output with
//! the work done, the elapsed time, and the latencies in microseconds. It exits with an error if a reply is missing.
//! Error replies are only counted, and the caller must evaluate them.
//!
//! The tool does not check values, follow redirections, or run past its time limit.

mod batch;
mod connection;
mod crew;
mod lots;
mod replies;
#[path = "../../compat-tests/harness/resp.rs"]
#[expect(dead_code, reason = "the tests use more of it")]
mod resp;
mod wire;

use batch::{Plan, Task, Waits};
use clap::{Arg, ArgAction, ArgMatches, Command, value_parser};
use crew::{Done, Run, perform};
use lots::lots;
use std::net::ToSocketAddrs;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

fn main() -> ExitCode {
    match parse_options(&command().get_matches()).and_then(|run| Ok((perform(&run)?, run))) {
        Ok((done, run)) => {
            println!("{}", report(run.requests, &done));
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("load: {error}");
            ExitCode::FAILURE
        }
    }
}

fn command() -> Command {
    let number = |name: &'static str, default: &'static str, help: &'static str| {
        Arg::new(name).long(name).default_value(default).value_parser(value_parser!(u64).range(1..)).help(help)
    };
    Command::new("load").about("Sends commands and measures how they are answered").args([
        Arg::new("addresses").long("addresses").required(true).help("HOST:PORT, separated by commas"),
        Arg::new("task").long("task").default_value("set").value_parser(["set", "get", "mixed", "fill"]),
        Arg::new("command").long("command").help("What is sent instead of SET and GET"),
        number("requests", "100000", "Commands in all, WAITs not counted"),
        number("clients", "50", "Connections"),
        number("threads", "1", "Threads that share the connections"),
        number("pipeline", "1", "Commands in one write"),
        number("keys", "100000", "Different keys"),
        number("value-bytes", "100", "Bytes of a value"),
        Arg::new("values").long("values").help("A file of concatenated values to send instead of random text"),
        number("seed", "1", "Runs with the same seed send the same requests"),
        Arg::new("wait").long("wait").default_value("none").value_parser(["none", "each", "batch"]),
        number("replicas", "1", "Replicas that WAIT asks for"),
        Arg::new("routed")
            .long("routed")
            .action(ArgAction::SetTrue)
            .help("Each address is asked for its own keys only"),
        number("seconds-max", "120", "When the run is given up"),
    ])
}

fn parse_options(matches: &ArgMatches) -> Result<Run, String> {
    let number = |name: &str| *matches.get_one::<u64>(name).expect("has a default");
    let word = |name: &str| matches.get_one::<String>(name).expect("has a default").as_str();
    let task = match word("task") {
        "get" => Task::Get,
        "mixed" => Task::Mixed,
        "fill" => Task::Fill,
        _ => Task::Set,
    };
    let waits = match word("wait") {
        "each" => Waits::Each,
        "batch" => Waits::Batch,
        _ => Waits::None,
    };
    let resolve = |address: &str| {
        let mut found = address.to_socket_addrs().map_err(|error| format!("{address}: {error}"))?;
        found.next().ok_or_else(|| format!("{address} has no address"))
    };
    let addresses = word("addresses").split(',').map(resolve).collect::<Result<Vec<_>, _>>()?;
    let value_bytes = usize::try_from(number("value-bytes")).map_err(|error| error.to_string())?;
    let keys = number("keys");
    let command = matches.get_one::<String>("command").map(|text| batch::Command::read(text));
    let (pipeline, replicas) = (number("pipeline"), number("replicas"));
    let values = matches.get_one::<String>("values").map(|path| read_values(path, value_bytes)).transpose()?;
    let plan = Plan { task, pipeline, waits, replicas, keys, value_bytes, values, seed: number("seed"), command };
    let requests = if task == Task::Fill { keys } else { number("requests") };
    let clients = number("clients").min(requests);
    let threads = number("threads").min(clients);
    let lots = if matches.get_flag("routed") { lots(&addresses, keys)? } else { Vec::new() };
    let time_max = Duration::from_secs(number("seconds-max"));
    Ok(Run { plan, requests, clients, threads, addresses, lots, time_max })
}

fn read_values(path: &str, value_bytes: usize) -> Result<Arc<[u8]>, String> {
    let values = std::fs::read(path).map_err(|error| format!("{path}: {error}"))?;
    if values.is_empty() || !values.len().is_multiple_of(value_bytes) {
        return Err(format!("{path} must hold one or more values of {value_bytes} bytes"));
    }
    Ok(values.into())
}

fn report(requests: u64, done: &Done) -> String {
    let (elapsed, all) = (done.elapsed, &done.all);
    let at = |quantile: f64| all.latencies.value_at_quantile(quantile) as f64 / 1000.0;
    let text = all.tally.first_error.clone().unwrap_or_default().replace(['"', '\\'], "'");
    format!(
        "{{\"requests\": {requests}, \"seconds\": {:.6}, \"rps\": {:.1}, \"p50_us\": {:.1}, \"p99_us\": {:.1}, \
         \"p999_us\": {:.1}, \"max_us\": {:.1}, \"errors\": {}, \"misses\": {}, \"unreplicated\": {}, \
         \"first_error\": \"{text}\"}}",
        elapsed.as_secs_f64(),
        requests as f64 / elapsed.as_secs_f64(),
        at(0.5),
        at(0.99),
        at(0.999),
        all.latencies.max() as f64 / 1000.0,
        all.tally.errors,
        all.tally.misses,
        all.tally.unreplicated,
    )
}
