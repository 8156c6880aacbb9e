//! The request templates for the commands and options that Redis 8 or Valkey has and Redis 7.0 lacks.

use super::row::{Comparison, Row, row};

const fn newer(name: &'static str, forms: &'static [&'static str]) -> Row {
    row(name, forms).not_redis("Redis 7.0 lacks it, so topics.rs compares it with a later server")
}

/// Hash field expiry. With `GT`, a repeated relative time would succeed only if the clock had ticked, so those templates
/// use a time that is shorter than all others.
pub const FIELD_EXPIRY: &[Row] = &[
    newer("hexpire", &["HEXPIRE $hash $s|$s|$s|0 NX|XX|LT|| $named", "HEXPIRE $hash|$key 50,GT|$s $named"]),
    newer("hpexpire", &["HPEXPIRE $hash $ms|$ms|$ms|0 NX|XX|LT|| $named", "HPEXPIRE $hash|$key 50000,GT|$ms $named"]),
    newer("hexpireat", &["HEXPIREAT $hash $unix NX|XX|GT|LT| $named", "HEXPIREAT $hash|$key $unix $named GT|"]),
    newer("hpexpireat", &["HPEXPIREAT $hash $unixms NX|XX|GT|LT| $named", "HPEXPIREAT $hash $unixms XX| LT| $named"]),
    newer("httl", &["HTTL $hash|$hash|$key $named"]).comparison(Comparison::Seconds),
    newer("hpttl", &["HPTTL $hash $named"]).comparison(Comparison::Milliseconds),
    newer("hexpiretime", &["HEXPIRETIME $hash $named"]).comparison(Comparison::Seconds),
    newer("hpexpiretime", &["HPEXPIRETIME $hash $named"]).comparison(Comparison::Milliseconds),
    newer("hpersist", &["HPERSIST $hash|$hash|$key $named"]),
    newer("hgetdel", &["HGETDEL $hash|$hash|$key $named"]),
    newer("hgetex", &["HGETEX $hash $expiry|$expiry|PERSIST| $named", "HGETEX $hash|$key PERSIST|| $named $expiry|"]),
    newer("hsetex", &["HSETEX $hash FNX|FXX|| $expiry|$expiry|KEEPTTL| $assigned"]),
    newer("hsetex", &["HSETEX $hash $expiry $assigned", "HSETEX $hash|$key KEEPTTL|FNX|| $assigned $expiry|FXX|"]),
    newer("hscan", &["HSCAN $hash 0 COUNT 1000 NOVALUES"]).comparison(Comparison::Scan),
];

/// Conditional writes, and the other options for strings and sorted sets.
pub const CONDITIONAL_WRITES: &[Row] = &[
    newer("set", &["SET $key 7|abc $condition GET| $expiry|KEEPTTL||", "SET $key 7|abc NX|XX|$condition| $condition|"]),
    newer("delex", &["DELEX $key $condition", "DELEX $key|$hash $condition|"]),
    newer("digest", &["DIGEST $key", "DIGEST $key|$hash"]),
    newer(
        "msetex",
        &[
            "MSETEX 2 $key 7|abc $key $value NX|XX| $expiry|KEEPTTL|",
            "MSETEX 1 $key 7 $expiry|XX| NX|KEEPTTL|$expiry||",
        ],
    ),
    newer(
        "increx",
        &[
            "INCREX $key BYINT,$number| LBOUND,$number|| UBOUND,$number|| SATURATE| $expiry|$expiry,ENX|PERSIST|",
            "INCREX $key BYINT 9223372036854775807|-9223372036854775808 SATURATE| LBOUND -99 UBOUND 99",
        ],
    ),
    newer(
        "increx",
        &[
            "INCREX $key BYFLOAT 0.5|-2.25|$number LBOUND,-1.5| UBOUND,7.25| SATURATE| $expiry|",
            "INCREX $key|$hash ENX|PERSIST|BYINT,1|UBOUND,9| $expiry|BYFLOAT,1|UBOUND,2.5|",
        ],
    ),
    newer("bitop", &["BITOP DIFF|DIFF1|ANDOR|ONE $key $keys"]),
    newer("zunion", &["ZUNION 2 $scored $scored|$set WEIGHTS,2,$number| AGGREGATE COUNT WITHSCORES"]),
    newer("zinter", &["ZINTER 2 $scored $scored|$set WEIGHTS,2,$number| AGGREGATE COUNT WITHSCORES"]),
    newer("zunionstore", &["ZUNIONSTORE $scored 2 $scored $set AGGREGATE COUNT"]),
    newer("zinterstore", &["ZINTERSTORE $scored 2 $scored $scored AGGREGATE COUNT"]),
];

/// The additions to streams. The stream's IDs are in the future, so automatic IDs do not depend on the clock.
pub const STREAMS: &[Row] = &[
    newer("xadd", &["XADD stream $references MAXLEN,3| 9999999999999-* f $value"]),
    newer("xadd", &["XADD stream NOMKSTREAM IDMP,p,$field|IDMP,q,f|IDMPAUTO,p * f $field"]),
    newer("xcfgset", &["XCFGSET stream IDMP-DURATION,1000| IDMP-MAXSIZE,2|"]),
    // This producer uses only one ID, because Dynamis and Redis differ in the order in which they drop IDs that were
    // recorded out of order.
    newer("xidmprecord", &["XIDMPRECORD stream q f $entry"]),
    newer("xtrim", &["XTRIM stream MAXLEN,2|MINID,$entry $references"]),
    newer("xdelex", &["XDELEX stream $references IDS 2 $entry $entry"]),
    newer("xackdel", &["XACKDEL stream g|h $references IDS 2 $entry $entry"]),
    newer("xnack", &["XNACK stream g|h SILENT|FAIL|FATAL IDS 2 $entry $entry RETRYCOUNT,3| FORCE|"]),
    newer("xread", &["XREAD STREAMS stream +"]),
    newer("xreadgroup", &["XREADGROUP GROUP g|h c|d COUNT 2 STREAMS stream >|>|0"]),
    // The reply contains idle times.
    newer("xreadgroup", &["XREADGROUP GROUP g|h c|d CLAIM 1000000 STREAMS stream >"]).comparison(Comparison::Type),
    newer("xpending", &["XPENDING stream g|h"]),
];

/// The commands and options that only Valkey has.
pub const VALKEY: &[Row] = &[
    newer("delifeq", &["DELIFEQ $key 7|abc", "DELIFEQ $key|$hash $value"]),
    newer("set", &["SET $key 7|abc IFEQ,7|IFEQ,abc| GET|"]),
    newer("hsetex", &["HSETEX $hash|$key NX|XX FNX|FXX|| EX,$s|KEEPTTL| $assigned"]),
    newer("zscan", &["ZSCAN $scored 0 COUNT 100 NOSCORES"]).comparison(Comparison::Scan),
    newer("client|capa", &["CLIENT CAPA redirect|unknown"]),
    newer("script|show", &["SCRIPT SHOW 0123456789012345678901234567890123456789|x"]),
];
