//! Summarizes a part of the history: its violations, its errors and its longest pause.

use super::history::{Failure, Form, Operation};
use std::collections::BTreeMap;
use std::fmt;

/// How many violations are shown with their operations.
const VIOLATIONS_SHOWN: usize = 2;

/// A pair of keys whose history has no valid order.
pub struct Violation {
    pub keys: [String; 2],
    /// The number of writes whose outcome is unknown.
    pub in_doubt: usize,
    /// The operations since the last correct read. It calls the keys A and B.
    pub window: String,
}

/// What the clients saw during one step of a test. It is displayed as one line.
#[derive(Default)]
pub struct Report {
    pub faulty: Option<usize>,
    pub operations: Vec<Operation>,
    pub failures: Vec<Failure>,
    /// The simplest comes first.
    pub violations: Vec<Violation>,
}

impl Report {
    pub fn errors_at_healthy_nodes(&self) -> usize {
        self.failures.iter().filter(|failure| self.is_at_healthy_node(&failure.operation)).count()
    }

    /// Lists the slowest operation, the errors and the violations. `describe` formats a key.
    pub fn details(&self, describe: impl Fn(&str) -> String) -> String {
        let mut lines = Vec::from_iter(self.slowest().map(|operation| format!("The longest pause: {operation}")));
        let mut errors = BTreeMap::<(&str, &str), Vec<&Operation>>::new();
        for Failure { operation, error } in &self.failures {
            let place = if self.is_at_healthy_node(operation) { "HEALTHY nodes" } else { "the faulty node" };
            errors.entry((place, error)).or_default().push(operation);
        }
        for ((place, error), mut operations) in errors {
            operations.sort_by_key(|operation| operation.sent);
            let Operation { sent, returned, node, action, .. } = operations[0];
            lines.push(format!("{} errors at {place}: {error}", operations.len()));
            lines.push(format!(
                "    first at {}..{} ms, node {node}: {action}",
                sent.as_millis(),
                returned.as_millis()
            ));
        }
        for (at, Violation { keys, in_doubt, window }) in self.violations.iter().enumerate() {
            let [a, b] = keys.each_ref().map(|key| describe(key));
            lines.push(format!("No valid order for A = {a} and B = {b}, with {in_doubt} writes in doubt."));
            lines.extend((at < VIOLATIONS_SHOWN).then(|| window.clone()));
        }
        lines.join("\n")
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
            "{} anomalies, {} of {} errors at healthy nodes, longest pause {} ms, {} operations, {} commits after WATCH",
            self.violations.len(),
            self.errors_at_healthy_nodes(),
            self.failures.len(),
            self.slowest().map_or(0, |slow| (slow.returned - slow.sent).as_millis()),
            self.operations.len(),
            self.operations.iter().filter(|operation| operation.action.form == Form::Watch).count(),
        )
    }
}
