//! Generates random requests. Each way to use a command has a template whose blanks are filled at random, occasionally
//! with invalid input.

use bytes::Bytes;
use rand::RngExt;
use rand::rngs::StdRng;
use std::fmt;

/// How two replies are allowed to differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// The replies must be identical.
    Same,
    /// The elements may come in any order.
    Any,
    /// The pairs may come in any order.
    AnyPairs,
    /// The returned members may differ.
    Random,
    /// Only errors are compared.
    Open,
}

use Order::{Any, AnyPairs, Random, Same};

/// The request templates. `h`, `s`, `z` and `l` are keys, usually of that type; `x` is a sorted set whose scores are
/// all 0, `p` a HyperLogLog and `w` a geospatial index. `m` is a member, `v` a value, `i` an index, `n` a small number,
/// `d` a score, `b` a score bound and `e` a lexicographic bound. `o` and `a` are a longitude and a latitude, and `r`
/// and `u` a distance and its unit. Brackets mark an optional part, and `|` separates alternatives.
const TEMPLATES: &[(&str, Order)] = &[
    ("SET q v", Same),
    ("HSET h m v [m v] [m v] [m]", Same),
    ("HMSET h m v [m v] [m]", Same),
    ("HSETNX h m v", Same),
    ("HGET h m", Same),
    ("HMGET h m [m] [m]", Same),
    ("HGETALL h", AnyPairs),
    ("HKEYS h", Any),
    ("HVALS h", Any),
    ("HLEN h", Same),
    ("HEXISTS h m", Same),
    ("HSTRLEN h m", Same),
    ("HDEL h m [m] [m]", Same),
    ("HINCRBY h m i", Same),
    ("HINCRBYFLOAT h m d", Same),
    ("HRANDFIELD h", Random),
    ("HRANDFIELD h n [WITHVALUES]", Random),
    ("HSCAN h 0|x [MATCH g] COUNT 100|1000|0|x", AnyPairs),
    ("SADD s m [m] [m] [m]", Same),
    ("SADD s m m m m m m m m m m m", Same),
    ("SREM s m [m] [m]", Same),
    ("SMEMBERS s", Any),
    ("SCARD s", Same),
    ("SISMEMBER s m", Same),
    ("SMISMEMBER s m [m] [m]", Same),
    ("SMOVE s s m", Same),
    ("SPOP s", Random),
    ("SPOP s n", Random),
    ("SRANDMEMBER s", Random),
    ("SRANDMEMBER s n", Random),
    ("SINTER s [s] [s]", Any),
    ("SUNION s [s] [s]", Any),
    ("SDIFF s [s] [s]", Any),
    ("SINTERSTORE s s [s]", Same),
    ("SUNIONSTORE s s [s]", Same),
    ("SDIFFSTORE s s [s]", Same),
    ("SINTERCARD 1|2|n s [s] [LIMIT n]", Same),
    ("SSCAN s 0 [MATCH g] COUNT 100|1000|0|x", Any),
    ("ZADD z [NX|XX] [GT|LT] [CH] d m [d m] [d m]", Same),
    ("ZADD z d m d m d m d m d m d m d m d m d m d m", Same),
    ("ZADD z [NX|XX] [GT|LT] [CH] INCR d m", Same),
    ("ZADD x 0 m 0 m 0 m", Same),
    ("ZINCRBY z d m", Same),
    ("ZREM z|x m [m] [m]", Same),
    ("ZCARD z", Same),
    ("ZSCORE z m", Same),
    ("ZMSCORE z m [m]", Same),
    ("ZRANK z m", Same),
    ("ZREVRANK z m", Same),
    ("ZPOPMIN z [n]", Same),
    ("ZPOPMAX z [n]", Same),
    ("ZMPOP 1|2|n z [z] MIN|MAX [COUNT n]", Same),
    ("ZRANDMEMBER z", Random),
    ("ZSCAN z 0 [MATCH g] COUNT 100|1000|0|x", AnyPairs),
    ("ZUNION 1|2|n z|s [z|s] [WEIGHTS d [d]] [AGGREGATE SUM|MIN|MAX] [WITHSCORES]", Same),
    ("ZUNION 2 z|s z|s [WEIGHTS d d] [AGGREGATE SUM|MIN|MAX] [WITHSCORES]", Same),
    ("ZINTER 2 z|s z|s [WEIGHTS d d] [AGGREGATE SUM|MIN|MAX] [WITHSCORES]", Same),
    ("ZINTER 3 z|s z|s z|s [WEIGHTS d d d] [AGGREGATE SUM|MIN|MAX] [WITHSCORES]", Same),
    ("ZDIFF 2 z|s z|s [WITHSCORES]", Same),
    ("ZUNIONSTORE z 2 z|s z|s [WEIGHTS d d] [AGGREGATE SUM|MIN|MAX]", Same),
    ("ZINTERSTORE z 2 z|s z|s [WEIGHTS d d] [AGGREGATE SUM|MIN|MAX]", Same),
    ("ZDIFFSTORE z 2|n z|s z|s", Same),
    ("ZINTERCARD 1|2|n z|s [z|s] [LIMIT n]", Same),
    ("ZRANGE z i i [REV] [WITHSCORES]", Same),
    ("ZRANGE z b b BYSCORE [REV] [LIMIT i i] [WITHSCORES]", Same),
    ("ZRANGE x e e BYLEX [REV] [LIMIT i i]", Same),
    ("ZRANGESTORE z z i i [REV]", Same),
    ("ZRANGESTORE z z b b BYSCORE [REV] [LIMIT i i]", Same),
    ("ZREVRANGE z i i [WITHSCORES]", Same),
    ("ZRANGEBYSCORE z b b [WITHSCORES] [LIMIT i i]", Same),
    ("ZREVRANGEBYSCORE z b b [WITHSCORES] [LIMIT i i]", Same),
    ("ZRANGEBYLEX x e e [LIMIT i i]", Same),
    ("ZREVRANGEBYLEX x e e [LIMIT i i]", Same),
    ("ZCOUNT z b b", Same),
    ("ZLEXCOUNT x e e", Same),
    ("ZREMRANGEBYRANK z i i", Same),
    ("ZREMRANGEBYSCORE z b b", Same),
    ("ZREMRANGEBYLEX x e e", Same),
    ("LPUSH l m [m] [m] [m]", Same),
    ("RPUSH l m [m] [m] [m]", Same),
    ("LPUSHX l m [m]", Same),
    ("RPUSHX l m [m]", Same),
    ("LPOP l [n]", Same),
    ("RPOP l [n]", Same),
    ("LLEN l", Same),
    ("LRANGE l i i", Same),
    ("LRANGE l 0 -1", Same),
    ("LINDEX l i", Same),
    ("LSET l i m", Same),
    ("LTRIM l i i", Same),
    ("LPOS l m [RANK i] [COUNT n] [MAXLEN n]", Same),
    ("LINSERT l BEFORE|AFTER m m", Same),
    ("LREM l i m", Same),
    ("LMOVE l l LEFT|RIGHT LEFT|RIGHT", Same),
    ("RPOPLPUSH l l", Same),
    ("LMPOP 1|2|n l [l] LEFT|RIGHT [COUNT n]", Same),
    ("SET weight_a|weight_1|weight_2|weight_b|weight_c v", Same),
    ("SORT l|s|z [ALPHA] [ASC|DESC] [LIMIT i i]", Same),
    ("SORT l|s|z ALPHA [ASC|DESC] [LIMIT i i] [GET h*->a] [GET #]", Same),
    ("SORT l|s|z BY weight_*|h*->a [ASC|DESC] [LIMIT i i] [GET #] [GET weight_*] [GET h*->b] [GET x]", Same),
    ("SORT l BY weight_* ALPHA [ASC|DESC] [GET #] [GET weight_*]", Any),
    ("SORT l|z BY nosort [ASC|DESC] [LIMIT i i] [GET #] [GET weight_*]", Same),
    ("SORT l|s|z ALPHA|DESC|ASC STORE l|s", Same),
    ("SORT l|s|z BY nosort|weight_* [DESC] [GET #] [GET weight_*] [LIMIT i i] STORE l", Same),
    ("SORT_RO l|s|z [ALPHA] [ASC|DESC] [LIMIT i i]", Same),
    ("PFADD p [m] [m] [v] [v]", Same),
    ("PFCOUNT p [p]", Same),
    ("PFMERGE p [p] [p]", Same),
    ("GETRANGE p 16 -1", Same),
    ("GEOADD w [NX|XX] [CH] o a m [o a m] [o a m]", Same),
    ("GEOPOS w m [m]", Same),
    ("GEOHASH w m [m]", Same),
    ("GEODIST w m m [u]", Same),
    ("GEORADIUS w o a r u [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT n] [ASC|DESC]", Same),
    ("GEORADIUS w o a r u [COUNT n ANY] [WITHDIST]", Same),
    ("GEORADIUS w o a r u [COUNT n] [ASC|DESC] [STORE w] [STOREDIST z]", Same),
    ("GEORADIUS_RO w o a r u [WITHCOORD] [WITHDIST] [ASC|DESC]", Same),
    ("GEORADIUSBYMEMBER w m r u [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT n] [ASC|DESC] [STORE w]", Same),
    ("GEORADIUSBYMEMBER_RO w m r u [WITHDIST] [ASC|DESC]", Same),
    ("GEOSEARCH w FROMMEMBER m BYRADIUS r u [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT n [ANY]] [ASC|DESC]", Same),
    ("GEOSEARCH w FROMLONLAT o a BYBOX r r u [WITHCOORD] [WITHDIST] [COUNT n] [ASC|DESC]", Same),
    ("GEOSEARCHSTORE w w FROMLONLAT o a BYBOX r r u [COUNT n] [ASC|DESC] [STOREDIST]", Same),
    ("GEOSEARCHSTORE z w FROMMEMBER m BYRADIUS r u [COUNT n]", Same),
];

const MEMBERS: &[&str] =
    &["a", "b", "c", "d", "aa", "ab", "1", "2", "-5", "", "long long long", "\u{1}", "10", "e", "f"];
const VALUES: &[&str] = &["", "v", "1", "2", "3.5", "-7", "9223372036854775807", "text", "0x10", " 1", "1e3"];
const INDEXES: &[&str] = &["0", "1", "2", "3", "-1", "-2", "-3", "5", "100", "-100", "0", "1", "-1", "x", "1.5", ""];
const NUMBERS: &[&str] = &["0", "1", "2", "3", "5", "100", "-1", "-3", "x"];
const SCORES: &[&str] =
    &["0", "1", "2", "3", "-1", "1.5", "0.1", "0.3", "1e20", "-2.5", "inf", "-inf", "10", "1", "2", "nan", "x", "1e-7"];
const BOUNDS: &[&str] = &["0", "1", "(1", "2", "(3", "-inf", "+inf", "(1.5", "inf", "-inf", "x", "(", "", "10", "-1"];
const NAMES: &[&str] = &["-", "+", "[a", "(a", "[b", "(c", "[", "(", "[ab", "+", "-", "x", "[1", ""];
const LONGITUDES: &[&str] =
    &["0", "13.361389", "15.087269", "-122.4", "2.35", "179.9", "-179.9", "13.5", "200", "-0.1", "x"];
const LATITUDES: &[&str] =
    &["0", "38.115556", "37.502669", "37.77", "48.85", "10", "-33.9", "38", "85.05", "-85", "86"];
const DISTANCES: &[&str] = &["0", "1", "100", "200.5", "1000", "5000", "20000", "300000", "-1", "x"];
const UNITS: &[&str] = &["m", "km", "KM", "ft", "mi", "km", "km", "x"];
const GLOBS: &[&str] = &["*", "a*", "?", "[0-9]*", "", "b"];
const STRAY: &[&str] =
    &["x", "WITHSCORES", "LIMIT", "COUNT", "0", "1", "REV", "BYLEX", "BYSCORE", "NX", "GT", "WEIGHTS"];
const KEYS: &[&str] = &["h1", "h2", "s1", "s2", "z1", "z2", "l1", "l2", "q1", "none"];

pub struct Request {
    /// The command name and its arguments.
    pub arguments: Vec<Bytes>,
    /// How the replies are allowed to differ.
    pub order: Order,
}

impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let arguments: Vec<String> =
            self.arguments.iter().map(|argument| format!("{}", argument.escape_ascii())).collect();
        write!(f, "{}", arguments.join(" ").replace("  ", " \"\" "))
    }
}

fn one<'a>(random: &mut StdRng, of: &[&'a str]) -> &'a str {
    of[random.random_range(..of.len())]
}

impl Request {
    /// Generates a random request, which is usually valid.
    pub fn any(random: &mut StdRng) -> Request {
        let (template, order) = TEMPLATES[random.random_range(..TEMPLATES.len())];
        let mut arguments: Vec<&str> = Vec::new();
        fill(random, template, &mut arguments);
        let mut arguments: Vec<Bytes> =
            arguments.into_iter().map(|argument| Bytes::from(argument.to_owned())).collect();
        // Some requests are never corrupted: a small COUNT ends a scan early in Redis, SET and GETRANGE are not under
        // test, and lexicographic ranges need equal scores.
        let is_exempt = ["SET", "GETRANGE", "SSCAN", "HSCAN", "ZSCAN"].iter().any(|name| arguments[0] == name)
            || template.contains(" x");
        let is_plain = order != Random && !is_exempt;
        if is_plain && random.random_ratio(1, 15) {
            corrupt(random, &mut arguments);
            // Redis 7.0, which the replies are compared with, has no WITHSCORE option.
            if arguments[0] == "ZRANK" || arguments[0] == "ZREVRANK" {
                arguments.truncate(3);
            }
        }
        Request { arguments, order }
    }
}

/// Removes, repeats, replaces or inserts one argument.
fn corrupt(random: &mut StdRng, arguments: &mut Vec<Bytes>) {
    let at = random.random_range(1..=arguments.len());
    match random.random_range(..4u32) {
        0 if at < arguments.len() => {
            arguments.remove(at);
        }
        1 if at < arguments.len() => arguments.insert(at, arguments[at].clone()),
        2 if at < arguments.len() => arguments[at] = Bytes::from(one(random, STRAY)),
        _ => arguments.insert(at, Bytes::from(one(random, STRAY))),
    }
}

fn fill<'a>(random: &mut StdRng, template: &'a str, arguments: &mut Vec<&'a str>) {
    let mut rest = template.trim_start();
    while !rest.is_empty() {
        let end = match rest.strip_prefix('[') {
            Some(inside) => {
                let end = closing(inside);
                if random.random_ratio(2, 5) {
                    fill(random, &inside[..end], arguments);
                }
                end + 2
            }
            None => {
                let end = rest.find(' ').unwrap_or(rest.len());
                let choices: Vec<&str> = rest[..end].split('|').collect();
                let choice = one(random, &choices);
                arguments.push(blank(random, choice));
                end
            }
        };
        rest = rest[end..].trim_start();
    }
}

fn closing(inside: &str) -> usize {
    let mut depth = 0;
    let found = inside.bytes().position(|byte| {
        depth += i32::from(byte == b'[') - i32::from(byte == b']');
        depth < 0
    });
    found.expect("brackets are closed")
}

fn blank<'a>(random: &mut StdRng, argument: &'a str) -> &'a str {
    let mut key = |of: &[&'static str]| if random.random_ratio(1, 25) { one(random, KEYS) } else { one(random, of) };
    match argument {
        "h" => key(&["h1", "h2"]),
        "s" => key(&["s1", "s2", "s3"]),
        "z" => key(&["z1", "z2", "z3"]),
        "l" => key(&["l1", "l2"]),
        "q" => "q1",
        "x" => one(random, &["x1", "x2"]),
        "m" => one(random, MEMBERS),
        "v" => one(random, VALUES),
        "i" => one(random, INDEXES),
        "n" => one(random, NUMBERS),
        "d" => one(random, SCORES),
        "b" => one(random, BOUNDS),
        "e" => one(random, NAMES),
        "p" => key(&["p1", "p2", "p3"]),
        "w" => key(&["w1", "w2"]),
        "o" => one(random, LONGITUDES),
        "a" => one(random, LATITUDES),
        "r" => one(random, DISTANCES),
        "u" => one(random, UNITS),
        "g" => one(random, GLOBS),
        argument => argument,
    }
}
