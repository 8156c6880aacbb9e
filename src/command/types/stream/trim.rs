//! Removes the oldest entries of a stream, for `XADD` and `XTRIM`.

use super::delete::{Policy, References};
use super::event::Event;
use super::id::Id;
use super::layout::{NODE_ENTRIES, Stream, first};
use crate::resp::reply::Reply;

/// The most entries that an approximate trim removes unless it has a `LIMIT`.
const DEFAULT_LIMIT: usize = 100 * NODE_ENTRIES;

/// Where trimming stops.
#[derive(Clone, Copy)]
pub enum Threshold {
    /// `MAXLEN`
    MaxLength(usize),
    /// `MINID`
    MinId(Id),
}

/// The trimming options of a command.
#[derive(Default)]
pub struct Trim {
    /// Without a threshold, nothing is removed.
    pub threshold: Option<Threshold>,
    /// Whether the threshold follows `~`.
    pub is_approximate: bool,
    /// The argument of `LIMIT`.
    pub limit: Option<usize>,
    /// The policy for entries that a group has not acknowledged.
    pub policy: Option<Policy>,
}

impl Trim {
    /// Removes entries and returns their number. `added` is the entry that this command has appended.
    pub fn apply(&self, stream: &mut Stream<'_>, added: Option<Id>) -> Result<usize, Reply> {
        let Some(threshold) = self.threshold else { return Ok(0) };
        let ranks = stream.entry_ranks();
        let length = ranks.len() + usize::from(added.is_some());
        let surplus = length.saturating_sub(match threshold {
            Threshold::MaxLength(max_length) => max_length,
            Threshold::MinId(min_id) => {
                stream.entry_ranks_between(min_id, Id::MAX).len() + usize::from(added.is_some_and(|id| id >= min_id))
            }
        });
        if surplus == 0 {
            return Ok(0);
        }
        let limit = Some(self.limit.unwrap_or(DEFAULT_LIMIT)).filter(|limit| self.is_approximate && *limit > 0);
        let limit = limit.unwrap_or(usize::MAX);
        // Redis stores entries in nodes, of which the first and the last may be partly filled.
        let removed_before = (stream.header.entries_added as usize).saturating_sub(length);
        let place_in_node = |index: usize| (removed_before % NODE_ENTRIES + index) % NODE_ENTRIES;
        let mut count = surplus.min(limit);
        if let Some(policy) = self.policy.filter(|policy| *policy != Policy::KeepReferences) {
            let references = References::new(stream, policy);
            let deletable = stream.entry_ranks_between(Id::MIN, references.last_deletable);
            let examined_max = match threshold {
                Threshold::MaxLength(_) => count + references.kept_max,
                Threshold::MinId(_) => surplus.min(count + references.kept_max),
            };
            let ids = stream.entries(first(deletable, examined_max)).map(|(id, _)| id).chain(added);
            count = 0;
            for (index, id) in ids.take(examined_max).enumerate() {
                // With these policies, Redis trims exactly, but does not enter a node that could exceed the limit.
                let rest_of_node = (NODE_ENTRIES - place_in_node(index)).min(length.saturating_sub(index));
                if count == surplus || count + rest_of_node > limit {
                    break;
                } else if references.release(stream, id)? {
                    stream.reserve(0)?;
                    stream.remove_entry(id);
                    count += 1;
                }
            }
        } else {
            if self.is_approximate && count < length {
                count = count.saturating_sub(place_in_node(count));
            }
            stream.remove_ranks(first(ranks, count))?;
            added.filter(|_| count == length).into_iter().for_each(|id| stream.remove_entry(id));
        }
        if count > 0 {
            stream.emit(Event::Trim);
        }
        Ok(count)
    }
}
