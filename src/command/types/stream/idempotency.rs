//! The `IDMP` and `IDMPAUTO` options of `XADD`, and the commands `XCFGSET` and `XIDMPRECORD`.

use super::id::Id;
use super::layout::Stream;
use super::producers::{self, DURATION_S_MAX, IDS_MAX, Idempotency, Message};
use crate::command::arguments::{integer, is, syntax_error};
use crate::command::types::Call;
use crate::resp::reply::Reply;
use bytes::Bytes;
use xxhash_rust::xxh3::Xxh3Default;

/// An internal option of `XADD` and `XGROUP CREATE`, followed by the duration and the size for a new stream. Evaluators
/// cannot read the `stream-idmp-*` settings, so a node adds this option unless they have their defaults.
pub const LIMITS_OPTION: &str = "DYN.IDMP";

/// Parses the arguments of [`LIMITS_OPTION`].
pub fn parse_limits(duration: &[u8], size: &[u8]) -> Result<Idempotency, Reply> {
    Ok(Idempotency { duration_s: parse_duration(duration)?, max_size: parse_size(size)?, ..Idempotency::default() })
}

fn parse_duration(argument: &[u8]) -> Result<u64, Reply> {
    parse_limit(argument, "IDMP-DURATION", DURATION_S_MAX, "seconds")
}

fn parse_size(argument: &[u8]) -> Result<u64, Reply> {
    parse_limit(argument, "IDMP-MAXSIZE", IDS_MAX, "entries")
}

fn parse_limit(argument: &[u8], name: &str, max: u64, unit: &str) -> Result<u64, Reply> {
    let limit = u64::try_from(integer(argument)?).ok().filter(|limit| (1..=max).contains(limit));
    limit.ok_or_else(|| Reply::error(format!("ERR {name} must be between 1 and {max} {unit}")))
}

/// The idempotent ID that `IDMPAUTO` derives from an entry's fields and values, in whatever order the pairs are. It is
/// the same as in Redis, so that imported and exported IDs still detect duplicates.
pub fn content_id(items: &[Bytes]) -> Bytes {
    let (mut sums, mut xors) = ([0_u64; 2], [0_u64; 2]);
    for pair in items.chunks_exact(2) {
        let mut hasher = Xxh3Default::new();
        hasher.update(&pair[0]);
        hasher.update(&(pair[0].len() as u64).to_le_bytes());
        hasher.update(&pair[1]);
        let hash = hasher.digest128();
        for (at, half) in [hash as u64, (hash >> 64) as u64].into_iter().enumerate() {
            sums[at] = sums[at].wrapping_add(half);
            xors[at] ^= half;
        }
    }
    [sums[0] ^ xors[1].rotate_left(1), sums[1] ^ xors[0].rotate_left(1)].map(u64::to_le_bytes).concat().into()
}

/// Counts an `XADD` that has added nothing because it repeats an earlier one.
pub fn count_duplicate(stream: &mut Stream<'_>) {
    let before = Idempotency::of(stream);
    Idempotency { duplicates: before.duplicates.saturating_add(1), ..before }.store(stream);
}

/// `XCFGSET key [IDMP-DURATION seconds] [IDMP-MAXSIZE count]`
pub fn xcfgset(call: &Call<'_>, stream: &mut Stream<'_>) -> Result<Reply, Reply> {
    stream.require_key()?;
    let repeated = |name: &str| Err(Reply::error(format!("ERR {name} specified multiple times")));
    let (mut duration_s, mut max_size) = (None, None);
    for option in call.arguments[2..].chunks(2) {
        match option {
            [name, _] if is(name, "IDMP-DURATION") && duration_s.is_some() => return repeated("IDMP-DURATION"),
            [name, _] if is(name, "IDMP-MAXSIZE") && max_size.is_some() => return repeated("IDMP-MAXSIZE"),
            [name, value] if is(name, "IDMP-DURATION") => duration_s = Some(parse_duration(value)?),
            [name, value] if is(name, "IDMP-MAXSIZE") => max_size = Some(parse_size(value)?),
            _ => return Err(syntax_error()),
        }
    }
    if duration_s.or(max_size).is_none() {
        return Err(Reply::error("ERR At least one parameter must be specified"));
    }
    let before = Idempotency::of(stream);
    let (duration_s, max_size) = (duration_s.unwrap_or(before.duration_s), max_size.unwrap_or(before.max_size));
    let after = Idempotency { duration_s, max_size, ..before };
    if after != before {
        producers::clear(stream)?;
        after.store(stream);
    }
    Ok(Reply::Ok)
}

/// `XIDMPRECORD key producer idempotent-id id`, which Redis puts into a rewritten append-only file.
pub fn xidmprecord(call: &Call<'_>, stream: &mut Stream<'_>) -> Result<Reply, Reply> {
    let id = Id::parse(&call.arguments[4])?;
    let message = Message { producer: &call.arguments[2], idempotent_id: &call.arguments[3] };
    if message.producer.is_empty() {
        return Err(Reply::error("ERR producer ID must be non-empty"));
    } else if message.idempotent_id.is_empty() {
        return Err(Reply::error("ERR idempotent ID must be non-empty"));
    }
    stream.require_key()?;
    stream.entry(id).ok_or_else(|| Reply::error("ERR No such message in stream"))?;
    match message.entry_id(stream, call.now_ms) {
        None => message.remember(stream, id, call.now_ms).map(|()| Reply::Ok),
        Some(known) if known == id => Ok(Reply::Ok),
        Some(_) => Err(Reply::error("ERR IID already exists for this producer with a different stream ID")),
    }
}
