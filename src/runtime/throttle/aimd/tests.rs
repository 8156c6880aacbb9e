//! Tests of the rate limit against simple sums.

use super::*;
use proptest::prelude::*;

const SETTINGS: Settings = Settings { target_us: 50_000, bytes_per_s_max: 32_000 };

fn of(latencies_us: &[u64]) -> Latencies {
    let mut latencies = Latencies::default();
    latencies_us.iter().for_each(|us| latencies.add(Latencies::bucket(*us), 1));
    latencies
}

/// Advances the limiter by `seconds`, reporting the same latencies for each second.
fn after(mut limit: RateLimit, latencies_us: &[u64], seconds: u64) -> RateLimit {
    let from = limit.paid_ms / 1000;
    (1..=seconds).for_each(|second| limit.second(of(latencies_us), (from + second) * 1000));
    limit
}

#[test]
fn rate_falls_quickly_to_the_floor_and_recovers_slowly() {
    let slow = after(RateLimit::new(SETTINGS, 0), &[60_000], 3);
    assert_eq!(slow.bytes_per_s(), 4_000);
    let floor = after(slow, &[60_000], 7);
    assert_eq!(floor.bytes_per_s(), 1_000);
    let seen = after(floor, &[1_000], WINDOW_SECONDS as u64 - 1);
    assert_eq!(seen.bytes_per_s(), 1_000, "the slow second is still in the window");
    let better = after(seen, &[1_000], 3);
    assert_eq!(better.bytes_per_s(), 7_000);
    assert_eq!(after(better, &[], 60).bytes_per_s(), 32_000);
}

#[test]
fn one_slow_request_of_a_thousand_changes_nothing() {
    let mut second = vec![1_000; 999];
    second.push(9_000_000);
    let limit = after(RateLimit::new(SETTINGS, 0), &second, 20);
    assert_eq!((limit.bytes_per_s(), limit.p99_us() < 1_300), (32_000, true));
}

#[test]
fn one_slow_second_halves_the_rate_only_once() {
    let one = after(RateLimit::new(SETTINGS, 0), &[60_000], 1);
    assert_eq!(after(one, &[1_000], 8).bytes_per_s(), 16_000);
}

#[test]
fn work_yields_while_it_raises_latency_above_the_quiet_level() {
    let working = |mut limit: RateLimit, latency_us: u64, seconds: u64| {
        for _ in 0..seconds {
            limit.take(1, limit.paid_ms);
            limit = after(limit, &[latency_us; 200], 1);
        }
        limit
    };
    let quiet = after(RateLimit::new(SETTINGS, 0), &[2_000; 200], 5);
    assert_eq!(working(quiet.clone(), 2_500, 20).bytes_per_s(), 32_000);
    assert_eq!(after(quiet.clone(), &[8_000; 200], 20).bytes_per_s(), 32_000, "the clients themselves are the cause");
    assert_eq!(working(quiet.clone(), 8_000, 1).bytes_per_s(), 16_000);
    let lowest = working(quiet, 8_000, 100);
    assert_eq!(lowest.bytes_per_s(), 4_000);
    assert_eq!(after(lowest, &[], 14).bytes_per_s(), 32_000, "an idle node works at full speed");
}

#[test]
fn overdraft_delays_the_next_caller_and_debt_is_capped() {
    let mut limit = RateLimit::new(SETTINGS, 0);
    assert_eq!(limit.take(16_000, 0), 0);
    assert_eq!(limit.take(1, 0), 500);
    assert_eq!(limit.take(1, 499), 1);
    assert_eq!(limit.take(u64::MAX, 501), 0);
    assert_eq!(limit.take(1, 501), 1001);
}

#[test]
fn new_settings_apply_immediately() {
    let mut limit = RateLimit::new(SETTINGS, 0);
    limit.set(Settings { bytes_per_s_max: 640, ..SETTINGS }, 0);
    assert_eq!(limit.bytes_per_s(), 640);
    limit.set(SETTINGS, 0);
    assert_eq!(limit.bytes_per_s(), 1_000, "the rate rises only to the new floor");
}

proptest! {
    #[test]
    fn a_latency_is_rounded_up_by_a_quarter_at_most(us in 0u64..60_000_000) {
        let longest = histogram::greatest(Latencies::bucket(us), BITS);
        prop_assert!(longest >= us && longest <= us + us / 4, "{us}: {longest}");
    }

    #[test]
    fn the_percentile_is_that_of_the_sorted_list(
        seconds in proptest::collection::vec(proptest::collection::vec(0u64..10_000_000, 0..300), 1..14),
    ) {
        let mut limit = RateLimit::new(SETTINGS, 0);
        seconds.iter().zip(1..).for_each(|(second, at)| limit.second(of(second), at * 1000));
        let mut all: Vec<u64> = seconds.iter().rev().take(WINDOW_SECONDS).flatten().copied().collect();
        all.sort_unstable();
        // The largest latency that more than 1% of the samples reach.
        let naive = all.len().checked_sub(1 + all.len() / 100).map_or(0, |at| all[at]);
        prop_assert!(limit.p99_us() >= naive && limit.p99_us() <= naive + naive / 4, "{} {naive}", limit.p99_us());
    }

    #[test]
    fn grants_stay_within_the_rate_and_no_caller_starves(
        events in proptest::collection::vec((0u64..3_000, prop_oneof![Just(None), (0u64..20_000).prop_map(Some)], any::<bool>()), 1..80),
    ) {
        let mut limit = RateLimit::new(SETTINGS, 0);
        let (mut now, mut earned, mut taken, mut largest) = (0u64, 0u64, 0u64, 0u64);
        for (passed, second, slow) in events {
            now += passed;
            earned += passed * limit.bytes_per_s() / 1000;
            match second {
                None => limit.second(of(&[if slow { 90_000 } else { 100 }]), now),
                Some(bytes) => match limit.take(bytes, now) {
                    0 => (taken, largest) = (taken + bytes, largest.max(bytes)),
                    wait => {
                        prop_assert!(wait <= 1 + u64::from(FLOOR_PART as u32) * 1000, "{wait} ms");
                        let mut later = limit.clone();
                        prop_assert_eq!(later.take(bytes, now + wait), 0, "a retry after the returned delay succeeds");
                    }
                },
            }
            prop_assert!((SETTINGS.bytes_per_s_max / FLOOR_PART..=SETTINGS.bytes_per_s_max).contains(&limit.bytes_per_s()));
            prop_assert!(taken <= earned + SETTINGS.bytes_per_s_max / 4 + largest + 80);
        }
    }
}

#[test]
fn the_requests_of_other_nodes_make_a_second_busy() {
    let mut limit = RateLimit::new(Settings { target_us: 50_000, bytes_per_s_max: 1 << 20 }, 0);
    for (at, count) in (1..).zip([BUSY_PEER_REQUESTS, BUSY_PEER_REQUESTS - 1]) {
        limit.second(Latencies::default(), at * 1000);
        limit.add_peer_requests(count);
        assert_eq!(limit.is_busy(), count == BUSY_PEER_REQUESTS);
    }
}
