//! The valid values of a setting. One type drives both the parser and the manual's text, so the two cannot disagree.

use std::fmt::{Display, Formatter};

/// The valid values of a setting. `Display` describes them for the manual and `--help`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Range {
    /// An integer within these inclusive bounds.
    Between(u64, u64),
    /// A power of two, up to this maximum.
    PowerOfTwo(u64),
    /// An amount of memory in bytes, with Redis's units: k, kb, m, mb, g, gb.
    Memory(u64, u64),
    /// An integer with this minimum.
    AtLeast(i64),
    /// A number between 0 and 1, exclusive.
    Fraction,
    /// Redis's classes of clients, each with hard and soft bytes and seconds.
    OutputLimits,
    /// Numbers from 0 to 100, separated by spaces; may be empty.
    Percentiles,
    /// Redis's letters for classes of keyspace events; may be empty.
    KeyspaceEvents,
    /// A port, 0 for none, or `auto`.
    PortOrAuto,
    YesNo,
    /// One of these words.
    OneOf(&'static [&'static str]),
    /// Letters, digits, `.`, `_` and `-`, with a minimum and maximum length.
    Word(usize, usize),
    /// Any text, with a maximum length in bytes.
    Text(usize),
    Path,
    /// One IP address or host name, or nothing.
    Host,
    /// A host name as Redis announces it, or nothing.
    HostName,
    /// IP addresses or host names, separated by spaces; at least one.
    Hosts,
    /// host:port, separated by commas; may be empty.
    Endpoints,
    /// Users with their rules, a line for each.
    Users,
}

/// The maximum total size of the user definitions in a configuration.
pub const USERS_BYTES_MAX: usize = 1 << 20;

/// The maximum length of a path or address list, in bytes.
pub const TEXT_MAX: usize = 4096;

/// The maximum length of a host name, in bytes.
pub const HOST_NAME_MAX: usize = 255;

impl Display for Range {
    fn fmt(&self, f: &mut Formatter<'_>) -> std::fmt::Result {
        match self {
            Range::Between(least, most) => write!(f, "{least} to {most}"),
            Range::PowerOfTwo(most) => write!(f, "a power of two, at most {most}"),
            Range::Memory(least, most) => {
                write!(f, "{} to {}; units k, kb, m, mb, g, gb as in Redis", memory(*least), memory(*most))
            }
            Range::AtLeast(least) => write!(f, "{least} and above"),
            Range::Fraction => write!(f, "above 0 and below 1"),
            Range::OutputLimits => {
                write!(f, "one or more groups of class (normal, replica or pubsub), hard limit, soft limit and seconds")
            }
            Range::Percentiles => write!(f, "numbers from 0 to 100, separated by spaces"),
            Range::KeyspaceEvents => write!(f, "any of the letters K E A g $ l s h z x e t d n m, or none"),
            Range::PortOrAuto => write!(f, "0 to 65535, or auto"),
            Range::YesNo => write!(f, "yes or no"),
            Range::OneOf(words) => write!(f, "{}", words.join(", ")),
            Range::Word(0, most) => write!(f, "at most {most} letters, digits, '.', '_', '-'"),
            Range::Word(least, most) => write!(f, "{least} to {most} letters, digits, '.', '_', '-'"),
            Range::Text(most) => write!(f, "any text of at most {most} bytes"),
            Range::Path => write!(f, "a path"),
            Range::Host => write!(f, "an IP address or host name, or empty"),
            Range::HostName => write!(f, "at most {HOST_NAME_MAX} letters, digits, '-', '.'"),
            Range::Hosts => write!(f, "IP addresses or host names, separated by spaces"),
            Range::Endpoints => write!(f, "host:port, separated by commas, or empty"),
            Range::Users => write!(f, "a user name followed by its rules, once per user"),
        }
    }
}

/// An amount of memory in the largest unit that divides it.
fn memory(bytes: u64) -> String {
    match bytes {
        0 => "0".to_string(),
        _ if bytes.is_multiple_of(1 << 30) => format!("{}gb", bytes >> 30),
        _ if bytes.is_multiple_of(1 << 20) => format!("{}mb", bytes >> 20),
        _ => bytes.to_string(),
    }
}

/// Why a value was rejected. The messages are the same as in Redis where possible, because clients match on them.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("argument couldn't be parsed into an integer")]
    NoNumber,
    /// An unsigned integer is out of range.
    #[error("argument must be between {0} and {1} inclusive")]
    Outside(u64, u64),
    /// A signed integer is out of range.
    #[error("argument must be between {0} and {1} inclusive")]
    OutsideSigned(i64, i64),
    /// An output limit does not have four arguments.
    #[error("Wrong number of arguments in buffer limit configuration.")]
    OutputLimitWords,
    #[error("Invalid client class specified in buffer limit configuration.")]
    OutputLimitClass,
    /// An output limit has an invalid size or duration.
    #[error("Error in hard, soft or soft_seconds setting in buffer limit configuration.")]
    OutputLimitNumber,
    /// A percentile is not a number.
    #[error("Invalid latency-tracking-info-percentiles parameters")]
    NoPercentile,
    #[error("latency-tracking-info-percentiles parameters should sit between [0.0,100.0]")]
    PercentileOutside,
    #[error("Invalid event class character. Use 'Ag$lshzxeKEtmdn'.")]
    NoEventClass,
    #[error("argument must be a power of two, at most {0}")]
    NoPowerOfTwo(u64),
    #[error("argument must be a memory value")]
    NoMemory,
    #[error("argument must be 'yes' or 'no'")]
    NeitherYesNorNo,
    #[error("argument(s) must be one of the following: {}", .0.join(", "))]
    NoneOf(&'static [&'static str]),
    #[error("wrong number of arguments")]
    WrongCount,
    /// The scores for the kernel's OOM killer are invalid.
    #[error("Invalid oom-score-adj-values, elements must be between -2000 and 2000.")]
    NoOomScores,
    #[error("Hostnames must be less than {} characters", HOST_NAME_MAX + 1)]
    HostNameLong,
    #[error("Hostnames may only contain alphanumeric characters, hyphens or dots")]
    HostNameCharacters,
    #[error("Duplicate user found. A user can only be defined once in config files")]
    DuplicateUser,
    /// A string, host or list does not satisfy its [`Range`].
    #[error("argument must be {0}")]
    Not(Range),
}
