//! Redis 7's replies to the HyperLogLog commands, checked against 7.0.15.

use crate::harness::table::Row;

/// HyperLogLog commands, and the stored bytes after Redis's cached estimate.
pub const HYPERLOGLOG: &[Row] = &[
    ("PFADD p a b c d e f g", ":1"),
    ("PFADD p a b c", ":0"),
    ("PFADD p", ":0"),
    ("PFCOUNT p", ":7"),
    ("PFADD q 1 2 3 a", ":1"),
    ("PFCOUNT p q", ":10"),
    ("PFCOUNT none", ":0"),
    ("PFCOUNT p none", ":7"),
    ("PFADD empty", ":1"),
    ("PFADD empty", ":0"),
    ("PFCOUNT empty", ":0"),
    ("PFMERGE r p q", "+OK"),
    ("PFCOUNT r", ":10"),
    ("PFMERGE r", "+OK"),
    ("PFMERGE new", "+OK"),
    ("EXISTS new", ":1"),
    (
        "GETRANGE r 16 -1",
        "\"Fm\\x80V\\x0c\\x80@\\xe9\\x80CQ\\x848\\x80I\\xe7\\x80F\\xc8\\x84I\\x8c\\x80@\\xd4\\x8cA\\x97\\x80BZ\"",
    ),
    ("GETRANGE p 0 4", "\"HYLL\\x01\""),
    ("SET s text", "+OK"),
    ("PFADD s a", "-WRONGTYPE Key is not a valid HyperLogLog string value."),
    ("PFCOUNT s", "-WRONGTYPE Key is not a valid HyperLogLog string value."),
    ("PFCOUNT p s", "-WRONGTYPE Key is not a valid HyperLogLog string value."),
    ("PFMERGE r s", "-WRONGTYPE Key is not a valid HyperLogLog string value."),
    ("EXPIRE p 100", ":1"),
    ("PFADD p h", ":1"),
    ("TTL p", ":100"),
    ("APPEND q hello", ":35"),
    ("PFCOUNT q", "-INVALIDOBJ Corrupted HLL object detected"),
    ("DEL empty new p q r s", ":6"),
];
