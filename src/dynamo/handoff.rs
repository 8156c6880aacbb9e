//! Hinted handoff as a state machine: schedules the delivery of hinted copies to their home nodes, page by page and
//! with retries (Dynamo paper §4.6).
//!
//! # Contract
//! - The machine takes events and the time, and returns effects. The driver reports which home nodes have hints
//!   ([`Handoff::found`]), asks what to deliver next ([`Handoff::next`]), and reports the result
//!   ([`Handoff::page_ended`]).
//! - At most one page is in flight for each home node, and at most [`Settings::pages_max`] in total. Home nodes take
//!   turns.
//! - An interrupted page is retried from its start. Handoff to a node is complete when a full pass over its hints
//!   leaves none behind; otherwise another pass follows.
//! - Retries and repeated passes use exponential backoff, doubling up to [`Settings::pause_max_ms`]. A node that
//!   becomes reachable is tried immediately.
//!
//! # Non-goals
//! The machine does not read, send or delete hints, and it does not decide which nodes are up or which are a key's home
//! nodes. It does not limit the rate either: the task that delivers a page draws on the node's budget.

pub mod hint_limits;
#[cfg(test)]
mod tests;

use crate::domain::causality::NodeTag;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::ops::Bound;

/// The reserved tag for a hint that is addressed to every home node of its key.
pub const ALL_HOMES: NodeTag = NodeTag(0);

/// How hints are delivered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Settings {
    /// The maximum number of pages in flight, across all home nodes.
    pub pages_max: usize,
    /// The pause after the first failure, and after a pass that left something behind.
    pub pause_min_ms: u64,
    /// The longest pause.
    pub pause_max_ms: u64,
}

/// A page of hints to deliver now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page {
    pub home: NodeTag,
    /// The name of the previous page's last hint, or `None` to start from the beginning.
    pub after: Option<Bytes>,
}

/// How a page ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum End {
    /// Every hint of the page was tried.
    Tried {
        /// Whether any hints remain because they were refused, damaged, or overtaken by another write.
        left: bool,
        /// The name of the page's last hint, or `None` if this was the final page.
        last: Option<Bytes>,
    },
    /// Delivery was interrupted, because the home node or the local store did not respond.
    BrokeOff,
}

#[derive(Clone, Debug, Default)]
struct Home {
    reachable: bool,
    in_flight: bool,
    not_before_ms: u64,
    failures: u32,
    after: Option<Bytes>,
    /// Whether the current pass has left hints undelivered.
    left: bool,
    /// The number of consecutive passes that left hints undelivered.
    incomplete_passes: u32,
}

/// The scheduler for hint delivery.
#[derive(Clone, Debug)]
pub struct Handoff {
    settings: Settings,
    homes: BTreeMap<NodeTag, Home>,
    last_served: NodeTag,
}

impl Handoff {
    /// Creates an idle scheduler.
    pub fn new(settings: Settings) -> Handoff {
        Handoff { settings, homes: BTreeMap::new(), last_served: ALL_HOMES }
    }

    /// Records that these home nodes may have hints. A delivery that is in progress keeps its position.
    pub fn found(&mut self, homes: impl IntoIterator<Item = NodeTag>) {
        for home in homes {
            self.homes.entry(home).or_default();
        }
    }

    /// Returns the pages to deliver now. `reachable` returns whether a home node appears to be up. For a tag that
    /// belongs to no member, it returns whether delivery may be attempted.
    pub fn next(&mut self, now_ms: u64, reachable: impl Fn(NodeTag) -> bool) -> Vec<Page> {
        for (tag, home) in &mut self.homes {
            let is_reachable = reachable(*tag);
            if is_reachable && !home.reachable {
                (home.not_before_ms, home.failures, home.incomplete_passes) = (0, 0, 0);
            }
            home.reachable = is_reachable;
        }
        let mut pages = Vec::new();
        while self.homes.values().filter(|home| home.in_flight).count() < self.settings.pages_max {
            let Some(tag) = self.ready_after(self.last_served, now_ms) else { break };
            let Some(home) = self.homes.get_mut(&tag) else { break };
            home.in_flight = true;
            self.last_served = tag;
            pages.push(Page { home: tag, after: home.after.clone() });
        }
        pages
    }

    /// Records the result of delivering a page.
    pub fn page_ended(&mut self, tag: NodeTag, end: End, now_ms: u64) {
        let Some(home) = self.homes.get_mut(&tag).filter(|home| home.in_flight) else { return };
        home.in_flight = false;
        match end {
            End::BrokeOff => {
                home.not_before_ms = now_ms.saturating_add(backoff_ms(self.settings, home.failures));
                home.failures = home.failures.saturating_add(1);
            }
            End::Tried { left, last: Some(last) } => {
                home.failures = 0;
                home.left |= left;
                home.after = Some(last);
            }
            End::Tried { left, last: None } => {
                home.failures = 0;
                if !left && !home.left {
                    self.homes.remove(&tag);
                    return;
                }
                (home.after, home.left) = (None, false);
                home.not_before_ms = now_ms.saturating_add(backoff_ms(self.settings, home.incomplete_passes));
                home.incomplete_passes = home.incomplete_passes.saturating_add(1);
            }
        }
    }

    /// Whether hints for this home node may remain.
    pub fn has_hints(&self, home: NodeTag) -> bool {
        self.homes.contains_key(&home)
    }

    /// Whether there are no known hints to deliver.
    pub fn is_idle(&self) -> bool {
        self.homes.is_empty()
    }

    /// The next home node after `last`, in round-robin order, that is ready for a page.
    fn ready_after(&self, last: NodeTag, now_ms: u64) -> Option<NodeTag> {
        let later = self.homes.range((Bound::Excluded(last), Bound::Unbounded));
        let round = later.chain(self.homes.range(..=last));
        let mut ready = round.filter(|(_, home)| home.reachable && !home.in_flight && home.not_before_ms <= now_ms);
        ready.next().map(|(tag, _)| *tag)
    }
}

/// The delay before a retry, given the number of earlier failures.
fn backoff_ms(settings: Settings, failures: u32) -> u64 {
    settings.pause_min_ms.saturating_mul(1 << failures.min(20)).min(settings.pause_max_ms)
}
