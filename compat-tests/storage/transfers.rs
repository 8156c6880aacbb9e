//! A load of transactions for the recovery tests. Clients of all nodes move money between accounts, in a database that
//! the tests do not use otherwise. A transfer may fail during a fault, but it must never be partly applied.

use crate::harness::cluster::Cluster;
use crate::harness::resp::{Connection, Value, request};
use crate::harness::{info, wait};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering::SeqCst};
use std::thread::{JoinHandle, sleep, spawn};
use std::time::Duration;

const SELECT: [&str; 2] = ["SELECT", "9"];
const ACCOUNTS: i64 = 8;
const PAUSE: Duration = Duration::from_millis(5);
const SECONDS: u64 = 60;

#[derive(Default)]
struct Counts {
    is_stopped: AtomicBool,
    acknowledged: AtomicI64,
    attempted: AtomicI64,
}

/// The running clients. They reconnect when their nodes return, and stop when this is dropped.
pub struct Transfers {
    counts: Arc<Counts>,
    clients: Vec<JoinHandle<()>>,
}

impl Transfers {
    /// Starts a client for each node, and waits until transfers succeed.
    pub fn start(cluster: &Cluster) -> Transfers {
        let counts = Arc::<Counts>::default();
        let client = |address| {
            let counts = counts.clone();
            spawn(move || keep_transferring(address, &counts))
        };
        let clients = cluster.nodes.iter().map(|node| client(node.address)).collect();
        let transfers = Transfers { counts, clients };
        transfers.wait_for_more();
        transfers
    }

    /// Waits until every account has been used again.
    pub fn wait_for_more(&self) {
        let goal = self.counts.acknowledged.load(SeqCst) + 3 * ACCOUNTS;
        wait::until("transfers succeed", SECONDS, || self.counts.acknowledged.load(SeqCst) >= goal);
    }

    /// Asserts that transfers succeed, that the accounts balance, and that no acknowledged transfer is missing.
    pub fn finish(mut self, cluster: &Cluster) {
        let (sum, count) = self.stop(cluster);
        assert_eq!(sum, 0, "a transfer was partly applied");
        let possible = self.counts.acknowledged.load(SeqCst)..=self.counts.attempted.load(SeqCst);
        assert!(possible.contains(&count), "{count} transfers were applied instead of {possible:?}");
    }

    /// Like [`Transfers::finish`], after a loss that may have included transfers or parts of them. Only the transfers
    /// from now on are checked. Returns the sum of the accounts.
    pub fn finish_after_loss(mut self, cluster: &Cluster) -> i64 {
        self.wait_for_more();
        let (sum_before, count_before) = audit(cluster);
        // The transfers that are running now may already be in the audit.
        let acknowledged = self.counts.acknowledged.load(SeqCst) + self.clients.len() as i64;
        let (sum, count) = self.stop(cluster);
        assert_eq!(sum, sum_before, "a transfer was partly applied");
        assert!(count - count_before >= self.counts.acknowledged.load(SeqCst) - acknowledged, "a transfer is missing");
        sum
    }

    fn stop(&mut self, cluster: &Cluster) -> (i64, i64) {
        self.wait_for_more();
        self.counts.is_stopped.store(true, SeqCst);
        self.clients.drain(..).for_each(|client| client.join().expect("a client does not panic"));
        wait::until("all nodes vote, and all locks are released", SECONDS, || {
            info::total(cluster, "transactions_abstaining") + info::total(cluster, "transaction_groups_open") == 0
        });
        audit(cluster)
    }
}

impl Drop for Transfers {
    fn drop(&mut self) {
        self.counts.is_stopped.store(true, SeqCst);
    }
}

/// The sum of the accounts and the number of transfers, at one point in time.
fn audit(cluster: &Cluster) -> (i64, i64) {
    let mut connection = cluster.nodes.iter().find(|node| node.runs()).expect("a node is running").connect();
    connection.ask(&SELECT);
    let accounts: String = (0..ACCOUNTS).map(|account| format!(" account:{account}")).collect();
    let values = wait::found("the accounts can be read", SECONDS, || {
        Some(connection.run(&format!("MGET transfers{accounts}"))).filter(|reply| !reply.is_error())
    });
    let number = |value: &Value| if *value == Value::Nil { 0 } else { value.text().parse::<i64>().unwrap() };
    (values.items()[1..].iter().map(number).sum(), number(&values.items()[0]))
}

fn keep_transferring(address: SocketAddr, counts: &Counts) {
    let mut connection = None;
    while !counts.is_stopped.load(SeqCst) {
        connection = connection.or_else(|| connect(address)).and_then(|open| transfer(open, counts));
        sleep(PAUSE);
    }
}

fn connect(address: SocketAddr) -> Option<Connection> {
    let mut connection = Connection::open(address).ok()?;
    (!connection.try_ask(&SELECT).ok()?.is_error()).then_some(connection)
}

/// Attempts one transfer, and returns the connection unless it has broken.
fn transfer(mut connection: Connection, counts: &Counts) -> Option<Connection> {
    // A node that is starting may refuse MULTI, and would then run the commands separately.
    if connection.try_ask(&["MULTI"]).ok()?.is_error() {
        return Some(connection);
    }
    let number = counts.attempted.fetch_add(1, SeqCst);
    let [from, to] = [number, number + 3].map(|account| format!("account:{}", account % ACCOUNTS));
    let amount = (1 + number % 97).to_string();
    let commands: [&[&str]; 4] =
        [&["DECRBY", &from, &amount], &["INCRBY", &to, &amount], &["INCR", "transfers"], &["EXEC"]];
    connection.write(&commands.map(request).concat()).ok()?;
    let replies = commands.iter().map(|_| connection.receive().ok()).collect::<Option<Vec<Value>>>()?;
    let is_committed = matches!(&replies[3], Value::Array(results) if !results.iter().any(Value::is_error));
    counts.acknowledged.fetch_add(is_committed.into(), SeqCst);
    Some(connection)
}
