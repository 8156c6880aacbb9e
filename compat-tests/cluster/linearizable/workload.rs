//! Draws random commands for a pair of keys, and combines them into pipelines, transactions and scripts.

use super::commands::{ANY_TYPE_READS, ANY_TYPE_WRITES, Kind};
use super::history::{Action, Form, Request, is_blocking};
use crate::harness::random::Random;
use std::time::UNIX_EPOCH;

/// Expiry times are so far apart that their order does not depend on when a command runs, or on a node's clock.
pub const EXPIRY_STEP_S: i64 = 10_000;
/// A slow script runs for longer than `first-home-timeout-ms`, so that waiting for it could be mistaken for a failure.
const SLOW_SCRIPT_MS: u64 = 350;

/// The actions that one client sends in one round.
pub struct Sequence {
    pub actions: Vec<Action>,
    pub is_pipelined: bool,
}

/// The generator for one pair of keys.
pub struct Workload {
    pub keys: [String; 2],
    pub random: Random,
    pub kind: Kind,
    dump: Vec<u8>,
    round: i64,
}

impl Workload {
    pub fn new(keys: [String; 2], kind: Kind, dump: Vec<u8>, random: Random) -> Workload {
        Workload { keys, random, kind, dump, round: 0 }
    }

    /// Creates both keys.
    pub fn create(&mut self) -> Sequence {
        let actions = [0, 1].map(|key| self.plain(Form::Write, "RESTORE $key 0 $dump", key));
        Sequence { actions: actions.into(), is_pipelined: true }
    }

    /// Reads both keys, so that a lost write is noticed before another write hides it.
    pub fn inspect(&mut self) -> Sequence {
        let reads: &'static [&'static str] = &self.kind.reads[..self.kind.inspections];
        let reads = reads.iter().copied().chain(["TTL $key"]).flat_map(|read| [(read, 0), (read, 1)]);
        Sequence { actions: reads.map(|(read, key)| self.plain(Form::Read, read, key)).collect(), is_pipelined: true }
    }

    /// Returns a random sequence for each client.
    pub fn round(&mut self, clients: usize) -> Vec<Sequence> {
        self.round += 1;
        (0..clients).map(|_| self.sequence()).collect()
    }

    /// Returns a round in which one client increments a counter in a slow script, and the others keep incrementing it.
    pub fn round_with_slow_script(&mut self, clients: usize) -> Vec<Sequence> {
        let form = Form::Script { declares_keys: true, busy_ms: SLOW_SCRIPT_MS };
        let commands = ["GET $key", "INCRBY $key $value"].map(|template| self.request(template, 0)).into();
        let mut round = vec![vec![Action { form, commands }]];
        round.resize_with(clients, || (0..4).map(|_| self.plain(Form::Write, "INCRBY $key $value", 0)).collect());
        round.into_iter().map(|actions| Sequence { actions, is_pipelined: false }).collect()
    }

    fn sequence(&mut self) -> Sequence {
        if self.random.below(7) == 0 {
            let key = self.key();
            let watch = self.plain(Form::Watch, "WATCH $key", key);
            let read = self.plain(Form::Read, self.kind.reads[0], key);
            return Sequence { actions: vec![watch, read, self.transaction(Form::Multi)], is_pipelined: false };
        }
        Sequence { actions: (0..3).map(|_| self.action()).collect(), is_pipelined: self.random.below(3) == 0 }
    }

    fn action(&mut self) -> Action {
        match self.random.below(20) {
            0 => self.transaction(Form::Multi),
            choice @ 1..=2 => self.transaction(Form::Script { declares_keys: choice == 1, busy_ms: 0 }),
            _ => {
                let ((form, template), key) = (self.template(), self.key());
                self.plain(form, template, key)
            }
        }
    }

    fn transaction(&mut self, form: Form) -> Action {
        let mut commands = Vec::new();
        while commands.len() < 2 {
            let ((_, template), key) = (self.template(), self.key());
            // Redis 7.0 refuses other scripts and blocking commands in a script.
            let is_allowed = form == Form::Multi || !(template.starts_with("EVAL") || is_blocking(template));
            // The model can replay SPOP only as a plain command, not inside a transaction or a script.
            if is_allowed && !template.starts_with("SPOP") {
                commands.push(self.request(template, key));
            }
        }
        Action { form, commands }
    }

    /// Most writes are specific to the type, because deleting or replacing the value hides earlier mistakes.
    fn template(&mut self) -> (Form, &'static str) {
        let (form, templates) = match self.random.below(20) {
            0 => (Form::Read, ANY_TYPE_READS),
            1..=4 => (Form::Read, self.kind.reads),
            5..=7 => (Form::Write, ANY_TYPE_WRITES),
            _ => (Form::Write, self.kind.writes),
        };
        (form, *self.random.pick(templates))
    }

    /// Prefers the first key, so that more commands conflict.
    fn key(&mut self) -> usize {
        *self.random.pick(&[0, 0, 1])
    }

    fn plain(&mut self, form: Form, template: &str, key: usize) -> Action {
        Action { form, commands: vec![self.request(template, key)] }
    }

    fn request(&mut self, template: &str, key: usize) -> Request {
        let now_s = UNIX_EPOCH.elapsed().expect("it is after 1970").as_secs() as i64;
        let argument = |word: &str| {
            let value = 1 + self.random.below(1_000_000) as i64;
            let number = match word {
                "$key" => return self.keys[key].clone().into_bytes(),
                "$other" => return self.keys[1 - key].clone().into_bytes(),
                "$dump" => return self.dump.clone(),
                "$member" => return vec![*self.random.pick(b"abcd")],
                "$new-id" => return format!("{}-*", self.round + 1).into_bytes(),
                "$id" => return format!("{}-0", self.round + value % 2).into_bytes(),
                "$value" => value,
                "$digit" => value % 10,
                "$s" => value * EXPIRY_STEP_S,
                "$ms" => value * EXPIRY_STEP_S * 1000,
                "$at-s" => now_s + value * EXPIRY_STEP_S,
                "$at-ms" => (now_s + value * EXPIRY_STEP_S) * 1000,
                literal => return literal.as_bytes().to_vec(),
            };
            number.to_string().into_bytes()
        };
        template.split(' ').map(argument).collect()
    }
}
