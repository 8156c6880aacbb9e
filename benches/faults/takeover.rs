//! Measures the longest pause that the clients of two healthy nodes see when the third node fails.
//!
//! Each client repeats one command on its own key without a break, so a fault always hits requests in flight. The third
//! node is the first home node of half of the keys, and fails for `--seconds`. Each run uses a new cluster.
//!
//! - A *pause* is the time between two successful replies to one client, without pauses of the whole machine. The table
//!   gives the median and the range of each run's longest pause. The pauses that begin when the node returns have their
//!   own column.
//! - *errors*: the requests of all runs that got an error.
//! - *wrong counters*: after the node has returned, the counters that are below their number of acknowledged
//!   increments, or above their number of attempts.

use crate::harness::cluster::Cluster;
use crate::harness::resp::Connection;
use crate::harness::still_disk::StillDisk;
use crate::harness::wait;
use crate::setup::{NODES, VICTIM};
use crate::standstill::Standstills;
use std::ops::Range;
use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, Instant};

/// How long the load runs before the fault, and again after the node has returned.
const MARGIN: Duration = Duration::from_secs(1);
/// The commands of each column: plain writes, reads and transactions. `#` stands for the key.
const COMMANDS: [&[&str]; 3] = [
    &["SET # value", "INCR #", "SETRANGE # 0 value"],
    &["GET #"],
    &["EVAL return(redis.call('INCR',KEYS[1])) 1 #", "MSET # value #:other value"],
];

#[derive(Clone, Copy, PartialEq)]
enum Fault {
    Nothing,
    Kill,
    Stop,
    HungDisk,
}

/// One client, and what it has seen.
struct Client {
    column: usize,
    key: String,
    line: String,
    connection: Connection,
    /// The times of the start, of each successful reply, and of the end.
    progress: Vec<Instant>,
    errors: usize,
}

struct Run {
    /// The longest pause for each column of [`COMMANDS`], and then the longest one after the node's return.
    pauses: Vec<Duration>,
    errors: usize,
    wrong_counters: usize,
}

/// Prints the table.
pub fn measure(down: Duration, runs: usize, standstills: &Standstills) {
    println!(
        "\n| Fault | Plain writes, ms | Reads, ms | Transactions, ms | On its return, ms | Errors | Wrong counters |"
    );
    println!("|---|--:|--:|--:|--:|--:|--:|");
    for (name, fault) in [
        ("None", Fault::Nothing),
        ("`kill -9`", Fault::Kill),
        ("`SIGSTOP`", Fault::Stop),
        ("Hung disk", Fault::HungDisk),
    ] {
        let runs: Vec<Run> = (0..runs.max(1)).map(|_| run(fault, down, standstills)).collect();
        let cell = |column: usize| {
            let mut pauses: Vec<u128> = runs.iter().map(|run| run.pauses[column].as_millis()).collect();
            pauses.sort_unstable();
            format!("{} ({}–{})", pauses[pauses.len() / 2], pauses[0], pauses[pauses.len() - 1])
        };
        println!(
            "| {name} | {} | {} | {} |",
            (0..=COMMANDS.len()).map(cell).collect::<Vec<_>>().join(" | "),
            runs.iter().map(|run| run.errors).sum::<usize>(),
            runs.iter().map(|run| run.wrong_counters).sum::<usize>(),
        );
    }
}

fn run(fault: Fault, down: Duration, standstills: &Standstills) -> Run {
    let mut cluster = Cluster::prepared(NODES, &[], None);
    let mount = || StillDisk::mount(&cluster.nodes[VICTIM].dir, 2048).expect("a disk that can hang needs root");
    let disk = (fault == Fault::HungDisk).then(mount);
    cluster.start_and_settle();
    cluster.connect(0).done("DYN.STABLE 15000");
    let mut clients = clients(&cluster);
    let outage = thread::scope(|scope| {
        // A panic also drops this, so the clients always stop.
        let running = Arc::new(());
        for client in &mut clients {
            let running = Arc::downgrade(&running);
            scope.spawn(move || client.repeat(&running));
        }
        thread::sleep(MARGIN);
        let (victim, failed) = (&mut cluster.nodes[VICTIM], Instant::now());
        match fault {
            Fault::Kill => victim.kill9(),
            Fault::Stop => victim.freeze(),
            Fault::Nothing | Fault::HungDisk => {}
        }
        match &disk {
            Some(disk) => drop(disk.stand_still(down.as_secs_f64()).wait()),
            None => thread::sleep(down),
        }
        let outage = failed..Instant::now();
        if fault == Fault::Stop {
            victim.thaw();
        }
        cluster.start_all();
        thread::sleep(MARGIN);
        outage
    });
    // The counters are read from all nodes, and a node whose disk has stalled returns only after a probation.
    wait::until("the node has returned", 30, || cluster.info(VICTIM, "disk_writable") == 1);
    cluster.connect(0).done("DYN.STABLE 15000");
    let longest = |column: usize| {
        let counts = |client: &Client, pause: &Range<Instant>| {
            pause.end > outage.start && column == if pause.start < outage.end { client.column } else { COMMANDS.len() }
        };
        let pauses = clients.iter().flat_map(|client| client.pauses().filter(move |pause| counts(client, pause)));
        pauses.map(|Range { start, end }| end - start - standstills.within(start, end)).max().unwrap_or_default()
    };
    Run {
        pauses: (0..=COMMANDS.len()).map(longest).collect(),
        errors: clients.iter().map(|client| client.errors).sum(),
        wrong_counters: clients.iter().filter(|client| client.has_wrong_counter(&cluster)).count(),
    }
}

/// Creates a client for each command and healthy node, both with and without the victim as its key's first home node.
fn clients(cluster: &Cluster) -> Vec<Client> {
    let mut clients = Vec::new();
    for (column, commands) in COMMANDS.into_iter().enumerate() {
        for command in commands {
            for (node, first_home) in [(0, VICTIM), (1, VICTIM), (0, 1), (1, 0)] {
                let key = cluster.key_where(&clients.len().to_string(), |homes| homes[0] == first_home);
                let (mut connection, line) = (cluster.connect(node), command.replace('#', &key));
                connection.done(&format!("SET {key} 0"));
                clients.push(Client { column, key, line, connection, progress: Vec::new(), errors: 0 });
            }
        }
    }
    clients
}

impl Client {
    fn repeat(&mut self, running: &Weak<()>) {
        self.progress.push(Instant::now());
        while running.strong_count() > 0 {
            match self.connection.run(&self.line).is_error() {
                true => self.errors += 1,
                false => self.progress.push(Instant::now()),
            }
        }
        self.progress.push(Instant::now());
    }

    fn pauses(&self) -> impl Iterator<Item = Range<Instant>> {
        self.progress.windows(2).map(|pair| pair[0]..pair[1])
    }

    fn has_wrong_counter(&self, cluster: &Cluster) -> bool {
        if !self.line.contains("INCR") {
            return false;
        }
        let [_, value] = cluster.connect(0).run_lines(["DYN.QUORUM R 3", &format!("GET {}", self.key)]);
        let acknowledged = self.progress.len() - 2;
        !(acknowledged..=acknowledged + self.errors).contains(&value.text().parse().expect("a counter is a number"))
    }
}
