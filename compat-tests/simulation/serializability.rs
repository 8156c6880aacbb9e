//! Checks that the transactions of scripted histories are atomic and strictly serializable, by the list-append method.
//!
//! Each transaction reads some keys and appends its own token to some of them. The final contents of a key therefore
//! show the order of its writers, and every read shows which of them came first. These dependencies, together with the
//! order in real time, must not form a cycle.
//!
//! Plain commands use the same keys. Their acknowledged writes must survive every fault. In a run without faults, they
//! must also fit into the order of the transactions.

use crate::harness::resp::Value;
use crate::records::Outcome;
use dynamis::domain::collection::Held;
use dynamis::domain::key::StorageKey;
use dynamis::domain::object::Object;
use std::collections::{BTreeMap, BTreeSet};

/// A client's record of a transaction or a plain command.
#[derive(Clone, Debug)]
pub struct Transaction {
    /// The unique value that the transaction appends.
    token: String,
    is_plain: bool,
    /// The transaction's keys, and whether it appends to each.
    keys: Vec<(&'static str, bool)>,
    /// The tokens that the transaction has found in each key.
    reads: Vec<Vec<String>>,
    /// The length of the list after a plain push, according to its reply.
    length: Option<i64>,
    /// How the transaction ended.
    pub outcome: Outcome,
    /// When the transaction was sent and when it was acknowledged.
    time_ms: (u64, u64),
}

fn is_list(key: &str) -> bool {
    key.starts_with("list")
}

fn split(text: &[u8]) -> Vec<String> {
    String::from_utf8_lossy(text).split_terminator(',').map(str::to_owned).collect()
}

impl Transaction {
    /// Creates a transaction without keys.
    pub fn new(token: String, is_plain: bool, now_ms: u64) -> Transaction {
        let outcome = Outcome::Unsure("no reply".to_owned());
        Transaction {
            token,
            is_plain,
            keys: Vec::new(),
            reads: Vec::new(),
            length: None,
            outcome,
            time_ms: (now_ms, u64::MAX),
        }
    }

    /// Adds a key to read or append to. A plain command never appends to a string, because concurrent `APPEND`s would
    /// become siblings.
    pub fn add(&mut self, key: &'static str, appends: bool) {
        self.keys.push((key, appends && (is_list(key) || !self.is_plain)));
    }

    /// The commands that the transaction's client sends.
    pub fn commands(&self) -> Vec<Vec<String>> {
        let read =
            |(key, _): &(&str, bool)| if is_list(key) { format!("LRANGE {key} 0 -1") } else { format!("GET {key}") };
        let append = |(key, _): &(&str, bool)| match is_list(key) {
            true => format!("RPUSH {key} {}", self.token),
            false => format!("APPEND {key} {},", self.token),
        };
        let mut lines: Vec<String> =
            self.keys.iter().map(read).chain(self.keys.iter().filter(|key| key.1).map(append)).collect();
        lines = match self.is_plain {
            true => lines.split_off(lines.len() - 1),
            false => ["MULTI".to_owned()].into_iter().chain(lines).chain(["EXEC".to_owned()]).collect(),
        };
        lines.iter().map(|line| line.split(' ').map(str::to_owned).collect()).collect()
    }

    /// Records the reply.
    pub fn end(&mut self, reply: Value, now_ms: u64) {
        let replies = match reply {
            Value::Error(line) if line.starts_with("NOQUORUM") || line.starts_with("no reply") => {
                return self.outcome = Outcome::Unsure(line);
            }
            Value::Error(line) => return self.outcome = Outcome::Refused(line),
            reply if self.is_plain && self.keys[0].1 => {
                self.length = Some(reply.integer());
                Vec::new()
            }
            reply if self.is_plain => vec![reply],
            reply => reply.items().to_vec(),
        };
        if let Some(error) = replies.iter().find(|reply| reply.is_error()) {
            // Commands within `EXEC` fail only while the node is loading, and then they all do.
            assert!(replies.iter().all(Value::is_error), "{self:?} has partly failed: {replies:?}");
            return self.outcome = Outcome::Refused(error.to_string());
        }
        let tokens = |reply: &Value| match reply {
            Value::Array(items) => items.iter().map(Value::text).collect(),
            Value::Nil => Vec::new(),
            text => split(text.text().as_bytes()),
        };
        self.reads = replies.iter().take(self.keys.len()).map(tokens).collect();
        (self.outcome, self.time_ms.1) = (Outcome::Acknowledged(None), now_ms);
    }

    /// The keys that the transaction reads or writes.
    pub fn keys(&self) -> impl Iterator<Item = &'static str> {
        self.keys.iter().map(|key| key.0)
    }

    /// Whether the transaction's client knows that it has taken effect.
    pub fn is_acknowledged(&self) -> bool {
        matches!(self.outcome, Outcome::Acknowledged(_))
    }

    fn written(&self) -> impl Iterator<Item = &'static str> {
        self.keys.iter().filter(|key| key.1).map(|key| key.0)
    }

    fn shown(&self) -> String {
        format!("{} {:?} at {:?} ms, {:?}", self.token, self.keys, self.time_ms, self.outcome)
    }
}

/// Describes every violated guarantee. `is_healthy` says that the run had no faults.
pub fn faults(copies: &BTreeMap<StorageKey, Object>, all: &[Transaction], is_healthy: bool) -> Vec<String> {
    let mut faults = Vec::new();
    let mut contents: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (key, copy) in copies {
        if copy.shown_values(0).count() > 1 {
            faults.push(format!("{} has siblings, so two transactions held it at once", crate::records::shown(key)));
        }
        let tokens = match copy.held(0) {
            Held::Collection(list) => {
                list.members.iter().map(|member| String::from_utf8_lossy(&member.value).into_owned()).collect()
            }
            _ => split(&copy.shown_value(0).unwrap_or_default()),
        };
        contents.insert(crate::records::shown(key), tokens);
    }
    for one in all {
        let counts: BTreeSet<usize> =
            one.written().map(|key| contents[key].iter().filter(|token| **token == one.token).count()).collect();
        let is_allowed = |count: &usize| match one.outcome {
            Outcome::Acknowledged(_) => *count == 1,
            Outcome::Refused(_) => *count == 0,
            Outcome::Unsure(_) => *count <= 1,
        };
        if counts.len() > 1 || !counts.iter().all(is_allowed) {
            faults.push(format!("the token is in its keys {counts:?} times: {}", one.shown()));
        }
    }
    if !all.is_empty() && !all.iter().any(|one| !one.is_plain && one.is_acknowledged()) {
        faults.push(format!("none of {} transactions was acknowledged: {}", all.len(), all[0].shown()));
    }
    if faults.is_empty() {
        faults.extend(order(&contents, all, is_healthy).err());
    }
    faults
}

/// Checks that some serial order explains all reads.
fn order(contents: &BTreeMap<String, Vec<String>>, all: &[Transaction], is_healthy: bool) -> Result<(), String> {
    let numbers: BTreeMap<&String, usize> = all.iter().enumerate().map(|(at, one)| (&one.token, at)).collect();
    let writers = |tokens: &[String]| -> Vec<usize> {
        tokens.iter().map(|token| numbers[token]).filter(|at| is_healthy || !all[*at].is_plain).collect()
    };
    let mut later: Vec<BTreeSet<usize>> = vec![BTreeSet::new(); all.len()];
    for tokens in contents.values() {
        writers(tokens).windows(2).for_each(|pair| _ = later[pair[0]].insert(pair[1]));
    }
    let takes_part = |one: &Transaction| is_healthy || !one.is_plain;
    for (at, one) in all.iter().enumerate().filter(|(_, one)| takes_part(one)) {
        for ((key, _), read) in one.keys.iter().zip(&one.reads) {
            let (read, last) = (writers(read), writers(&contents[*key]));
            if !last.starts_with(&read) || (last.contains(&at) && last.get(read.len()) != Some(&at)) {
                return Err(format!("{key} was read as {read:?} by {at}, but ends as {last:?}: {}", one.shown()));
            }
            read.last().inspect(|before| _ = later[**before].insert(at));
            later[at].extend(last.get(read.len()).filter(|next| **next != at));
        }
        if let Some(length) = one.length
            && contents[one.keys[0].0].get(length as usize - 1) != Some(&one.token)
        {
            return Err(format!("a push returned {length}, but its element has another position: {}", one.shown()));
        }
        let began_after = |other: &usize| takes_part(&all[*other]) && all[*other].time_ms.0 > one.time_ms.1;
        later[at].extend((0..all.len()).filter(began_after));
    }
    let mut earlier = vec![0; all.len()];
    later.iter().flatten().for_each(|next| earlier[*next] += 1);
    let mut ready: Vec<usize> = (0..all.len()).filter(|at| earlier[*at] == 0).collect();
    while let Some(at) = ready.pop() {
        for next in &later[at] {
            earlier[*next] -= 1;
            ready.extend((earlier[*next] == 0).then_some(*next));
        }
    }
    let stuck: Vec<String> = (0..all.len()).filter(|at| earlier[*at] > 0).take(4).map(|at| all[at].shown()).collect();
    if stuck.is_empty() {
        Ok(())
    } else {
        Err(format!("dependencies and real time form a cycle at or before {stuck:#?}"))
    }
}
