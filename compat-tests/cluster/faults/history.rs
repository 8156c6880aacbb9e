//! Determines which values a key may hold, from the replies that its only writer received.
//!
//! # Contract
//! The writer writes values to the key one at a time and records the outcome of each write. In a *chain*, each write
//! passes the context of the last acknowledged write, so it replaces that write and all earlier ones; writes with an
//! unknown outcome may remain as siblings. In a *row* of plain `SET` commands, each write replaces whatever its
//! coordinator holds when the write runs. A write with an unknown outcome may run late: it can wait in the socket of a
//! paused node and then overwrite writes that were acknowledged in the meantime.

/// The outcome of a write, as its client saw it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteOutcome {
    /// The write was acknowledged.
    Acknowledged,
    /// The write may have taken effect: its error says so, or the connection broke.
    Unknown,
    /// The node reported that nothing was changed.
    Refused,
}

/// All writes of one key, in order.
#[derive(Clone, Debug)]
pub struct History {
    /// Whether each write names the context of the last acknowledged one.
    pub chain: bool,
    /// Each write's value (`None` for a delete) and outcome.
    pub writes: Vec<(Option<String>, WriteOutcome)>,
}

impl History {
    /// Describes the violation, if any, in a copy that holds these values.
    pub fn complaint(&self, held: &[String]) -> Option<String> {
        let last = self.writes.iter().rposition(|(_, outcome)| *outcome == WriteOutcome::Acknowledged);
        let (mut newest, mut late) = (None, false);
        for value in held {
            let Some(at) = self.writes.iter().position(|(written, _)| written.as_ref() == Some(value)) else {
                return Some(format!("{value} was written by nobody"));
            };
            match self.writes[at].1 {
                WriteOutcome::Unknown if !self.chain => late = true,
                WriteOutcome::Refused => {
                    return Some(format!("{value} is held, and nothing was changed by it, said the node"));
                }
                WriteOutcome::Acknowledged if self.chain && Some(at) < last => {
                    return Some(format!("{value} is back, or stayed, though an acknowledged write had seen it"));
                }
                _ => newest = newest.max(Some(at)),
            }
        }
        let mut twice = held.to_vec();
        twice.sort();
        twice.dedup();
        if twice.len() < held.len() {
            return Some(format!("one write made two siblings: {held:?}"));
        }
        let last = last?;
        let after = &self.writes[last + 1..];
        let gone = self.writes[last].0.is_none() || after.contains(&(None, WriteOutcome::Unknown));
        let kept = gone || late || newest >= Some(last);
        (!kept).then(|| format!("{:?} was acknowledged last and is lost; held: {held:?}", self.writes[last].0))
    }
}

mod tests {
    use super::WriteOutcome::{Acknowledged, Refused, Unknown};
    use super::*;

    fn finds_violation(chain: bool, writes: &[(&str, WriteOutcome)], held: &[&str]) -> bool {
        let value = |value: &str| (!value.is_empty()).then(|| value.to_owned());
        let writes = writes.iter().map(|(written, outcome)| (value(written), *outcome)).collect();
        let held: Vec<String> = held.iter().map(|value| value.to_string()).collect();
        History { chain, writes }.complaint(&held).is_some()
    }

    #[test]
    fn an_acknowledged_write_must_be_present() {
        let writes = [("a", Acknowledged), ("b", Acknowledged), ("c", Unknown), ("d", Refused)];
        assert!(!finds_violation(true, &writes, &["b"]));
        assert!(!finds_violation(true, &writes, &["b", "c"]));
        assert!(!finds_violation(true, &writes, &["c"]));
        assert!(finds_violation(true, &writes, &[]));
        assert!(
            finds_violation(true, &writes, &["a"]) && finds_violation(true, &writes, &["a", "b"]),
            "a was overwritten"
        );
        assert!(!finds_violation(false, &writes, &["a", "b"]), "a plain SET elsewhere need not have seen it");
        assert!(finds_violation(false, &writes, &["a"]));
        let late = [("a", Acknowledged), ("b", Unknown), ("c", Acknowledged)];
        assert!(
            !finds_violation(false, &late, &["b"]) && finds_violation(true, &late, &["b"]),
            "a late write is an error only in a chain"
        );
        assert!(finds_violation(true, &writes, &["b", "d"]), "refused");
        assert!(finds_violation(true, &writes, &["b", "x"]), "no client wrote x");
        assert!(finds_violation(true, &writes, &["c", "c"]), "twice");
    }

    #[test]
    fn a_deleted_value_must_stay_deleted() {
        let writes = [("a", Unknown), ("b", Acknowledged), ("", Acknowledged)];
        assert!(!finds_violation(true, &writes, &[]));
        assert!(!finds_violation(true, &writes, &["a"]), "the delete has not seen it");
        assert!(finds_violation(true, &writes, &["b"]));
        assert!(!finds_violation(true, &[("b", Acknowledged), ("", Unknown)], &[]), "it may have been deleted");
        assert!(!finds_violation(true, &[], &[]));
    }
}
