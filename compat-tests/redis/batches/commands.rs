//! The request templates for each command, and the list of commands that are not sent.
//!
//! Together they cover every command in `COMMAND LIST`. [`super::forms`] defines the placeholders.

use super::{collections, modules, redis_8, streams};

/// The part of a reply that is deterministic, and is therefore compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Comparison {
    /// The whole reply.
    Exactly,
    /// The items of an array, in any order.
    AnyOrder,
    /// The second part of a SCAN reply, in any order.
    Scan,
    /// An approximate number of seconds.
    Seconds,
    /// An approximate number of milliseconds.
    Milliseconds,
    /// The values of a DYN.GET reply, without their context.
    Values,
    /// Only the reply's type.
    Type,
}

/// A command and its request templates.
#[derive(Clone, Copy, Debug)]
pub struct Row {
    /// The command's whole name, as in `COMMAND LIST`.
    pub name: &'static str,
    /// The request templates.
    pub forms: &'static [&'static str],
    /// The part of the command's reply that is compared.
    pub comparison: Comparison,
    /// The command reports one node's own data, which is unpredictable in a cluster.
    pub one_node: bool,
    /// Why the command is not compared with Redis 7.0, if it is not.
    pub not_redis: Option<&'static str>,
}

pub(super) const fn row(name: &'static str, forms: &'static [&'static str]) -> Row {
    Row { name, forms, comparison: Comparison::Exactly, one_node: false, not_redis: None }
}

impl Row {
    pub(super) const fn comparison(mut self, comparison: Comparison) -> Row {
        self.comparison = comparison;
        self
    }

    const fn of_one_node(mut self) -> Row {
        self.one_node = true;
        self
    }

    pub(super) const fn not_redis(mut self, why: &'static str) -> Row {
        self.not_redis = Some(why);
        self
    }

    /// Whether the command uses keys. Such commands are sent most often.
    pub fn has_keys(&self) -> bool {
        let is_key = |word: &str| {
            matches!(
                word,
                "$key" | "$keys" | "$pairs" | "$hash" | "$set" | "$scored" | "$list" | "places" | "estimate" | "other"
            ) || matches!(word, "$json" | "$bloom" | "stream")
        };
        self.forms.iter().any(|form| form.split([' ', '|']).any(is_key))
    }
}

const OURS: &str = "only Dynamis has it";
const MOMENT: &str = "it tells of the moment, or of the machine";

/// All rows.
pub fn rows() -> impl Iterator<Item = &'static Row> {
    let newer = [redis_8::FIELD_EXPIRY, redis_8::CONDITIONAL_WRITES, redis_8::STREAMS, redis_8::VALKEY, modules::ROWS];
    [ROWS, collections::ROWS, streams::ROWS].into_iter().chain(newer).flatten()
}

/// The main table of request templates.
const ROWS: &[Row] = &[
    // Strings.
    row("get", &["GET $key"]),
    row(
        "set",
        &[
            "SET $key $value",
            "SET $key $value",
            "SET $key $value NX",
            "SET $key $value XX",
            "SET $key $value GET",
            "SET $key $value NX GET",
            "SET $key $value XX GET EX $s",
            "SET $key $value EX $s",
            "SET $key $value PX $ms",
            "SET $key $value EXAT $unix",
            "SET $key $value PXAT $unixms",
            "SET $key $value KEEPTTL",
            "SET $key $value NX XX",
        ],
    ),
    row("setnx", &["SETNX $key $value"]),
    row("setex", &["SETEX $key $s $value", "SETEX $key 0 $value"]),
    row("psetex", &["PSETEX $key $ms $value"]),
    row("getset", &["GETSET $key $value"]),
    row("getdel", &["GETDEL $key"]),
    row(
        "getex",
        &["GETEX $key", "GETEX $key EX $s", "GETEX $key PERSIST", "GETEX $key PXAT $unixms", "GETEX $key EX 0"],
    ),
    row("mget", &["MGET $keys"]),
    row("mset", &["MSET $pairs"]),
    row("msetnx", &["MSETNX $pairs"]),
    row("strlen", &["STRLEN $key"]),
    row("append", &["APPEND $key $value"]),
    row("getrange", &["GETRANGE $key $index $index"]),
    row("substr", &["SUBSTR $key $index $index"]),
    row("setrange", &["SETRANGE $key $offset $value", "SETRANGE $key -1 $value"]),
    row("lcs", &["LCS $key $key", "LCS $key $key LEN", "LCS $key $key IDX WITHMATCHLEN"]),
    // Counters.
    row("incr", &["INCR $key"]),
    row("decr", &["DECR $key"]),
    row("incrby", &["INCRBY $key $number", "INCRBY $key 9223372036854775807"]),
    row("decrby", &["DECRBY $key $number"]),
    row("incrbyfloat", &["INCRBYFLOAT $key $number", "INCRBYFLOAT $key 0.5"]),
    // Bits.
    row("setbit", &["SETBIT $key $offset $bit"]),
    row("getbit", &["GETBIT $key $offset"]),
    row("bitcount", &["BITCOUNT $key", "BITCOUNT $key $index $index", "BITCOUNT $key $index $index BIT"]),
    row("bitpos", &["BITPOS $key $bit", "BITPOS $key $bit $index", "BITPOS $key $bit $index $index BIT"]),
    row(
        "bitop",
        &[
            "BITOP AND $key $keys",
            "BITOP OR $key $keys",
            "BITOP XOR $key $keys",
            "BITOP NOT $key $key",
            "BITOP NO $key $key",
        ],
    ),
    row(
        "bitfield",
        &[
            "BITFIELD $key GET u8 $offset",
            "BITFIELD $key SET u8 $offset $number",
            "BITFIELD $key GET i5 0 INCRBY u4 $offset $number OVERFLOW FAIL INCRBY u4 $offset 9",
        ],
    ),
    row("bitfield_ro", &["BITFIELD_RO $key GET u8 $offset"]),
    // Hashes.
    row(
        "hset",
        &["HSET $key $field $value", "HSET $key $field $value $field $value", "HSET $key $field $value $field"],
    ),
    row("hsetnx", &["HSETNX $key $field $value"]),
    row("hmset", &["HMSET $key $field $value $field $value"]),
    row("hget", &["HGET $key $field"]),
    row("hmget", &["HMGET $key $field $field"]),
    row("hgetall", &["HGETALL $key"]).comparison(Comparison::Type),
    row("hkeys", &["HKEYS $key"]).comparison(Comparison::AnyOrder),
    row("hvals", &["HVALS $key"]).comparison(Comparison::AnyOrder),
    row("hlen", &["HLEN $key"]),
    row("hexists", &["HEXISTS $key $field"]),
    row("hdel", &["HDEL $key $field", "HDEL $key $field $field"]),
    row("hstrlen", &["HSTRLEN $key $field"]),
    row("hincrby", &["HINCRBY $key $field $number"]),
    row("hincrbyfloat", &["HINCRBYFLOAT $key $field 0.5", "HINCRBYFLOAT $key $field $number"]),
    row("hrandfield", &["HRANDFIELD $key", "HRANDFIELD $key -2"]).comparison(Comparison::Type),
    row("hscan", &["HSCAN $key 0 MATCH $pattern"]).comparison(Comparison::Type),
    // Sets.
    row("sadd", &["SADD $key $field", "SADD $key $field $field $value"]),
    row("srem", &["SREM $key $field", "SREM $key $field $value"]),
    row("smembers", &["SMEMBERS $key"]).comparison(Comparison::AnyOrder),
    row("sismember", &["SISMEMBER $key $field"]),
    row("smismember", &["SMISMEMBER $key $field $field"]),
    row("scard", &["SCARD $key"]),
    row("spop", &["SPOP $key 9"]).comparison(Comparison::AnyOrder),
    row("srandmember", &["SRANDMEMBER $key", "SRANDMEMBER $key -2"]).comparison(Comparison::Type),
    row("smove", &["SMOVE $key $key $field"]),
    row("sscan", &["SSCAN $key 0"]).comparison(Comparison::Type),
    row("sinter", &["SINTER $keys"]).comparison(Comparison::AnyOrder),
    row("sunion", &["SUNION $keys"]).comparison(Comparison::AnyOrder),
    row("sdiff", &["SDIFF $keys"]).comparison(Comparison::AnyOrder),
    row("sinterstore", &["SINTERSTORE $key $keys"]),
    row("sunionstore", &["SUNIONSTORE $key $keys"]),
    row("sdiffstore", &["SDIFFSTORE $key $keys"]),
    row("sintercard", &["SINTERCARD 2 $key $key", "SINTERCARD 2 $key $key LIMIT 1"]),
    // Sorted sets.
    row("zadd", &["ZADD $key $number $field", "ZADD $key $number $field 0.5 $field", "ZADD $key GT CH $number $field"]),
    row("zincrby", &["ZINCRBY $key $number $field", "ZINCRBY $key 0.5 $field"]),
    row("zrem", &["ZREM $key $field $field"]),
    row("zscore", &["ZSCORE $key $field"]),
    row("zmscore", &["ZMSCORE $key $field $field"]),
    row("zcard", &["ZCARD $key"]),
    row("zcount", &["ZCOUNT $key -inf ($number"]),
    row("zlexcount", &["ZLEXCOUNT $key - +"]),
    row("zrank", &["ZRANK $key $field"]),
    row("zrevrank", &["ZREVRANK $key $field"]),
    row(
        "zrange",
        &["ZRANGE $key 0 -1 WITHSCORES", "ZRANGE $key $index $index REV", "ZRANGE $key 0 9 BYSCORE LIMIT 0 2"],
    ),
    row("zrangestore", &["ZRANGESTORE $key $key $index $index"]),
    row("zrevrange", &["ZREVRANGE $key $index $index"]),
    row("zrangebyscore", &["ZRANGEBYSCORE $key -inf 2 WITHSCORES"]),
    row("zrevrangebyscore", &["ZREVRANGEBYSCORE $key 9 (0"]),
    row("zrangebylex", &["ZRANGEBYLEX $key - +"]),
    row("zrevrangebylex", &["ZREVRANGEBYLEX $key + -"]),
    row("zremrangebyrank", &["ZREMRANGEBYRANK $key $index $index"]),
    row("zremrangebyscore", &["ZREMRANGEBYSCORE $key 1 2"]),
    row("zremrangebylex", &["ZREMRANGEBYLEX $key [g [h"]),
    row("zpopmin", &["ZPOPMIN $key", "ZPOPMIN $key 2"]),
    row("zpopmax", &["ZPOPMAX $key"]),
    row("zmpop", &["ZMPOP 2 $key $key MIN"]),
    row("zrandmember", &["ZRANDMEMBER $key", "ZRANDMEMBER $key -2"]).comparison(Comparison::Type),
    row("zscan", &["ZSCAN $key 0"]).comparison(Comparison::Type),
    row("zunion", &["ZUNION 2 $key $key WITHSCORES"]),
    row("zinter", &["ZINTER 2 $key $key WEIGHTS 2 3"]),
    row("zdiff", &["ZDIFF 2 $key $key"]),
    row("zunionstore", &["ZUNIONSTORE $key 2 $key $key AGGREGATE MAX"]),
    row("zinterstore", &["ZINTERSTORE $key 2 $key $key"]),
    row("zdiffstore", &["ZDIFFSTORE $key 2 $key $key"]),
    row("zintercard", &["ZINTERCARD 2 $key $key"]),
    // Lists.
    row("lpush", &["LPUSH $key $value", "LPUSH $key $value $field"]),
    row("rpush", &["RPUSH $key $value", "RPUSH $key $value $field"]),
    row("lpushx", &["LPUSHX $key $value"]),
    row("rpushx", &["RPUSHX $key $value"]),
    row("lpop", &["LPOP $key", "LPOP $key 2"]),
    row("rpop", &["RPOP $key", "RPOP $key 2"]),
    row("lmpop", &["LMPOP 2 $key $key LEFT COUNT 2"]),
    row("blpop", &["BLPOP $key $key 0.001"]),
    row("brpop", &["BRPOP $key 0.001"]),
    row("blmpop", &["BLMPOP 0.001 2 $key $key RIGHT COUNT 2"]),
    row("blmove", &["BLMOVE $key $key LEFT RIGHT 0.001"]),
    row("brpoplpush", &["BRPOPLPUSH $key $key 0.001"]),
    row("bzpopmin", &["BZPOPMIN $key $key 0.001"]),
    row("bzpopmax", &["BZPOPMAX $key 0.001"]),
    row("bzmpop", &["BZMPOP 0.001 2 $key $key MAX COUNT 2"]),
    row("llen", &["LLEN $key"]),
    row("lrange", &["LRANGE $key 0 -1", "LRANGE $key $index $index"]),
    row("lindex", &["LINDEX $key $index"]),
    row("lset", &["LSET $key $index $value"]),
    row("linsert", &["LINSERT $key BEFORE $value $field", "LINSERT $key AFTER $value $field"]),
    row("lrem", &["LREM $key $index $value"]),
    row("ltrim", &["LTRIM $key $index $index"]),
    row("lpos", &["LPOS $key $value", "LPOS $key $value COUNT 0"]),
    row("lmove", &["LMOVE $key $key LEFT RIGHT", "LMOVE $key $key RIGHT RIGHT"]),
    row("rpoplpush", &["RPOPLPUSH $key $key"]),
    // Sorting, geo commands and HyperLogLog.
    row("sort", &["SORT $key", "SORT $key ALPHA DESC", "SORT $key BY a* GET # ALPHA", "SORT $key ALPHA STORE $key"]),
    row("sort_ro", &["SORT_RO $key ALPHA LIMIT 0 2"]),
    row("geoadd", &["GEOADD $key 13.36 38.11 $field", "GEOADD $key 15.08 37.50 $field 2.35 48.85 $field"]),
    row("geopos", &["GEOPOS $key $field"]),
    row("geodist", &["GEODIST $key $field $field km"]),
    row("geohash", &["GEOHASH $key $field"]),
    row("geosearch", &["GEOSEARCH $key FROMLONLAT 15 37 BYRADIUS 200 km ASC"]),
    row("geosearchstore", &["GEOSEARCHSTORE $key $key FROMLONLAT 15 37 BYBOX 400 400 km"]),
    row("georadius", &["GEORADIUS $key 15 37 200 km WITHDIST ASC"]),
    row("georadius_ro", &["GEORADIUS_RO $key 15 37 200 km ASC"]),
    row("georadiusbymember", &["GEORADIUSBYMEMBER $key $field 200 km ASC"]),
    row("georadiusbymember_ro", &["GEORADIUSBYMEMBER_RO $key $field 200 km ASC"]),
    row("pfadd", &["PFADD $key $value $field"]),
    row("pfcount", &["PFCOUNT $keys"]),
    row("pfmerge", &["PFMERGE $key $keys"]),
    // Keys.
    row("del", &["DEL $keys"]),
    row("unlink", &["UNLINK $keys"]),
    row("exists", &["EXISTS $keys"]),
    row("touch", &["TOUCH $keys"]),
    row("type", &["TYPE $key"]),
    row("rename", &["RENAME $key $key"]),
    row("renamenx", &["RENAMENX $key $key"]),
    row(
        "copy",
        &["COPY $key $key", "COPY $key $key REPLACE", "COPY $key $key DB $db", "COPY $key $key DB $db REPLACE"],
    ),
    row("move", &["MOVE $key $db"]),
    row("dump", &["DUMP $key"]).not_redis("collections are dumped in the forms that need no packing"),
    row(
        "restore",
        &[
            "RESTORE $key 0 $dump",
            "RESTORE $key $ms $dump REPLACE",
            "RESTORE $key $unixms $dump ABSTTL",
            "RESTORE $key 0 bad",
        ],
    ),
    row("object|encoding", &["OBJECT ENCODING $key"]).not_redis("Redis remembers what made the value"),
    row("object|refcount", &["OBJECT REFCOUNT $key"]).not_redis("Redis remembers what made the value"),
    row("object|idletime", &["OBJECT IDLETIME $key"]).comparison(Comparison::Type),
    row("object|freq", &["OBJECT FREQ $key"]),
    row("object|help", &["OBJECT HELP"]).not_redis("the text differs"),
    row("ttl", &["TTL $key"]).comparison(Comparison::Seconds),
    row("pttl", &["PTTL $key"]).comparison(Comparison::Milliseconds),
    row("expiretime", &["EXPIRETIME $key"]).comparison(Comparison::Seconds),
    row("pexpiretime", &["PEXPIRETIME $key"]).comparison(Comparison::Milliseconds),
    row(
        "expire",
        &[
            "EXPIRE $key $s",
            "EXPIRE $key $s NX",
            "EXPIRE $key $s XX",
            // No other request uses this TTL. With equal TTLs, GT would depend on whether the clock has ticked.
            "EXPIRE $key 50 GT",
            "EXPIRE $key $s LT",
            "EXPIRE $key -1",
        ],
    ),
    row("pexpire", &["PEXPIRE $key $ms", "PEXPIRE $key $ms XX", "PEXPIRE $key 0"]),
    row("expireat", &["EXPIREAT $key $unix", "EXPIREAT $key $unix NX", "EXPIREAT $key 1"]),
    row("pexpireat", &["PEXPIREAT $key $unixms", "PEXPIREAT $key $unixms GT"]),
    row("persist", &["PERSIST $key"]),
    row("waitaof", &["WAITAOF 0 0 0"]).comparison(Comparison::Type).not_redis("Redis 7.0 lacks it"),
    row("wait", &["WAIT 0 0"]).comparison(Comparison::Type),
    // All keys.
    row("scan", &["SCAN 0 COUNT 1000", "SCAN 0 COUNT 1000 MATCH $pattern", "SCAN 0 COUNT 1000 TYPE string"])
        .comparison(Comparison::Scan),
    row("keys", &["KEYS *", "KEYS $pattern"]).comparison(Comparison::AnyOrder),
    row("randomkey", &["RANDOMKEY"]).comparison(Comparison::Type),
    row("dbsize", &["DBSIZE"]).not_redis("it counts what has expired until it finds that out"),
    row("flushdb", &["FLUSHDB", "FLUSHDB SYNC", "FLUSHDB ASYNC"]),
    row("flushall", &["FLUSHALL"]),
    row("swapdb", &["SWAPDB $db $db"]),
    // The commands that only Dynamis has.
    row("dyn.get", &["DYN.GET $key", "DYN.GET $key R 1", "DYN.GET $key R 9"])
        .comparison(Comparison::Values)
        .not_redis(OURS),
    row("dyn.get", &["DYN.GET $key LOCAL"]).of_one_node().comparison(Comparison::Values).not_redis(OURS),
    row(
        "dyn.set",
        &[
            "DYN.SET $key $value",
            "DYN.SET $key $value EX $s",
            "DYN.SET $key $value KEEPTTL",
            "DYN.SET $key $value ID $id",
            "DYN.SET $key $value CONTEXT !",
        ],
    )
    .comparison(Comparison::Type)
    .not_redis(OURS),
    row("dyn.del", &["DYN.DEL $key", "DYN.DEL $key FIELD $value", "DYN.DEL $key ID $id"])
        .comparison(Comparison::Type)
        .not_redis(OURS),
    row("dyn.siblings", &["DYN.SIBLINGS 0", "DYN.SIBLINGS x"]).comparison(Comparison::Type).not_redis(OURS),
    row("dyn.explain", &["DYN.EXPLAIN $key"]).comparison(Comparison::Type).not_redis(OURS),
    row("dyn.dump", &["DYN.DUMP $key"]).comparison(Comparison::Type).not_redis(OURS),
    row("dyn.restore", &["DYN.RESTORE $key name value"]).not_redis(OURS),
    row("dyn.restoring", &["DYN.RESTORING"]).not_redis(OURS),
    row("dyn.scan", &["DYN.SCAN 0", "DYN.SCAN x"]).comparison(Comparison::Type).not_redis(OURS),
    row("dyn.backedup", &["DYN.BACKEDUP x"]).not_redis(OURS),
    row("dyn.restoredfrom", &["DYN.RESTOREDFROM x"]).not_redis(OURS),
    row("dyn.background|client", &["DYN.BACKGROUND CLIENT"]).not_redis(OURS),
    row("dyn.quorum", &["DYN.QUORUM", "DYN.QUORUM R 2 W 2", "DYN.QUORUM R 3", "DYN.QUORUM W 3"]).not_redis(OURS),
    row("dyn.database", &["DYN.DATABASE $db", "DYN.DATABASE $db R 2 W 2"]).not_redis(OURS),
    row("dyn.ring", &["DYN.RING"]).not_redis(OURS),
    row("dyn.plan", &["DYN.PLAN JOIN", "DYN.PLAN SPLIT", "DYN.PLAN x"]).comparison(Comparison::Type).not_redis(OURS),
    row("dyn.leave", &["DYN.LEAVE none"]).not_redis(OURS),
    row("dyn.replace", &["DYN.REPLACE none"]).not_redis(OURS),
    row("dyn.regions", &["DYN.REGIONS", "DYN.REGIONS a a"]).not_redis(OURS),
    row("dyn.split", &["DYN.SPLIT x"]).not_redis(OURS),
    row("dyn.cancel", &["DYN.CANCEL x"]).not_redis(OURS),
    row("dyn.confirmupgrade", &["DYN.CONFIRMUPGRADE"]).not_redis(OURS),
    row("dyn.acceptloss", &["DYN.ACCEPTLOSS"]).not_redis(OURS),
    row("dyn.background", &["DYN.BACKGROUND"]).comparison(Comparison::Type).not_redis(OURS),
    row("dyn.background|help", &["DYN.BACKGROUND HELP"]).not_redis(OURS),
    row("dyn.background|pause", &["DYN.BACKGROUND PAUSE x"]).not_redis(OURS),
    row("dyn.background|rate", &["DYN.BACKGROUND RATE x 1mb"]).not_redis(OURS),
    row("dyn.background|compact", &["DYN.BACKGROUND COMPACT"]).comparison(Comparison::Type).not_redis(OURS),
    row("dyn.background|resume", &["DYN.BACKGROUND RESUME x"]).not_redis(OURS),
    row("dyn.slowlog", &["DYN.SLOWLOG"]).comparison(Comparison::Type).not_redis(OURS),
    row("dyn.members", &["DYN.MEMBERS"]).comparison(Comparison::Type).not_redis(OURS),
    row("dyn.status", &["DYN.STATUS"]).comparison(Comparison::Type).not_redis(OURS),
    row("dyn.traffic", &["DYN.TRAFFIC", "DYN.TRAFFIC x"]).comparison(Comparison::Type).not_redis(OURS),
    // The connection.
    row("ping", &["PING", "PING $value"]),
    row("echo", &["ECHO $value"]),
    row("select", &["SELECT $db", "SELECT 99"]),
    row("auth", &["AUTH nothing"]),
    row("unwatch", &["UNWATCH"]),
    row("client|caching", &["CLIENT CACHING YES"]),
    row("client|getname", &["CLIENT GETNAME"]),
    row("client|getredir", &["CLIENT GETREDIR"]),
    row("client|help", &["CLIENT HELP"]).not_redis("the text differs"),
    row("client|id", &["CLIENT ID"]).comparison(Comparison::Type),
    row("client|info", &["CLIENT INFO"]).comparison(Comparison::Type),
    row("client|list", &["CLIENT LIST"]).comparison(Comparison::Type),
    row("client|no-evict", &["CLIENT NO-EVICT ON"]),
    row("client|no-touch", &["CLIENT NO-TOUCH ON"]).not_redis("7.0 has it not"),
    row("client|setinfo", &["CLIENT SETINFO LIB-NAME this"]).not_redis("7.0 has it not"),
    row("client|setname", &["CLIENT SETNAME this", "CLIENT SETNAME that"]),
    row("client|trackinginfo", &["CLIENT TRACKINGINFO"]),
    row("client|unblock", &["CLIENT UNBLOCK 0"]),
    row("client|unpause", &["CLIENT UNPAUSE"]),
    row("asking", &["ASKING"]).not_redis("a Redis that is no cluster refuses it"),
    row("readonly", &["READONLY"]).not_redis("a Redis that is no cluster refuses it"),
    row("readwrite", &["READWRITE"]).not_redis("a Redis that is no cluster refuses it"),
    // Channels.
    row("publish", &["PUBLISH channel $value"]),
    row("spublish", &["SPUBLISH channel $value"]),
    row("pubsub|channels", &["PUBSUB CHANNELS"]),
    row("pubsub|help", &["PUBSUB HELP"]).not_redis("the text differs"),
    row("pubsub|numpat", &["PUBSUB NUMPAT"]),
    row("pubsub|numsub", &["PUBSUB NUMSUB channel"]),
    row("pubsub|shardchannels", &["PUBSUB SHARDCHANNELS"]),
    row("pubsub|shardnumsub", &["PUBSUB SHARDNUMSUB channel"]),
    // The server.
    row("command", &["COMMAND"]).comparison(Comparison::Type),
    row("command|count", &["COMMAND COUNT"]).comparison(Comparison::Type),
    row("command|docs", &["COMMAND DOCS get"]).comparison(Comparison::Type),
    row("command|getkeys", &["COMMAND GETKEYS MSET $pairs"]),
    row("command|getkeysandflags", &["COMMAND GETKEYSANDFLAGS MSET $pairs"]).not_redis("flags are sets in one order"),
    row("command|help", &["COMMAND HELP"]).not_redis("the text differs"),
    row("command|info", &["COMMAND INFO get"]).not_redis("it lists categories in its own order"),
    row("command|list", &["COMMAND LIST"]).comparison(Comparison::Type),
    row("config|get", &["CONFIG GET slowlog-max-len"]),
    row("config|help", &["CONFIG HELP"]).not_redis("the text differs"),
    row("config|resetstat", &["CONFIG RESETSTAT"]),
    row("config|set", &["CONFIG SET slowlog-max-len $offset"]),
    row("info", &["INFO"]).comparison(Comparison::Type),
    row("time", &["TIME"]).comparison(Comparison::Type),
    row("role", &["ROLE"]).comparison(Comparison::Type),
    row("lastsave", &["LASTSAVE"]).comparison(Comparison::Type),
    row("lolwut", &["LOLWUT"]).comparison(Comparison::Type),
    row("module|list", &["MODULE LIST"]).comparison(Comparison::Type),
    row("module|help", &["MODULE HELP"]).not_redis("the text differs"),
    row("eval", &["EVAL return{redis.pcall('APPEND',KEYS[1],ARGV[1]),redis.pcall('GET',KEYS[2])} 2 $key $key $value"]),
    row("eval_ro", &["EVAL_RO return{redis.pcall('LRANGE',KEYS[1],0,-1),redis.pcall('DEL',KEYS[1])} 1 $key"]),
    row("evalsha", &["EVALSHA 0123456789012345678901234567890123456789 1 $key"]),
    row("evalsha_ro", &["EVALSHA_RO 0123456789012345678901234567890123456789 1 $key"]),
    row("script|exists", &["SCRIPT EXISTS 0123456789012345678901234567890123456789 x"]),
    row("script|flush", &["SCRIPT FLUSH", "SCRIPT FLUSH ASYNC"]),
    row("script|help", &["SCRIPT HELP"]).not_redis("the text differs"),
    row("script|kill", &["SCRIPT KILL"]),
    row("script|load", &["SCRIPT LOAD return(1)"]),
    row("fcall", &["FCALL none 1 $key"]),
    row("fcall_ro", &["FCALL_RO none 1 $key"]),
    row("function|delete", &["FUNCTION DELETE none"]),
    row("function|dump", &["FUNCTION DUMP"]),
    row("function|kill", &["FUNCTION KILL"]),
    row("function|list", &["FUNCTION LIST", "FUNCTION LIST LIBRARYNAME"]),
    row("function|load", &["FUNCTION LOAD x", "FUNCTION LOAD REPLACE #!lua"]),
    row("function|restore", &["FUNCTION RESTORE x", "FUNCTION RESTORE x y"]),
    row("function|stats", &["FUNCTION STATS"]),
    row("function|flush", &["FUNCTION FLUSH"]),
    row("function|help", &["FUNCTION HELP"]).not_redis("the text differs"),
    row("debug", &["DEBUG SLEEP 0"]),
    row("memory|usage", &["MEMORY USAGE $key"]).comparison(Comparison::Type),
    row("memory|doctor", &["MEMORY DOCTOR"]).comparison(Comparison::Type),
    row("memory|help", &["MEMORY HELP"]).not_redis("the text differs"),
    row("memory|malloc-stats", &["MEMORY MALLOC-STATS"]).comparison(Comparison::Type),
    row("memory|purge", &["MEMORY PURGE"]),
    row("memory|stats", &["MEMORY STATS"]).comparison(Comparison::Type),
    row("acl|cat", &["ACL CAT hash", "ACL CAT none"]).comparison(Comparison::Type),
    row("acl|deluser", &["ACL DELUSER somebody", "ACL DELUSER default"]),
    row("acl|dryrun", &["ACL DRYRUN default GET a", "ACL DRYRUN nobody GET a", "ACL DRYRUN default GET"]),
    row("acl|genpass", &["ACL GENPASS", "ACL GENPASS 5000"]).comparison(Comparison::Type),
    row("acl|getuser", &["ACL GETUSER default", "ACL GETUSER somebody"]),
    row("acl|help", &["ACL HELP"]).not_redis("the text differs"),
    row("acl|list", &["ACL LIST"]),
    row("acl|load", &["ACL LOAD"]),
    row("acl|log", &["ACL LOG", "ACL LOG RESET"]).comparison(Comparison::Type),
    row("acl|save", &["ACL SAVE"]),
    row(
        "acl|setuser",
        &["ACL SETUSER somebody on ~a* +get", "ACL SETUSER somebody -get off", "ACL SETUSER somebody ~x y"],
    ),
    row("acl|users", &["ACL USERS"]),
    row("acl|whoami", &["ACL WHOAMI"]),
    row("slowlog|get", &["SLOWLOG GET"]).comparison(Comparison::Type),
    row("slowlog|help", &["SLOWLOG HELP"]).not_redis("the text differs"),
    row("slowlog|len", &["SLOWLOG LEN"]).comparison(Comparison::Type),
    row("slowlog|reset", &["SLOWLOG RESET"]),
    row("latency|doctor", &["LATENCY DOCTOR"]).comparison(Comparison::Type),
    row("latency|graph", &["LATENCY GRAPH none"]).comparison(Comparison::Type),
    row("latency|help", &["LATENCY HELP"]).not_redis("the text differs"),
    row("latency|histogram", &["LATENCY HISTOGRAM get"]).comparison(Comparison::Type),
    row("latency|history", &["LATENCY HISTORY none"]),
    row("latency|latest", &["LATENCY LATEST"]).comparison(Comparison::Type),
    row("latency|reset", &["LATENCY RESET none"]),
    row("cluster|countkeysinslot", &["CLUSTER COUNTKEYSINSLOT $slot"]).of_one_node().not_redis(CLUSTER),
    row("cluster|getkeysinslot", &["CLUSTER GETKEYSINSLOT $slot 10"]).of_one_node().not_redis(CLUSTER),
    row("cluster|help", &["CLUSTER HELP"]).not_redis(CLUSTER),
    row("cluster|info", &["CLUSTER INFO"]).comparison(Comparison::Type).not_redis(CLUSTER),
    row("cluster|keyslot", &["CLUSTER KEYSLOT $key"]).not_redis(CLUSTER),
    row("cluster|links", &["CLUSTER LINKS"]).comparison(Comparison::Type).not_redis(CLUSTER),
    row("cluster|myid", &["CLUSTER MYID"]).not_redis(CLUSTER),
    row("cluster|myshardid", &["CLUSTER MYSHARDID"]).not_redis(CLUSTER),
    row("cluster|nodes", &["CLUSTER NODES"]).comparison(Comparison::Type).not_redis(CLUSTER),
    row("cluster|shards", &["CLUSTER SHARDS"]).comparison(Comparison::Type).not_redis(CLUSTER),
    row("cluster|slots", &["CLUSTER SLOTS"]).comparison(Comparison::Type).not_redis(CLUSTER),
    // All of these are refused: slots follow from the member list.
    row("cluster|addslots", &["CLUSTER ADDSLOTS 1"]).not_redis(CLUSTER),
    row("cluster|addslotsrange", &["CLUSTER ADDSLOTSRANGE 1 2"]).not_redis(CLUSTER),
    row("cluster|bumpepoch", &["CLUSTER BUMPEPOCH"]).not_redis(CLUSTER),
    row("cluster|delslots", &["CLUSTER DELSLOTS 1"]).not_redis(CLUSTER),
    row("cluster|delslotsrange", &["CLUSTER DELSLOTSRANGE 1 2"]).not_redis(CLUSTER),
    row("cluster|failover", &["CLUSTER FAILOVER"]).not_redis(CLUSTER),
    row("cluster|flushslots", &["CLUSTER FLUSHSLOTS"]).not_redis(CLUSTER),
    row("cluster|forget", &["CLUSTER FORGET none"]).not_redis(CLUSTER),
    row("cluster|meet", &["CLUSTER MEET none 0"]).not_redis(CLUSTER),
    row("cluster|replicate", &["CLUSTER REPLICATE none"]).not_redis(CLUSTER),
    row("cluster|reset", &["CLUSTER RESET"]).not_redis(CLUSTER),
    row("cluster|set-config-epoch", &["CLUSTER SET-CONFIG-EPOCH 1"]).not_redis(CLUSTER),
    row("cluster|setslot", &["CLUSTER SETSLOT 1 STABLE"]).not_redis(CLUSTER),
    row("cluster|replicas", &["CLUSTER REPLICAS none"]).not_redis(CLUSTER),
    row("cluster|slaves", &["CLUSTER SLAVES none"]).not_redis(CLUSTER),
];

const CLUSTER: &str = "a Redis that is no cluster refuses it";
const ENDS: &str = "it ends the transaction, the connection or the node that the others need";
const MESSAGES: &str = "it is answered with messages, not with one reply; pubsub.rs is about them";
const ALL_CLIENTS: &str = "it is about other connections, those of this test among them";

/// The commands that are never sent, each with the reason.
pub const LEFT_OUT: &[(&str, &str)] = &[
    ("multi", "it is one of the ways that are compared"),
    ("exec", "it is one of the ways that are compared"),
    ("discard", ENDS),
    ("watch", "MULTI refuses it; transactions.rs is about it"),
    ("reset", ENDS),
    ("quit", ENDS),
    ("shutdown", ENDS),
    ("sync", ENDS),
    ("psync", "MULTI refuses it; compat-tests/backups covers it"),
    ("replconf", "it only prepares a SYNC; compat-tests/backups covers it"),
    ("dyn.changes", "MULTI refuses it; redis/tracking.rs covers it"),
    ("dyn.stable", "MULTI refuses it; compat-tests/backups covers it"),
    ("dyn.snapshot", "MULTI refuses it; cluster/snapshots.rs covers it"),
    ("hello", "an EXEC is answered in the last protocol that its commands chose"),
    ("monitor", "it is answered with what all connections do"),
    ("subscribe", MESSAGES),
    ("unsubscribe", MESSAGES),
    ("psubscribe", MESSAGES),
    ("punsubscribe", MESSAGES),
    ("ssubscribe", MESSAGES),
    ("sunsubscribe", MESSAGES),
    ("client|kill", ALL_CLIENTS),
    ("client|pause", ALL_CLIENTS),
    ("client|reply", "it says which replies there are"),
    ("client|tracking", "it changes what CLIENT CACHING answers in a MULTI, in Redis, too"),
    ("save", "MULTI refuses it"),
    ("bgsave", MOMENT),
    ("bgrewriteaof", MOMENT),
    ("config|rewrite", "it writes the file the node was started with"),
    ("cluster|saveconfig", "it writes a file, and nothing that commands tell"),
    ("cluster|count-failure-reports", MOMENT),
];
