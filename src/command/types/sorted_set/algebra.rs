//! Weighted union, intersection and difference of sorted sets and sets, including the variants that store the result.

use super::{SORTED_SET, members_reply};
use crate::command::arguments::double::double_or;
use crate::command::arguments::{integer, integer_from, is, syntax_error};
use crate::command::types::held::{Scored, store, wrong_type};
use crate::command::types::names::{Lookup, Names};
use crate::command::types::{Call, Effect};
use crate::domain::collection::{Held, Kind, Member};
use crate::resp::reply::Reply;
use bytes::Bytes;

/// The set operation that combines the inputs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Join {
    Union,
    Intersection,
    Difference,
}

/// Whether the result is returned, stored or only counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Output {
    Returned,
    Stored,
    Counted,
}

/// How a member's scores from several inputs are combined.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Aggregate {
    Sum,
    Min,
    Max,
    /// The sum of the weights of the inputs that contain the member.
    Count,
}

impl Aggregate {
    fn join(self, before: f64, other: f64) -> f64 {
        match self {
            Aggregate::Sum | Aggregate::Count => not_nan(before + other),
            Aggregate::Min if other < before => other,
            Aggregate::Max if other > before => other,
            Aggregate::Min | Aggregate::Max => before,
        }
    }
}

/// Maps NaN, which results from inf − inf or 0 · inf, to 0.
fn not_nan(score: f64) -> f64 {
    if score.is_nan() { 0.0 } else { score }
}

/// An input collection. Each member has a score of 1 in a plain set, and with `AGGREGATE COUNT`.
#[derive(Clone, Copy, Debug)]
struct Source<'a> {
    members: &'a [Member],
    ignores_scores: bool,
    weight: f64,
}

impl<'a> Source<'a> {
    fn of(held: Option<&'a Held>) -> Result<Source<'a>, Reply> {
        let (members, ignores_scores): (&[Member], bool) = match held {
            None | Some(Held::Nothing) => (&[], false),
            Some(Held::Collection(held)) if matches!(held.kind, Kind::Set | Kind::SortedSet) => {
                (&held.members, held.kind == Kind::Set)
            }
            Some(_) => return Err(wrong_type()),
        };
        Ok(Source { members, ignores_scores, weight: 1.0 })
    }

    fn score(&self, member: &Member) -> f64 {
        if self.ignores_scores { 1.0 } else { Scored::of(member).score }
    }
}

/// The options that follow the keys.
#[derive(Clone, Copy, Debug)]
struct Options {
    aggregate: Aggregate,
    with_scores: bool,
    /// The count at which `ZINTERCARD` stops.
    limit: usize,
}

impl Options {
    fn read(arguments: &[Bytes], sources: &mut [Source<'_>], join: Join, output: Output) -> Result<Options, Reply> {
        let mut options = Options { aggregate: Aggregate::Sum, with_scores: false, limit: usize::MAX };
        let is_weighted = join != Join::Difference && output != Output::Counted;
        let mut rest = arguments;
        while let [argument, after @ ..] = rest {
            rest = after;
            match argument {
                argument if is_weighted && is(argument, "WEIGHTS") && after.len() >= sources.len() => {
                    for (source, weight) in sources.iter_mut().zip(after) {
                        source.weight = double_or(weight, "ERR weight value is not a float")?;
                    }
                    rest = &after[sources.len()..];
                }
                argument if is_weighted && is(argument, "AGGREGATE") && !after.is_empty() => {
                    options.aggregate = match &after[0] {
                        argument if is(argument, "SUM") => Aggregate::Sum,
                        argument if is(argument, "MIN") => Aggregate::Min,
                        argument if is(argument, "MAX") => Aggregate::Max,
                        argument if is(argument, "COUNT") => Aggregate::Count,
                        _ => return Err(syntax_error()),
                    };
                    rest = &after[1..];
                }
                argument if output == Output::Returned && is(argument, "WITHSCORES") => options.with_scores = true,
                argument if output == Output::Counted && is(argument, "LIMIT") && !after.is_empty() => {
                    let limit = integer_from(0, &after[0], "ERR LIMIT can't be negative")?;
                    options.limit = if limit == 0 { usize::MAX } else { limit as usize };
                    rest = &after[1..];
                }
                _ => return Err(syntax_error()),
            }
        }
        sources.iter_mut().for_each(|source| source.ignores_scores |= options.aggregate == Aggregate::Count);
        Ok(options)
    }
}

/// Runs `ZUNION`, `ZINTER`, `ZDIFF` or one of their variants:
/// - `ZUNION numkeys key [key …] [WEIGHTS weight …] [AGGREGATE SUM|MIN|MAX|COUNT] [WITHSCORES]`. A difference takes neither
///   `WEIGHTS` nor `AGGREGATE`.
/// - `ZUNIONSTORE destination numkeys key [key …] …` takes no `WITHSCORES`, and returns the result's size.
/// - `ZINTERCARD numkeys key [key …] [LIMIT limit]` returns the size of the intersection, up to the limit.
pub fn combine(call: &Call<'_>, keys: &[Held], join: Join, output: Output) -> Result<Effect, Reply> {
    let is_stored = output == Output::Stored;
    let arguments = &call.arguments[if is_stored { 2 } else { 1 }..];
    let count = integer(&arguments[0])?;
    if count < 1 {
        let command = String::from_utf8_lossy(&call.arguments[0]).to_lowercase();
        return Err(Reply::error(format!("ERR at least 1 input key is needed for '{command}' command")));
    }
    let count = usize::try_from(count).ok().filter(|count| *count < arguments.len()).ok_or_else(syntax_error)?;
    let first = usize::from(is_stored);
    let mut sources: Vec<Source> =
        (first..first + count).map(|place| Source::of(keys.get(place))).collect::<Result<_, _>>()?;
    let options = Options::read(&arguments[1 + count..], &mut sources, join, output)?;
    if join != Join::Difference {
        // Start with the smallest input. This is fastest, and the order also affects floating-point sums.
        sources.sort_by_key(|source| source.members.len());
    }
    let mut found = match join {
        Join::Union => union(&sources, options.aggregate),
        Join::Intersection => intersection(&sources, options),
        Join::Difference => difference(&sources),
    };
    if is_stored {
        return store(SORTED_SET, found.iter().map(Scored::kept).collect());
    }
    if output == Output::Counted {
        return Effect::reply(Reply::number(found.len()));
    }
    found.sort_unstable_by(Scored::order);
    Effect::reply(members_reply(&found, options.with_scores, call.resp3))
}

fn union<'a>(sources: &[Source<'a>], aggregate: Aggregate) -> Vec<Scored<'a>> {
    let mut scores = Names::with_capacity(sources.last().map_or(0, |largest| largest.members.len()));
    for source in sources {
        for member in source.members {
            let score = not_nan(source.weight * source.score(member));
            match scores.get_mut(&member.name) {
                Some(before) => *before = aggregate.join(*before, score),
                None => {
                    scores.insert(&member.name, score);
                }
            }
        }
    }
    scores.into_entries().into_iter().map(|(name, score)| Scored { score, name }).collect()
}

fn intersection<'a>(sources: &[Source<'a>], options: Options) -> Vec<Scored<'a>> {
    let Some((smallest, others)) = sources.split_first() else { return Vec::new() };
    if smallest.members.is_empty() {
        return Vec::new();
    }
    let others: Vec<(&Source, Lookup)> =
        others.iter().map(|source| (source, Lookup::new(source.members, smallest.members.len()))).collect();
    let joined = |member: &'a Member| {
        let first = not_nan(smallest.weight * smallest.score(member));
        let score = others.iter().try_fold(first, |score, (source, lookup)| {
            let other = source.score(lookup.get(&member.name)?) * source.weight;
            Some(options.aggregate.join(score, other))
        });
        score.map(|score| Scored { score, name: &member.name })
    };
    smallest.members.iter().filter_map(joined).take(options.limit).collect()
}

fn difference<'a>(sources: &[Source<'a>]) -> Vec<Scored<'a>> {
    let Some((first, others)) = sources.split_first() else { return Vec::new() };
    let others: Vec<Lookup> = others.iter().map(|source| Lookup::new(source.members, first.members.len())).collect();
    let in_none = |member: &&Member| others.iter().all(|other| other.get(&member.name).is_none());
    let scored = |member: &'a Member| Scored { score: first.score(member), name: &member.name };
    first.members.iter().filter(in_none).map(scored).collect()
}

#[cfg(test)]
mod tests {
    use crate::command::types::tests::support::check;

    #[test]
    fn scores_are_weighted_and_aggregated() {
        check(&[
            ("ZUNION 3 z y s WITHSCORES", "*[\"d\", \"0\", \"b\", \"3.5\", \"c\", \"4\", \"a\", \"12\"]"),
            ("ZINTER 2 z y WEIGHTS 2 -1 WITHSCORES", "*[\"a\", \"-8\"]"),
            ("ZINTER 2 z y AGGREGATE MAX WITHSCORES", "*[\"a\", \"10\"]"),
            ("ZDIFF 2 z y", "*[\"b\", \"c\"]"),
            ("ZINTERSTORE new 2 z y WEIGHTS inf 0", ":1; new: SortedSet a=inf"),
            ("ZDIFFSTORE z 2 y y", ":0; z: delete"),
            ("ZINTERCARD 2 z s LIMIT 2", ":2"),
            ("ZUNIONSTORE new 0 z", "-ERR at least 1 input key is needed for 'zunionstore' command"),
        ]);
    }
}
