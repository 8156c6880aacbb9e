//! The commands that add, remove and list entries: `XADD`, `XTRIM`, `XDEL`, `XSETID`, `XLEN`, `XRANGE` and `XREVRANGE`.

use super::event::Event;
use super::id::{self, Id};
use super::layout::{Fields, NODE_ENTRIES, Stream, first};
use crate::command::arguments::{integer, is, syntax_error, wrong_number_of_arguments};
use crate::command::collection::Call;
use crate::command::collection::held::number;
use crate::resp::reply::Reply;
use bytes::Bytes;

/// The most entries that an approximate trim removes unless it has a `LIMIT`.
const DEFAULT_TRIM_LIMIT: usize = 100 * NODE_ENTRIES;

#[derive(Clone, Copy)]
enum Threshold {
    MaxLength(usize),
    MinId(Id),
}

/// The ID argument of `XADD`.
#[derive(Clone, Copy)]
enum NewId {
    Automatic,
    InMillisecond(u64),
    Exact(Id),
}

impl NewId {
    fn parse(argument: &[u8]) -> Result<NewId, Reply> {
        match argument.strip_suffix(b"-*") {
            _ if argument == b"*" => Ok(NewId::Automatic),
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

/// The options of `XADD` and `XTRIM`.
#[derive(Default)]
struct Options<'a> {
    threshold: Option<Threshold>,
    is_approximate: bool,
    limit: Option<usize>,
    must_exist: bool,
    /// The ID of `XADD`, and the arguments that follow it.
    entry: Option<(NewId, &'a [Bytes])>,
}

impl Options<'_> {
    fn parse(mut rest: &[Bytes], is_add: bool) -> Result<Options<'_>, Reply> {
        let mut options = Options::default();
        while let [option, after @ ..] = rest {
            rest = match after {
                [_, ..] if is(option, "MAXLEN") || is(option, "MINID") => options.parse_threshold(option, after)?,
                [limit, after @ ..] if is(option, "LIMIT") => {
                    options.limit = Some(not_negative(limit, "ERR The LIMIT argument must be >= 0.")?);
                    after
                }
                _ if !is_add => return Err(syntax_error()),
                _ if is(option, "NOMKSTREAM") => {
                    options.must_exist = true;
                    after
                }
                _ => {
                    options.entry = Some((NewId::parse(option)?, after));
                    break;
                }
            };
        }
        let problem = match (options.threshold, options.limit) {
            (None, Some(1..)) => "LIMIT cannot be used without specifying a trimming strategy",
            (None, _) if !is_add => "XTRIM must be called with a trimming strategy",
            (_, Some(_)) if !options.is_approximate => "LIMIT cannot be used without the special ~ option",
            _ => return Ok(options),
        };
        Err(Reply::error(format!("ERR syntax error, {problem}")))
    }

    /// Parses the arguments of `MAXLEN` or `MINID`, and returns those that follow.
    fn parse_threshold<'a>(&mut self, option: &[u8], arguments: &'a [Bytes]) -> Result<&'a [Bytes], Reply> {
        if self.threshold.is_some() {
            return Err(Reply::error("ERR syntax error, MAXLEN and MINID options at the same time are not compatible"));
        }
        let at = usize::from(arguments.len() > 1 && matches!(&arguments[0][..], b"~" | b"="));
        self.is_approximate = at == 1 && arguments[0] == "~";
        self.threshold = Some(match is(option, "MAXLEN") {
            true => Threshold::MaxLength(not_negative(&arguments[at], "ERR The MAXLEN argument must be >= 0.")?),
            false => Threshold::MinId(Id::parse(&arguments[at])?),
        });
        Ok(&arguments[at + 1..])
    }

    /// Removes the oldest entries and returns their number. `added` is the entry that this command has appended.
    fn trim(&self, stream: &mut Stream<'_>, added: Option<Id>) -> Result<usize, Reply> {
        let Some(threshold) = self.threshold else { return Ok(0) };
        let ranks = stream.entry_ranks();
        let length = ranks.len() + usize::from(added.is_some());
        let mut count = match threshold {
            Threshold::MaxLength(max_length) => length.saturating_sub(max_length),
            Threshold::MinId(min_id) => {
                let kept = stream.entry_ranks_between(min_id, Id::MAX).len();
                length.saturating_sub(kept + usize::from(added.is_some_and(|id| id >= min_id)))
            }
        };
        if self.is_approximate {
            count = match self.limit.unwrap_or(DEFAULT_TRIM_LIMIT) {
                0 => count,
                limit => count.min(limit),
            };
            // Redis removes only whole nodes, of which the last may be partly filled.
            if count < length {
                let removed_before = (stream.header.entries_added as usize).saturating_sub(length);
                count = count.saturating_sub((removed_before % NODE_ENTRIES + count) % NODE_ENTRIES);
            }
        }
        if count > 0 {
            stream.remove_ranks(first(ranks, count))?;
            added.filter(|_| count == length).into_iter().for_each(|id| stream.remove_entry(id));
            stream.emit(Event::Trim);
        }
        Ok(count)
    }
}

fn not_negative(argument: &[u8], error: &str) -> Result<usize, Reply> {
    usize::try_from(integer(argument)?).map_err(|_| Reply::error(error))
}

/// `XADD key [NOMKSTREAM] [MAXLEN|MINID [=|~] threshold [LIMIT count]] *|id field value [field value ...]`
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
    options.trim(stream, Some(id))?;
    Ok(id.reply())
}

/// `XTRIM key MAXLEN|MINID [=|~] threshold [LIMIT count]`
pub fn xtrim(call: &Call<'_>, stream: &mut Stream<'_>) -> Result<Reply, Reply> {
    Options::parse(&call.arguments[2..], false)?.trim(stream, None).map(number)
}

/// `XDEL key id [id ...]`
pub fn xdel(call: &Call<'_>, stream: &mut Stream<'_>) -> Result<Reply, Reply> {
    if !stream.exists() {
        return Ok(number(0));
    }
    let mut deleted = 0;
    for argument in &call.arguments[2..] {
        let id = Id::parse(argument)?;
        if stream.entry(id).is_some() {
            stream.remove_entry(id);
            stream.header.max_deleted_id = stream.header.max_deleted_id.max(id);
            stream.emit(Event::Delete);
            deleted += 1;
        }
    }
    Ok(number(deleted))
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
    if !stream.exists() {
        return Err(Reply::error("ERR no such key"));
    } else if id < stream.header.max_deleted_id {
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
    Ok(number(stream.length()))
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
