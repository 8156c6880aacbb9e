//! The kinds of keys, and the commands that clients send to each kind.
//!
//! Commands are templates. They use few member names, so that concurrent commands conflict, and mostly distinct values,
//! so that a reply reveals which write came before it.
//!
//! | placeholder | replaced by |
//! |---|---|
//! | `$key`, `$other` | the two keys of a pair, in random order |
//! | `$member` | one of four names |
//! | `$value` | a number that is unlikely to repeat |
//! | `$digit` | a number from 0 to 9 |
//! | `$s`, `$ms`, `$at-s`, `$at-ms` | a time to live, or an expiry time, that is a multiple of `EXPIRY_STEP_S` away |
//! | `$new-id`, `$id` | the ID for a new stream entry, and an ID that a recent entry may have |
//! | `$last-id` | like `$id`, but never below the oldest entry's ID, `0-1` |
//! | `$dump` | the serialized value of a freshly filled key |
//! | `$text` | a string of the kind's size |
//! | `$item` | one of 3,000 numbers |
//! | `$absent` | a key that never exists, with the hash tag of the pair's first key |
//! | `$item*40` | 40 such arguments; this works for every placeholder |

use crate::harness::reference::Reference;

/// The write commands that are not sent, and why.
pub const EXEMPT: &[(&str, &str)] = &[
    ("DYN.SET DYN.DEL", "they keep concurrent writes as siblings"),
    ("DYN.RESTORE", "only the restore and import tools send it, and Redis has no such command to compare with"),
    ("FLUSHDB FLUSHALL SWAPDB", "they have no key, and reach the nodes one by one"),
    ("FUNCTION|LOAD FUNCTION|DELETE FUNCTION|FLUSH FUNCTION|RESTORE", "they change libraries, not keys"),
];

/// Reads that apply to a key of any type.
pub const ANY_TYPE_READS: &[&str] = &["EXISTS $key $other", "TYPE $key", "TTL $key"];

/// Writes that apply to a key of any type.
pub const ANY_TYPE_WRITES: &[&str] = &[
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
    "DEL $key $other",
    "RENAME $key $other",
    "RENAMENX $key $other",
    "COPY $key $other",
    "COPY $key $other REPLACE",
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
    "SET $key $value",
    "SET $key $value PX $ms",
    "SETEX $key $s $value",
    "PSETEX $key $ms $value",
    "MSET $key $value $other $value",
    "MSETNX $key $value $other $value",
];

const BITS: &[&str] = &[
    "SETBIT $key $digit 1",
    "SETBIT $key $digit 0",
    "BITFIELD $key INCRBY u16 0 $digit",
    "BITFIELD $key SET u8 8 $digit GET u16 0",
    "BITOP XOR $key $key $other",
    "BITOP NOT $key $other",
];

const COUNTER: &[&str] = &[
    "INCR $key",
    "DECR $key",
    "INCRBY $key $value",
    "DECRBY $key $value",
    "INCRBYFLOAT $key $digit",
    "GETSET $key $value",
    "SET $key $value",
    "MSET $key $value $other $value",
];

const HYPERLOGLOG: &[&str] = &["PFADD $key $member", "PFADD $key $value", "PFMERGE $key $other"];

pub const HASH: &[&str] = &[
    "HSET $key $member $value",
    "HSET $key $member $value $member $value",
    "HMSET $key $member $value",
    "HSETNX $key $member $value",
    "HDEL $key $member $member",
    "HINCRBY $key $member $value",
    "HINCRBYFLOAT $key $member $digit",
    "HINCRBYFLOAT $key fraction 0.5",
];

const SET: &[&str] = &[
    "SADD $key $member",
    "SADD $key $member $digit",
    "SREM $key $member $digit",
    "SPOP $key",
    "SPOP $key 2",
    "SMOVE $key $other $member",
    "SUNIONSTORE $key $key $other",
    "SINTERSTORE $key $key $other",
    "SDIFFSTORE $key $key $other",
];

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
    "ZMPOP 2 $key $other MAX",
    "BZPOPMIN $key $other 0.02",
    "BZPOPMAX $key 0.02",
    "BZMPOP 0.02 2 $key $other MIN",
    "ZUNIONSTORE $key 2 $key $other AGGREGATE MAX",
    "ZINTERSTORE $key 2 $key $other AGGREGATE MIN",
    "ZDIFFSTORE $key 2 $key $other",
    "ZRANGESTORE $key $other 1 -1",
];

/// `ZREMRANGEBYLEX` is defined only if all scores are equal.
const EQUAL_SCORES: &[&str] = &["ZADD $key 0 $member 0 $member", "ZREM $key $member", "ZREMRANGEBYLEX $key [b [c"];

const GEO: &[&str] = &[
    "GEOADD $key CH $digit $digit $member",
    "GEOADD $key NX $digit $digit $member",
    "ZREM $key $member",
    "GEORADIUS $key 0 0 900 km STORE $other",
    "GEORADIUSBYMEMBER $key a 600 km STORE $other",
    "GEOSEARCHSTORE $key $other FROMLONLAT 5 5 BYRADIUS 600 km",
];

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
    "LMPOP 2 $key $other RIGHT",
    "LMOVE $key $other LEFT RIGHT",
    "RPOPLPUSH $key $other",
    "BLPOP $key 0.02",
    "SORT $key ALPHA STORE $other",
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
    "SET $key $value",
    "MOVE $key 1",
    "EVAL redis.call('SELECT',1);return(redis.call('MOVE',KEYS[1],0)) 1 $key",
];

/// Pops outnumber pushes, so that the lists are often empty and clients block.
const QUEUE: &[&str] = &[
    "RPUSH $key $value",
    "LPUSH $key $value",
    "RPUSH $key $value $value",
    "LPOP $key 3",
    "BLPOP $key $other 0.05",
    "BRPOP $key 0.05",
    "BLMPOP 0.05 2 $key $other LEFT COUNT 2",
    "BLMOVE $key $other LEFT RIGHT 0.05",
    "BRPOPLPUSH $key $other 0.05",
];

pub const STREAM: &[&str] = &[
    "XADD $key $new-id field $value",
    "XADD $key MAXLEN 4 $new-id field $value",
    "XADD $key NOMKSTREAM $new-id field $value",
    // Only the oldest entry is deleted. Redis 7.0 lets XSETID go below a deleted ID, whereas Dynamis refuses that.
    "XDEL $key 0-1",
    "XTRIM $key MAXLEN 2",
    "XSETID $key $last-id",
    "XGROUP CREATE $key group 0 MKSTREAM",
    "XGROUP DESTROY $key group",
    "XGROUP SETID $key group 0",
    "XGROUP CREATECONSUMER $key group idle",
    "XGROUP DELCONSUMER $key group $member",
    "XREADGROUP GROUP group $member COUNT 2 STREAMS $key >",
    "XREADGROUP GROUP group $member STREAMS $key $other > >",
    "XACK $key group $id $id",
    "XCLAIM $key group $member 0 $id JUSTID",
    "XAUTOCLAIM $key group $member 0 0 JUSTID",
];

const STRING_READS: &[&str] = &["GET $key", "MGET $key $other", "STRLEN $key", "GETRANGE $key 0 $digit"];
const BITS_READS: &[&str] = &["GET $key", "MGET $key $other", "BITCOUNT $key", "GETBIT $key $digit"];
const COUNTER_READS: &[&str] = &["GET $key", "MGET $key $other"];
/// The bytes of a HyperLogLog include a cached estimate, which may differ from Redis's, so `GET` is not used.
const HYPERLOGLOG_READS: &[&str] = &["PFCOUNT $key", "PFCOUNT $key $other"];
pub const HASH_READS: &[&str] = &["HGETALL $key", "HGET $key $member", "HMGET $key a b c d", "HLEN $key"];
const SET_READS: &[&str] = &[
    "SMEMBERS $key",
    "SCARD $key",
    "SISMEMBER $key $member",
    "SUNION $key $other",
    "SINTER $key $other",
    "SDIFF $key $other",
];
const SORTED_SET_READS: &[&str] = &[
    "ZRANGE $key 0 -1 WITHSCORES",
    "ZCARD $key",
    "ZSCORE $key $member",
    "ZRANK $key $member",
    "ZDIFF 2 $key $other",
    "ZINTERCARD 2 $key $other",
];
const LIST_READS: &[&str] = &["LRANGE $key 0 -1", "LLEN $key", "LINDEX $key 0", "LPOS $key $member"];
pub const STREAM_READS: &[&str] = &[
    "XRANGE $key - +",
    "XLEN $key",
    "XPENDING $key group",
    "XREAD STREAMS $key $other 0 0",
    "XREAD BLOCK 20 STREAMS $key $id",
];
const MIXED_READS: &[&str] = &[
    "TYPE $key",
    "GET $key",
    "MGET $key $other",
    "HGETALL $key",
    "SMEMBERS $key",
    "ZSCORE $key a",
    "LRANGE $key 0 -1",
];

/// A type of value, with the commands for it.
#[derive(Clone)]
pub struct Kind {
    pub name: String,
    /// The commands that create the key named `filled`, whose value replaces `$dump`.
    pub fill: String,
    pub writes: &'static [&'static str],
    /// The first read reveals the most about the value.
    pub reads: &'static [&'static str],
    /// How many of the first reads are also sent after every round.
    pub inspections: usize,
    /// The server that defines the correct replies.
    pub model: Reference,
    /// The size of a value, or of a string whose commands cost as much. Only the kinds in [`super::sizes`] have one.
    pub bytes: usize,
}

impl Kind {
    pub fn new(name: &str, fill: &str, writes: &'static [&'static str], reads: &'static [&'static str]) -> Kind {
        Kind {
            name: name.to_owned(),
            fill: fill.to_owned(),
            writes,
            reads,
            inspections: 1,
            model: Reference::Redis7,
            bytes: 0,
        }
    }
}

/// The kinds that Redis 7.0 has. Most collections appear twice: small, and larger than the 8 KiB at which they are paged.
pub fn kinds() -> Vec<Kind> {
    let kind = Kind::new;
    let mut kinds = vec![
        kind("counter", "SET filled 7", COUNTER, COUNTER_READS),
        kind("string", "SET filled text", STRING, STRING_READS),
        kind("bits", "SET filled ab", BITS, BITS_READS),
        kind("mixed", "SET filled 7", MIXED, MIXED_READS),
        kind("queue", "RPUSH filled a", QUEUE, LIST_READS),
        kind("stream", "XADD filled 0-1 field a; XGROUP CREATE filled group 0", STREAM, STREAM_READS),
        kind("geo", "GEOADD filled 1 1 a", GEO, SORTED_SET_READS),
        kind("hyperloglog", "PFADD filled a", HYPERLOGLOG, HYPERLOGLOG_READS),
    ];
    kinds.extend(collections(&[("small", 3, 0), ("large", 48, 300)]));
    kinds
}

/// Each type of collection in each size. A size has a name, a number of members and their length.
pub fn collections(sizes: &[(&str, usize, usize)]) -> Vec<Kind> {
    let mut kinds = Vec::new();
    for (name, command, before_member, writes, reads) in [
        ("hash", "HSET", "field# ", HASH, HASH_READS),
        ("set", "SADD", "", SET, SET_READS),
        ("sorted-set", "ZADD", "1# ", SORTED_SET, SORTED_SET_READS),
        ("equal-scores", "ZADD", "0 ", EQUAL_SCORES, SORTED_SET_READS),
        ("list", "RPUSH", "", LIST, LIST_READS),
    ] {
        for &(size, count, width) in sizes {
            let member = |at: usize| format!(" {}m{at:_<width$}", before_member.replace('#', &at.to_string()));
            let members: String = (0..count).map(member).collect();
            kinds.push(Kind::new(&format!("{size}-{name}"), &format!("{command} filled{members}"), writes, reads));
        }
    }
    kinds
}
