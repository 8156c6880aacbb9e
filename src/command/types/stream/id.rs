//! Stream IDs, and their forms as command arguments.

use crate::command::arguments::parse_integer;
use crate::resp::reply::Reply;
use bytes::Bytes;

/// The ID of an entry: Unix milliseconds in the high half, and a sequence number in the low half.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Id(pub u128);

impl Id {
    /// `0-0`, which no entry has.
    pub const MIN: Id = Id(0);
    pub const MAX: Id = Id(u128::MAX);

    /// Builds an ID from a timestamp and a sequence number.
    pub fn new(ms: u64, sequence: u64) -> Id {
        Id(u128::from(ms) << 64 | u128::from(sequence))
    }

    /// The timestamp, in Unix milliseconds.
    pub fn ms(self) -> u64 {
        (self.0 >> 64) as u64
    }

    pub fn sequence(self) -> u64 {
        self.0 as u64
    }

    /// The next greater ID.
    pub fn next(self) -> Option<Id> {
        self.0.checked_add(1).map(Id)
    }

    /// Parses `ms-sequence`, or `ms` with a sequence number of 0.
    pub fn parse(argument: &[u8]) -> Result<Id, Reply> {
        Id::parse_or(argument, 0)
    }

    /// Like [`Id::parse`], but also accepts `-` and `+`.
    pub fn parse_bound(argument: &[u8], default_sequence: u64) -> Result<Id, Reply> {
        match argument {
            b"-" => Ok(Id::MIN),
            b"+" => Ok(Id::MAX),
            _ => Id::parse_or(argument, default_sequence),
        }
    }

    /// Parses the start of a range, which `(` makes exclusive, and returns the first ID in the range.
    pub fn parse_start(argument: &[u8]) -> Result<Id, Reply> {
        let Some(excluded) = argument.strip_prefix(b"(") else { return Id::parse_bound(argument, 0) };
        Id::parse(excluded)?.next().ok_or_else(|| Reply::error("ERR invalid start ID for the interval"))
    }

    /// Parses the end of a range, and returns the last ID in the range.
    pub fn parse_end(argument: &[u8]) -> Result<Id, Reply> {
        let Some(excluded) = argument.strip_prefix(b"(") else { return Id::parse_bound(argument, u64::MAX) };
        let previous = Id::parse_or(excluded, u64::MAX)?.0.checked_sub(1);
        previous.map(Id).ok_or_else(|| Reply::error("ERR invalid end ID for the interval"))
    }

    fn parse_or(argument: &[u8], default_sequence: u64) -> Result<Id, Reply> {
        let parse = |text: &str| match text.split_once('-') {
            Some((ms, sequence)) => Some(Id::new(ms.parse().ok()?, sequence.parse().ok()?)),
            None => Some(Id::new(text.parse().ok()?, default_sequence)),
        };
        std::str::from_utf8(argument).ok().and_then(parse).ok_or_else(invalid)
    }

    /// The ID as a bulk string.
    pub fn reply(self) -> Reply {
        let (mut ms, mut sequence) = (itoa::Buffer::new(), itoa::Buffer::new());
        Reply::Bulk(Bytes::from([ms.format(self.ms()), "-", sequence.format(self.sequence())].concat()))
    }
}

/// The error for an argument that is not an ID.
pub fn invalid() -> Reply {
    Reply::error("ERR Invalid stream ID specified as stream command argument")
}

/// Consumes the arguments after `IDS`: a count and that many IDs, which it returns unparsed.
pub fn take_list<'a>(rest: &mut &'a [Bytes], bad_count: &str, too_few: &str) -> Result<&'a [Bytes], Reply> {
    let count = rest.split_off_first().and_then(|count| parse_integer(count)).filter(|count| *count > 0);
    let count = count.ok_or_else(|| Reply::error(bad_count))? as usize;
    rest.split_off(..count).ok_or_else(|| Reply::error(too_few))
}
