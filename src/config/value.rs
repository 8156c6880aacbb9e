//! The value types of settings, and how each is parsed and displayed.

use super::range::{HOST_NAME_MAX, Range, Refusal, TEXT_MAX, USERS_BYTES_MAX};
use std::path::PathBuf;

/// A type that a setting can have. For every value and its setting's range: `parse(show(value)) = value`.
pub(super) trait Value: Sized {
    /// Parses a value and checks it against the setting's range.
    fn parse(text: &str, range: &Range) -> Result<Self, Refusal>;
    /// The text that `CONFIG GET` prints.
    fn show(&self, range: &Range) -> String;
    /// Parses a value that may replace only part of the current one.
    fn parse_over(&self, text: &str, range: &Range) -> Result<Self, Refusal> {
        Self::parse(text, range)
    }
}

/// Implements [`Value`] for unsigned integer types.
macro_rules! numbers {
    ($($kind:ty),*) => { $(
        impl Value for $kind {
            fn parse(text: &str, range: &Range) -> Result<$kind, Refusal> {
                <$kind>::try_from(number(text, range)?).map_err(|_| outside(range))
            }
            fn show(&self, _: &Range) -> String {
                self.to_string()
            }
        }
    )* };
}

numbers!(u8, u16, u32, u64);

/// Defines enums for the settings whose value is one of a few keywords.
macro_rules! words {
    ($($(#[$doc:meta])* $name:ident { $($(#[$each:meta])* $choice:ident = $word:literal),* $(,)? })*) => { $(
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum $name { $($(#[$each])* $choice),* }

        impl $name {
            /// The words, in the order of the variants.
            pub const WORDS: &[&str] = &[$($word),*];

            /// The keyword as it is written in the configuration.
            pub fn word(self) -> &'static str {
                match self { $($name::$choice => $word),* }
            }
        }

        impl Value for $name {
            fn parse(text: &str, _: &Range) -> Result<$name, Refusal> {
                $(if text.eq_ignore_ascii_case($word) { return Ok($name::$choice); })*
                Err(Refusal::NoneOf($name::WORDS))
            }
            fn show(&self, _: &Range) -> String {
                self.word().to_string()
            }
        }
    )* };
}

words! {
    /// Which home node runs a key's writes.
    FirstHomes {
        /// `Shared` in a cluster of three nodes, and otherwise `Spread`.
        Auto = "auto",
        /// The same one for all keys with the same home nodes.
        Shared = "shared",
        /// The first of its preference list.
        Spread = "spread",
    }
    /// How a database reads.
    Reads {
        /// From R replicas.
        Quorum = "quorum",
        /// From one home node, under a lease.
        Leased = "leased",
    }
    /// Whether a database prefers a possibly wrong answer to an error while home nodes are down.
    BestEffort {
        /// Only if R or W is below a majority.
        Auto = "auto",
        /// Always.
        Yes = "yes",
        /// Never.
        No = "no",
    }
    /// Which keyspace events a node publishes on its cluster view.
    ClusterViewEvents {
        /// Events for all keys in the cluster.
        All = "all",
        /// Only events for keys in this node's own slots.
        Own = "own",
    }
    /// Whose clients `CLIENT LIST` returns.
    ClientListScope {
        /// Those of this node.
        Node = "node",
        /// Those of all reachable nodes.
        Cluster = "cluster",
    }
    /// How nodes are named to clients.
    EndpointType {
        /// By address.
        Ip = "ip",
        /// By host name.
        Hostname = "hostname",
        /// Only by port.
        Unknown = "unknown-endpoint",
    }
    /// When the write-ahead log is fsynced. The values mean the same as in Redis.
    AppendFsync {
        /// Before each write is acknowledged.
        Always = "always",
        /// Once a second.
        Everysec = "everysec",
        /// The operating system decides.
        No = "no",
    }
    /// Which keys are evicted. The keywords and their order match Redis.
    EvictionPolicy {
        /// Keys with an expiry time, the least recently used first.
        VolatileLru = "volatile-lru",
        /// Keys with an expiry time, the least frequently used first.
        VolatileLfu = "volatile-lfu",
        /// Keys with an expiry time, in any order.
        VolatileRandom = "volatile-random",
        /// The keys that expire first.
        VolatileTtl = "volatile-ttl",
        /// The least recently used keys.
        AllKeysLru = "allkeys-lru",
        /// The least frequently used keys.
        AllKeysLfu = "allkeys-lfu",
        /// Any keys.
        AllKeysRandom = "allkeys-random",
        /// No keys are evicted.
        NoEviction = "noeviction",
    }
    /// Which clients may run `DEBUG`. The keywords and their order match Redis.
    DebugCommand {
        /// No client.
        No = "no",
        /// Every client.
        Yes = "yes",
        /// Clients on this machine.
        Local = "local",
    }
    /// The lowest severity that is logged.
    LogLevel {
        /// Everything.
        Debug = "debug",
        /// Connections and anti-entropy exchanges, plus notices and warnings.
        Verbose = "verbose",
        /// Events of interest to an operator, plus warnings.
        Notice = "notice",
        /// Only events that need an operator's attention.
        Warning = "warning",
    }
    LogFormat {
        /// Human-readable text.
        Text = "text",
        /// One JSON object per line.
        Json = "json",
    }
    /// Whether clients must present a certificate. The keywords and their order match Redis.
    TlsAuthClients {
        /// No certificate is requested.
        No = "no",
        /// A certificate is required.
        Yes = "yes",
        /// A certificate is requested but not required.
        Optional = "optional",
    }
    /// Whether nodes use TLS with each other. Dynamis adds `optional` for switching a running cluster over.
    TlsCluster {
        /// TLS is not used.
        No = "no",
        /// TLS is required.
        Yes = "yes",
        /// TLS is used with the nodes that support it.
        Optional = "optional",
    }
    /// Which channels new users may use. The keywords and their order match Redis.
    AclPubsubDefault {
        /// All channels.
        Allchannels = "allchannels",
        /// No channels.
        Resetchannels = "resetchannels",
    }
    /// Where a node keeps its replicas.
    StorageEngine {
        /// On disk, in Dynamis's own LSM tree.
        Fjall = "fjall",
        /// In memory: all is lost when the process ends.
        Memory = "memory",
    }
    /// What merging does with concurrent values.
    Conflict {
        /// Keeps all values until a write that has seen them replaces them.
        Siblings = "siblings",
        /// Keeps the newest.
        Newest = "newest",
    }
}

impl EvictionPolicy {
    /// Whether the policy evicts only keys with an expiry time.
    pub fn is_volatile(self) -> bool {
        matches!(self, Self::VolatileLru | Self::VolatileLfu | Self::VolatileRandom | Self::VolatileTtl)
    }
}

impl Value for i64 {
    fn parse(text: &str, range: &Range) -> Result<i64, Refusal> {
        let (sign, size) = text.strip_prefix('-').map_or((1, text), |size| (-1, size));
        let value = sign * digits(size).and_then(|size| i64::try_from(size).ok()).ok_or(Refusal::NoNumber)?;
        match range {
            Range::AtLeast(least) if value < *least => Err(Refusal::OutsideSigned(*least, i64::MAX)),
            _ => Ok(value),
        }
    }

    fn show(&self, _: &Range) -> String {
        self.to_string()
    }
}

/// A port that is derived from another port unless it is set explicitly.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PortChoice {
    /// The port is derived.
    Auto,
    /// An explicit port, or 0 to disable it.
    Given(u16),
}

impl Value for PortChoice {
    fn parse(text: &str, range: &Range) -> Result<PortChoice, Refusal> {
        if text.eq_ignore_ascii_case("auto") {
            return Ok(PortChoice::Auto);
        }
        digits(text).and_then(|port| u16::try_from(port).ok()).map(PortChoice::Given).ok_or(Refusal::Not(*range))
    }

    fn show(&self, _: &Range) -> String {
        match self {
            PortChoice::Auto => "auto".to_string(),
            PortChoice::Given(port) => port.to_string(),
        }
    }
}

impl Value for bool {
    fn parse(text: &str, _: &Range) -> Result<bool, Refusal> {
        match text {
            _ if text.eq_ignore_ascii_case("yes") => Ok(true),
            _ if text.eq_ignore_ascii_case("no") => Ok(false),
            _ => Err(Refusal::NeitherYesNorNo),
        }
    }

    fn show(&self, _: &Range) -> String {
        if *self { "yes" } else { "no" }.to_string()
    }
}

impl Value for String {
    fn parse(text: &str, range: &Range) -> Result<String, Refusal> {
        let word = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
        let fits = match range {
            Range::Word(least, most) => (*least..=*most).contains(&text.len()) && text.chars().all(word),
            Range::Text(most) => text.len() <= *most,
            // These are Redis's rules. The name is not resolved.
            Range::HostName if text.len() > HOST_NAME_MAX => return Err(Refusal::HostNameLong),
            Range::HostName if text.contains('_') || !text.chars().all(word) => {
                return Err(Refusal::HostNameCharacters);
            }
            Range::HostName => true,
            _ => text.is_empty() || is_host(text),
        };
        if fits { Ok(text.to_string()) } else { Err(Refusal::Not(*range)) }
    }

    fn show(&self, _: &Range) -> String {
        self.clone()
    }
}

/// The configured users. Each line holds a name followed by its rules.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UserLines(pub Vec<String>);

impl Value for UserLines {
    fn parse(text: &str, range: &Range) -> Result<UserLines, Refusal> {
        let lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
        let lines: Vec<String> = lines.map(str::to_owned).collect();
        if text.len() > USERS_BYTES_MAX {
            return Err(Refusal::Not(*range));
        }
        let name = |line: &String| line.split_whitespace().next().map(str::to_owned);
        let mut names: Vec<_> = lines.iter().filter_map(name).collect();
        names.sort_unstable();
        match names.windows(2).any(|pair| pair[0] == pair[1]) {
            true => Err(Refusal::DuplicateUser),
            false => Ok(UserLines(lines)),
        }
    }

    fn show(&self, _: &Range) -> String {
        self.0.join("\n")
    }
}

impl Value for PathBuf {
    fn parse(text: &str, range: &Range) -> Result<PathBuf, Refusal> {
        let fits = !text.is_empty() && text.len() <= TEXT_MAX && !text.contains('\0');
        if fits { Ok(PathBuf::from(text)) } else { Err(Refusal::Not(*range)) }
    }

    fn show(&self, _: &Range) -> String {
        self.display().to_string()
    }
}

impl Value for Vec<String> {
    fn parse(text: &str, range: &Range) -> Result<Vec<String>, Refusal> {
        let refusal = Refusal::Not(*range);
        if text.len() > TEXT_MAX {
            return Err(refusal);
        }
        let items: Vec<String> = match range {
            Range::Hosts => text.split_whitespace().map(bound_host).collect(),
            _ if text.trim().is_empty() => Vec::new(),
            _ => text.split(',').map(|endpoint| endpoint.trim().to_string()).collect(),
        };
        let fits = match range {
            Range::Hosts => {
                !items.is_empty() && items.iter().all(|host| is_host(host.strip_prefix('-').unwrap_or(host)))
            }
            _ => items.iter().all(|endpoint| is_endpoint(endpoint)),
        };
        if fits { Ok(items) } else { Err(refusal) }
    }

    fn show(&self, range: &Range) -> String {
        self.join(if *range == Range::Hosts { " " } else { "," })
    }
}

/// The output limits of one client class. A size of 0 means no limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OutputLimit {
    /// The client is disconnected as soon as its output reaches this size.
    pub hard_bytes: u64,
    /// The client is disconnected if its output stays above this size for longer than `soft_s`.
    pub soft_bytes: u64,
    /// How many seconds the soft limit may be exceeded.
    pub soft_s: u64,
}

/// The output limits of all client classes: Redis's `client-output-buffer-limit`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OutputLimits {
    /// Ordinary clients. Only the replies that are being written are buffered for them.
    pub normal: OutputLimit,
    /// Redis's replicas, which do not exist here.
    pub replica: OutputLimit,
    /// Subscribers and `MONITOR` clients.
    pub pubsub: OutputLimit,
}

impl Value for OutputLimits {
    fn parse(text: &str, _: &Range) -> Result<OutputLimits, Refusal> {
        let none = OutputLimit { hard_bytes: 0, soft_bytes: 0, soft_s: 0 };
        OutputLimits { normal: none, replica: none, pubsub: none }.with(text)
    }

    /// Classes that are not named stay as they are, as in Redis.
    fn parse_over(&self, text: &str, _: &Range) -> Result<OutputLimits, Refusal> {
        self.with(text)
    }

    fn show(&self, _: &Range) -> String {
        let class =
            |name, limit: OutputLimit| format!("{name} {} {} {}", limit.hard_bytes, limit.soft_bytes, limit.soft_s);
        [class("normal", self.normal), class("slave", self.replica), class("pubsub", self.pubsub)].join(" ")
    }
}

impl OutputLimits {
    fn with(mut self, text: &str) -> Result<OutputLimits, Refusal> {
        let words: Vec<&str> = text.split_ascii_whitespace().collect();
        if !words.len().is_multiple_of(4) {
            return Err(Refusal::OutputLimitWords);
        }
        for words in words.chunks(4) {
            let limit = match words[0].to_ascii_lowercase().as_str() {
                "normal" => &mut self.normal,
                "slave" | "replica" => &mut self.replica,
                "pubsub" => &mut self.pubsub,
                _ => return Err(Refusal::OutputLimitClass),
            };
            let (Some(hard_bytes), Some(soft_bytes), Some(soft_s)) =
                (memory(words[1]), memory(words[2]), digits(words[3]))
            else {
                return Err(Refusal::OutputLimitNumber);
            };
            *limit = OutputLimit { hard_bytes, soft_bytes, soft_s };
        }
        Ok(self)
    }
}

/// The command latency percentiles that INFO shows, as they were written, each a number from 0 to 100.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Percentiles(Vec<String>);

impl Percentiles {
    /// Returns each percentile as text and as a number.
    pub fn each(&self) -> impl Iterator<Item = (&str, f64)> {
        self.0.iter().filter_map(|text| Some((text.as_str(), text.parse().ok()?)))
    }
}

impl Value for Percentiles {
    fn parse(text: &str, _: &Range) -> Result<Percentiles, Refusal> {
        let canonical = |word: &str| match word.parse::<f64>() {
            Ok(number) if (0.0..=100.0).contains(&number) => Ok(number.to_string()),
            Ok(_) => Err(Refusal::PercentileOutside),
            Err(_) => Err(Refusal::NoPercentile),
        };
        text.split_ascii_whitespace().map(canonical).collect::<Result<_, _>>().map(Percentiles)
    }

    fn show(&self, _: &Range) -> String {
        self.0.join(" ")
    }
}

/// The least and the greatest number of a range.
fn bounds(range: &Range) -> (u64, u64) {
    match range {
        Range::Between(least, most) | Range::Memory(least, most) => (*least, *most),
        Range::PowerOfTwo(most) => (1, *most),
        _ => (0, u64::MAX),
    }
}

/// Parses an integer or memory size, and checks it against its range.
fn number(text: &str, range: &Range) -> Result<u64, Refusal> {
    let value = match range {
        Range::Memory(..) => memory(text).ok_or(Refusal::NoMemory)?,
        _ if text.parse::<i64>().is_ok_and(|number| number < 0) => return Err(outside(range)),
        _ => digits(text).ok_or(Refusal::NoNumber)?,
    };
    let (least, most) = bounds(range);
    match range {
        Range::PowerOfTwo(_) if !value.is_power_of_two() || value > most => Err(Refusal::NoPowerOfTwo(most)),
        _ if !(least..=most).contains(&value) => Err(outside(range)),
        _ => Ok(value),
    }
}

fn outside(range: &Range) -> Refusal {
    let (least, most) = bounds(range);
    Refusal::Outside(least, most)
}

/// Parses a string of digits. Rust's own parser would also accept a plus sign.
fn digits(text: &str) -> Option<u64> {
    if text.bytes().all(|byte| byte.is_ascii_digit()) { text.parse().ok() } else { None }
}

/// Redis's memory units: k, m, g are powers of a thousand; kb, mb, gb of 1024. Case does not matter.
pub fn memory(text: &str) -> Option<u64> {
    let split = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let (amount, unit) = text.split_at(split);
    let factor: u64 = match unit.to_ascii_lowercase().as_str() {
        "" | "b" => 1,
        "k" => 1_000,
        "kb" => 1 << 10,
        "m" => 1_000_000,
        "mb" => 1 << 20,
        "g" => 1_000_000_000,
        "gb" => 1 << 30,
        _ => return None,
    };
    digits(amount)?.checked_mul(factor)
}

/// Normalizes one address of `bind` by replacing Redis's `*` and `::*` with the IPv4 and IPv6 wildcard addresses. A
/// leading `-`, which marks the address as optional, is kept.
fn bound_host(text: &str) -> String {
    let (sign, host) = if let Some(host) = text.strip_prefix('-') { ("-", host) } else { ("", text) };
    let host = match host {
        "*" => "0.0.0.0",
        "::*" => "::",
        host => host,
    };
    format!("{sign}{host}")
}

/// Whether `text` has the syntax of an IP address or host name. The name is not resolved until it is used.
fn is_host(text: &str) -> bool {
    let allowed = |c: char| c.is_ascii_alphanumeric() || ".-_:%".contains(c);
    let address =
        !text.contains(':') || text.split('%').next().is_some_and(|ip| ip.parse::<std::net::Ipv6Addr>().is_ok());
    !text.is_empty() && text.len() <= 255 && !text.starts_with('-') && text.chars().all(allowed) && address
}

/// Whether `text` has the form `host:port`. An IPv6 address must be in brackets.
fn is_endpoint(text: &str) -> bool {
    let Some((host, port)) = text.rsplit_once(':') else { return false };
    let host = match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
        Some(inside) if inside.contains(':') => inside,
        Some(_) => return false,
        None if host.contains(':') => return false,
        None => host,
    };
    is_host(host) && digits(port).is_some_and(|port| (1..=65535).contains(&port))
}

#[cfg(test)]
mod tests {
    use super::{Percentiles, PortChoice, Refusal, Value, digits, is_endpoint, is_host, memory};
    use crate::config::Config;
    use crate::config::range::Range;
    use proptest::prelude::proptest;

    #[test]
    fn memory_has_redis_units() {
        let cases = [
            ("0", 0),
            ("17", 17),
            ("1k", 1000),
            ("1KB", 1024),
            ("2Mb", 2 << 20),
            ("3m", 3_000_000),
            ("1gb", 1 << 30),
            ("9B", 9),
        ];
        for (text, bytes) in cases {
            assert_eq!(memory(text), Some(bytes), "{text}");
        }
        for text in ["", "kb", "1tb", "-1", "1.5gb", "1 gb", "99999999999999999999", "18446744073709551615kb"] {
            assert_eq!(memory(text), None, "{text}");
        }
    }

    #[test]
    fn numbers_are_checked_against_their_range() {
        assert_eq!(u16::parse("65536", &Range::Between(0, 65535)), Err(Refusal::Outside(0, 65535)));
        assert_eq!(u16::parse("65535", &Range::Between(0, 65535)), Ok(65535));
        assert_eq!(u16::parse("-1", &Range::Between(0, 65535)), Err(Refusal::Outside(0, 65535)));
        for text in ["", "+1", "1 ", "0x1", "one", "99999999999999999999"] {
            assert_eq!(u16::parse(text, &Range::Between(0, 9)), Err(Refusal::NoNumber), "{text}");
        }
        assert_eq!(u16::parse("256", &Range::PowerOfTwo(16384)), Ok(256));
        for text in ["0", "3", "32768"] {
            assert_eq!(u16::parse(text, &Range::PowerOfTwo(16384)), Err(Refusal::NoPowerOfTwo(16384)), "{text}");
        }
        assert_eq!(bool::parse("Yes", &Range::YesNo), Ok(true));
        assert_eq!(bool::parse("true", &Range::YesNo), Err(Refusal::NeitherYesNorNo));
    }

    #[test]
    fn port_is_a_number_or_auto() {
        let parse = |text| PortChoice::parse(text, &Range::PortOrAuto);
        assert_eq!(parse("Auto"), Ok(PortChoice::Auto));
        assert_eq!((parse("0"), parse("7379")), (Ok(PortChoice::Given(0)), Ok(PortChoice::Given(7379))));
        for text in ["", "+1", "65536", "off"] {
            assert_eq!(parse(text), Err(Refusal::Not(Range::PortOrAuto)), "{text}");
        }
    }

    #[test]
    fn hosts_and_endpoints() {
        for good in ["a.example:1", "127.0.0.1:17001", "[::1]:65535", "node-1:9"] {
            assert!(is_endpoint(good), "{good}");
        }
        for bad in ["", "a", "a:", ":1", "a:0", "a:65536", "::1:1", "[a]:1", "a b:1", "a:1:2", "-a:1"] {
            assert!(!is_endpoint(bad), "{bad}");
        }
        assert!(is_host("::") && is_host("fe80::1%eth0") && !is_host("a:b") && !is_host("-::1"));
        let hosts = |text| Vec::<String>::parse(text, &Range::Hosts);
        assert_eq!(hosts(" *  ::1 ").unwrap().show(&Range::Hosts), "0.0.0.0 ::1");
        assert_eq!(hosts("* -::*").unwrap().show(&Range::Hosts), "0.0.0.0 -::", "Redis's own default");
        assert!(hosts("--::1").is_err() && hosts("-").is_err());
        assert_eq!(hosts(" "), Err(Refusal::Not(Range::Hosts)));
        let endpoints = |text| Vec::<String>::parse(text, &Range::Endpoints);
        assert_eq!(endpoints("a:1, b:2").unwrap().show(&Range::Endpoints), "a:1,b:2");
        assert_eq!(endpoints(""), Ok(vec![]));
        assert_eq!(endpoints("a:1,"), Err(Refusal::Not(Range::Endpoints)));
    }

    #[test]
    fn announced_host_names_follow_redis_rules() {
        let parse = |text: &str| String::parse(text, &Range::HostName);
        for good in ["", "one.example", "-x", "127.0.0.1", &"a".repeat(255)] {
            assert_eq!(parse(good).as_deref(), Ok(good));
        }
        for bad in ["a_b", "a b", "::1", "é"] {
            assert_eq!(parse(bad), Err(Refusal::HostNameCharacters), "{bad}");
        }
        assert_eq!(parse(&"_".repeat(256)), Err(Refusal::HostNameLong));
        assert_eq!(Refusal::HostNameLong.to_string(), "Hostnames must be less than 256 characters");
    }

    proptest! {
        #[test]
        fn any_accepted_text_round_trips(text: String) {
            for range in [Range::Hosts, Range::Endpoints] {
                if let Ok(list) = Vec::<String>::parse(&text, &range) {
                    assert_eq!(Vec::<String>::parse(&list.show(&range), &range), Ok(list));
                }
            }
            assert_eq!(digits(&text), text.parse().ok().filter(|_| !text.starts_with('+')));
        }
    }

    #[test]
    fn omitted_classes_keep_their_limits() {
        let mut config = Config::default();
        config.change("client-output-buffer-limit", "pubsub 1mb 2k 3").unwrap();
        let shown = config.get("client-output-buffer-limit").unwrap();
        assert_eq!(shown, "normal 0 0 0 slave 268435456 67108864 60 pubsub 1048576 2000 3");
        config.change("client-output-buffer-limit", "replica 1 2 3 NORMAL 4 5 6").unwrap();
        let shown = config.get("client-output-buffer-limit").unwrap();
        assert_eq!(shown, "normal 4 5 6 slave 1 2 3 pubsub 1048576 2000 3");
        for (text, refusal) in [
            ("pubsub 1 2", Refusal::OutputLimitWords),
            ("master 1 2 3", Refusal::OutputLimitClass),
            ("pubsub x 2 3", Refusal::OutputLimitNumber),
            ("pubsub 1 2 -3", Refusal::OutputLimitNumber),
        ] {
            assert_eq!(config.output_limits.with(text), Err(refusal), "{text}");
        }
    }

    #[test]
    fn percentiles_are_numbers_up_to_a_hundred() {
        let parse = |text| Percentiles::parse(text, &Range::Percentiles);
        let some = parse("50  99.0 99.9").unwrap();
        assert_eq!(some.show(&Range::Percentiles), "50 99 99.9");
        assert_eq!(some.each().collect::<Vec<_>>(), [("50", 50.0), ("99", 99.0), ("99.9", 99.9)]);
        assert_eq!(parse("").unwrap().each().count(), 0);
        assert_eq!(parse("x"), Err(Refusal::NoPercentile));
        for text in ["101", "-1", "50 nan"] {
            assert_eq!(parse(text), Err(Refusal::PercentileOutside), "{text}");
        }
    }
}
