//! Summarizes a part of the history: its violations, its errors and its longest pause.

use super::history::{Excuse, Failure, Form, Operation};
use std::collections::BTreeMap;
use std::fmt;

/// How many lines of a violation a summary shows on each side of the point where the order ends.
const CONTEXT_LINES: usize = 8;

/// A pair of keys whose history has no valid order.
pub struct Violation {
    pub keys: [String; 2],
    /// The number of writes whose outcome is unknown.
    pub in_doubt: usize,
    /// The operations since the last correct read. It calls the keys A and B.
    pub window: String,
}

impl Violation {
    fn heading(&self, describe: &impl Fn(&str) -> String) -> String {
        let [a, b] = self.keys.each_ref().map(|key| describe(key));
        format!("No valid order for A = {a} and B = {b}, with {} writes in doubt.", self.in_doubt)
    }
}

/// What the clients saw during one step of a test. It is displayed as one line.
#[derive(Default)]
pub struct Report {
    pub faulty: Option<usize>,
    pub operations: Vec<Operation>,
    pub failures: Vec<Failure>,
    /// The simplest comes first.
    pub violations: Vec<Violation>,
    /// The pairs for which no order was found, although that proves no bug.
    pub undecided: Vec<Violation>,
}

impl Report {
    pub fn unexcused_errors(&self) -> usize {
        self.failures.iter().filter(|failure| failure.excuse.is_none()).count()
    }

    /// Shows the errors without an excuse, and the core of the simplest violation. `describe` formats a key.
    pub fn summary(&self, describe: impl Fn(&str) -> String) -> Vec<String> {
        let mut lines = self.errors(|failure| failure.excuse.is_none());
        if let Some(violation) = self.violations.first() {
            let window: Vec<&str> = violation.window.lines().collect();
            let end = window.iter().position(|line| line.starts_with("No remaining")).unwrap_or(0);
            let core = window.into_iter().take(end + 1 + CONTEXT_LINES).skip(end.saturating_sub(CONTEXT_LINES));
            lines.push(violation.heading(&describe));
            lines.extend(core.map(str::to_owned));
        }
        lines
    }

    /// Lists the slowest operation, all errors and all violations. `describe` formats a key.
    pub fn details(&self, describe: impl Fn(&str) -> String) -> String {
        let mut lines = Vec::from_iter(self.slowest().map(|operation| format!("The longest pause: {operation}")));
        lines.extend(self.errors(|_| true));
        for violation in self.violations.iter().chain(&self.undecided) {
            lines.extend([violation.heading(&describe), violation.window.clone()]);
        }
        lines.join("\n")
    }

    /// Lists every operation and error, in the order in which they were sent.
    pub fn history(&self) -> String {
        let answered = self.operations.iter().filter(|operation| operation.replies.is_some());
        let mut lines: Vec<_> = answered.map(|operation| (operation, operation.to_string())).collect();
        for Failure { operation, error, excuse } in &self.failures {
            lines.push((operation, format!("{operation}: {error} (excuse: {excuse:?})")));
        }
        lines.sort_by_key(|(operation, _)| (operation.sent, operation.sequence, operation.index));
        lines.into_iter().map(|(_, line)| line + "\n").collect()
    }

    fn errors(&self, is_shown: fn(&&Failure) -> bool) -> Vec<String> {
        let mut errors = BTreeMap::<(Option<Excuse>, &str), Vec<&Operation>>::new();
        for Failure { operation, error, excuse } in self.failures.iter().filter(is_shown) {
            errors.entry((*excuse, error)).or_default().push(operation);
        }
        let mut lines = Vec::new();
        for ((excuse, error), mut operations) in errors {
            operations.sort_by_key(|operation| operation.sent);
            let Operation { sent, returned, node, action, .. } = operations[0];
            let excuse = excuse.map_or("WITHOUT AN EXCUSE".to_owned(), |excuse| format!("excused by {excuse:?}"));
            lines.push(format!("{} errors {excuse}: {error}", operations.len()));
            lines.push(format!(
                "    first at {}..{} ms, node {node}: {action}",
                sent.as_millis(),
                returned.as_millis()
            ));
        }
        lines
    }

    fn is_at_healthy_node(&self, operation: &Operation) -> bool {
        self.faulty != Some(operation.node)
    }

    fn slowest(&self) -> Option<&Operation> {
        let all = self.operations.iter().chain(self.failures.iter().map(|failure| &failure.operation));
        all.filter(|operation| self.is_at_healthy_node(operation)).max_by_key(|slow| slow.returned - slow.sent)
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} anomalies, {} undecided, {} errors ({} unexcused, {} in stalls), longest pause {} ms, {} operations, {} commits after WATCH",
            self.violations.len(),
            self.undecided.len(),
            self.failures.len(),
            self.unexcused_errors(),
            self.failures.iter().filter(|failure| failure.excuse == Some(Excuse::Stall)).count(),
            self.slowest().map_or(0, |slow| (slow.returned - slow.sent).as_millis()),
            self.operations.len(),
            self.operations.iter().filter(|operation| operation.action.form == Form::Watch).count(),
        )
    }
}
