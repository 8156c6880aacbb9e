//! The commands that add, trim and list entries: `XADD`, `XTRIM`, `XSETID`, `XLEN`, `XRANGE` and `XREVRANGE`.

use super::delete::{Policy, References};
use super::event::Event;
use super::id::{self, Id};
use super::idempotency::{LIMITS_OPTION, content_id, count_duplicate, parse_limits};
use super::layout::{Fields, NODE_ENTRIES, Stream, first};
use super::producers::{Idempotency, Message};
use crate::command::arguments::{integer, is, syntax_error, wrong_number_of_arguments};
use crate::command::types::Call;
use crate::resp::reply::Reply;
use bytes::Bytes;

/// An internal option of `XADD` and `XTRIM`, which marks a command from an append-only file. Redis logs forms that it
/// refuses from clients: an exact threshold with `LIMIT`, and `IDMP` with the entry's ID, or with `*` for a duplicate.
pub const LOGGED_OPTION: &str = "DYN.LOGGED";

/// The ID argument of `XADD`.
#[derive(Clone, Copy)]
enum NewId {
    Automatic,
    InMillisecond(u64),
    Exact(Id),
}

impl NewId {
    fn parse_explicit(argument: &[u8]) -> Result<NewId, Reply> {
        match argument.strip_suffix(b"-*") {
            Some(ms) if ms.contains(&b'-') => Err(id::invalid()),
            Some(ms) => Ok(NewId::InMillisecond(Id::parse(ms)?.ms())),
            None => Id::parse(argument).map(NewId::Exact),
        }
    }

    /// Resolves the argument to an ID, or returns `None` if that ID would be below `min_id`.
    fn resolve(self, min_id: Id, now_ms: u64) -> Option<Id> {
        match self {
            NewId::Automatic => Some(min_id.max(Id::new(now_ms, 0))),
            NewId::InMillisecond(ms) => (ms >= min_id.ms()).then(|| min_id.max(Id::new(ms, 0))),
            NewId::Exact(id) => (id >= min_id).then_some(id),
        }
    }
}

/// The most entries that an approximate trim removes unless it has a `LIMIT`.
const DEFAULT_LIMIT: usize = 100 * NODE_ENTRIES;

/// Where trimming stops.
#[derive(Clone, Copy)]
enum Threshold {
    /// `MAXLEN`
    MaxLength(usize),
    /// `MINID`
    MinId(Id),
}

/// The trimming options of a command.
#[derive(Default)]
struct Trim {
    /// Without a threshold, nothing is removed.
    threshold: Option<Threshold>,
    /// Whether the threshold follows `~`.
    is_approximate: bool,
    /// The argument of `LIMIT`.
    limit: Option<usize>,
    /// The policy for entries that a group has not acknowledged.
    policy: Option<Policy>,
}

impl Trim {
    /// Removes the oldest entries and returns their number. `added` is the entry that this command has appended.
    fn apply(&self, stream: &mut Stream<'_>, added: Option<Id>) -> Result<usize, Reply> {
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

/// The options of `XADD` and `XTRIM`.
#[derive(Default)]
struct Options<'a> {
    trim: Trim,
    /// The producer, and the idempotent ID unless the option is `IDMPAUTO`.
    sender: Option<(&'a Bytes, Option<&'a Bytes>)>,
    /// The limits for the idempotent IDs of a new stream.
    limits: Option<Idempotency>,
    is_logged: bool,
    must_exist: bool,
    /// The ID of `XADD`, and the arguments that follow it.
    entry: Option<(NewId, &'a [Bytes])>,
}

impl<'a> Options<'a> {
    fn parse(mut rest: &'a [Bytes], is_add: bool) -> Result<Options<'a>, Reply> {
        let mut options = Options::default();
        while let [option, after @ ..] = rest {
            rest = match after {
                _ if is_add && option == "*" => {
                    options.entry = Some((NewId::Automatic, after));
                    break;
                }
                [_, ..] if is(option, "MAXLEN") || is(option, "MINID") => options.parse_threshold(option, after)?,
                [limit, after @ ..] if is(option, "LIMIT") => {
                    options.trim.limit = Some(not_negative(limit, "ERR The LIMIT argument must be >= 0.")?);
                    after
                }
                _ if options.trim.policy.is_none() && Policy::parse(option).is_some() => {
                    options.trim.policy = Policy::parse(option);
                    after
                }
                _ if is(option, LOGGED_OPTION) => {
                    options.is_logged = true;
                    after
                }
                _ if !is_add => return Err(syntax_error()),
                [producer, id, after @ ..] if is(option, "IDMP") => {
                    options.set_sender("IDMP", producer, Some(id))?;
                    after
                }
                [producer, after @ ..] if is(option, "IDMPAUTO") => {
                    options.set_sender("IDMPAUTO", producer, None)?;
                    after
                }
                [duration, size, after @ ..] if is(option, LIMITS_OPTION) => {
                    options.limits = Some(parse_limits(duration, size)?);
                    after
                }
                _ if is(option, "NOMKSTREAM") => {
                    options.must_exist = true;
                    after
                }
                _ => {
                    options.entry = Some((NewId::parse_explicit(option)?, after));
                    break;
                }
            };
        }
        let has_explicit_id = matches!(options.entry, Some((NewId::Exact(_) | NewId::InMillisecond(_), _)));
        let problem = match (options.trim.threshold, options.trim.limit) {
            _ if options.is_logged => return Ok(options),
            _ if has_explicit_id && options.sender.is_some() => {
                "IDMP/IDMPAUTO can be used only with auto-generated IDs"
            }
            (None, Some(1..)) => "LIMIT cannot be used without specifying a trimming strategy",
            (None, _) if !is_add => "XTRIM must be called with a trimming strategy",
            (_, Some(_)) if !options.trim.is_approximate => "LIMIT cannot be used without the special ~ option",
            _ => return Ok(options),
        };
        Err(Reply::error(format!("ERR syntax error, {problem}")))
    }

    /// Parses the arguments of `MAXLEN` or `MINID`, and returns those that follow.
    fn parse_threshold(&mut self, option: &[u8], arguments: &'a [Bytes]) -> Result<&'a [Bytes], Reply> {
        if self.trim.threshold.is_some() {
            return Err(Reply::error("ERR syntax error, MAXLEN and MINID options at the same time are not compatible"));
        }
        let at = usize::from(arguments.len() > 1 && matches!(&arguments[0][..], b"~" | b"="));
        self.trim.is_approximate = at == 1 && arguments[0] == "~";
        self.trim.threshold = Some(match is(option, "MAXLEN") {
            true => Threshold::MaxLength(not_negative(&arguments[at], "ERR The MAXLEN argument must be >= 0.")?),
            false => Threshold::MinId(Id::parse(&arguments[at])?),
        });
        Ok(&arguments[at + 1..])
    }

    fn set_sender(&mut self, option: &str, producer: &'a Bytes, idempotent_id: Option<&'a Bytes>) -> Result<(), Reply> {
        let problem = match self.sender.replace((producer, idempotent_id)) {
            Some(_) => "IDMP/IDMPAUTO specified multiple times".to_owned(),
            None if producer.is_empty() => format!("{option} requires a non-empty producer ID"),
            None if idempotent_id.is_some_and(Bytes::is_empty) => {
                format!("{option} requires a non-empty idempotent ID")
            }
            None => return Ok(()),
        };
        Err(Reply::error(format!("ERR syntax error, {problem}")))
    }
}

fn not_negative(argument: &[u8], error: &str) -> Result<usize, Reply> {
    usize::try_from(integer(argument)?).map_err(|_| Reply::error(error))
}

/// `XADD key [NOMKSTREAM] [KEEPREF|DELREF|ACKED] [IDMPAUTO producer|IDMP producer idempotent-id]
/// [MAXLEN|MINID [=|~] threshold [LIMIT count]] *|id field value [field value ...]`
pub fn xadd(call: &Call<'_>, stream: &mut Stream<'_>) -> Result<Reply, Reply> {
    let options = Options::parse(&call.arguments[2..], true)?;
    let entry = options.entry.filter(|(_, items)| !items.is_empty() && items.len().is_multiple_of(2));
    let (id, items) = entry.ok_or_else(|| wrong_number_of_arguments("xadd"))?;
    if matches!(id, NewId::Exact(Id::MIN)) {
        return Err(Reply::error("ERR The ID specified in XADD must be greater than 0-0"));
    }
    if options.must_exist && !stream.exists() {
        return Ok(Reply::Null);
    }
    if let Some(limits) = options.limits.filter(|_| !stream.exists()) {
        limits.store(stream);
    }
    let sender = options.sender.map(|(producer, id)| (producer, id.cloned().unwrap_or_else(|| content_id(items))));
    let message = sender.as_ref().map(|(producer, idempotent_id)| Message { producer, idempotent_id });
    if let Some(message) = message.filter(|_| matches!(id, NewId::Automatic)) {
        let earlier = message.entry_id(stream, call.now_ms);
        if earlier.is_some() || options.is_logged {
            count_duplicate(stream);
            return Ok(earlier.map_or(Reply::Null, Id::reply));
        }
    }
    let Some(min_id) = stream.header.last_id.next() else {
        return Err(Reply::error("ERR The stream has exhausted the last possible ID, unable to add more items"));
    };
    let Some(id) = id.resolve(min_id, call.now_ms) else {
        return Err(Reply::error("ERR The ID specified in XADD is equal or smaller than the target stream top item"));
    };
    stream.put_entry(id, Fields::new(items));
    stream.header.last_id = id;
    stream.header.entries_added = stream.header.entries_added.saturating_add(1);
    stream.emit(Event::Add);
    if let Some(message) = message {
        message.remember(stream, id, call.now_ms)?;
    }
    options.trim.apply(stream, Some(id))?;
    Ok(id.reply())
}

/// `XTRIM key MAXLEN|MINID [=|~] threshold [LIMIT count] [KEEPREF|DELREF|ACKED]`
pub fn xtrim(call: &Call<'_>, stream: &mut Stream<'_>) -> Result<Reply, Reply> {
    Options::parse(&call.arguments[2..], false)?.trim.apply(stream, None).map(Reply::number)
}

/// `XSETID key last-id [ENTRIESADDED entries-added] [MAXDELETEDID max-deleted-id]`
pub fn xsetid(call: &Call<'_>, stream: &mut Stream<'_>) -> Result<Reply, Reply> {
    let too_small = |what: &str, than: &str| {
        Err(Reply::error(format!("ERR The {what} specified in XSETID is smaller than {than}")))
    };
    let (id, mut entries_added, mut max_deleted_id) = (Id::parse(&call.arguments[2])?, None, Id::MIN);
    for option in call.arguments[3..].chunks(2) {
        match option {
            [name, value] if is(name, "ENTRIESADDED") => {
                entries_added = Some(not_negative(value, "ERR entries_added must be positive")?);
            }
            [name, value] if is(name, "MAXDELETEDID") => {
                max_deleted_id = Id::parse(value)?;
                if id < max_deleted_id {
                    return too_small("ID", "the provided max_deleted_entry_id");
                }
            }
            _ => return Err(syntax_error()),
        }
    }
    stream.require_key()?;
    if id < stream.header.max_deleted_id {
        return too_small("ID", "current max_deleted_entry_id");
    } else if stream.last_entry().is_some_and(|(last, _)| id < last) {
        return too_small("ID", "the target stream top item");
    } else if entries_added.is_some_and(|added| added < stream.length()) {
        return too_small("entries_added", "the target stream length");
    }
    stream.header.last_id = id;
    stream.header.entries_added = entries_added.map_or(stream.header.entries_added, |added| added as u64);
    if max_deleted_id != Id::MIN {
        stream.header.max_deleted_id = max_deleted_id;
    }
    stream.touch();
    stream.emit(Event::SetId);
    Ok(Reply::Ok)
}

/// `XLEN key`
pub fn xlen(_call: &Call<'_>, stream: &mut Stream<'_>) -> Result<Reply, Reply> {
    Ok(Reply::number(stream.length()))
}

/// `XRANGE key start end [COUNT count]`
pub fn xrange(call: &Call<'_>, stream: &mut Stream<'_>) -> Result<Reply, Reply> {
    range(call.arguments, stream, false)
}

/// `XREVRANGE key end start [COUNT count]`
pub fn xrevrange(call: &Call<'_>, stream: &mut Stream<'_>) -> Result<Reply, Reply> {
    range(call.arguments, stream, true)
}

fn range(arguments: &[Bytes], stream: &mut Stream<'_>, is_reverse: bool) -> Result<Reply, Reply> {
    let (start, end) = if is_reverse { (3, 2) } else { (2, 3) };
    let ranks = stream.entry_ranks_between(Id::parse_start(&arguments[start])?, Id::parse_end(&arguments[end])?);
    let mut count = usize::MAX;
    for option in arguments[4..].chunks(2) {
        match option {
            [name, value] if is(name, "COUNT") => count = integer(value)?.max(0) as usize,
            _ => return Err(syntax_error()),
        }
    }
    if count == 0 && stream.exists() {
        return Ok(Reply::NullArray);
    } else if !is_reverse {
        return stream.entry_replies(first(ranks, count)).map(Reply::Array);
    }
    let mut replies = stream.entry_replies(ranks.end - ranks.len().min(count)..ranks.end)?;
    replies.reverse();
    Ok(Reply::Array(replies))
}
