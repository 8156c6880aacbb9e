//! Draws random commands for a pair of keys, and combines them into pipelines, transactions and scripts.

use super::commands::{ANY_TYPE_READS, ANY_TYPE_WRITES, Kind};
use super::history::{Action, Form, Request, is_blocking};
use crate::harness::random::Random;
use std::time::{Duration, UNIX_EPOCH};

/// Expiry times are so far apart that their order does not depend on when a command runs, or on a node's clock.
pub const EXPIRY_STEP_S: i64 = 10_000;
/// A slow script runs for longer than `first-home-timeout-ms`, so that waiting for it could be mistaken for a failure.
const SLOW_SCRIPT_MS: u64 = 350;

const CREATE: &str = "RESTORE $key 0 $dump";
const KEY_RENEWALS: &[&str] = &["EXPIRE $key $s", "PEXPIRE $key $ms GT", "PERSIST $key"];
const FIELD_RENEWALS: &[&str] =
    &["HEXPIRE $key $s FIELDS 1 a", "HPERSIST $key FIELDS 1 a", "HGETEX $key EX $s FIELDS 1 a"];

pub fn now_s() -> i64 {
    UNIX_EPOCH.elapsed().expect("it is after 1970").as_secs() as i64
}

/// The features that a workload uses. Leaving some out finds more bugs, because one feature often hides another's.
#[derive(Clone, Debug)]
pub struct Mix {
    pub pipelines: bool,
    pub watches: bool,
    pub blocking: bool,
    pub any_type_writes: bool,
    /// Whether one command may use several keys.
    pub several_keys: bool,
    /// Whether some rounds race with an expiry. This needs correct clocks.
    pub deadlines: bool,
    /// Whether commands set or read a time to live. This needs clocks that differ by much less than [`EXPIRY_STEP_S`].
    pub expiries: bool,
    /// Whether some `MULTI` transactions include an `INFO`, which keeps them on their client's node.
    pub has_info: bool,
    pub transactions: Vec<Form>,
    pub transaction_percent: usize,
    /// How many of its kind's write templates a pair uses; `None` means all.
    pub templates: Option<usize>,
}

impl Default for Mix {
    fn default() -> Mix {
        let script = |declares_keys| Form::Script { declares_keys, busy_ms: 0 };
        Mix {
            pipelines: true,
            watches: true,
            blocking: true,
            any_type_writes: true,
            several_keys: true,
            deadlines: false,
            expiries: true,
            has_info: false,
            transactions: vec![Form::Multi, script(true), script(false)],
            transaction_percent: 15,
            templates: None,
        }
    }
}

impl Mix {
    /// Leaves out what a regional database does not run atomically: commands on several keys, and `EXEC` without `WATCH`.
    pub fn restrict_to_regional(&mut self) {
        self.several_keys = false;
        let unwatched = self.transactions.iter_mut().filter(|form| **form == Form::Multi);
        unwatched.for_each(|form| *form = Form::Script { declares_keys: true, busy_ms: 0 });
    }

    pub fn draw(random: &mut Random) -> Mix {
        let forms = 1 + random.below(3);
        let mix = Mix {
            pipelines: random.one_in(2),
            watches: random.one_in(2),
            blocking: !random.one_in(3),
            any_type_writes: random.one_in(2),
            deadlines: random.one_in(3),
            transactions: random.subset(Mix::default().transactions, forms),
            transaction_percent: *random.pick(&[0, 0, 15, 15, 50, 100]),
            templates: random.one_in(2).then_some(3),
            ..Mix::default()
        };
        Mix { has_info: mix.transactions[0] == Form::Multi && mix.transaction_percent > 0, ..mix }
    }

    fn allows(&self, template: &str) -> bool {
        let has_any = |words: &[&str]| words.iter().any(|word| template.contains(word));
        (self.blocking || !is_blocking(template))
            && (self.several_keys || !has_any(&["$other", "$absent", "MOVE "]))
            && (self.expiries || !has_any(&["$s", "$ms", "$at-", "TTL $key", "EXPIRETIME"]))
    }
}

/// The sequences around a near deadline of the first key, or of its field `a`.
pub struct Race {
    pub set_deadline: Sequence,
    pub before: Sequence,
    pub after: Sequence,
}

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
    pub mix: Mix,
    /// The wall clock from which expiry times count.
    pub now_s: fn() -> i64,
    writes: Vec<&'static str>,
    dump: Vec<u8>,
    round: i64,
}

impl Workload {
    pub fn new(keys: [String; 2], kind: Kind, mix: Mix, dump: Vec<u8>, mut random: Random) -> Workload {
        let writes = random.subset(kind.writes.to_vec(), mix.templates.unwrap_or(usize::MAX));
        Workload { keys, random, kind, mix, now_s, writes, dump, round: 0 }
    }

    /// Creates both keys.
    pub fn create(&mut self) -> Sequence {
        let actions = [0, 1].map(|key| self.plain(Form::Write, CREATE, key));
        Sequence { actions: actions.into(), is_pipelined: true }
    }

    /// Reads both keys, so that a lost write is noticed before another write hides it.
    pub fn inspect(&mut self) -> Sequence {
        let reads: &'static [&'static str] = &self.kind.reads[..self.kind.inspections];
        let reads = Vec::from_iter(reads.iter().copied().chain(["TTL $key"]).filter(|read| self.mix.allows(read)));
        let reads = reads.into_iter().flat_map(|read| [(read, 0), (read, 1)]);
        Sequence { actions: reads.map(|(read, key)| self.plain(Form::Read, read, key)).collect(), is_pipelined: true }
    }

    /// Returns a random sequence for each client.
    pub fn round(&mut self, clients: usize) -> Vec<Sequence> {
        self.round += 1;
        let clients = if self.kind.is_costly() { clients.min(2) } else { clients };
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

    /// Draws a race with a deadline, which counts from 1970. It has few writes, because most would hide the expiry.
    pub fn race(&mut self, deadline: Duration) -> Race {
        let has_field_deadlines = self.kind.reads.iter().any(|read| read.starts_with("HTTL"));
        let at_ms = deadline.as_millis();
        let (create, expire, renewals, delete) = match has_field_deadlines && !self.random.one_in(3) {
            true => ("HSET $key a 1", format!("HPEXPIREAT $key {at_ms} FIELDS 1 a"), FIELD_RENEWALS, "HDEL $key a"),
            false => (CREATE, format!("PEXPIREAT $key {at_ms}"), KEY_RENEWALS, "DEL $key"),
        };
        let renewal = *self.random.pick(renewals);
        let form = self.transaction_form().unwrap_or(Form::Write);
        let before = if self.random.one_in(4) { self.action() } else { self.plain(form, renewal, 0) };
        let after = match self.random.below(4) {
            0 => self.action(),
            1 => self.plain(Form::Read, self.kind.reads[0], 0),
            _ => self.plain(Form::Write, delete, 0),
        };
        let set_deadline = vec![self.plain(Form::Write, create, 0), self.plain(Form::Write, &expire, 0)];
        let [set_deadline, before, after] =
            [set_deadline, vec![before], vec![after]].map(|actions| Sequence { actions, is_pipelined: false });
        Race { set_deadline, before, after }
    }

    fn sequence(&mut self) -> Sequence {
        if self.mix.watches && self.random.one_in(7) {
            let key = self.key();
            let watch = self.plain(Form::Watch, "WATCH $key", key);
            let read = self.plain(Form::Read, self.kind.reads[0], key);
            return Sequence { actions: vec![watch, read, self.transaction(Form::Multi)], is_pipelined: false };
        }
        Sequence {
            actions: (0..3).map(|_| self.action()).collect(),
            is_pipelined: self.mix.pipelines && self.random.one_in(3),
        }
    }

    /// Returns `None` if the next action is to be a plain command.
    fn transaction_form(&mut self) -> Option<Form> {
        (self.random.below(100) < self.mix.transaction_percent).then(|| *self.random.pick(&self.mix.transactions))
    }

    fn action(&mut self) -> Action {
        match self.transaction_form() {
            Some(form) => self.transaction(form),
            None => {
                let ((form, template), key) = (self.template(), self.key());
                self.plain(form, template, key)
            }
        }
    }

    fn transaction(&mut self, form: Form) -> Action {
        let mut commands = Vec::new();
        while commands.len() < 2 {
            let ((_, template), key) = (self.template(), self.key());
            // Redis 7.0 refuses other scripts and blocking commands in a script, and a script declares only the pair.
            let is_allowed = form == Form::Multi
                || !(template.starts_with("EVAL") || is_blocking(template) || template.contains("$absent"));
            // The model can replay SPOP only as a plain command, not inside a transaction or a script.
            if is_allowed && !template.starts_with("SPOP") {
                commands.push(self.request(template, key));
            }
        }
        if self.mix.has_info && form == Form::Multi && self.random.one_in(4) {
            commands.insert(1, self.request("INFO cluster", 0));
        }
        Action { form, commands }
    }

    /// Most writes are specific to the type, because deleting or replacing the value hides earlier mistakes.
    fn template(&mut self) -> (Form, &'static str) {
        let (form, templates) = match self.random.below(20) {
            0 => (Form::Read, ANY_TYPE_READS),
            1..=4 => (Form::Read, self.kind.reads),
            5..=7 if self.mix.any_type_writes => (Form::Write, ANY_TYPE_WRITES),
            // A deleted value would otherwise never regain its size.
            8 if self.kind.bytes > 0 => return (Form::Write, CREATE),
            _ => (Form::Write, &self.writes[..]),
        };
        let template = *self.random.pick(templates);
        if self.mix.allows(template) { (form, template) } else { self.template() }
    }

    /// Prefers the first key, so that more commands conflict.
    fn key(&mut self) -> usize {
        *self.random.pick(&[0, 0, 1])
    }

    pub fn plain(&mut self, form: Form, template: &str, key: usize) -> Action {
        Action { form, commands: vec![self.request(template, key)] }
    }

    fn request(&mut self, template: &str, key: usize) -> Request {
        let now_s = (self.now_s)();
        let argument = |word: &str| {
            let value = 1 + self.random.below(1_000_000) as i64;
            let number = match word {
                "$key" => return self.keys[key].clone().into_bytes(),
                "$other" => return self.keys[1 - key].clone().into_bytes(),
                "$dump" => return self.dump.clone(),
                "$member" => return vec![*self.random.pick(b"abcd")],
                "$new-id" => return format!("{}-*", self.round + 1).into_bytes(),
                "$id" => return format!("{}-0", self.round + value % 2).into_bytes(),
                "$last-id" => match self.round + value % 2 {
                    0 => return b"0-1".to_vec(),
                    time => return format!("{time}-0").into_bytes(),
                },
                "$text" => return format!("{value:07},").repeat(self.kind.bytes / 8).into_bytes(),
                "$absent" => return format!("{}{value}", self.keys[0]).into_bytes(),
                "$item" => value % 3000,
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
        let words = template.split(' ').flat_map(|word| {
            let repeated = word.split_once('*').and_then(|(word, count)| Some((word, count.parse().ok()?)));
            let (word, count) = repeated.unwrap_or((word, 1));
            std::iter::repeat_n(word, count)
        });
        words.map(argument).collect()
    }
}
