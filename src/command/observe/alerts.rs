//! Evaluates the [alert rules](rules) against this node's metrics, for `DYN.STATUS`.
//!
//! An alert fires as soon as its condition holds. Prometheus waits for the rule's `for` period before it pages anyone,
//! but an operator who is already looking wants to know at once. A metric whose value is unknown fires nothing.

pub mod rules;

use rules::{Condition, RULES, Rule};
use std::collections::{BTreeMap, HashMap, VecDeque};

/// The values of the metrics that have no labels, by name.
pub type Values = HashMap<&'static str, f64>;

/// The recent growth of the counters that the rules mention.
#[derive(Debug, Default)]
pub struct Alerts(BTreeMap<&'static str, Growth>);

#[derive(Debug, Default)]
struct Growth {
    /// The counter's value in the last sample. Counters start at zero.
    last: f64,
    /// When the counter grew, and by how much. There is at most one entry for each sample in the window.
    steps: VecDeque<(u64, f64)>,
}

impl Growth {
    /// The growth since the last sample. A counter that is lower than before has been reset.
    fn step(&self, value: f64) -> f64 {
        if value >= self.last { value - self.last } else { value }
    }
}

impl Alerts {
    /// Samples the counters. `now_s` is read from a monotonic clock.
    pub fn sample(&mut self, now_s: u64, values: &Values) {
        for condition in RULES.iter().flat_map(|rule| rule.conditions) {
            let Condition::Rate { metric, minutes, .. } = *condition else { continue };
            let Some(value) = values.get(metric).copied() else { continue };
            let growth = self.0.entry(metric).or_default();
            growth.steps.push_back((now_s, growth.step(value)));
            growth.steps.retain(|(at_s, step)| *step > 0.0 && at_s + minutes * 60 > now_s);
            growth.last = value;
        }
    }

    /// The rules that fire, given the current values.
    pub fn firing(&self, values: &Values) -> Vec<&'static Rule> {
        RULES.iter().filter(|rule| rule.conditions.iter().any(|condition| self.holds(*condition, values))).collect()
    }

    fn holds(&self, condition: Condition, values: &Values) -> bool {
        match condition {
            Condition::Above(metric, limit) => values.get(metric).is_some_and(|value| *value > limit),
            Condition::Below(metric, limit) => values.get(metric).is_some_and(|value| *value < limit),
            Condition::Zero(metric) => values.get(metric) == Some(&0.0),
            Condition::Rate { metric, minutes, above } => {
                let (Some(value), Some(growth)) = (values.get(metric), self.0.get(metric)) else { return false };
                let grown = growth.step(*value) + growth.steps.iter().map(|(_, step)| step).sum::<f64>();
                grown > above * minutes as f64 * 60.0
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn firing(alerts: &Alerts, metric: &'static str, value: f64) -> Vec<&'static str> {
        alerts.firing(&Values::from([(metric, value)])).iter().map(|rule| rule.name).collect()
    }

    #[test]
    fn a_gauge_fires_beyond_its_threshold_and_not_while_it_is_unknown() {
        let alerts = Alerts::default();
        assert!(alerts.firing(&Values::new()).is_empty());
        assert!(firing(&alerts, "dynamis_fsync_last_seconds", 1.0).is_empty());
        assert_eq!(firing(&alerts, "dynamis_fsync_last_seconds", 1.1), ["DynamisDiskSlow"]);
        assert_eq!(firing(&alerts, "dynamis_disk_writable", 0.0), ["DynamisDiskNotWritable"]);
        assert_eq!(firing(&alerts, "dynamis_tls_certificate_left_seconds", 60.0), ["DynamisCertificateExpires"]);
    }

    #[test]
    fn a_counter_fires_at_once_and_until_its_window_has_passed() {
        let (mut alerts, metric) = (Alerts::default(), "dynamis_quorums_missed_total");
        let mut at = |now_s, value| {
            let before_sample = firing(&alerts, metric, value).len();
            alerts.sample(now_s, &Values::from([(metric, value)]));
            (before_sample, firing(&alerts, metric, value).len())
        };
        assert_eq!([at(0, 0.0), at(30, 4.0), at(300, 4.0), at(330, 4.0)], [(0, 0), (1, 1), (1, 1), (1, 0)]);
        assert_eq!([at(360, 0.0), at(390, 1.0)], [(0, 0), (1, 1)], "the counter was reset");
    }

    #[test]
    fn a_rate_is_averaged_over_its_window() {
        let (mut alerts, metric) = (Alerts::default(), "dynamis_write_stalled_seconds_total");
        alerts.sample(0, &Values::from([(metric, 10.0)]));
        assert!(firing(&alerts, metric, 14.0).is_empty());
        assert_eq!(firing(&alerts, metric, 16.0), ["DynamisWritesStall"]);
    }
}
