//! Compares the single pass with the scheduler. The same batches run on a node that uses each, and must produce the same
//! replies, stored objects and counters.

use super::*;
use crate::command::run::batch::{ClientReply, Presence, run};
use crate::command::table::table;
use crate::config::Config;
use crate::coordinator::request::read_budget::ReadBudget;
use crate::coordinator::request::switch;
use crate::domain::collection::{Held, Kind};
use crate::domain::key::{KEY_BYTES_MAX, StorageKey};
use crate::resp::encode::Protocol;
use crate::resp::reply::Reply;
use crate::resp::request::Request;
use crate::session::Session;
use bytes::Bytes;
use proptest::prelude::*;
use proptest::test_runner::{Config as Cases, TestRunner};
use std::net::{Ipv4Addr, TcpListener};

/// A client that never disconnects, and collects the replies that are written early.
#[derive(Default)]
struct TestClient(parking_lot::Mutex<Vec<ClientReply>>);

impl Presence for TestClient {
    async fn gone(&self) {
        std::future::pending().await
    }

    async fn hand_over(&self, answers: Vec<ClientReply>) -> bool {
        self.0.lock().extend(answers);
        true
    }
}

/// One side of the comparison: a standalone node with one session.
struct Side {
    node: Node,
    session: Session,
    runs_at_once: bool,
    _dir: tempfile::TempDir,
}

/// Finds a free port whose bus port, 10,000 higher, is also free.
fn free_port() -> u16 {
    let is_free = |port: u16| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok();
    let given = || TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap().local_addr().unwrap().port();
    std::iter::repeat_with(given).find(|port| *port < 55_000 && is_free(port + 10_000)).unwrap()
}

impl Side {
    async fn start(runs_at_once: bool) -> Side {
        let dir = tempfile::tempdir().unwrap();
        let mut config = Config::default();
        let (port, path) = (free_port().to_string(), dir.path().to_str().unwrap().to_owned());
        let settings = [
            ("dir", &path[..]),
            ("port", &port[..]),
            ("bind", "127.0.0.1"),
            ("storage-engine", "memory"),
            ("partitions", "8"),
            ("latency-tracking", "yes"),
        ];
        settings.into_iter().for_each(|(name, value)| config.set(name, value).unwrap());
        let node = Node::start(config, None, &BTreeSet::new(), None).await.unwrap();
        let client = node.server.clients.enter(1, "a:1".into(), "b:2".into(), 3).unwrap();
        let session = Session::new(client, true);
        Side { node, session, runs_at_once, _dir: dir }
    }

    /// Runs a batch and returns its replies.
    async fn replies(&mut self, lines: &[Vec<Bytes>]) -> Vec<Reply> {
        switch::set_open(self.runs_at_once);
        // Renew the budget, as a connection does after each write. A value that exceeded it would be read twice.
        self.session.read_budget = ReadBudget::unlimited();
        let mut requests: Vec<Request> =
            lines.iter().map(|words| Request { arguments: words.iter().cloned().collect() }).collect();
        let here = TestClient::default();
        let mut answers = Vec::new();
        while !requests.is_empty() {
            let batched = run(&self.node.server, &mut self.session, &mut requests, &here).await;
            answers.append(&mut here.0.lock());
            answers.extend(batched.answers);
            assert!(batched.is_here);
        }
        switch::set_open(true);
        answers.into_iter().map(|answer| answer.reply).collect()
    }

    /// Describes each key by its number of siblings and its visible value.
    fn stored(&self) -> Vec<String> {
        let now_ms = self.node.coordinator.now_ms();
        let stored = |key: &String| {
            let object = self.node.coordinator.local(&StorageKey::any(0, &Bytes::from(key.clone()))).unwrap();
            // A list's positions and a stream's delivery times differ from node to node.
            let shown = match object.held(now_ms) {
                Held::Collection(list) if list.kind == Kind::List => {
                    format!("{:?}", Vec::from_iter(list.members.iter().map(|member| &member.value)))
                }
                Held::Collection(stream) if stream.kind == Kind::Stream => stream.members.len().to_string(),
                held => format!("{held:?}"),
            };
            format!("{key}: {} {shown}", object.shown_values(now_ms).count())
        };
        keys().iter().map(stored).collect()
    }

    /// The numbers of coordinated reads and writes. They are deterministic only for plain reads and writes, because a
    /// read-modify-write command retries if the key changes, for example when an expired value is removed.
    fn coordinated(&self) -> [u64; 2] {
        let stats = &self.node.coordinator.stats;
        [stats.gets.sum(), stats.puts.sum()]
    }

    /// The node's counters, excluding durations.
    fn counted(&self) -> Vec<(String, u64)> {
        let (stats, coordinated) = (&self.node.server.stats, &self.node.coordinator.stats);
        let mut counted = vec![
            ("commands".to_owned(), stats.commands_run.sum()),
            ("hits".to_owned(), stats.hits.sum()),
            ("misses".to_owned(), stats.misses.sum()),
            ("errors".to_owned(), stats.errors.sum()),
            ("missed".to_owned(), coordinated.quorums_missed.load(Ordering::Relaxed)),
        ];
        for (entry, stats) in table().entries.iter().zip(&stats.commands) {
            let timed = stats.times.get().is_some();
            let sums = [stats.calls.sum(), stats.rejected.sum(), stats.failed.sum(), u64::from(timed)];
            counted.extend(sums.into_iter().map(|sum| (entry.name.clone(), sum)).filter(|(_, sum)| *sum > 0));
        }
        counted
    }
}

fn keys() -> Vec<String> {
    ["a", "b", "c", "d"].map(str::to_owned).to_vec()
}

/// Splits a command line into arguments.
fn words(line: &str) -> Vec<Bytes> {
    line.split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes())).collect()
}

/// Commands whose `$` stands for any key, and `#` for a small number. A key that expired within its batch would make
/// the result depend on timing, so these expiries are far away.
const COMMANDS: &str = "GET $, SET $ #, SET $ x NX, SET $ # PXAT 9000000000000, GETDEL $, APPEND $ #, INCR $, STRLEN $, \
    MGET $ $, MSET $ # $ #, DEL $, DEL $ $, EXISTS $ $, TYPE $, PEXPIREAT $ 900000000000#, PEXPIRETIME $, PERSIST $, \
    HSET $ # #, HSET $ #, HDEL $ #, HINCRBY $ # #, HGET $ #, HGETALL $, SADD $ # #, SREM $ #, SISMEMBER $ #, \
    ZADD $ # #, ZPOPMIN $, ZRANGE $ 0 -1, LPUSH $ # #, RPUSH $ #, LPOP $, RPOP $ #, LRANGE $ # -#, LTRIM $ 0 #, \
    LLEN $, XADD $ #-* f #, XGROUP CREATE $ g 0, XREADGROUP GROUP g c COUNT # STREAMS $ >, XACK $ g #-0, XLEN $, \
    RENAME $ $, GET, PING";

/// Generates pipelines that repeat one command, or mix several on the same keys.
fn batch() -> impl Strategy<Value = Vec<Vec<Bytes>>> {
    let key = || proptest::sample::select(keys());
    let rare = [format!("SET $ {}", "v".repeat(70_000)), format!("get {}", "k".repeat(KEY_BYTES_MAX + 1))];
    let command = proptest::sample::select(Vec::from_iter(COMMANDS.split(", ").map(str::to_owned).chain(rare)));
    let commands = prop_oneof![
        8 => proptest::collection::vec(command.clone(), 1..10),
            4 => proptest::collection::vec((proptest::collection::vec(command.clone(), 0..4), any::<bool>()), 1..4).prop_map(|runs| {
                let queued = |run| [vec!["MULTI".to_owned()], run, vec!["EXEC".to_owned()]].concat();
                runs.into_iter().flat_map(|(run, is_queued)| if is_queued || run.is_empty() { queued(run) } else { run }).collect()
            }),
        3 => (command, 2..6_usize).prop_map(|(command, count)| vec![command; count]),
        1 => Just(vec!["PEXPIRE $ 1".to_owned()]),
    ];
    (commands, proptest::collection::vec((key(), 1..4_u8), 40)).prop_map(|(commands, choices)| {
        let mut choices = choices.into_iter();
        let mut fill = |letter: char| match letter {
            '$' => choices.next().unwrap().0,
            '#' => choices.next().unwrap().1.to_string(),
            _ => letter.to_string(),
        };
        commands.iter().map(|line| words(&String::from_iter(line.chars().map(&mut fill)))).collect()
    })
}

#[test]
fn the_single_pass_matches_the_scheduler() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let mut sides = runtime.block_on(async { [Side::start(true).await, Side::start(false).await] });
    let mut runner = TestRunner::new(Cases { cases: 1000, failure_persistence: None, ..Cases::default() });
    let taken_before = switch::taken();
    let sides_cell = std::cell::RefCell::new(&mut sides);
    let compared = runner.run(&batch(), |lines| {
        let mut sides = sides_cell.borrow_mut();
        let [fast, general] = &mut **sides;
        let is_plain = lines.iter().all(|words| matches!((&words[0][..], words.len()), (b"GET", _) | (b"SET", 3)));
        runtime.block_on(async {
            let before = [fast.coordinated(), general.coordinated()];
            let encoded = |replies: Vec<Reply>| Reply::Array(replies).encoded(Protocol::Resp2);
            prop_assert_eq!(encoded(fast.replies(&lines).await), encoded(general.replies(&lines).await));
            // Wait until the 1 ms expiries have passed on both nodes.
            tokio::time::sleep(Duration::from_millis(2)).await;
            prop_assert_eq!(fast.stored(), general.stored());
            prop_assert_eq!(fast.counted(), general.counted());
            let after = [fast.coordinated(), general.coordinated()];
            let [fast, general] = [0, 1].map(|side| [0, 1].map(|what| after[side][what] - before[side][what]));
            prop_assert!(!is_plain || fast == general, "reads and writes: {:?} and {:?}", fast, general);
            Ok(())
        })
    });
    compared.unwrap_or_else(|error| panic!("{error}"));
    assert!(switch::taken() > taken_before + 500, "commands ran to completion");
    runtime.block_on(async {
        for side in sides {
            side.node.stop().await;
        }
    });
}
