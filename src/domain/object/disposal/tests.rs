//! A model of one key in two regions. It tries every order of the clients' commands, the deletion of expired values and
//! one-way contacts, and checks after each step what the end of the cut would leave.

use super::*;
use crate::domain::causality::{Actor, Dot, NodeTag};
use crate::domain::collection::{Change, Held, Kind, Member, Write};
use crate::domain::object::counter::Increment;
use crate::domain::object::indexed::Indexed;
use crate::domain::object::test_support::{Home, put};
use crate::domain::policy::Conflict;
use bytes::Bytes;

const DEPTH: usize = 5;
const STEP_MS: u64 = 10;
/// A new value outlives one step, and an extended one outlives all.
const SHORT_MS: u64 = 15;
const LONG_MS: u64 = 1000;
const FIELD: Bytes = Bytes::from_static(b"session");

#[derive(Clone, Copy, Debug, PartialEq)]
enum Shape {
    Text,
    Counter,
    Hash,
    Field,
}

/// The distant region extends the key, and the near one takes the other steps.
#[derive(Clone, Copy, Debug)]
enum Step {
    Write,
    Delete,
    Dispose,
    Extend,
    Send,
    Receive,
}

#[derive(Clone)]
struct Model {
    shape: Shape,
    records_contact: bool,
    near: Home,
    distant: Home,
    bounds: DisposalBounds,
    written: BTreeSet<Dot>,
    /// The values that a client has deleted or replaced, even if they were no longer stored.
    ended: BTreeSet<Dot>,
    /// When the near region last set a deadline, which overrides earlier extensions.
    shortened_ms: u64,
    extended_ms: u64,
}

impl Model {
    fn new(shape: Shape, records_contact: bool) -> Model {
        let (written, ended, shortened_ms, extended_ms) = Default::default();
        let (near, distant) = (Home::new(1), Home::new(2));
        let bounds = DisposalBounds { until_ms: STEP_MS, last_contact: Hlc(0) };
        let mut model =
            Model { shape, records_contact, near, distant, bounds, written, ended, shortened_ms, extended_ms };
        if shape == Shape::Field {
            model.near.edit(&[], &put("permanent", "1"), STEP_MS);
        }
        model.write(STEP_MS);
        model
    }

    fn write(&mut self, now_ms: u64) {
        let (near, deadline) = (&mut self.near, now_ms + SHORT_MS);
        if matches!(self.shape, Shape::Text | Shape::Field) || near.object.shown(now_ms).is_none() {
            self.ended.extend(&self.written);
        }
        let value = Bytes::from_static(b"1");
        match self.shape {
            Shape::Text => _ = near.edit(&[], &Write::Replace(Held::String(value)), now_ms),
            Shape::Hash => _ = near.edit(&[], &put(&now_ms.to_string(), "1"), now_ms),
            Shape::Field => {
                near.edit(&[], &change(Change::PutExpiring(Member { name: FIELD, value }, deadline)), now_ms);
            }
            Shape::Counter => {
                let (actor, timestamp) = (Actor { node: NodeTag(1), actor_epoch: Hlc(1) }, Hlc::from_ms(now_ms));
                let increment =
                    Increment { amounts: &[1], actor, writer: actor.node, timestamp, now_ms, tracks: false };
                near.object.increment(&increment, Conflict::Siblings, |_| false).unwrap();
            }
        }
        if self.shape != Shape::Field {
            near.expire(Some(deadline), now_ms);
        }
        self.written.extend(near.object.siblings.last().map(|sibling| sibling.dot));
        self.shortened_ms = now_ms;
    }

    /// Removes what is stored, whether or not it has expired. Returns whether there was anything.
    fn remove(&mut self, now_ms: u64) -> bool {
        let writes = match self.shape {
            Shape::Field => [Change::Remove(FIELD), Change::RemoveExpired(FIELD)].map(change),
            _ => [Held::String(Bytes::new()), Held::Nothing].map(Write::Replace),
        };
        self.near.object.has_value()
            && writes.map(|write| self.near.edit(&[], &write, now_ms).is_changed).contains(&true)
    }

    fn is_disposable(&self) -> bool {
        let (object, bounds) = (&self.near.object, self.bounds);
        let verdicts = [object.is_disposable(bounds), !object.kept_names(bounds).contains(&FIELD[..])];
        if let Some(index) = Indexed::of_object(&object.clone().into_held(), None) {
            assert_eq!([index.is_disposable(bounds), index.is_disposable_field(&FIELD, bounds)], verdicts);
            assert_eq!(index.expired_names(bounds, 9), object.expired_names(bounds, 9));
        }
        verdicts[usize::from(self.shape == Shape::Field)]
    }

    /// Returns whether the step has freed an expired value.
    fn apply(&mut self, step: Step) -> bool {
        // A contact is quick, so that a value can be sent and extended before its deadline.
        self.bounds.until_ms += if matches!(step, Step::Send | Step::Receive) { 1 } else { STEP_MS };
        let now_ms = self.bounds.until_ms;
        match step {
            Step::Write => self.write(now_ms),
            Step::Delete => {
                self.ended.extend(&self.written);
                self.remove(now_ms);
            }
            Step::Dispose => return self.is_disposable() && self.remove(now_ms),
            Step::Extend => {
                self.extended_ms = now_ms;
                match self.shape {
                    Shape::Field => {
                        self.distant.edit(&[], &change(Change::Expire(FIELD, Some(now_ms + LONG_MS))), now_ms);
                    }
                    _ => self.distant.expire(Some(now_ms + LONG_MS), now_ms),
                }
            }
            Step::Send => self.distant.take(&self.near.object, now_ms),
            Step::Receive => self.near.take(&self.distant.object, now_ms),
        }
        if self.records_contact && matches!(step, Step::Send | Step::Receive) {
            self.bounds.last_contact = Hlc::from_ms(now_ms);
        }
        false
    }

    fn check(&self) -> Result<(), String> {
        let now_ms = self.bounds.until_ms;
        let live = |home: &Home| BTreeSet::from_iter(home.object.live(now_ms).map(|sibling| sibling.dot));
        let mut healed = self.near.clone();
        healed.take(&self.distant.object, now_ms);
        if !live(&healed).is_disjoint(&self.ended) {
            return Err("a deleted or replaced value is back".into());
        }
        if self.extended_ms > self.shortened_ms && !(&live(&self.distant) - &self.ended).is_subset(&live(&healed)) {
            return Err("an extended value is lost".into());
        }
        Ok(())
    }

    /// Returns how many steps have freed a value, or the first history that breaks a rule.
    fn explore(&self, depth: usize) -> Result<usize, String> {
        self.check()?;
        if depth == 0 {
            return Ok(0);
        }
        let after = |step| -> Result<usize, String> {
            let mut next = self.clone();
            let freed = usize::from(next.apply(step));
            Ok(freed + next.explore(depth - 1).map_err(|why| format!("{step:?}, {why}"))?)
        };
        [Step::Write, Step::Delete, Step::Dispose, Step::Extend, Step::Send, Step::Receive].into_iter().map(after).sum()
    }
}

fn change(change: Change) -> Write {
    Write::Change(Kind::Hash, vec![change])
}

const SHAPES: [Shape; 4] = [Shape::Text, Shape::Counter, Shape::Hash, Shape::Field];

#[test]
fn a_delete_beats_an_extension_and_an_extension_beats_an_expiry() {
    for shape in SHAPES {
        let freed = Model::new(shape, true).explore(DEPTH);
        assert!(matches!(freed, Ok(1..)), "{shape:?}: {freed:?}");
    }
}

#[test]
fn ignoring_the_last_contact_loses_an_extension() {
    for shape in SHAPES {
        let why = Model::new(shape, false).explore(DEPTH).unwrap_err();
        assert!(why.ends_with("an extended value is lost"), "{shape:?}: {why}");
    }
}
