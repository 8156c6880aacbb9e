//! Records the hash fields that clients write, and checks their values and deadlines after all faults have healed.
//!
//! Each field is created once and changed at most once, so the replies determine the states in which it may end. No
//! acknowledged deadline may be lost, no expired field may return, and an extended field must outlive its old deadline.
//! Clients also race on the fields of one more hash, whose replicas only have to converge.

use crate::connection::Connection;
use crate::harness::resp::Value;
use crate::records::Outcome;
use rand::RngExt;
use rand::rngs::StdRng;

/// The hashes. The second has long values, so it becomes paged during the run. Clients race on the third.
pub const KEYS: [&str; 3] = ["sessions", "large-sessions", "contended"];

/// A time to live that outlasts any run and any clock jump.
const DAY_MS: i64 = 86_400_000;

/// A field's value and deadline at the end of the run, or `None` if it is absent. A deadline of -1 means that it has none.
type State = Option<(String, i64)>;

#[derive(Clone, Debug)]
struct Field {
    key: &'static str,
    allowed: Vec<State>,
    may_change: bool,
    /// The commands and their outcomes, for the report of a failure.
    log: Vec<String>,
}

/// A write that a client is about to send.
pub struct Write {
    /// The command, with spaces between its arguments.
    pub line: String,
    field: usize,
    result: State,
    /// Whether the field may end in its earlier state even if the write is acknowledged.
    may_lose: bool,
}

/// The records of all fields. A field is named after its position.
#[derive(Clone, Debug, Default)]
pub struct Fields(Vec<Field>);

impl Fields {
    /// Draws a write that creates a field or changes an earlier one.
    pub fn draw(&mut self, random: &mut StdRng, unix_ms: i64, clocks_jump: bool) -> Write {
        let (soon, late) =
            (unix_ms + random.random_range(300..2_000), unix_ms + random.random_range(DAY_MS..2 * DAY_MS));
        let start = random.random_range(0..=self.0.len()).max(self.0.len().saturating_sub(20));
        let earlier = (start..self.0.len()).find(|at| self.0[*at].may_change).filter(|_| random.random_bool(0.45));
        let field = earlier.unwrap_or_else(|| {
            let key = KEYS[random.random_range(0..2)];
            self.0.push(Field { key, allowed: vec![None], may_change: false, log: Vec::new() });
            self.0.len() - 1
        });
        self.0[field].may_change = false;
        let key = self.0[field].key;
        let padding = if key == KEYS[1] { "_".repeat(1_000) } else { String::new() };
        let state = |value: &str, deadline: i64| Some((value.to_owned(), deadline));
        let (line, result) = match if earlier.is_none() { random.random_range(0..3) } else { random.random_range(3..9) }
        {
            0 => (format!("HSET {key} {field} old{padding}"), state("old", -1)),
            1 => (format!("HSETEX {key} PXAT {late} FIELDS 1 {field} old{padding}"), state("old", late)),
            2 => (format!("HSETEX {key} PXAT {soon} FIELDS 1 {field} old{padding}"), None),
            3 => (format!("HPEXPIREAT {key} {late} FIELDS 1 {field}"), state("old", late)),
            4 => (format!("HGETEX {key} PXAT {late} FIELDS 1 {field}"), state("old", late)),
            5 => (format!("HPERSIST {key} FIELDS 1 {field}"), state("old", -1)),
            6 => (format!("HPEXPIREAT {key} {soon} FIELDS 1 {field}"), None),
            7 => (format!("HGETDEL {key} FIELDS 1 {field}"), None),
            _ => (format!("HSET {key} {field} new{padding}"), state("new", -1)),
        };
        // A node whose clock is ahead may remove a field while another node extends it.
        let may_lose = clocks_jump && earlier.is_some() && self.0[field].allowed == [None] && !line.starts_with("HSET");
        Write { line, field, result, may_lose }
    }

    /// Records the reply to a write.
    pub fn record(&mut self, write: Write, reply: &Result<Value, Outcome>) {
        let field = &mut self.0[write.field];
        let is_new = field.log.is_empty();
        field.log.push(format!("{} -> {reply:?}", write.line).replace('_', ""));
        field.may_change = is_new && reply.is_ok();
        match reply {
            Err(Outcome::Refused(_)) => {}
            Ok(Value::Array(items)) if matches!(items[0], Value::Nil | Value::Integer(..0)) => {}
            // This HSET did not see the old value, so the two are siblings unless the old one expires.
            Ok(Value::Integer(1)) if !is_new && field.allowed != [None] => field.allowed.push(write.result),
            Ok(_) if !write.may_lose => field.allowed = vec![write.result],
            _ => field.allowed.push(write.result),
        }
    }

    /// Describes every field that is in a wrong state, and every hash with a wrong length.
    pub async fn faults(&self, connection: &mut Connection) -> turmoil::Result<Vec<String>> {
        let mut faults = Vec::new();
        let names: String = (0..self.0.len()).map(|name| format!(" {name}")).collect();
        for key in KEYS {
            let values = connection.run(&format!("HMGET {key}{names}")).await?;
            let deadlines = connection.run(&format!("HPEXPIRETIME {key} FIELDS {}{names}", self.0.len())).await?;
            for ((field, value), deadline) in self.0.iter().zip(values.items()).zip(deadlines.items()) {
                let state = (*value != Value::Nil).then(|| (value.text().replace('_', ""), deadline.integer()));
                if field.key == key && !field.allowed.contains(&state) {
                    faults.push(format!("a field ended as {state:?}: {field:?}"));
                }
            }
            let listed = connection.run(&format!("HKEYS {key}")).await?.items().len();
            let length = connection.run(&format!("HLEN {key}")).await?.integer();
            if length != listed as i64 {
                faults.push(format!("{key}: HLEN is {length}, but HKEYS returns {listed} fields"));
            }
        }
        if !self.0.iter().any(|field| matches!(field.allowed[..], [Some((_, 0..))])) {
            faults.push(format!("no deadline was acknowledged: {:?}", self.0));
        }
        Ok(faults)
    }
}

/// Draws a command for the hash on which clients race.
pub fn contended_write(random: &mut StdRng, unix_ms: i64) -> String {
    let (key, field) = (KEYS[2], random.random_range(0..3));
    let deadline = unix_ms + if random.random_bool(0.5) { random.random_range(50..2_000) } else { DAY_MS };
    match random.random_range(0..7) {
        0 => format!("HSETEX {key} PXAT {deadline} FIELDS 1 {field} 1"),
        1 => format!("HSETEX {key} KEEPTTL FIELDS 1 {field} 2"),
        2 => format!("HINCRBY {key} {field} 1"),
        3 => format!("HPERSIST {key} FIELDS 1 {field}"),
        4 => format!("HDEL {key} {field}"),
        _ => format!("HPEXPIREAT {key} {deadline} FIELDS 1 {field}"),
    }
}
