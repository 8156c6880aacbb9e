//! Tests each rule of hint delivery, and compares random histories with a simple model.

use super::{ALL_HOMES, End, Handoff, Page, Settings};
use crate::domain::causality::NodeTag;
use bytes::Bytes;
use proptest::prelude::*;
use std::collections::BTreeSet;

const A: NodeTag = NodeTag(1);
const B: NodeTag = NodeTag(2);
const SETTINGS: Settings = Settings { pages_max: 2, pause_min_ms: 100, pause_max_ms: 450 };

fn handoff() -> Handoff {
    Handoff::new(SETTINGS)
}

fn page(home: NodeTag, after: Option<&'static str>) -> Page {
    Page { home, after: after.map(|name| Bytes::from_static(name.as_bytes())) }
}

fn tried(left: bool, last: Option<&'static str>) -> End {
    End::Tried { left, last: last.map(|name| Bytes::from_static(name.as_bytes())) }
}

fn all(_: NodeTag) -> bool {
    true
}

#[test]
fn delivery_repeats_until_a_pass_leaves_no_hints() {
    let mut handoff = handoff();
    assert!(handoff.next(0, all).is_empty());
    handoff.found([A]);
    assert_eq!(handoff.next(0, all), [page(A, None)]);
    assert!(handoff.next(0, all).is_empty(), "one page at a time");
    handoff.found([A]);
    assert!(handoff.next(0, all).is_empty(), "the first page is still in flight");
    handoff.page_ended(A, tried(false, Some("k")), 1);
    assert_eq!(handoff.next(1, all), [page(A, Some("k"))]);
    handoff.page_ended(A, tried(true, None), 2);
    assert!(handoff.next(50, all).is_empty(), "the remaining hints are retried after a pause");
    assert_eq!(handoff.next(102, all), [page(A, None)]);
    handoff.page_ended(A, tried(false, None), 103);
    assert!(handoff.is_idle());
}

#[test]
fn hints_left_by_an_early_page_cause_another_pass() {
    let mut handoff = handoff();
    handoff.found([A]);
    handoff.next(0, all);
    handoff.page_ended(A, tried(true, Some("k")), 0);
    handoff.next(0, all);
    handoff.page_ended(A, tried(false, None), 0);
    assert!(!handoff.is_idle());
    assert_eq!(handoff.next(100, all), [page(A, None)]);
}

#[test]
fn interrupted_page_is_retried_with_exponential_backoff() {
    let mut handoff = handoff();
    handoff.found([A]);
    handoff.next(0, all);
    handoff.page_ended(A, tried(false, Some("k")), 0);
    let mut now = 0;
    for pause in [100, 200, 400, 450, 450] {
        assert_eq!(handoff.next(now, all), [page(A, Some("k"))], "the retry starts at the same hint");
        handoff.page_ended(A, End::BrokeOff, now);
        assert!(handoff.next(now + pause - 1, all).is_empty(), "a pause of {pause} ms");
        now += pause;
    }
    assert!(handoff.next(now - 1, |_| false).is_empty(), "the home node is unreachable");
    assert_eq!(handoff.next(now - 1, all), [page(A, Some("k"))], "a node that returns is retried immediately");
    handoff.page_ended(A, End::BrokeOff, now);
    assert_eq!(handoff.next(now + 100, all).len(), 1, "the backoff is reset");
}

#[test]
fn home_nodes_take_turns_and_an_unreachable_one_is_skipped() {
    let mut handoff = Handoff::new(Settings { pages_max: 1, ..SETTINGS });
    handoff.found([ALL_HOMES, A, B]);
    let mut order = Vec::new();
    for now in 0..6 {
        let pages = handoff.next(now, |home| home != A);
        assert_eq!(pages.len(), 1);
        order.push(pages[0].home);
        handoff.page_ended(pages[0].home, tried(false, Some("k")), now);
    }
    assert_eq!(order, [B, ALL_HOMES, B, ALL_HOMES, B, ALL_HOMES]);
}

/// A random step: the elapsed milliseconds, whether A and B are reachable, and the results of the pages in flight.
type Step = (u64, bool, bool, Vec<u8>);

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let ends = proptest::collection::vec(0u8..4, 0..4);
    proptest::collection::vec((0u64..300, any::<bool>(), any::<bool>(), ends), 1..60)
}

fn end(kind: u8) -> End {
    match kind {
        0 => End::BrokeOff,
        1 => End::Tried { left: false, last: None },
        2 => End::Tried { left: true, last: None },
        _ => End::Tried { left: false, last: Some(Bytes::from_static(b"k")) },
    }
}

proptest! {
    /// Each home node has at most one page in flight, the total limit holds, and no page goes to an unreachable node.
    #[test]
    fn pages_respect_concurrency_limits_and_reachability(steps in steps()) {
        let mut handoff = handoff();
        let mut now = 0;
        let mut in_flight: BTreeSet<NodeTag> = BTreeSet::new();
        for (passed, a, b, ends) in steps {
            now += passed;
            handoff.found([A, B]);
            let reachable = |home| if home == A { a } else { b };
            for page in handoff.next(now, reachable) {
                prop_assert!(reachable(page.home));
                prop_assert!(in_flight.insert(page.home));
            }
            prop_assert!(in_flight.len() <= SETTINGS.pages_max);
            for kind in ends {
                let Some(home) = in_flight.pop_first() else { break };
                handoff.page_ended(home, end(kind), now);
            }
        }
    }

    /// After any history, handoff finishes once all nodes are reachable and accept their hints.
    #[test]
    fn handoff_eventually_finishes(steps in steps()) {
        let mut handoff = handoff();
        let (mut now, mut in_flight) = (0, Vec::new());
        for (passed, a, b, ends) in steps {
            now += passed;
            handoff.found([A, B]);
            in_flight.extend(handoff.next(now, |home| if home == A { a } else { b }));
            for kind in ends {
                let Some(page) = in_flight.pop() else { break };
                handoff.page_ended(page.home, end(kind), now);
            }
        }
        for _ in 0..10 {
            in_flight.drain(..).for_each(|page: Page| handoff.page_ended(page.home, tried(false, None), now));
            now += 10_000;
            in_flight.extend(handoff.next(now, all));
        }
        prop_assert!(handoff.is_idle());
    }
}
