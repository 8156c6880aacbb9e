//! Tests the features that only Dynamis has, and those that its documentation promises.

use crate::harness::table::Row;

/// The commands that the documentation lists.
pub const PROMISED: &str = "ping echo hello auth select quit reset command client config info time dbsize flushdb flushall get set setnx \
    incr decr incrby decrby incrbyfloat \
    setex psetex getset getdel getex mget mset del unlink exists touch strlen type ttl pttl expiretime pexpiretime expire \
    pexpire expireat pexpireat persist cluster wait scan keys randomkey append getrange substr setrange lcs msetnx \
    rename renamenx copy move swapdb dump restore object \
    setbit getbit bitcount bitpos bitop bitfield bitfield_ro dyn.get dyn.set dyn.del dyn.explain dyn.quorum dyn.database dyn.ring \
    subscribe unsubscribe psubscribe punsubscribe ssubscribe sunsubscribe publish spublish pubsub monitor slowlog latency \
    multi exec discard watch unwatch \
    dyn.members dyn.leave dyn.replace dyn.regions dyn.split dyn.cancel dyn.plan dyn.background dyn.slowlog dyn.acceptloss dyn.status dyn.traffic \
    dyn.confirmupgrade";

/// These rows run on one node, with the default policy of N=3, R=2, W=2.
pub const ROWS: &[Row] = &[
    ("DEL d", "*"),
    ("DYN.GET never-written", "[nil, []]"),
    ("DYN.GET never-written LOCAL", "[nil, []]"),
    ("DYN.SET d one", "\"…"),
    ("DYN.GET d R 1", "[\"…"),
    ("DYN.GET d R 0", "-ERR R must be between 1 and 3, the number of replicas (N) of this database"),
    ("DYN.GET d R 4", "-ERR R must be between 1 and 3, the number of replicas (N) of this database"),
    ("DYN.GET d R x", "-ERR value is not an integer or out of range"),
    ("DYN.GET d R", "-ERR syntax error"),
    ("DYN.GET d FOO", "-ERR syntax error"),
    ("DYN.GET d R 1 LOCAL", "-ERR syntax error"),
    ("DYN.GET never-written FIELD f LOCAL", "[nil, []]"),
    ("DYN.GET never-written LOCAL FIELD f", "[nil, []]"),
    ("DYN.GET never-written R 1 FIELD local", "[nil, []]"),
    ("DYN.GET d FIELD f LOCAL R 1", "-ERR syntax error"),
    ("DYN.GET d LOCAL FIELD", "-ERR syntax error"),
    ("DYN.GET", "-ERR wrong number of arguments for 'dyn.get' command"),
    ("DYN.SET d", "-ERR wrong number of arguments for 'dyn.set' command"),
    ("DYN.SET d v W 4", "-ERR W must be between 1 and 3, the number of replicas (N) of this database"),
    ("DYN.SET d v CONTEXT", "-ERR syntax error"),
    ("DYN.SET d v NX", "-ERR syntax error"),
    ("DYN.SET d v CONTEXT forged", "-ERR invalid context: …"),
    ("DYN.SET d v EX 0", "-ERR invalid expire time in 'dyn.set' command"),
    ("DYN.SET d v EX 1 PX 1", "-ERR syntax error"),
    ("DYN.SET d v ID \"\"", "-ERR ID must be 1 to 256 bytes long; nothing was changed"),
    ("DYN.DEL d CONTEXT forged", "-ERR invalid context: …"),
    ("DYN.DEL d EX 10", "-ERR syntax error"),
    ("GET d", "\"one\""),
    ("DYN.DEL d", "\"…"),
    ("GET d", "nil"),
    ("DYN.SET d two EX 100", "\"…"),
    ("TTL d", "(:99..100)"),
    ("DYN.SET d three PXAT 4102444800123", "\"…"),
    ("PEXPIRETIME d", ":4102444800123"),
    // R + W does not exceed N here, so a following read is not guaranteed to see this write.
    ("DYN.SET d four W 1", "\"…"),
    ("SET d plain", "+OK"),
    ("GET d", "\"plain\""),
    ("DYN.QUORUM R 3", "+OK"),
    ("DYN.QUORUM W 1", "+OK"),
    ("DYN.QUORUM R 4", "-ERR R must be between 1 and 3, the number of replicas (N) of this database"),
    ("DYN.QUORUM R", "-ERR syntax error"),
    ("DYN.QUORUM N 1", "-ERR syntax error"),
    ("DYN.QUORUM R 0 W DEFAULT", "+OK"),
    ("DYN.DATABASE 16", "-ERR DB index is out of range"),
    ("DYN.DATABASE x", "-ERR value is not an integer or out of range"),
    ("DYN.DATABASE 3 R 4", "-ERR r (4) must not exceed n (3); nothing was changed"),
    ("DYN.DATABASE 3 W 4", "-ERR w (4) must not exceed n (3); nothing was changed"),
    ("DYN.DATABASE 3 DW 3", "-ERR dw (3) must not exceed w (2); nothing was changed"),
    ("DYN.DATABASE 3 SLOPPY maybe", "-ERR syntax error"),
    ("DYN.DATABASE 3 CONFLICT oldest", "-ERR syntax error"),
    ("DYN.DATABASE 3 N", "-ERR syntax error"),
    ("DYN.DATABASE 3 R 1 SLOPPY no CONFLICT newest", "+OK"),
    ("DYN.DATABASE 3 R 2 SLOPPY yes CONFLICT siblings", "+OK"),
    ("DYN.EXPLAIN", "-ERR wrong number of arguments for 'dyn.explain' command"),
    ("DYN.EXPLAIN d", "*"),
    ("DYN.RING", "*"),
    ("CONFIG SET maxmemory-policy allkeys-lfu", "+OK"),
    ("OBJECT FREQ d", ":5"),
    ("CONFIG SET maxmemory-policy noeviction", "+OK"),
    ("DYN.MEMBERS", "*"),
    ("DYN.BACKGROUND", "*"),
    ("DYN.BACKGROUND PAUSE x", "-ERR unknown task 'x'; the tasks are handoff, exchange, transfer, …"),
    ("DYN.BACKGROUND PAUSE reap 0", "-ERR a pause must last 1 to 86400 seconds; nothing was changed"),
    ("DYN.BACKGROUND PAUSE reap x", "-ERR value is not an integer or out of range"),
    ("DYN.BACKGROUND PAUSE reap 1 2", "-ERR syntax error"),
    ("DYN.BACKGROUND RATE reap 1kb", "-ERR the rate must be at least 1mb per second …"),
    ("DYN.BACKGROUND RATE reap 0", "*"),
    ("DYN.BACKGROUND RESUME reap", "*"),
    ("DYN.SLOWLOG", "*"),
    ("DYN.SLOWLOG 1", "*"),
    ("DYN.SLOWLOG -2", "-ERR count should be greater than or equal to -1"),
    ("DYN.SLOWLOG 1 2", "-ERR syntax error"),
];

/// Commands that change slots or roles in Redis Cluster, or that need a leader. Each error explains how Dynamis works
/// instead.
pub const REFUSED: &[Row] = &[
    ("CLUSTER ADDSLOTS 1", "-ERR CLUSTER ADDSLOTS is not supported: slots are assigned automatically, …"),
    ("CLUSTER ADDSLOTSRANGE 1 2", "-ERR CLUSTER ADDSLOTSRANGE is not supported: …"),
    ("CLUSTER BUMPEPOCH", "-ERR CLUSTER BUMPEPOCH is not supported: …"),
    ("CLUSTER DELSLOTS 1", "-ERR CLUSTER DELSLOTS is not supported: …"),
    ("CLUSTER DELSLOTSRANGE 1 2", "-ERR CLUSTER DELSLOTSRANGE is not supported: …"),
    ("CLUSTER FAILOVER", "-ERR CLUSTER FAILOVER is not supported: …"),
    ("CLUSTER FAILOVER FORCE", "-ERR CLUSTER FAILOVER is not supported: …"),
    ("CLUSTER FAILOVER TAKEOVER", "-ERR CLUSTER FAILOVER is not supported: …"),
    ("CLUSTER FLUSHSLOTS", "-ERR CLUSTER FLUSHSLOTS is not supported: …"),
    ("CLUSTER FORGET x", "-ERR Unknown node x"),
    ("CLUSTER MEET 127.0.0.1 0", "-ERR Invalid node address specified"),
    ("DYN.LEAVE x", "-ERR Unknown node x"),
    ("DYN.REPLACE x", "-ERR Unknown node x"),
    ("DYN.PLAN", "-ERR wrong number of arguments for 'dyn.plan' command"),
    ("DYN.PLAN JOIN WEIGHT 0", "-ERR weight must be between 1 and 1000"),
    ("DYN.PLAN JOIN WEIGHT", "-ERR syntax error"),
    ("CLUSTER REPLICATE x", "-ERR CLUSTER REPLICATE is not supported: …"),
    ("CLUSTER RESET", "-ERR CLUSTER RESET is not supported: …"),
    ("CLUSTER RESET HARD", "-ERR CLUSTER RESET is not supported: …"),
    ("CLUSTER RESET SOFT", "-ERR CLUSTER RESET is not supported: …"),
    ("CLUSTER SET-CONFIG-EPOCH 1", "-ERR CLUSTER SET-CONFIG-EPOCH is not supported: …"),
    ("CLUSTER SETSLOT 1 IMPORTING x", "-ERR CLUSTER SETSLOT is not supported: …"),
    ("CLUSTER SETSLOT 1 MIGRATING x", "-ERR CLUSTER SETSLOT is not supported: …"),
    ("CLUSTER SETSLOT 1 NODE x", "-ERR CLUSTER SETSLOT is not supported: …"),
    ("CLUSTER SETSLOT 1 STABLE", "-ERR CLUSTER SETSLOT is not supported: …"),
    ("CLUSTER SETSLOT 1", "-ERR wrong number of arguments for 'cluster|setslot' command"),
    ("CLUSTER HELP", "[+CLUSTER <subcommand> [<arg> [value] [opt] ...]. Subcommands are:…"),
    ("CLIENT NO-TOUCH ON", "+OK"),
    ("CLIENT NO-TOUCH OFF", "+OK"),
    ("CLIENT NO-TOUCH x", "-ERR syntax error"),
];
