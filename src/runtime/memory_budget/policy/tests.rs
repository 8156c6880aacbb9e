//! Tests of admission control against a simple model that examines every holder at each step.

use super::*;
use proptest::prelude::*;

const LIMIT: u64 = 100;

#[test]
fn only_one_holder_per_lane_may_exceed_the_limit() {
    let mut admission = Admission::new(LIMIT);
    assert!(admission.ask(Lane::Client, 1, 60) && admission.try_ask(Lane::Replica, 6, 40));
    admission.release(6, 40);
    assert!(admission.ask(Lane::Client, 2, 500), "the first holder that does not fit gets the overdraft");
    assert!(!admission.ask(Lane::Client, 3, 10) && !admission.try_ask(Lane::Client, 4, 10));
    assert!(admission.ask(Lane::Client, 2, 1_000), "the overdraft holder never waits");
    assert!(admission.ask(Lane::Replica, 5, 700), "the other lanes have their own");
    assert_eq!((admission.used(), admission.waiting()), (2_260, 1));
    assert!(admission.release(2, 1_499).is_empty(), "it still holds a byte");
    assert_eq!(admission.release(2, 1), [3]);
    assert!(admission.release(5, 700).is_empty());
    assert_eq!(admission.used(), 70);
}

#[test]
fn two_holders_that_need_each_others_memory_do_not_deadlock() {
    let mut admission = Admission::new(LIMIT);
    assert!(admission.ask(Lane::Client, 1, 35) && admission.ask(Lane::Client, 2, 35));
    assert!(admission.ask(Lane::Client, 1, 35));
    assert!(!admission.ask(Lane::Client, 2, 35));
    assert_eq!(admission.release(1, 70), [2]);
}

#[derive(Clone, Debug)]
enum Step {
    Ask(u64),
    TryAsk(u64),
    Charge(u64),
    Release(u64),
    GiveUp,
}

fn step() -> impl Strategy<Value = (HolderId, Step)> {
    let bytes = || prop_oneof![1u64..40, 90u64..300];
    let step = prop_oneof![
        6 => bytes().prop_map(Step::Ask),
        2 => bytes().prop_map(Step::TryAsk),
        1 => (1u64..50).prop_map(Step::Charge),
        6 => prop_oneof![1u64..100, Just(u64::MAX)].prop_map(Step::Release),
        1 => Just(Step::GiveUp),
    ];
    (0u64..9, step)
}

/// A naive model of admission control.
#[derive(Default)]
struct Model {
    held: std::collections::BTreeMap<HolderId, u64>,
    /// The lane, holder and size of each waiting request, in arrival order.
    waiting: Vec<(Lane, HolderId, u64)>,
    overdrafts: Vec<(Lane, HolderId)>,
}

impl Model {
    fn used(&self) -> u64 {
        self.held.values().sum()
    }

    fn may_have(&mut self, lane: Lane, holder: HolderId, bytes: u64, overdraws: bool) -> bool {
        let limit = if lane == Lane::Replica { LIMIT } else { LIMIT * 3 / 4 };
        if self.used() + bytes <= limit || self.overdrafts.contains(&(lane, holder)) {
            return true;
        }
        let free = overdraws && self.overdrafts.iter().all(|(taken, _)| *taken != lane);
        if free {
            self.overdrafts.push((lane, holder));
        }
        free
    }

    /// Grants as many waiting requests as possible, lane by lane.
    fn grant_waiting(&mut self) -> Vec<HolderId> {
        let (held, mut granted) = (&self.held, Vec::new());
        self.overdrafts.retain(|(_, holder)| held.get(holder).is_some_and(|bytes| *bytes > 0));
        for lane in [Lane::Replica, Lane::Forwarded, Lane::Client] {
            while let Some(at) = self.waiting.iter().position(|(of, ..)| *of == lane) {
                let (_, holder, bytes) = self.waiting[at];
                if !self.may_have(lane, holder, bytes, true) {
                    break;
                }
                self.waiting.remove(at);
                *self.held.entry(holder).or_default() += bytes;
                granted.push(holder);
            }
        }
        granted
    }
}

proptest! {
    #[test]
    fn admission_matches_the_model_and_no_holder_starves(steps in proptest::collection::vec(step(), 1..120)) {
        let (mut admission, mut model) = (Admission::new(LIMIT), Model::default());
        for (holder, step) in steps {
            // Each holder always uses the same lane.
            let lane = [Lane::Client, Lane::Forwarded, Lane::Replica][holder as usize % 3];
            let waits = model.waiting.iter().any(|(_, waiting, _)| *waiting == holder);
            match step {
                // A waiting holder makes no other requests.
                Step::Ask(_) | Step::TryAsk(_) | Step::Charge(_) if waits => {}
                Step::Ask(bytes) => {
                    let first = model.waiting.iter().all(|(of, ..)| *of != lane);
                    let owns = model.overdrafts.contains(&(lane, holder));
                    let granted = (first || owns) && model.may_have(lane, holder, bytes, true);
                    prop_assert_eq!(admission.ask(lane, holder, bytes), granted);
                    match granted {
                        true => *model.held.entry(holder).or_default() += bytes,
                        false => model.waiting.push((lane, holder, bytes)),
                    }
                }
                Step::TryAsk(bytes) => {
                    let granted = model.may_have(lane, holder, bytes, false);
                    prop_assert_eq!(admission.try_ask(lane, holder, bytes), granted);
                    *model.held.entry(holder).or_default() += if granted { bytes } else { 0 };
                }
                Step::Charge(bytes) => {
                    admission.charge(holder, bytes);
                    *model.held.entry(holder).or_default() += bytes;
                }
                Step::Release(bytes) => {
                    let held = model.held.entry(holder).or_default();
                    let had = *held > 0;
                    *held = held.saturating_sub(bytes);
                    let granted = if had { model.grant_waiting() } else { Vec::new() };
                    prop_assert_eq!(admission.release(holder, bytes), granted);
                }
                Step::GiveUp => {
                    model.waiting.retain(|(_, waiting, _)| *waiting != holder);
                    prop_assert_eq!(admission.give_up(holder), model.grant_waiting());
                }
            }
            prop_assert_eq!((admission.used(), admission.waiting()), (model.used(), model.waiting.len()));
        }
        // If every running holder eventually finishes, all waiting holders must finish too.
        for _ in 0..20 {
            let finished = (0..9).filter(|holder| model.waiting.iter().all(|(_, waiting, _)| waiting != holder));
            for holder in finished.collect::<Vec<_>>() {
                model.held.remove(&holder);
                prop_assert_eq!(admission.release(holder, u64::MAX), model.grant_waiting());
            }
        }
        prop_assert_eq!((admission.used(), admission.waiting()), (0, 0));
    }
}
