//! Test helpers for join-semilattices, whose joins must be idempotent, commutative and associative.
//!
//! The `join` under test merges its second argument into the first, and returns whether the first changed.

use std::fmt::Debug;

/// Returns the join of `a` and `b`, and checks that `join` reports changes correctly.
#[track_caller]
pub(crate) fn join<T: Clone + PartialEq + Debug>(a: &T, b: &T, join: impl Fn(&mut T, &T) -> bool) -> T {
    let mut result = a.clone();
    assert_eq!(join(&mut result, b), result != *a, "wrong change flag: {a:?} joined with {b:?}");
    result
}

/// Asserts that `join` is idempotent, commutative and associative. Returns the join of `a` and `b`.
#[track_caller]
pub(crate) fn check<T: Clone + PartialEq + Debug>(a: &T, b: &T, c: &T, join: impl Fn(&mut T, &T) -> bool) -> T {
    let joined = |a: &T, b: &T| self::join(a, b, &join);
    assert_eq!(&joined(a, a), a);
    let ab = joined(a, b);
    assert_eq!(ab, joined(b, a));
    assert_eq!(joined(&ab, c), joined(a, &joined(b, c)));
    ab
}
