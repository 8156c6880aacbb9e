//! The kinds of keys for the commands that Redis 7.0 lacks. [`super::commands`] explains the templates.

use super::commands::Kind;
use crate::harness::reference::Reference::{OneNode, Redis8, Valkey};

const FIELDS: &[&str] = &[
    "HSET $key $member $value $member $value",
    "HINCRBY $key $member $value",
    "HSETEX $key EX $s FIELDS 2 a $value $member $value",
    "HSETEX $key KEEPTTL FIELDS 1 $member $value",
    "HSETEX $key FNX PX $ms FIELDS 1 $member $value",
    "HSETEX $key FXX FIELDS 2 $member $value $member $value",
    "HEXPIRE $key $s FIELDS 2 $member $member",
    "HEXPIRE $key $s NX FIELDS 1 $member",
    "HEXPIRE $key 0 FIELDS 1 $member",
    "HPEXPIRE $key $ms GT FIELDS 2 a b",
    "HEXPIREAT $key $at-s LT FIELDS 2 c d",
    "HPEXPIREAT $key $at-ms XX FIELDS 1 $member",
    "HPERSIST $key FIELDS 2 $member $member",
    "HGETEX $key EX $s FIELDS 1 $member",
    "HGETEX $key PERSIST FIELDS 1 $member",
    "HGETDEL $key FIELDS 1 $member",
];
const FIELD_READS: &[&str] = &[
    "HGETALL $key",
    "HTTL $key FIELDS 4 a b c d",
    "HPTTL $key FIELDS 1 $member",
    "HEXPIRETIME $key FIELDS 1 $member",
    "HPEXPIRETIME $key FIELDS 1 $member",
    "HLEN $key",
];

/// The value is often 1, so that conditions both hold and fail. The digest is that of 1.
const CONDITIONAL: &[&str] = &[
    "SET $key 1",
    "INCR $key",
    "SET $key $value IFEQ 1",
    "SET $key 1 IFNE 1 GET",
    "SET $key $value IFDEQ 65cd25028f98f158 EX $s",
    "SET $key 1 IFDNE 65cd25028f98f158",
    "DELEX $key",
    "DELEX $key IFEQ 1",
    "DELEX $key IFDNE 65cd25028f98f158",
    "MSETEX 2 $key 1 $other $digit EX $s",
    "MSETEX 2 $key $digit $other 1 NX PX $ms",
    "MSETEX 2 $key $digit $other 1 XX KEEPTTL",
    "INCREX $key EX $s ENX",
    "INCREX $key BYINT $digit UBOUND 9",
    "INCREX $key BYINT -3 LBOUND 1 SATURATE",
    "INCREX $key BYFLOAT $digit PERSIST",
    "BITOP ANDOR $key $key $other",
];
const CONDITIONAL_READS: &[&str] = &["GET $key", "DIGEST $key", "MGET $key $other"];

const VALKEY: &[&str] = &[
    "SET $key 1",
    "SET $key 1 NX",
    "SET $key $value IFEQ 1",
    "DELIFEQ $key 1",
    "DEL $key",
    "HSETEX $key NX EX $s FIELDS 1 $member $value",
    "HSETEX $key XX FIELDS 1 $member $value",
];
const VALKEY_READS: &[&str] = &["GET $key", "HGETALL $key"];

const GROUPS: &[&str] = &[
    "XADD $key $new-id field $value",
    "XADD $key ACKED MAXLEN 2 $new-id field $value",
    "XTRIM $key MAXLEN 2 DELREF",
    "XGROUP CREATE $key group 0 MKSTREAM",
    "XREADGROUP GROUP group $member COUNT 2 STREAMS $key >",
    // The minimum idle time is so long that only the entries released by XNACK can be claimed.
    "XREADGROUP GROUP group $member CLAIM 100000000 STREAMS $key >",
    "XDELEX $key DELREF IDS 1 $id",
    "XDELEX $key ACKED IDS 2 0-1 $id",
    "XACKDEL $key group ACKED IDS 1 $id",
    "XACKDEL $key group KEEPREF IDS 2 0-1 $id",
    "XNACK $key group FAIL IDS 2 0-1 $id",
];
const GROUP_READS: &[&str] = &["XRANGE $key - +", "XPENDING $key group", "XREAD STREAMS $key $other + +"];

/// Only `RESTORE` creates these streams. Their last ID is in the future, so automatic IDs do not depend on the clock.
const IDEMPOTENT: &[&str] = &[
    "RESTORE $key 0 $dump",
    "XADD $key NOMKSTREAM IDMP producer $member * field $value",
    "XADD $key NOMKSTREAM IDMP $member request * field $value",
    "XADD $key NOMKSTREAM IDMPAUTO producer * field $member",
    "XIDMPRECORD $key $member request 9999999999999-0",
    "XCFGSET $key IDMP-MAXSIZE $digit",
];
const IDEMPOTENT_FILL: &str = "XADD filled 9999999999999-0 field a; XCFGSET filled IDMP-DURATION 86400";
const IDEMPOTENT_READS: &[&str] = &["XRANGE $key - +", "XLEN $key"];

pub const JSON: &[&str] = &[
    r#"JSON.SET $key $ {"n":1,"s":"","t":true,"list":[],"o":{}}"#,
    r#"JSON.SET $key $ {"n":2,"s":"","t":true,"list":[],"o":{}} NX"#,
    "JSON.SET $key $.n $value",
    "JSON.SET $key .o.a $value NX",
    "JSON.SET $key $.o.a $value XX",
    "JSON.MSET $key $.n $value $other $.n $value",
    r#"JSON.MERGE $key $.o {"a":null,"b":1}"#,
    "JSON.DEL $key $.o.a",
    "JSON.DEL $key",
    "JSON.FORGET $key $.list[0]",
    "JSON.CLEAR $key $.o",
    "JSON.TOGGLE $key $.t",
    "JSON.NUMINCRBY $key $.n $value",
    "JSON.NUMPOWBY $key .o.a 0",
    "JSON.NUMMULTBY $key .n -1",
    r#"JSON.STRAPPEND $key $.s "x""#,
    "JSON.ARRAPPEND $key $.list $value",
    "JSON.ARRINSERT $key $.list 0 $digit",
    "JSON.ARRPOP $key $.list",
    "JSON.ARRTRIM $key $.list 1 -1",
];
pub const JSON_FILL: &str = r#"JSON.SET filled $ {"n":0,"s":"","t":false,"list":[1,2],"o":{}}"#;
const JSON_READS: &[&str] = &[
    "JSON.GET $key",
    "JSON.MGET $key $other $.n",
    "JSON.TYPE $key $.o.a",
    "JSON.STRLEN $key $.s",
    "JSON.ARRLEN $key $.list",
    "JSON.ARRINDEX $key $.list $digit",
    "JSON.OBJKEYS $key $.o",
    "JSON.OBJLEN $key $.o",
    "JSON.RESP $key",
];

const BLOOM: &[&str] = &[
    "BF.RESERVE $key 0.01 2",
    "BF.ADD $key $member",
    "BF.ADD $key $value",
    "BF.LOADCHUNK $key 9 @@@@@@@@",
    "BF.MADD $key $member $digit",
    "BF.INSERT $key CAPACITY 3 NONSCALING ITEMS $digit",
    "BF.INSERT $key NOCREATE ITEMS $digit $value",
];
const BLOOM_READS: &[&str] =
    &["BF.MEXISTS $key a b c d 0 1 2 3 4 5 6 7 8 9", "BF.CARD $key", "BF.EXISTS $key $member", "BF.INFO $key"];

/// Every kind whose model is not Redis 7.0.
pub fn kinds() -> Vec<Kind> {
    let fields = "HSET filled a 1 b 2 c 3";
    let padding: String = (0..48).map(|at| format!(" field{at} m{at:_<300}")).collect();
    let items: String = (0..200).map(|at| format!(" item{at}")).collect();
    let kind = |name: &str, model, fill: &str, writes, reads| Kind {
        model,
        inspections: 2,
        ..Kind::new(name, fill, writes, reads)
    };
    vec![
        kind("small-expiring-hash", Redis8, fields, FIELDS, FIELD_READS),
        kind("large-expiring-hash", Redis8, &format!("{fields}{padding}"), FIELDS, FIELD_READS),
        kind("conditional", Redis8, "SET filled 1", CONDITIONAL, CONDITIONAL_READS),
        kind("valkey", Valkey, "SET filled 1", VALKEY, VALKEY_READS),
        kind("groups", Redis8, "XADD filled 0-1 field a; XGROUP CREATE filled group 0", GROUPS, GROUP_READS),
        kind("idempotent", Redis8, IDEMPOTENT_FILL, IDEMPOTENT, IDEMPOTENT_READS),
        kind("json", OneNode, JSON_FILL, JSON, JSON_READS),
        kind("small-bloom", OneNode, "BF.RESERVE filled 0.01 2", BLOOM, BLOOM_READS),
        kind("large-bloom", OneNode, &format!("BF.INSERT filled CAPACITY 8000 ITEMS{items}"), BLOOM, BLOOM_READS),
    ]
}
