//! Log-linear histogram buckets, as in an HDR histogram: the range between two powers of two is divided into buckets of
//! equal width.
//!
//! # Contract
//! - Each such range has 2^`bits` buckets. Values below 2^`bits` have their own bucket. Larger values that share a
//!   bucket differ by less than one part in 2^`bits`.
//! - Buckets are numbered upwards from 0. The caller stores the counts, as plain integers, atomics or decaying weights.

pub const fn bucket(value: u64, bits: u32) -> usize {
    if value < 1 << bits {
        return value as usize;
    }
    let doubling = value.ilog2() - bits;
    ((doubling as usize) << bits) + (value >> doubling) as usize
}

/// The smallest value of a bucket.
pub const fn least(bucket: usize, bits: u32) -> u64 {
    match bucket >> bits {
        0 => bucket as u64,
        doubling => ((bucket - ((doubling - 1) << bits)) as u64) << (doubling - 1),
    }
}

/// The greatest value of a bucket.
pub const fn greatest(bucket: usize, bits: u32) -> u64 {
    least(bucket + 1, bits) - 1
}

/// Returns the bucket that contains the given percentile, or `None` if all counts are zero.
pub fn percentile(counts: impl Iterator<Item = u64> + Clone, percent: f64) -> Option<usize> {
    let total: u64 = counts.clone().sum();
    let wanted = ((total as f64 * percent / 100.0).ceil() as u64).max(1);
    let mut within = 0;
    counts.into_iter().position(|count| {
        within += count;
        within >= wanted
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn small_values_are_counted_exactly() {
        assert_eq!((0..=9).map(|value| bucket(value, 2)).collect::<Vec<_>>(), [0, 1, 2, 3, 4, 5, 6, 7, 8, 8]);
        assert_eq!((bucket(u64::MAX, 2), greatest(8, 2)), (251, 9));
    }

    #[test]
    fn percentiles_count_from_below() {
        let of = |percent| percentile([0, 90, 0, 9, 1].into_iter(), percent);
        assert_eq!([0.0, 90.0, 90.1, 99.0, 99.9, 100.0].map(of), [1, 1, 3, 3, 4, 4].map(Some));
        assert_eq!(percentile([0, 0].into_iter(), 99.0), None);
    }

    proptest! {
        #[test]
        fn a_value_lies_within_the_bounds_of_its_bucket(value in 0..u64::MAX / 2, bits in 0_u32..6) {
            let bucket = bucket(value, bits);
            prop_assert!(least(bucket, bits) <= value && value <= greatest(bucket, bits));
            prop_assert!(greatest(bucket, bits) - least(bucket, bits) <= value >> bits);
        }
    }
}
