//! `SORT` and `SORT_RO`.
//!
//! Contract: the evaluator receives its keys in this order: the key to sort, the `STORE` destination if there is one,
//! and the keys that [`further_keys`] returns. Those begin with one key per element for the `BY` pattern, followed by
//! the keys of the `GET` patterns for each element in the result.

use super::held::{Scored, store_at, wrong_type};
use super::sorted_set::ranked;
use super::{Call, Effect};
use crate::command::arguments::double::sort_weight;
use crate::command::arguments::{integer, is, syntax_error};
use crate::domain::allowance::Claim;
use crate::domain::collection::{Held, Kind, Member};
use crate::resp::reply::Reply;
use bytes::Bytes;
use std::cmp::Ordering;

/// The memory per element and pattern for the reference, its value and its reply, excluding the key name.
const REFERENCE_BYTES: usize = 192;

#[derive(Debug, Default)]
struct Options<'a> {
    descending: bool,
    alphabetic: bool,
    /// The offset and count of `LIMIT`.
    offset: i64,
    limit: i64,
    by: Option<&'a Bytes>,
    /// Whether a `BY` pattern has no `*`, which disables sorting.
    unsorted: bool,
    gets: Vec<&'a Bytes>,
    stored: bool,
}

impl<'a> Options<'a> {
    fn read(arguments: &'a [Bytes], stores: bool) -> Result<Options<'a>, Reply> {
        let mut options = Options { limit: -1, ..Options::default() };
        let mut rest = arguments;
        while let [argument, after @ ..] = rest {
            let mut used = 1;
            match (&argument[..], after) {
                (argument, _) if is(argument, "ASC") => (options.descending, used) = (false, 0),
                (argument, _) if is(argument, "DESC") => (options.descending, used) = (true, 0),
                (argument, _) if is(argument, "ALPHA") => (options.alphabetic, used) = (true, 0),
                (argument, [offset, limit, ..]) if is(argument, "LIMIT") => {
                    (options.offset, options.limit, used) = (integer(offset)?, integer(limit)?, 2);
                }
                (argument, [_, ..]) if stores && is(argument, "STORE") => options.stored = true,
                (argument, [pattern, ..]) if is(argument, "BY") => {
                    options.by = Some(pattern);
                    options.unsorted |= !pattern.contains(&b'*');
                }
                (argument, [pattern, ..]) if is(argument, "GET") => options.gets.push(pattern),
                _ => return Err(syntax_error()),
            }
            rest = &after[used..];
        }
        Ok(options)
    }

    /// How many keys the request itself names.
    fn named(&self) -> usize {
        1 + usize::from(self.stored)
    }
}

/// A pattern with an element substituted for its `*`. It refers to a key, or to a field of a hash.
struct Reference {
    key: Bytes,
    field: Option<Bytes>,
}

impl Reference {
    /// Returns `None` if the pattern has no `*`.
    fn new(pattern: &[u8], element: &[u8]) -> Option<Reference> {
        let star = pattern.iter().position(|byte| *byte == b'*')?;
        let (before, after) = (&pattern[..star], &pattern[star + 1..]);
        let arrow = after.windows(2).position(|two| two == b"->").filter(|arrow| arrow + 2 < after.len());
        let (after, field) = match arrow {
            Some(arrow) => (&after[..arrow], Some(Bytes::copy_from_slice(&after[arrow + 2..]))),
            None => (after, None),
        };
        Some(Reference { key: [before, element, after].concat().into(), field })
    }

    fn value(&self, held: &Held) -> Option<Bytes> {
        match (held, &self.field) {
            (Held::String(value), None) => Some(value.clone()),
            (Held::Collection(hash), Some(field)) if hash.kind == Kind::Hash => hash.value(field).cloned(),
            _ => None,
        }
    }
}

/// Claims the memory needed to expand every pattern for every element.
fn claim_references(call: &Call<'_>, patterns: &[&Bytes], elements: &[&Bytes]) -> Result<Claim, Reply> {
    let for_each_element: usize = patterns.iter().map(|pattern| pattern.len() + REFERENCE_BYTES).sum();
    let starred = patterns.iter().filter(|pattern| pattern.contains(&b'*')).count();
    let copied = elements.iter().map(|element| element.len()).sum::<usize>().saturating_mul(starred);
    Ok(call.allowance.claim(for_each_element.saturating_mul(elements.len()).saturating_add(copied))?)
}

/// The options of a request and the elements to sort.
struct Sorting<'a> {
    options: Options<'a>,
    kind: Kind,
    elements: Vec<&'a Bytes>,
}

impl<'a> Sorting<'a> {
    fn new(call: &Call<'a>, keys: &'a [Held]) -> Result<Sorting<'a>, Reply> {
        // SORT_RO does not accept STORE.
        let options = Options::read(&call.arguments[2..], is(&call.arguments[0], "SORT"))?;
        let (kind, elements) = match keys.first() {
            None | Some(Held::Nothing) => (Kind::List, Vec::new()),
            Some(Held::Collection(held)) => match held.kind {
                Kind::List => (Kind::List, held.members.iter().map(|element| &element.value).collect()),
                Kind::Set => (Kind::Set, held.members.iter().map(|member| &member.name).collect()),
                Kind::SortedSet => {
                    let members: Vec<Scored> = held.members.iter().map(Scored::of).collect();
                    let length = members.len();
                    (Kind::SortedSet, ranked(members, 0, length).into_iter().map(|member| member.name).collect())
                }
                _ => return Err(wrong_type()),
            },
            Some(Held::String(_)) => return Err(wrong_type()),
        };
        Ok(Sorting { options, kind, elements })
    }

    /// The `BY` pattern, unless sorting is disabled.
    fn weight_pattern(&self) -> Option<&'a Bytes> {
        self.options.by.filter(|_| !self.options.unsorted)
    }

    /// The elements of the result, in order. `weights` holds the contents of the keys that `BY` refers to.
    fn sorted(&self, weights: &[Held]) -> Result<Vec<&'a Bytes>, Reply> {
        let options = &self.options;
        let mut elements = self.elements.clone();
        if options.unsorted {
            if self.kind == Kind::Set && options.stored {
                // A set has no order to preserve, so sort it to make the stored list deterministic.
                elements.sort_unstable();
            }
            if options.descending && (self.kind != Kind::Set || options.stored) {
                elements.reverse();
            }
        } else {
            elements = self.compared(weights)?;
        }
        let offset = usize::try_from(options.offset).unwrap_or(0);
        let limit = usize::try_from(options.limit).unwrap_or(usize::MAX);
        Ok(elements.into_iter().skip(offset).take(limit).collect())
    }

    fn compared(&self, weights: &[Held]) -> Result<Vec<&'a Bytes>, Reply> {
        let weight = |(place, element): (usize, &'a Bytes)| match self.weight_pattern() {
            None => Some(element.clone()),
            Some(pattern) => Reference::new(pattern, element)?.value(weights.get(place)?),
        };
        let weights: Vec<Option<Bytes>> = self.elements.iter().copied().enumerate().map(weight).collect();
        let directed = |order: Ordering| if self.options.descending { order.reverse() } else { order };
        if self.options.alphabetic {
            let mut pairs: Vec<(Option<Bytes>, &Bytes)> =
                weights.into_iter().zip(self.elements.iter().copied()).collect();
            // Elements without a weight sort first.
            pairs.sort_by(|one, other| directed(one.0.cmp(&other.0)));
            return Ok(pairs.into_iter().map(|(_, element)| element).collect());
        }
        let number = |weight: Option<Bytes>| weight.map_or(Some(0.0), |text| sort_weight(&text));
        let numbers: Option<Vec<f64>> = weights.into_iter().map(number).collect();
        let numbers = numbers.ok_or_else(|| Reply::error("ERR One or more scores can't be converted into double"))?;
        let pairs = numbers.into_iter().zip(self.elements.iter().copied());
        let mut pairs: Vec<Scored> = pairs.map(|(score, name)| Scored { score, name }).collect();
        pairs.sort_by(|one, other| directed(one.order(other)));
        Ok(pairs.into_iter().map(|pair| pair.name).collect())
    }

    /// Expands each `GET` pattern for each element, into either a reference or, for `#`, the element itself.
    fn references(&self, elements: &[&Bytes]) -> Vec<(Option<Reference>, Option<Bytes>)> {
        let of = |element: &Bytes| {
            let reference = |pattern: &&Bytes| match &pattern[..] {
                b"#" => (None, Some(element.clone())),
                pattern => (Reference::new(pattern, element), None),
            };
            self.options.gets.iter().map(reference).collect::<Vec<_>>()
        };
        elements.iter().flat_map(|element| of(element)).collect()
    }
}

/// The keys that must still be read. The list is empty if the request is ready for evaluation, or if it is invalid; the
/// evaluator then reports the error.
pub fn further_keys(call: &Call<'_>, keys: &[Held]) -> Result<Vec<Bytes>, Reply> {
    let Ok(sorting) = Sorting::new(call, keys) else { return Ok(Vec::new()) };
    let read = keys.len().saturating_sub(sorting.options.named());
    let weights = match sorting.weight_pattern() {
        Some(pattern) if read == 0 => {
            let _claim = claim_references(call, &[pattern], &sorting.elements)?;
            let key = |element: &&Bytes| Reference::new(pattern, element).map(|reference| reference.key);
            return Ok(sorting.elements.iter().filter_map(key).collect());
        }
        Some(_) => sorting.elements.len(),
        None => 0,
    };
    if read > weights {
        return Ok(Vec::new());
    }
    let Ok(elements) = sorting.sorted(&keys[keys.len() - read..]) else { return Ok(Vec::new()) };
    let _claim = claim_references(call, &sorting.options.gets, &elements)?;
    let references = sorting.references(&elements).into_iter();
    Ok(references.filter_map(|(reference, _)| reference).map(|reference| reference.key).collect())
}

/// `SORT key [BY pattern] [LIMIT offset count] [GET pattern …] [ASC|DESC] [ALPHA] [STORE destination]`, and `SORT_RO`.
pub fn sort(call: &Call<'_>, keys: &[Held]) -> Result<Effect, Reply> {
    let sorting = Sorting::new(call, keys)?;
    let further = keys.get(sorting.options.named()..).unwrap_or_default();
    let weights = if sorting.weight_pattern().is_some() { sorting.elements.len() } else { 0 };
    let (weights, rest) = further.split_at(weights.min(further.len()));
    let elements = sorting.sorted(weights)?;
    let _claim = claim_references(call, &sorting.options.gets, &elements)?;
    let values: Vec<Option<Bytes>> = if sorting.options.gets.is_empty() {
        elements.into_iter().cloned().map(Some).collect()
    } else {
        let mut rest = rest.iter();
        let value = |(reference, itself): (Option<Reference>, Option<Bytes>)| match reference {
            Some(reference) => rest.next().and_then(|held| reference.value(held)),
            None => itself,
        };
        sorting.references(&elements).into_iter().map(value).collect()
    };
    if !sorting.options.stored {
        return Effect::reply(Reply::Array(
            values.into_iter().map(|value| value.map_or(Reply::Null, Reply::Bulk)).collect(),
        ));
    }
    let element = |value: Option<Bytes>| Member { name: Bytes::new(), value: value.unwrap_or_default() };
    store_at(1, Kind::List, values.into_iter().map(element).collect())
}

#[cfg(test)]
mod tests {
    use crate::command::types::tests::support::check;

    #[test]
    fn by_and_get_patterns_read_other_keys() {
        check(&[
            ("SORT l ALPHA", "*[\"a\", \"a\", \"b\", \"c\"]"),
            ("SORT l", "-ERR One or more scores can't be converted into double"),
            ("SORT s BY nosort GET # GET *->a GET *", "*[\"a\", $nil, $nil, \"b\", $nil, $nil, \"c\", $nil, $nil]"),
            ("SORT s BY h*->a LIMIT 0 2 DESC", "*[\"c\", \"b\"]"),
            ("SORT z BY nosort DESC STORE new", ":3; new: List =c =b =a"),
            ("SORT none STORE q", ":0; q: delete"),
            ("SORT_RO l ALPHA STORE new", "-ERR syntax error"),
        ]);
    }
}
