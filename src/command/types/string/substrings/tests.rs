use super::*;
use crate::command::arguments::target::or_reply;
use crate::command::arguments::target::test_support::{after_get, arguments, one, replies, target};
use crate::domain::object::Object;
use proptest::prelude::*;

#[test]
fn getrange_refuses_an_invalid_index() {
    let not_a_number = Reply::error("ERR value is not an integer or out of range");
    assert_eq!(replies(or_reply(getrange_at(target(), &arguments("getrange k 0 x")))), not_a_number);
}

#[test]
fn getrange_of_a_missing_key_is_empty() {
    let piece = |text, old| replies(after_get(or_reply(getrange_at(target(), &arguments(text))), old));
    assert_eq!(piece("getrange k 0 -1", Object::default()), Reply::Bulk(Bytes::new()));
    assert_eq!(piece("getrange k 1 -2", one("hello")), Reply::Bulk("ell".into()));
}

proptest! {
    #[test]
    fn a_range_contains_the_indexes_from_start_to_end(start in -9i64..9, end in -9i64..9, length in 0i64..7) {
        let naive: Vec<i64> = (0..length)
            .filter(|at| {
                let from = if start < 0 { start + length } else { start };
                let to = if end < 0 { (end + length).max(0) } else { end };
                (from..=to).contains(at) && !(start < 0 && end < 0 && start > end)
            })
            .collect();
        let named = range(start, end, length as u64).map_or(vec![], |(from, to)| (from as i64..to as i64).collect());
        prop_assert_eq!(named, naive);
    }

    #[test]
    fn a_range_never_exceeds_the_length(start: i64, end: i64, length: u64) {
        if let Some((from, to)) = range(start, end, length) {
            prop_assert!(from < to && to <= length);
        }
    }
}
