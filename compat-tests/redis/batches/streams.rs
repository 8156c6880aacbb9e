//! The request templates for the stream commands. They avoid automatic IDs and idle times, which depend on the clock.

use super::row::{Comparison, Row, row};

const NEWER: &str = "Redis 7.0 creates a consumer only when it receives an entry";

/// The request templates.
pub const ROWS: &[Row] = &[
    row("xadd", &["XADD $key 1-* f $value", "XADD $key MAXLEN 1 2-* f $value"]),
    row("xlen", &["XLEN $key"]),
    row("xrange", &["XRANGE $key - +"]),
    row("xrevrange", &["XREVRANGE $key + - COUNT 1"]),
    row("xdel", &["XDEL $key 1-0"]),
    row("xtrim", &["XTRIM $key MAXLEN 1"]),
    row("xsetid", &["XSETID $key 2-5"]),
    row("xread", &["XREAD STREAMS $key $key 0 1"]),
    row("xreadgroup", &["XREADGROUP GROUP g c STREAMS $key >", "XREADGROUP GROUP g c STREAMS $key $key > 0"])
        .not_redis(NEWER),
    row("xack", &["XACK $key g 1-0"]),
    row("xpending", &["XPENDING $key g"]),
    row("xclaim", &["XCLAIM $key g d 0 1-0 FORCE"]).not_redis(NEWER),
    row("xautoclaim", &["XAUTOCLAIM $key g d 0 0"]).not_redis(NEWER),
    row("xgroup|create", &["XGROUP CREATE $key g 0 MKSTREAM"]),
    row("xgroup|createconsumer", &["XGROUP CREATECONSUMER $key g c"]),
    row("xgroup|delconsumer", &["XGROUP DELCONSUMER $key g c"]),
    row("xgroup|destroy", &["XGROUP DESTROY $key g"]),
    row("xgroup|setid", &["XGROUP SETID $key g 0"]),
    row("xgroup|help", &["XGROUP HELP"]).comparison(Comparison::Type),
    row("xinfo|consumers", &["XINFO CONSUMERS $key g"]).comparison(Comparison::Type),
    row("xinfo|groups", &["XINFO GROUPS $key"]),
    row("xinfo|stream", &["XINFO STREAM $key"]).not_redis("there is no radix tree"),
    row("xinfo|help", &["XINFO HELP"]).comparison(Comparison::Type),
];
