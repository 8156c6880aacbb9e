//! Runs every short interleaving of writes and deliveries between three regions on real objects, and compares each
//! region's value with the set of writes that it has received.

use crate::domain::causality::{Actor, Dot, Hlc, NodeTag};
use crate::domain::collection::{Change, Held, Kind, Member, Write, score, score_bytes};
use crate::domain::object::counter::Increment;
use crate::domain::object::gc::GcBounds;
use crate::domain::object::request::{actor_of, replacing_epoch};
use crate::domain::object::test_support::{bounds, editor_of};
use crate::domain::object::{Object, Sibling};
use crate::domain::policy::Conflict;
use crate::domain::sketch::Sketch;
use crate::util::long_double::LongDouble;
use bytes::Bytes;
use proptest::prelude::*;

const NAME: &str = "member";
const KINDS: [Option<Kind>; 3] = [None, Some(Kind::Hash), Some(Kind::SortedSet)];

/// One region's copy of a string, or of a collection with one member.
#[derive(Clone, Default)]
struct Region {
    kind: Option<Kind>,
    object: Object,
    node: u64,
    /// The actor of the open transaction.
    transaction: Option<Actor>,
    /// One bit for each write that the region has received.
    received: u8,
}

impl Region {
    fn value(&self) -> Option<Bytes> {
        match self.object.held(0) {
            Held::Nothing => None,
            Held::String(value) => Some(value),
            Held::Collection(collection) => collection.value(NAME.as_bytes()).cloned(),
        }
    }

    fn number(&self) -> f64 {
        self.value().map_or(0.0, |value| match self.kind {
            Some(Kind::SortedSet) => score(&value).unwrap(),
            _ => str::from_utf8(&value).unwrap().parse().unwrap(),
        })
    }

    fn encoded(&self, number: f64) -> Bytes {
        if self.kind == Some(Kind::SortedSet) { score_bytes(number) } else { number.to_string().into() }
    }

    fn dot(&self) -> Dot {
        let own = Actor { node: NodeTag(self.node), actor_epoch: Hlc(1) };
        Dot { hlc: Hlc(self.object.highest().0 + 1), actor: self.transaction.unwrap_or(own) }
    }

    fn change(&mut self, kind: Kind, change: Change) {
        let (actor, timestamp) = (self.dot().actor, &mut |above: Hlc| Some(Hlc(above.0 + 1)));
        let mut editor = editor_of(actor, 0, timestamp);
        self.object.edit(&Write::Change(kind, vec![change]), None, &mut editor).unwrap();
    }

    fn set(&mut self, value: Bytes) {
        match self.kind {
            Some(kind) => self.change(kind, Change::Put(Member { name: NAME.into(), value })),
            None => self.object.overwrite(Sibling::new(self.dot(), NodeTag(self.node), Some(value), None)),
        }
    }

    fn set_in_transaction(&mut self, value: Bytes, is_conditional: bool) {
        // Unlike the hashes of real regions, these epochs keep the order of the nodes.
        let epoch = Hlc((1 << 63) | (self.node << 32));
        let epoch = if is_conditional { epoch } else { replacing_epoch(epoch) };
        self.transaction = Some(actor_of(NodeTag(self.node), epoch));
        self.set(value);
        self.transaction = None;
    }

    fn count_to(&mut self, value: Bytes) {
        match self.kind {
            Some(kind) => self.change(kind, Change::CountTo(Member { name: NAME.into(), value })),
            None => {
                assert!(self.object.count_to(&value, (self.dot(), NodeTag(self.node), false), 0, |_| false).is_some())
            }
        }
    }

    /// Uses an integer increment where a client could.
    fn add(&mut self, amount: f64) {
        let Dot { hlc: timestamp, actor } = self.dot();
        let increment =
            Increment { amounts: &[amount as i64], actor, writer: actor.node, timestamp, now_ms: 0, tracks: false };
        match self.kind {
            _ if amount.fract() != 0.0 || self.number().fract() != 0.0 => {
                self.count_to(self.encoded(self.number() + amount));
            }
            Some(kind) => self.change(kind, Change::Add(NAME.into(), amount as i64)),
            None => drop(self.object.increment(&increment, Conflict::Siblings, |_| false).unwrap()),
        }
    }

    fn receive(&mut self, other: &Region) {
        self.object = self.object.merged(Object::decode(&other.object.to_bytes()).unwrap(), Conflict::Siblings);
        self.received |= other.received;
    }

    fn writes(&self) -> impl Iterator<Item = usize> {
        (0..8).filter(|write| self.received >> write & 1 == 1)
    }
}

/// In each step, one region writes, or receives another's copy. A write is identified by the steps that remain.
fn explore(regions: &[Region], steps: usize, write: &dyn Fn(&mut Region, usize), check: &dyn Fn(&Region)) {
    let Some(step) = steps.checked_sub(1) else {
        let mut all = regions[0].clone();
        regions.iter().for_each(|region| all.receive(region));
        let stable = all.object.highest();
        all.object.collect_garbage(&GcBounds { ids_from: stable, ..bounds(stable) });
        return check(&all);
    };
    for (at, from) in (0..regions.len()).flat_map(|at| (0..regions.len()).map(move |from| (at, from))) {
        let mut next = regions.to_vec();
        if at == from {
            write(&mut next[at], step);
            next[at].received |= 1 << step;
        } else {
            next[at].receive(&regions[from]);
        }
        if next[at].received != regions[at].received {
            check(&next[at]);
            explore(&next, step, write, check);
        }
    }
}

fn three(start: &Region) -> [Region; 3] {
    [1, 2, 3].map(|node| Region { node, ..start.clone() })
}

#[test]
fn every_increment_counts_once() {
    const AMOUNTS: [f64; 5] = [16.0, -0.25, 4.0, 0.5, 1.0];
    for kind in KINDS {
        // The key is absent, was set before, or is set by each region that finds it absent.
        for (base, is_shared) in [(None, false), (Some(100.0), true), (Some(0.0), false), (Some(100.0), false)] {
            let mut start = Region { kind, ..Region::default() };
            let create = |region: &mut Region| {
                if let (Some(base), None) = (base, region.value()) {
                    region.set_in_transaction(region.encoded(base), true);
                }
            };
            if is_shared || kind == Some(Kind::SortedSet) {
                create(&mut start);
            }
            let write = |region: &mut Region, step: usize| {
                create(region);
                region.add(AMOUNTS[step]);
            };
            explore(&three(&start), AMOUNTS.len(), &write, &|region| {
                let sum = base.unwrap_or(0.0) + region.writes().map(|write| AMOUNTS[write]).sum::<f64>();
                let siblings: Vec<Bytes> = match kind {
                    Some(kind) => {
                        region.object.siblings_of(kind, NAME.as_bytes(), 0).into_iter().map(|one| one.1).collect()
                    }
                    None => region.object.shown_values(0).collect(),
                };
                assert_eq!((region.number(), siblings), (sum, vec![region.encoded(sum)]), "{:?}", region.object);
            });
        }
    }
}

#[test]
fn every_addition_to_a_hyperloglog_stays() {
    let write = |region: &mut Region, step: usize| {
        let mut sketch = region.value().map(|value| Sketch::read(&value).unwrap()).unwrap_or_default();
        sketch.add(&step.to_le_bytes());
        if step == 1 {
            sketch.make_dense();
        }
        region.set(sketch.bytes());
    };
    explore(&three(&Region::default()), 4, &write, &|region| {
        let mut sketch = Sketch::read(&region.value().unwrap()).unwrap();
        assert!((0..4usize).filter(|step| !sketch.add(&step.to_le_bytes())).eq(region.writes()));
        assert_eq!(region.object.shown_values(0).count(), 1);
    });
}

#[test]
fn only_equal_values_that_were_incremented_merge() {
    let [mut one, mut same, mut other] = three(&Region::default());
    [(&mut one, "5"), (&mut same, "5"), (&mut other, "7")]
        .into_iter()
        .for_each(|(at, value)| at.set_in_transaction(value.into(), true));
    other.receive(&one);
    other.receive(&same);
    assert_eq!(other.object.shown_values(0).collect::<Vec<_>>(), ["5", "5", "7"]);
    one.add(1.0);
    other.receive(&one);
    assert_eq!(other.object.shown_values(0).collect::<Vec<_>>(), ["6", "7"]);
}

#[test]
fn an_unconditional_write_of_the_base_resets_a_counter() {
    let plain: fn(&mut Region) = |region| region.set("0".into());
    let isolated: fn(&mut Region) = |region| region.set_in_transaction("0".into(), false);
    let starts = [plain, isolated, |region| region.set_in_transaction("0".into(), true), |_| {}];
    for kind in [None, Some(Kind::Hash)] {
        for (start, reset) in starts.into_iter().flat_map(|start| [(start, plain), (start, isolated)]) {
            let [mut counting, mut resetting, _] = three(&Region { kind, ..Region::default() });
            start(&mut counting);
            counting.add(1000.0);
            // Each write advances the region's clock, so the last one is the newest sibling.
            (0..5).for_each(|_| reset(&mut resetting));
            counting.receive(&resetting);
            counting.add(1.0);
            assert_eq!((counting.number(), counting.object.siblings.len()), (1.0, 2));
        }
    }
}

#[test]
fn an_integer_is_added_to_the_rounded_score_and_infinity_replaces_it() {
    let [mut one, mut other, _] = three(&Region { kind: Some(Kind::SortedSet), ..Region::default() });
    one.add(0.1 + 0.2);
    other.add(0.7);
    one.receive(&other);
    one.add(-1.0);
    assert_eq!(one.number(), 0.0);
    one.count_to(score_bytes(f64::INFINITY));
    assert_eq!(one.number(), f64::INFINITY);
}

proptest! {
    #[test]
    fn consecutive_increments_by_any_actors_round_as_in_redis(
        amounts in proptest::collection::vec((0..3u64, "-?[1-9]\\.[0-9]{1,20}e-?[0-3]?[0-9]"), 1..12),
    ) {
        for kind in KINDS {
            let mut region = Region { kind, ..Region::default() };
            let is_score = kind == Some(Kind::SortedSet);
            let mut value = if is_score { score_bytes(0.1) } else { "5.01e-3".into() };
            region.set(value.clone());
            for (node, amount) in &amounts {
                let parse = |text: &[u8]| LongDouble::parse(text).unwrap();
                value = match is_score {
                    true => score_bytes(score(&value).unwrap() + amount.parse::<f64>().unwrap()),
                    false => parse(&value).plus(parse(amount.as_bytes())).unwrap().text().into(),
                };
                region.node = *node;
                region.count_to(value.clone());
                prop_assert_eq!(region.value(), Some(value.clone()));
            }
        }
    }
}
