//! Drives a history of transactions: sends its requests, injects its faults, and checks the result.

use crate::checker;
use crate::faults::{End, Fault, Plan};
use crate::harness::resp::Value;
use crate::run::{Awaited, Run};
use crate::serializability::{self, Transaction};
use dynamis::coordinator::Coordinator;
use dynamis::domain::key::StorageKey;
use dynamis::storage::engine::{Engine, Keyspace};
use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;

pub const A: usize = 0;
pub const B: usize = 1;
pub const C: usize = 2;

pub const ONE: &[&str] = &["text0"];
pub const BOTH: &[&str] = &["text0", "text1"];
pub const LIST: &[&str] = &["list0"];

/// The time within which nodes detect a fault and recover what they can.
pub const NOTICED_MS: u64 = 4_000;

/// A run, and what its clients have sent.
pub struct Script {
    pub run: Run,
    pub sent: Vec<Transaction>,
    /// The replies that are still to come.
    pub awaited: Vec<(usize, Awaited)>,
    pub now_ms: u64,
}

pub fn storage_key(name: &str) -> StorageKey {
    StorageKey::new(0, name.as_bytes()).expect("a short name")
}

impl Script {
    pub fn new(nodes: usize, settings: &[(&'static str, &'static str)]) -> Result<Script, String> {
        let (faults, settings) = (Vec::new(), settings.to_vec());
        let plan = Plan {
            nodes,
            appendfsync: "always",
            sloppy: true,
            exchange_ms: 3_600_000,
            doubled: 0,
            faults,
            settings,
            ..Plan::draw(0)
        };
        let mut script = Script { run: Run::new(plan)?, sent: Vec::new(), awaited: Vec::new(), now_ms: 0 };
        script.pass(1_000)?;
        Ok(script)
    }

    /// Sends a transaction, or a plain command, that reads keys and may append to them.
    pub fn send(&mut self, node: usize, keys: &[&'static str], (is_plain, appends): (bool, bool)) {
        // Disable routing so that each history chooses its executor. A transaction must be safe on any node.
        self.node(node).inspect(|own| own.routing.set_enabled(false));
        let mut transaction = Transaction::new(format!("v{}", self.sent.len()), is_plain, self.now_ms);
        keys.iter().for_each(|key| transaction.add(key, appends));
        self.awaited.push((self.sent.len(), self.run.send_all(node, transaction.commands())));
        self.sent.push(transaction);
    }

    pub fn write(&mut self, node: usize, keys: &[&'static str]) {
        self.send(node, keys, (false, true));
    }

    /// Runs a transaction, which must succeed.
    pub fn commit(&mut self, node: usize, keys: &[&'static str]) -> Result<(), String> {
        self.write(node, keys);
        self.await_success()
    }

    /// Waits for the last request, which must succeed.
    pub fn await_success(&mut self) -> Result<(), String> {
        self.await_last()?;
        self.sent
            .last()
            .filter(|last| !last.is_acknowledged())
            .map_or(Ok(()), |last| Err(format!("the request failed: {last:?}")))
    }

    pub fn await_last(&mut self) -> Result<(), String> {
        self.until("a reply", |script| script.awaited.last().is_none_or(|(at, _)| at + 1 < script.sent.len()))
    }

    pub fn pass(&mut self, ms: u64) -> Result<(), String> {
        for _ in 0..ms {
            self.run.pass(1)?;
            self.now_ms += 1;
            let (sent, now_ms) = (&mut self.sent, self.now_ms);
            self.awaited
                .retain(|(at, reply)| reply.borrow_mut().take().map(|reply| sent[*at].end(reply, now_ms)).is_none());
        }
        Ok(())
    }

    pub fn until(&mut self, what: &str, holds: impl Fn(&Script) -> bool) -> Result<(), String> {
        for _ in 0..20_000 {
            if holds(self) {
                return Ok(());
            }
            self.pass(1)?;
        }
        Err(format!("timed out waiting for {what}"))
    }

    pub fn node(&self, node: usize) -> Option<Arc<Coordinator>> {
        self.run.machines[node].node.borrow().clone()
    }

    pub fn stored(&self, node: usize, key: &str) -> Option<bytes::Bytes> {
        self.run.machines[node]
            .disk
            .get(Keyspace::Objects, storage_key(key).as_bytes())
            .expect("this disk does not fail")
    }

    /// Waits until a node has logged a vote if `is_vote` is set, and a lock otherwise.
    pub fn until_logged(&mut self, node: usize, is_vote: bool) -> Result<(), String> {
        self.until("a note in the log", |script| {
            let mut is_found = false;
            let mut visit = |key: &[u8], _: &[u8]| {
                is_found |= key.starts_with(b"transaction/") && key.ends_with(&[0; 4]) == is_vote;
                ControlFlow::Continue(())
            };
            script.run.machines[node].disk.scan(Keyspace::Meta, b"t", None, &mut visit).is_ok() && is_found
        })
    }

    /// Waits until a node has stored a key that did not exist before.
    pub fn until_applied(&mut self, node: usize, key: &str) -> Result<(), String> {
        self.until("the write", |script| script.stored(node, key).is_some())
    }

    pub fn slow_down(&mut self, links: &[(usize, usize)], ms: u64) {
        for (one, other) in links {
            // The run injects its current network fault again after a crash. Ending an unrelated fault clears that
            // record, and leaves the link slow.
            self.run.begin(&Fault::Slow(*one, *other, ms));
            self.run.end(&Fault::Hold(*one, *other));
        }
    }

    /// Gives every link this latency, and lets the nodes measure it.
    pub fn slow_down_all(&mut self, ms: u64) -> Result<(), String> {
        let nodes = 0..self.run.machines.len();
        self.slow_down(&nodes.flat_map(|one| (0..one).map(move |other| (one, other))).collect::<Vec<_>>(), ms);
        self.pass(NOTICED_MS)
    }

    /// Sends a command that the checker does not see, and compares its reply.
    pub fn expect(&mut self, node: usize, command: &[&str], expected: &Value) -> Result<(), String> {
        let awaited = self.run.send(node, command);
        self.until("a reply", |_| awaited.borrow().is_some())?;
        let wrong = awaited.take().filter(|reply| reply != expected);
        wrong.map_or(Ok(()), |reply| Err(format!("{command:?} returned {reply:?} instead of {expected:?}")))
    }

    /// Drops the messages that are on their way to or from a node.
    pub fn lose_messages(&mut self, node: usize) {
        self.run.begin(&Fault::Split(vec![node]));
        self.run.end(&Fault::Split(vec![node]));
    }

    pub fn kill(&mut self, node: usize) {
        self.run.begin(&Fault::Down(node, End::Crashed(0.0)));
    }

    pub fn start(&mut self, node: usize) {
        self.run.end(&Fault::Down(node, End::Stopped));
    }

    /// Starts the nodes that are down, and checks the history.
    pub fn check(mut self, is_healthy: bool) -> Result<(), String> {
        self.pass(1_000)?;
        (0..self.run.machines.len()).for_each(|node| self.start(node));
        let names: BTreeSet<&str> = self.sent.iter().flat_map(Transaction::keys).collect();
        let keys: Vec<StorageKey> = names.into_iter().map(storage_key).collect();
        for _ in 0..100 {
            self.pass(200)?;
            if checker::unsettled(&self.run.machines, &keys).is_none() {
                let faults =
                    serializability::faults(&checker::copies(&self.run.machines, &keys), &self.sent, is_healthy);
                return faults.into_iter().next().map_or(Ok(()), Err);
            }
        }
        Err(checker::unsettled(&self.run.machines, &keys).unwrap_or_default())
    }
}
