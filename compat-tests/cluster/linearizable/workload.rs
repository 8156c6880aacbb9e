//! The kinds of keys, and the commands that clients send to each kind.
//!
//! Commands are templates. They use few member names, so that concurrent commands conflict, and mostly distinct values,
//! so that a reply reveals which write came before it.
//!
//! | placeholder | replaced by |
//! |---|---|
//! | `$key` | the key |
//! | `$member` | one of four names |
//! | `$value` | a number that is unlikely to repeat |
//! | `$digit` | a number from 0 to 9 |
//! | `$s`, `$ms`, `$at-s`, `$at-ms` | a time to live, or an expiry time, that is a multiple of [`EXPIRY_STEP_S`] away |
//! | `$dump` | the serialized value of a freshly filled key |

use super::history::Request;
use crate::harness::random::Random;
use std::time::UNIX_EPOCH;

/// Expiry times are so far apart that their order does not depend on when a command runs.
pub const EXPIRY_STEP_S: i64 = 10_000;

/// The write commands that are not sent, and why.
pub const EXEMPT: &[(&str, &str)] = &[
    ("SETEX PSETEX MSET", "like plain SET, they write without reading, on any node"),
    ("DYN.SET DYN.DEL", "they keep concurrent writes as siblings"),
    ("FLUSHDB FLUSHALL SWAPDB", "they have no key"),
    ("MSETNX RENAME RENAMENX COPY MOVE SMOVE LMOVE RPOPLPUSH", "they use several keys, one at a time"),
    ("BLPOP BRPOP BLMPOP BLMOVE BRPOPLPUSH BZPOPMIN BZPOPMAX BZMPOP", "they are transactions, and may wait"),
    ("XADD XDEL XTRIM XSETID XREADGROUP XACK XCLAIM XAUTOCLAIM", "they are transactions; see collections/streams.rs"),
    ("BITOP PFMERGE SORT GEORADIUS GEORADIUSBYMEMBER GEOSEARCHSTORE", "they store a result in another key"),
    ("SINTERSTORE SUNIONSTORE SDIFFSTORE", "they store a result in another key"),
    ("ZINTERSTORE ZUNIONSTORE ZDIFFSTORE ZRANGESTORE", "they store a result in another key"),
];

/// Writes that apply to a key of any type.
pub const ANY_TYPE: &[&str] = &[
    "DEL $key",
    "UNLINK $key",
    "EXPIRE $key -1",
    "EXPIRE $key $s",
    "EXPIRE $key $s NX",
    "PEXPIRE $key $ms GT",
    "EXPIREAT $key $at-s LT",
    "PEXPIREAT $key $at-ms XX",
    "PERSIST $key",
    "RESTORE $key 0 $dump",
    "RESTORE $key 0 $dump REPLACE",
    "RESTORE $key $ms $dump REPLACE",
];

const STRING: &[&str] = &[
    "SET $key $value NX",
    "SET $key $value XX",
    "SET $key $value GET",
    "SET $key $value KEEPTTL",
    "SET $key $value XX GET EX $s",
    "SETNX $key $value",
    "GETSET $key $value",
    "GETDEL $key",
    "GETEX $key PX $ms",
    "GETEX $key PERSIST",
    "APPEND $key $value",
    "SETRANGE $key $digit $value",
];

const BITS: &[&str] = &[
    "SETBIT $key $digit 1",
    "SETBIT $key $digit 0",
    "BITFIELD $key INCRBY u16 0 $digit",
    "BITFIELD $key SET u8 8 $digit GET u16 0",
];

const COUNTER: &[&str] = &[
    "INCR $key",
    "DECR $key",
    "INCRBY $key $value",
    "DECRBY $key $value",
    "INCRBYFLOAT $key $digit",
    "GETSET $key $value",
];

const HYPERLOGLOG: &[&str] = &["PFADD $key $member", "PFADD $key $value"];

const HASH: &[&str] = &[
    "HSET $key $member $value",
    "HSET $key $member $value $member $value",
    "HMSET $key $member $value",
    "HSETNX $key $member $value",
    "HDEL $key $member $member",
    "HINCRBY $key $member $value",
    "HINCRBYFLOAT $key $member $digit",
    "HINCRBYFLOAT $key fraction 0.5",
];

const SET: &[&str] =
    &["SADD $key $member", "SADD $key $member $digit", "SREM $key $member $digit", "SPOP $key", "SPOP $key 2"];

const SORTED_SET: &[&str] = &[
    "ZADD $key $digit $member",
    "ZADD $key NX $digit $member $digit $member",
    "ZADD $key XX CH $digit $member",
    "ZADD $key GT CH $digit $member",
    "ZADD $key INCR $digit $member",
    "ZINCRBY $key $digit $member",
    "ZINCRBY $key 0.5 $member",
    "ZREM $key $member",
    "ZPOPMIN $key",
    "ZPOPMAX $key",
    "ZMPOP 1 $key MIN COUNT 2",
    "ZREMRANGEBYRANK $key 1 1",
    "ZREMRANGEBYSCORE $key 1 $digit",
];

/// `ZREMRANGEBYLEX` is defined only if all scores are equal.
const EQUAL_SCORES: &[&str] = &["ZADD $key 0 $member 0 $member", "ZREM $key $member", "ZREMRANGEBYLEX $key [b [c"];

const GEO: &[&str] =
    &["GEOADD $key CH $digit $digit $member", "GEOADD $key NX $digit $digit $member", "ZREM $key $member"];

const LIST: &[&str] = &[
    "LPUSH $key $value",
    "RPUSH $key $value $member",
    "LPUSHX $key $member",
    "RPUSHX $key $value",
    "LPOP $key",
    "RPOP $key 2",
    "LMPOP 1 $key LEFT",
    "LSET $key 0 $value",
    "LINSERT $key BEFORE $member $value",
    "LREM $key 1 $member",
    "LTRIM $key 1 -1",
];

/// Commands that compete to decide the key's type.
const MIXED: &[&str] = &[
    "INCR $key",
    "SETNX $key $value",
    "SET $key $value XX",
    "GETDEL $key",
    "HSET $key a $value",
    "HDEL $key a",
    "SADD $key a",
    "SREM $key a",
    "ZINCRBY $key 1 a",
    "ZPOPMIN $key",
    "RPUSH $key $value",
    "LPOP $key 9",
    "DEL $key",
];

/// Together these return the whole state of a key of any type.
const READS: &[&str] =
    &["GET $key", "HGETALL $key", "SMEMBERS $key", "ZRANGE $key 0 -1 WITHSCORES", "LRANGE $key 0 -1", "TTL $key"];

/// A type of value, with the commands for it.
pub struct Kind {
    pub name: String,
    /// A command that creates the key named `filled`, whose value replaces `$dump`.
    pub fill: String,
    pub writes: Vec<&'static str>,
    reads: &'static [&'static str],
}

/// Every kind. Each type of collection appears twice: small, and larger than the 8 KiB at which it is paged.
pub fn kinds() -> Vec<Kind> {
    let kind = |name: &str, fill: &str, writes: &[&'static str]| Kind {
        name: name.to_owned(),
        fill: fill.to_owned(),
        writes: writes.to_vec(),
        reads: READS,
    };
    let mut kinds = vec![
        kind("string", "SET filled text", STRING),
        kind("bits", "SET filled ab", BITS),
        kind("counter", "SET filled 7", COUNTER),
        kind("mixed", "SET filled 7", MIXED),
        kind("geo", "GEOADD filled 1 1 a", GEO),
        // The bytes of a HyperLogLog include a cached estimate, which may differ from Redis's.
        Kind { reads: &["PFCOUNT $key", "TTL $key"], ..kind("hyperloglog", "PFADD filled a", HYPERLOGLOG) },
    ];
    for (name, command, before_member, writes) in [
        ("hash", "HSET", "field# ", HASH),
        ("set", "SADD", "", SET),
        ("sorted-set", "ZADD", "1# ", SORTED_SET),
        ("equal-scores", "ZADD", "0 ", EQUAL_SCORES),
        ("list", "RPUSH", "", LIST),
    ] {
        for (size, count, width) in [("small", 3, 0), ("large", 48, 300)] {
            let member = |at: usize| format!(" {}m{at:_<width$}", before_member.replace('#', &at.to_string()));
            let members: String = (0..count).map(member).collect();
            kinds.push(kind(&format!("{size}-{name}"), &format!("{command} filled{members}"), writes));
        }
    }
    kinds
}

/// A key under test.
pub struct Key {
    pub name: String,
    pub kind: Kind,
    pub dump: Vec<u8>,
}

impl Key {
    /// The command that creates the key.
    pub fn create(&self, random: &mut Random) -> Request {
        self.request("RESTORE $key 0 $dump", random)
    }

    /// A random write. Most are specific to the type, because deleting or replacing the value hides earlier mistakes.
    pub fn write(&self, random: &mut Random) -> Request {
        let templates = if random.below(5) == 0 { ANY_TYPE } else { &self.kind.writes[..] };
        let template = *random.pick(templates);
        self.request(template, random)
    }

    /// The commands that read the final state.
    pub fn reads(&self, random: &mut Random) -> Vec<Request> {
        self.kind.reads.iter().map(|template| self.request(template, random)).collect()
    }

    fn request(&self, template: &str, random: &mut Random) -> Request {
        let now_s = UNIX_EPOCH.elapsed().expect("it is after 1970").as_secs() as i64;
        let argument = |word: &str| {
            let value = 1 + random.below(1_000_000) as i64;
            let number = match word {
                "$key" => return self.name.clone().into_bytes(),
                "$dump" => return self.dump.clone(),
                "$member" => return vec![*random.pick(b"abcd")],
                "$value" => value,
                "$digit" => value % 10,
                "$s" => value * EXPIRY_STEP_S,
                "$ms" => value * EXPIRY_STEP_S * 1000,
                "$at-s" => now_s + value * EXPIRY_STEP_S,
                "$at-ms" => (now_s + value * EXPIRY_STEP_S) * 1000,
                literal => return literal.as_bytes().to_vec(),
            };
            number.to_string().into_bytes()
        };
        template.split(' ').map(argument).collect()
    }
}
