//! Key specifications: the positions of the keys among a command's arguments.

use crate::util::codec::integer::parse_integer;
use bytes::Bytes;

/// Redis's access flags for some keys, such as `RW` and `update`.
pub type Access = &'static [&'static str];

/// A key specification: where some keys are among the arguments, and how they are accessed.
#[derive(Clone, Copy, Debug)]
pub struct Keys {
    /// The position at which the search starts. The command's name is at 0.
    pub first: i32,
    /// How the keys are found from that position.
    pub find: Find,
    pub access: Access,
    /// An explanation, if the specification is surprising.
    pub note: Option<&'static str>,
}

/// How keys are found.
#[derive(Clone, Copy, Debug)]
pub enum Find {
    /// Every `step`th argument from the start up to `last` is a key. A negative `last` counts from the end.
    Range { last: i32, step: i32 },
    /// The argument at the start is the number of keys that follow it. They are `step` positions apart.
    Counted { step: i32 },
    /// The key is the argument of this option. If the option is repeated, the last one counts.
    Behind(&'static str, Options),
    /// The keys are the first half of the arguments after `STREAMS`, which proxies look for from the start on.
    Streams,
    /// Reported to proxies as unknown. Either the command derives the keys itself, or the arguments contain one as for
    /// [`Find::Behind`].
    Hidden(Option<(&'static str, Options)>),
}

/// The options of a command that take arguments, and how many each takes.
#[derive(Clone, Copy, Debug)]
pub struct Options(pub &'static [(&'static str, usize)]);

/// The options of `XREAD` and `XREADGROUP` that take arguments.
const READ_OPTIONS: Options = Options(&[("BLOCK", 1), ("CLAIM", 1), ("COUNT", 1), ("GROUP", 2)]);

impl Options {
    /// The positions of the options from `first` on that are followed by all their arguments. An option's argument is
    /// never treated as an option, even if it looks like one.
    pub fn places(self, arguments: &[Bytes], first: usize) -> impl Iterator<Item = usize> {
        let mut next = first;
        std::iter::from_fn(move || {
            let (place, argument) = (next, arguments.get(next)?);
            let option = self.0.iter().find(|(name, _)| argument.eq_ignore_ascii_case(name.as_bytes()));
            next += 1 + option.map_or(0, |(_, count)| *count);
            (next <= arguments.len()).then_some(place)
        })
    }
}

impl Keys {
    /// The positions of these keys among a request's arguments.
    pub fn places(self, arguments: &[Bytes]) -> impl Iterator<Item = usize> + use<> {
        let first = i64::from(self.first);
        let end = arguments.len() as i64 - 1;
        let (first, last, step) = match self.find {
            Find::Range { last, step } => {
                let last = i64::from(last);
                (first, if last < 0 { end + 1 + last } else { last.min(end) }, step.max(1) as usize)
            }
            Find::Counted { step } => {
                let count = arguments.get(first as usize).and_then(|argument| parse_integer(argument)).unwrap_or(0);
                (first + 1, first.saturating_add(count.saturating_mul(step.into())).min(end), step as usize)
            }
            Find::Behind(keyword, options) | Find::Hidden(Some((keyword, options))) => {
                let is_it = |place: &usize| arguments[*place].eq_ignore_ascii_case(keyword.as_bytes());
                let option = options.places(arguments, first as usize).filter(is_it).last();
                let place = option.map_or(end + 1, |place| place as i64 + 1);
                (place, place.min(end), 1)
            }
            Find::Streams => {
                let is_it = |place: &usize| arguments[*place].eq_ignore_ascii_case(b"STREAMS");
                let keyword = READ_OPTIONS.places(arguments, 1).find(is_it).map_or(end, |place| place as i64);
                (keyword + 1, keyword + (end - keyword) / 2, 1)
            }
            Find::Hidden(None) => (1, 0, 1),
        };
        (first..=last).step_by(step).map(|place| place as usize)
    }

    /// The first position, last position and step of the keys at fixed positions, for clients that predate key
    /// specifications. All are zero if there are no such keys.
    pub fn range(all: &[Option<Keys>]) -> (i32, i32, i32) {
        let mut known = all.iter().flatten().filter_map(|keys| match keys.find {
            Find::Range { last, step } => Some((keys.first, last, step)),
            _ => None,
        });
        let Some((first, last, step)) = known.next() else { return (0, 0, 0) };
        (first, known.next_back().map_or(last, |(_, last, _)| last), step)
    }

    /// Whether the positions of these keys depend on the arguments.
    pub fn move_about(&self) -> bool {
        !matches!(self.find, Find::Range { .. })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::arguments::target::test_support::arguments;

    fn keys(first: i32, find: Find) -> Keys {
        Keys { first, find, access: &[], note: None }
    }

    fn range(first: i32, last: i32) -> Keys {
        keys(first, Find::Range { last, step: 1 })
    }

    fn places(keys: Keys, text: &str) -> Vec<usize> {
        keys.places(&arguments(text)).collect()
    }

    #[test]
    fn two_key_specifications_combine_into_one_range() {
        assert_eq!(Keys::range(&[None, None]), (0, 0, 0));
        assert_eq!(Keys::range(&[Some(range(1, 1)), None]), (1, 1, 1));
        assert_eq!(Keys::range(&[Some(range(1, 1)), Some(range(2, 2))]), (1, 2, 1));
        assert_eq!(Keys::range(&[Some(range(2, 2)), Some(range(3, -1))]), (2, -1, 1));
        assert_eq!(Keys::range(&[Some(keys(1, Find::Counted { step: 1 }))]), (0, 0, 0));
        assert_eq!(Keys::range(&[Some(range(1, 1)), Some(keys(2, Find::Counted { step: 1 }))]), (1, 1, 1));
    }

    #[test]
    fn key_positions_end_at_the_last_argument() {
        assert_eq!(places(range(2, -1), "a b c d e"), [2, 3, 4]);
        assert_eq!(places(range(1, 2), "a b"), [1]);
        assert_eq!(places(range(2, -1), "a b"), [0; 0]);
    }

    #[test]
    fn movable_keys_are_found_from_the_arguments() {
        let counted = keys(1, Find::Counted { step: 1 });
        assert_eq!(places(counted, "zunion 2 a b WITHSCORES"), [2, 3]);
        assert_eq!(places(counted, "zunion 9 a b"), [2, 3]);
        for none in ["zunion", "zunion x a", "zunion 0 a", "zunion -1 a", "zunion 1"] {
            assert_eq!(places(counted, none), [0; 0], "{none}");
        }
        assert_eq!(places(counted, "zunion 9223372036854775807 a"), [2]);
        let options = Options(&[("STORE", 1), ("BY", 1), ("LIMIT", 2)]);
        let behind = keys(2, Find::Behind("STORE", options));
        assert_eq!(places(behind, "x STORE a store b c"), [4]);
        assert_eq!(places(behind, "x a STORE store c"), [3]);
        assert_eq!(places(behind, "x a STORE b BY store c"), [3]);
        for none in ["x", "x STORE a", "x a b STORE", "x a LIMIT 0 store b"] {
            assert_eq!(places(behind, none), [0; 0], "{none}");
        }
        assert_eq!(places(keys(0, Find::Hidden(None)), "sort a BY b"), [0; 0]);
        assert_eq!(places(keys(2, Find::Hidden(Some(("STORE", options)))), "sort a BY b STORE c"), [5]);
    }
}
