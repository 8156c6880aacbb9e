//! The limits on the concurrent values of a string, a member or a document, which keep them readable.

use super::value::Value;
use super::{Object, Sibling};

/// The limits on the siblings of one name.
#[derive(Clone, Copy, Debug)]
pub struct SiblingLimits {
    /// Their maximum number.
    pub count: usize,
    /// Their maximum total size. It does not apply to a single value.
    pub bytes: usize,
}

impl SiblingLimits {
    fn are_exceeded_by<'a, V: Value + 'a>(self, siblings: impl Iterator<Item = &'a Sibling<V>> + Clone) -> bool {
        let sizes = siblings.clone().filter_map(|sibling| sibling.value.as_ref()).map(V::bytes);
        siblings.count() > self.count || (sizes.clone().count() > 1 && sizes.sum::<usize>() > self.bytes)
    }
}

impl<V: Value> Object<V> {
    /// Applies the limits to the sibling that a client has just written, and to the others of its name. Only live values
    /// can refuse the write, and the error is the number of those that it has found. The object must then be discarded.
    ///
    /// Tombstones and expired values are dropped when they are in the way, and not sooner, because another replica may have
    /// extended an expiry.
    pub fn limit_siblings(&mut self, limits: SiblingLimits, now_ms: u64) -> Result<(), u32> {
        let [_, .., written] = &self.siblings[..] else { return Ok(()) };
        let (dot, name, deadlines) = (written.dot, written.name.clone(), self.deadlines());
        let is_rival = |sibling: &Sibling<V>| sibling.name == name && !sibling.is_counter_tombstone();
        let rivals = self.siblings.iter().filter(|sibling| is_rival(sibling));
        if !limits.are_exceeded_by(rivals.clone()) {
            return Ok(());
        }
        let live = rivals.filter(|sibling| deadlines.is_live(sibling, now_ms));
        if deadlines.is_live(written, now_ms) && limits.are_exceeded_by(live.clone()) {
            return Err(live.count() as u32 - 1);
        }
        self.remove(|sibling| is_rival(sibling) && sibling.dot != dot && !deadlines.is_live(sibling, now_ms));
        self.date_removals(dot.hlc);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::causality::Context;
    use crate::domain::object::test_support::sibling;
    use crate::domain::policy::Conflict;

    /// Adds a sibling at the time 10, under limits of three values and ten bytes.
    fn add(object: &mut Object, value: Option<&'static str>, expiry: Option<u64>) -> Result<(), u32> {
        object.put(&Context::new(), sibling(1, object.highest().0 + 1, value, expiry), Conflict::Siblings);
        object.limit_siblings(SiblingLimits { count: 3, bytes: 10 }, 10)
    }

    #[test]
    fn dead_siblings_make_room_and_stay_bounded() {
        let mut object = Object::default();
        for (value, expiry) in [(Some("old"), Some(5)), (None, None), (Some("a"), None)].repeat(3) {
            assert_eq!(add(&mut object, value, expiry), Ok(()));
            assert!(object.siblings.len() <= 4);
        }
        assert_eq!(add(&mut object, None, None), Ok(()), "a delete is never refused");
        assert_eq!(add(&mut object, Some("a"), None), Err(3));
    }

    #[test]
    fn only_a_single_value_may_exceed_the_bytes() {
        let mut object = Object::default();
        assert_eq!(add(&mut object, Some("expired and long"), Some(5)), Ok(()));
        assert_eq!(add(&mut object, Some("live and long"), None), Ok(()));
        assert_eq!(object.siblings.len(), 1);
        assert_eq!(add(&mut object, Some("a"), None), Err(1));
    }
}
