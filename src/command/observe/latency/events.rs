//! The latency monitor: stores latency spikes by event, as Redis does.
//!
//! Contract: each event keeps its last [`SAMPLES_MAX`] samples, one per second with that second's maximum, and its
//! all-time maximum until it is reset. Beyond [`EVENTS_MAX`] events, the least recently seen one is dropped. This is a
//! plain data structure; the caller supplies the time.

use std::borrow::Cow;
use std::collections::{BTreeMap, VecDeque};

/// The maximum number of events. A limit is needed because each slow replica has its own event.
pub const EVENTS_MAX: usize = 64;

/// How many samples of an event are kept.
pub const SAMPLES_MAX: usize = 160;

/// The highest latency within one second.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sample {
    /// Unix seconds.
    pub at_s: u64,
    /// The latency in milliseconds.
    pub took_ms: u64,
}

#[derive(Debug, Default)]
struct Series {
    samples: VecDeque<Sample>,
    most_ms: u64,
}

/// All events.
#[derive(Debug, Default)]
pub struct Events(BTreeMap<Cow<'static, str>, Series>);

impl Events {
    /// Records a latency spike for an event.
    pub fn add(&mut self, event: impl Into<Cow<'static, str>>, at_s: u64, took_ms: u64) {
        let event = event.into();
        if self.0.len() >= EVENTS_MAX && !self.0.contains_key(&event) {
            let last_s = |series: &Series| series.samples.back().map(|sample| sample.at_s);
            let oldest = self.0.iter().min_by_key(|(_, series)| last_s(series)).map(|(event, _)| event.clone());
            oldest.iter().for_each(|oldest| drop(self.0.remove(oldest)));
        }
        let series = self.0.entry(event).or_default();
        series.most_ms = series.most_ms.max(took_ms);
        match series.samples.back_mut() {
            Some(last) if last.at_s == at_s => last.took_ms = last.took_ms.max(took_ms),
            _ => {
                if series.samples.len() == SAMPLES_MAX {
                    series.samples.pop_front();
                }
                series.samples.push_back(Sample { at_s, took_ms });
            }
        }
    }

    /// Returns each event's name, the time and latency of its latest sample, and its all-time maximum.
    pub fn latest(&self) -> impl Iterator<Item = (&str, u64, u64, u64)> {
        self.0.iter().filter_map(|(event, series)| {
            let last = series.samples.back()?;
            Some((&**event, last.at_s, last.took_ms, series.most_ms))
        })
    }

    /// An event's samples, oldest first. An unknown event has none.
    pub fn history(&self, event: &str) -> impl Iterator<Item = &Sample> {
        self.0.get(event).into_iter().flat_map(|series| &series.samples)
    }

    /// An event's all-time maximum latency.
    pub fn most_ms(&self, event: &str) -> Option<u64> {
        self.0.get(event).map(|series| series.most_ms)
    }

    /// Removes an event, and returns whether it existed.
    pub fn forget(&mut self, event: &str) -> bool {
        self.0.remove(event).is_some()
    }

    /// Removes all events, and returns their number.
    pub fn forget_all(&mut self) -> usize {
        std::mem::take(&mut self.0).len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_keeps_one_sample_per_second_and_is_bounded() {
        let mut events = Events::default();
        for (at_s, took_ms) in [(5, 10), (5, 30), (5, 20), (6, 7)] {
            events.add("command", at_s, took_ms);
        }
        let history: Vec<_> = events.history("command").copied().collect();
        assert_eq!(history, [Sample { at_s: 5, took_ms: 30 }, Sample { at_s: 6, took_ms: 7 }]);
        assert_eq!(events.latest().collect::<Vec<_>>(), [("command", 6, 7, 30)]);
        (0..1000).for_each(|at_s| events.add("command", 10 + at_s, 1));
        assert_eq!(events.history("command").count(), SAMPLES_MAX);
        assert_eq!((events.most_ms("command"), events.most_ms("other")), (Some(30), None));
        events.add("other", 1, 1);
        assert!(events.forget("other") && !events.forget("other"));
        assert_eq!((events.forget_all(), events.forget_all()), (1, 0));
        (0..EVENTS_MAX as u64 + 1).for_each(|at_s| events.add(format!("replica-{at_s}"), at_s, 1));
        assert_eq!((events.latest().count(), events.most_ms("replica-0")), (EVENTS_MAX, None));
    }
}
