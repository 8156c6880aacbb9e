//! The arithmetic of [counters](super::counter).
//!
//! Floating-point addition rounds, so its result depends on the order of the terms. A float increment is therefore first
//! evaluated as in Redis, and then recorded as the exact decimal difference between the old and the new value. Increments
//! that have seen each other add up to the last reply, digit for digit, and concurrent ones add up in any order.

use crate::domain::causality::{Actor, Hlc};
use crate::domain::collection::{Kind, score, score_bytes};
use crate::util::codec::integer::parse_integer;
use crate::util::decimal::Decimal;
use crate::util::long_double::LongDouble;
use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

/// The sum of one actor's increments.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Sum {
    Integer(i64),
    /// A sum that includes a float increment.
    Decimal(Decimal),
}

impl From<i64> for Sum {
    fn from(number: i64) -> Sum {
        Sum::Integer(number)
    }
}

impl Sum {
    /// Adds another sum. Returns `None` if two integers overflow.
    #[inline]
    pub(super) fn plus(&self, other: &Sum) -> Option<Sum> {
        match (self, other) {
            (Sum::Integer(one), Sum::Integer(other)) => one.checked_add(*other).map(Sum::Integer),
            _ => Some(Sum::Decimal(Total::from_iter([self, other]).exact())),
        }
    }

    pub(super) fn negated(&self) -> Sum {
        match self {
            Sum::Integer(number) if *number != i64::MIN => Sum::Integer(-number),
            _ => Sum::Decimal(Total::default().exact().minus(&Total::from_iter([self]).exact())),
        }
    }

    /// The 64 bits that stand for the sum in a digest.
    #[inline]
    pub(super) fn fingerprint(&self) -> u64 {
        match self {
            Sum::Integer(number) => *number as u64,
            Sum::Decimal(number) => xxh3_64(number.as_str().as_bytes()),
        }
    }

    /// The text that is stored for a decimal sum. It is empty for an integer.
    #[inline]
    pub(super) fn digits(&self) -> &[u8] {
        if let Sum::Decimal(number) = self { number.as_str().as_bytes() } else { &[] }
    }
}

/// Merges the increments of two copies of a sibling. Each actor's newest entry wins.
pub(super) fn merge_increments(ours: Vec<(Actor, Hlc, Sum)>, theirs: Vec<(Actor, Hlc, Sum)>) -> Vec<(Actor, Hlc, Sum)> {
    if theirs.is_empty() {
        return ours;
    }
    let mut all: Vec<_> = ours.into_iter().chain(theirs).collect();
    all.sort_unstable();
    // Entries are sorted by actor and then HLC, so each actor's last entry is its newest.
    all.dedup_by(|later, earlier| {
        let same = later.0 == earlier.0;
        if same {
            std::mem::swap(earlier, later);
        }
        same
    });
    all
}

/// The encoded value from which a counter starts.
pub(super) fn zero(kind: Option<Kind>) -> Bytes {
    if kind == Some(Kind::SortedSet) { score_bytes(0.0) } else { Bytes::from_static(b"0") }
}

/// The total of several sums. In its methods, `kind` is that of a member's collection, or `None` for a string.
#[derive(Debug, Default)]
pub struct Total {
    integers: i128,
    decimals: Option<Decimal>,
}

impl<'a> FromIterator<&'a Sum> for Total {
    fn from_iter<I: IntoIterator<Item = &'a Sum>>(sums: I) -> Total {
        let mut total = Total::default();
        sums.into_iter().for_each(|sum| match (sum, &mut total.decimals) {
            (Sum::Integer(number), _) => total.integers += i128::from(*number),
            (Sum::Decimal(number), Some(earlier)) => *earlier = earlier.plus(number),
            (Sum::Decimal(number), none) => *none = Some(number.clone()),
        });
        total
    }
}

impl Total {
    /// The total as one number.
    pub fn exact(&self) -> Decimal {
        self.decimals.iter().fold(Decimal::from(self.integers), |sum, decimals| sum.plus(decimals))
    }

    /// Whether only integer increments contribute.
    pub(super) fn is_integer(&self) -> bool {
        self.decimals.is_none()
    }

    /// Adds the total to an integer's text. Returns `None` unless both are integers.
    #[inline]
    pub(super) fn added_to_integer(&self, base: &[u8]) -> Option<i128> {
        parse_integer(base).filter(|_| self.is_integer()).map(|base| i128::from(base) + self.integers)
    }

    /// Adds the total to a stored value. Returns `None` if that is not a number.
    pub(super) fn added_to(&self, kind: Option<Kind>, base: &[u8]) -> Option<Bytes> {
        let exact = || Some(number(kind, base)?.plus(&self.exact()));
        Some(match kind {
            Some(Kind::SortedSet) if self.is_integer() => score_bytes(score(base)? + self.integers as f64),
            Some(Kind::SortedSet) => score_bytes(exact()?.as_str().parse().ok()?),
            _ => match self.added_to_integer(base) {
                Some(sum) => Bytes::copy_from_slice(itoa::Buffer::new().format(sum).as_bytes()),
                None => Bytes::copy_from_slice(exact()?.as_str().as_bytes()),
            },
        })
    }

    /// The increment after which `base` and the total add up to `value`. Returns `None` unless both are finite numbers.
    pub(super) fn step_to(&self, kind: Option<Kind>, base: &[u8], value: &[u8]) -> Option<Sum> {
        Some(Sum::Decimal(number(kind, value)?.minus(&number(kind, base)?).minus(&self.exact())))
    }
}

/// The finite number in a stored value. A score counts as the shortest decimal that rounds to it.
pub(super) fn number(kind: Option<Kind>, value: &[u8]) -> Option<Decimal> {
    if kind == Some(Kind::SortedSet) {
        return Decimal::parse(score(value)?.to_string().as_bytes());
    }
    // Redis also accepts forms such as `5.0e3` and `0x10`.
    let normalized = || Some(LongDouble::parse(value)?.plus(LongDouble::default())?.text());
    Decimal::parse(value).or_else(|| Decimal::parse(normalized()?.as_bytes()))
}
