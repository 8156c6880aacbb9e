//! Keyspace events, as Redis 7 publishes them; checked against 7.0.15.

use super::Subject;
use crate::harness::cluster::Cluster;
use crate::harness::reference::Reference;
use crate::harness::resp::Connection;

/// The setup commands, the command under test, and its events in order. Events outside database 0 include the
/// database's index.
type Row = (&'static str, &'static str, &'static str);

const EVENTS: &[Row] = &[
    ("", "xadd x 1 f v", "new x, xadd x"),
    ("xadd x 1 f v", "xadd x maxlen 1 2 f v", "xadd x, xtrim x"),
    ("xadd x 1 f v", "xadd x maxlen 2 2 f v", "xadd x"),
    ("xadd x 1 f v", "xadd x 1 f v", ""),
    ("xadd x 1 f v", "xtrim x maxlen 0", "xtrim x"),
    ("xadd x 1 f v", "xdel x 1", "xdel x"),
    ("xadd x 1 f v", "xdel x 2", ""),
    ("xadd x 1 f v", "xsetid x 2", "xsetid x"),
    ("", "xlen x", "keymiss x"),
    ("", "xgroup create x g 0 mkstream", "new x, xgroup-create x"),
    ("xgroup create x g 0 mkstream", "xgroup setid x g 1", "xgroup-setid x"),
    ("xgroup create x g 0 mkstream", "xgroup destroy x g", "xgroup-destroy x"),
    ("xgroup create x g 0 mkstream", "xreadgroup group g c streams x 0", "xgroup-createconsumer x"),
    ("xgroup create x g 0 mkstream; xgroup createconsumer x g c", "xgroup delconsumer x g c", "xgroup-delconsumer x"),
    ("", "set a v", "new a, set a"),
    ("set a v", "set a v", "set a"),
    ("", "set a v ex 10", "new a, set a, expire a"),
    ("", "set a v pxat 1", "new a, set a, expire a"),
    ("", "set a v nx", "new a, set a"),
    ("set a v", "set a v nx", ""),
    ("set a v", "set a w xx get", "set a"),
    ("", "set a w get", "keymiss a, new a, set a"),
    ("set a v ex 10", "set a w keepttl", "set a"),
    ("", "set a w xx", ""),
    ("", "setnx a v", "new a, set a"),
    ("set a v", "setnx a v", ""),
    ("", "setex a 10 v", "new a, set a, expire a"),
    ("", "psetex a 10000 v", "new a, set a, expire a"),
    ("", "mset a 1 b 2", "new a, set a, new b, set b"),
    ("", "msetnx a 1 b 2", "new a, set a, new b, set b"),
    ("set a 1", "msetnx a 1 b 2", ""),
    ("", "getset a v", "keymiss a, new a, set a"),
    ("set a v", "getset a w", "set a"),
    ("", "getdel a", "keymiss a"),
    ("set a v", "getdel a", "del a"),
    ("", "getex a", "keymiss a"),
    ("set a v", "getex a", ""),
    ("set a v", "getex a ex 10", "expire a"),
    ("set a v", "getex a persist", ""),
    ("set a v ex 10", "getex a persist", "persist a"),
    ("set a v", "getex a exat 1", "del a"),
    ("", "append a v", "new a, append a"),
    ("set a v", "append a v", "append a"),
    ("", "setrange a 2 v", "new a, setrange a"),
    ("", "setrange a 0 \"\"", ""),
    ("", "incr a", "new a, incrby a"),
    ("", "decr a", "new a, incrby a"),
    ("", "incrby a 5", "new a, incrby a"),
    ("", "decrby a 5", "new a, incrby a"),
    ("", "incrbyfloat a 1.5", "new a, incrbyfloat a"),
    ("", "setbit a 7 1", "new a, setbit a"),
    ("set a v", "bitop not b a", "new b, set b"),
    ("", "bitop not b a", "keymiss a"),
    ("set b v", "bitop not b a", "keymiss a, del b"),
    ("", "bitfield a set u8 0 1", "new a, setbit a"),
    ("", "bitfield a get u8 0", "keymiss a"),
    ("", "bitfield a incrby u8 0 1", "new a, setbit a"),
    ("", "bitfield a set u8 0 0 incrby u8 0 0", "new a, setbit a"),
    ("set a v", "bitfield a overflow fail incrby u2 0 100", ""),
    ("", "bitfield_ro a get u8 0", "keymiss a"),
    ("", "getbit a 1", "keymiss a"),
    ("", "bitcount a", "keymiss a"),
    ("", "bitpos a 1", "keymiss a"),
    ("", "pfadd h a", "new h, pfadd h"),
    ("pfadd h a", "pfadd h a", ""),
    ("", "pfadd h", "new h, pfadd h"),
    ("pfadd h a", "pfmerge g h", "keymiss g, new g, pfadd g"),
    ("", "pfmerge g", "keymiss g, new g, pfadd g"),
    ("", "pfcount h", "keymiss h"),
    ("pfadd h a; pfadd g b", "pfcount h g", ""),
    ("", "get a", "keymiss a"),
    ("", "mget a b", "keymiss a, keymiss b"),
    ("", "strlen a", "keymiss a"),
    ("", "exists a", "keymiss a"),
    ("", "type a", "keymiss a"),
    ("", "ttl a", "keymiss a"),
    ("", "object encoding a", ""),
    ("", "touch a", "keymiss a"),
    ("", "dump a", "keymiss a"),
    ("", "getrange a 0 1", "keymiss a"),
    ("", "substr a 0 1", "keymiss a"),
    ("", "lcs a b", "keymiss a, keymiss b"),
    ("set a v", "del a", "del a"),
    ("", "del a", ""),
    ("set a v; set b w", "del a b c", "del a, del b"),
    ("set a v", "unlink a", "del a"),
    ("set a v", "expire a 10", "expire a"),
    ("set a v", "expire a 0", "del a"),
    ("set a v", "expire a -1", "del a"),
    ("", "expire a 10", ""),
    ("set a v", "pexpireat a 1", "del a"),
    ("set a v ex 10", "persist a", "persist a"),
    ("set a v", "persist a", ""),
    ("set a v", "rename a b", "new b, rename_from a, rename_to b"),
    ("set a v; set b w", "rename a b", "new b, rename_from a, rename_to b"),
    ("set a v", "rename a a", ""),
    ("set a v", "renamenx a b", "new b, rename_from a, rename_to b"),
    ("set a v; set b w", "renamenx a b", ""),
    ("set a v", "copy a b", "new b, copy_to b"),
    ("set a v; set b w", "copy a b", ""),
    ("set a v; set b w", "copy a b replace", "new b, copy_to b"),
    ("", "copy a b", "keymiss a"),
    ("set a v", "copy a a db 3", "3:new a, 3:copy_to a"),
    ("set b v", "move b 3", "3:new b, move_from b, 3:move_to b"),
    ("", "move a 3", ""),
    ("rpush l 3 1 2", "sort l", ""),
    ("rpush l 3 1 2", "sort l store d", "new d, sortstore d"),
    ("set d v", "sort l store d", "keymiss l, del d"),
    ("", "sort l store d", "keymiss l"),
    ("", "hset h f v", "new h, hset h"),
    ("hset h f v", "hset h f v", "hset h"),
    ("hset h f v", "hset h g v", "hset h"),
    ("", "hmset h f v", "new h, hset h"),
    ("", "hsetnx h f v", "new h, hset h"),
    ("hset h f v", "hsetnx h f v", ""),
    ("", "hincrby h f 1", "new h, hincrby h"),
    ("", "hincrbyfloat h f 1.5", "new h, hincrbyfloat h"),
    ("hset h f v", "hdel h f", "hdel h, del h"),
    ("hset h f v g w", "hdel h f", "hdel h"),
    ("hset h f v", "hdel h x", ""),
    ("", "hdel h x", ""),
    ("", "hget h f", "keymiss h"),
    ("hset h f v", "hget h x", ""),
    ("", "hgetall h", "keymiss h"),
    ("", "hlen h", "keymiss h"),
    ("", "hexists h f", "keymiss h"),
    ("", "hrandfield h", "keymiss h"),
    ("", "hscan h 0", "keymiss h"),
    ("", "hmget h f", "keymiss h"),
    ("", "hstrlen h f", "keymiss h"),
    ("", "sadd s a", "new s, sadd s"),
    ("sadd s a", "sadd s a", ""),
    ("sadd s a", "srem s a", "srem s, del s"),
    ("sadd s a b", "srem s a", "srem s"),
    ("sadd s a b", "srem s x", ""),
    ("sadd s a", "spop s", "spop s, del s"),
    ("sadd s a b", "spop s", "spop s"),
    ("sadd s a b", "spop s 5", "spop s, del s"),
    ("sadd s a b c", "spop s 2", "spop s"),
    ("", "spop s", ""),
    ("", "spop s 2", ""),
    ("sadd s a", "spop s 0", ""),
    ("", "srandmember s", "keymiss s"),
    ("", "smembers s", "keymiss s"),
    ("", "scard s", "keymiss s"),
    ("", "sismember s a", "keymiss s"),
    ("", "sinter s t", "keymiss s, keymiss t"),
    ("", "sunion s t", "keymiss s, keymiss t"),
    ("", "sdiff s t", "keymiss s, keymiss t"),
    ("", "sintercard 2 s t", "keymiss s, keymiss t"),
    ("sadd s a", "smove s t a", "srem s, del s, new t, sadd t"),
    ("sadd s a b; sadd t x", "smove s t a", "srem s, sadd t"),
    ("sadd s a b; sadd t a", "smove s t a", "srem s"),
    ("sadd s a", "smove s s a", ""),
    ("sadd s a", "smove s t x", ""),
    ("", "smove s t x", ""),
    ("sadd s a", "sinterstore d s s", "new d, sinterstore d"),
    ("sadd s a", "sinterstore d s t", "keymiss t"),
    ("sadd s a; set d x", "sinterstore d s t", "keymiss t, del d"),
    ("sadd s a; sadd d x", "sunionstore d s t", "keymiss t, sunionstore d"),
    ("sadd s a", "sdiffstore d s t", "keymiss t, new d, sdiffstore d"),
    ("sadd s a", "sdiffstore s s s", "del s"),
    ("", "zadd z 1 a", "new z, zadd z"),
    ("zadd z 1 a", "zadd z 1 a", ""),
    ("zadd z 1 a", "zadd z 2 a", "zadd z"),
    ("zadd z 1 a", "zadd z xx 2 b", ""),
    ("", "zadd z xx 2 b", ""),
    ("zadd z 1 a", "zadd z incr 2 a", "zincr z"),
    ("zadd z 1 a", "zadd z incr 0 a", ""),
    ("zadd z 1 a", "zadd z nx incr 2 a", ""),
    ("", "zincrby z 1 a", "new z, zincr z"),
    ("zadd z 1 a", "zincrby z 0 a", ""),
    ("zadd z 1 a", "zrem z a", "zrem z, del z"),
    ("zadd z 1 a 2 b", "zrem z a", "zrem z"),
    ("zadd z 1 a 2 b", "zremrangebyrank z 0 0", "zremrangebyrank z"),
    ("zadd z 1 a 2 b", "zremrangebyscore z 0 10", "zremrangebyscore z, del z"),
    ("zadd z 1 a 2 b", "zremrangebylex z - +", "zremrangebylex z, del z"),
    ("zadd z 1 a 2 b", "zremrangebyrank z 5 6", ""),
    ("zadd z 1 a 2 b", "zpopmin z", "zpopmin z"),
    ("zadd z 1 a", "zpopmax z", "zpopmax z, del z"),
    ("zadd z 1 a", "zpopmax z 0", ""),
    ("", "zpopmax z", ""),
    ("zadd z 1 a", "zmpop 1 z min", "zpopmin z, del z"),
    ("zadd z 1 a", "zmpop 2 y z max count 2", "zpopmax z, del z"),
    ("", "zmpop 1 z min", ""),
    ("zadd z 1 a", "zunionstore d 2 z y", "keymiss y, new d, zunionstore d"),
    ("zadd z 1 a", "zinterstore d 2 z y", "keymiss y"),
    ("zadd z 1 a; set d v", "zinterstore d 2 z y", "keymiss y, del d"),
    ("zadd z 1 a", "zdiffstore d 2 z y", "keymiss y, new d, zdiffstore d"),
    ("zadd z 1 a", "zrangestore d z 0 -1", "new d, zrangestore d"),
    ("zadd z 1 a; set d v", "zrangestore d z 5 6", "del d"),
    ("", "zrangestore d z 5 6", "keymiss z"),
    ("", "zscore z a", "keymiss z"),
    ("", "zrange z 0 -1", "keymiss z"),
    ("", "zrank z a", "keymiss z"),
    ("", "zcard z", "keymiss z"),
    ("", "zunion 2 z y", "keymiss z, keymiss y"),
    ("", "geoadd g 13.361389 38.115556 Palermo", "new g, zadd g"),
    (
        "geoadd g 13.361389 38.115556 Palermo",
        "geosearchstore d g frommember Palermo byradius 10 km",
        "new d, geosearchstore d",
    ),
    ("geoadd g 13.361389 38.115556 Palermo; set d v", "geosearchstore d g fromlonlat 50 50 byradius 10 km", "del d"),
    ("geoadd g 13.361389 38.115556 Palermo", "georadius g 13 38 100 km store d", "new d, georadiusstore d"),
    ("geoadd g 13.361389 38.115556 Palermo; set d x", "georadius g 50 50 1 km store d", "del d"),
    ("geoadd g 13.361389 38.115556 Palermo", "georadiusbymember g Palermo 100 km store d", "new d, georadiusstore d"),
    ("", "geopos g x", "keymiss g"),
    ("", "lpush l a", "new l, lpush l"),
    ("rpush l a", "rpush l b", "rpush l"),
    ("", "lpushx l a", ""),
    ("rpush l a", "lpushx l a", "lpush l"),
    ("rpush l a", "lpop l", "lpop l, del l"),
    ("rpush l a b", "rpop l", "rpop l"),
    ("rpush l a b", "lpop l 2", "lpop l, del l"),
    ("rpush l a b", "lpop l 0", ""),
    ("", "lpop l", ""),
    ("", "lpop l 2", ""),
    ("rpush l a", "lset l 0 b", "lset l"),
    ("rpush l a", "linsert l before a b", "linsert l"),
    ("rpush l a", "linsert l before x b", ""),
    ("rpush l a", "ltrim l 0 0", "ltrim l"),
    ("rpush l a", "ltrim l 5 6", "ltrim l, del l"),
    ("", "ltrim l 5 6", ""),
    ("rpush l a a", "lrem l 0 a", "lrem l, del l"),
    ("rpush l a b", "lrem l 0 a", "lrem l"),
    ("rpush l a b", "lrem l 0 x", ""),
    ("rpush l a", "rpoplpush l m", "new m, lpush m, rpop l, del l"),
    ("rpush l a b; rpush m x", "rpoplpush l m", "lpush m, rpop l"),
    ("rpush l a b", "rpoplpush l l", "lpush l, rpop l"),
    ("rpush l a", "rpoplpush l l", "lpush l, rpop l"),
    ("rpush l a b", "lmove l m left right", "new m, rpush m, lpop l"),
    ("rpush l a b", "lmove l m right left", "new m, lpush m, rpop l"),
    ("", "lmove l m left left", ""),
    ("rpush l a b", "lmpop 1 l left", "lpop l"),
    ("rpush l a", "lmpop 2 k l right count 5", "rpop l, del l"),
    ("", "lmpop 1 l left", ""),
    ("", "lrange l 0 -1", "keymiss l"),
    ("", "llen l", "keymiss l"),
    ("", "lindex l 0", "keymiss l"),
    ("", "lpos l a", "keymiss l"),
    ("", "scan 0", ""),
    ("", "keys *", ""),
    ("", "randomkey", ""),
    ("set a v", "watch a", ""),
    ("", "watch a", ""),
];

/// These rows are checked against Redis 8.8.
const CONDITIONAL_EVENTS: &[Row] = &[
    ("", "set a v ifeq v", ""),
    ("", "set a v ifne keepttl ex 100", "new a, set a, expire a"),
    ("set a v", "delex a ifeq v", "del a"),
    ("set a v", "delex a ifne v", ""),
    ("", "delex a ifeq v", "keymiss a"),
    ("", "digest a", "keymiss a"),
    ("set a v", "msetex 2 a 1 b 2 ex 100", "expire a, set a, new b, expire b, set b"),
    ("set a v ex 100", "msetex 1 a 1 keepttl", "set a"),
    ("", "increx a ex 100 enx", "new a, incrby a, expire a"),
    ("set a 1 ex 100", "increx a ex 100 enx", "incrby a"),
    ("set a 1 ex 100", "increx a byfloat 1 persist", "incrbyfloat a, persist a"),
    ("set a 1", "increx a persist", "incrby a"),
    ("set a 1", "increx a ubound 1", ""),
    ("set a 1", "increx a pxat 1", "del a"),
];

/// Every key of the tables.
const KEYS: &str = "DEL a b c d g h k l m s t x y z";

/// Receives events until the marker arrives.
fn heard(listener: &mut Connection, mark: &str) -> String {
    let mut events = Vec::new();
    loop {
        let message = listener.receive().expect("a message");
        let [_, _, channel, key] = message.items() else { panic!("{message}") };
        let channel = channel.text();
        let (database, event) =
            channel.strip_prefix("__keyevent@").and_then(|rest| rest.split_once("__:")).expect("an event");
        match (database, event) {
            _ if event == mark => return events.join(", "),
            ("0", event) => events.push(format!("{event} {}", key.text())),
            _ => events.push(format!("{database}:{event} {}", key.text())),
        }
    }
}

/// Each command publishes what it publishes in Redis 7, in the same order.
#[test]
fn every_command_publishes_the_same_events_as_redis() {
    let subject = Subject::start();
    check_events(subject.connect(2), subject.connect(2), EVENTS);
}

#[test]
fn conditional_writes_publish_the_same_events_as_redis_8() {
    if let Some(redis) = Reference::Redis8.start() {
        check_events(redis.connect(), redis.connect(), CONDITIONAL_EVENTS);
    }
    let cluster = Cluster::single(&[]);
    check_events(cluster.connect(0), cluster.connect(0), CONDITIONAL_EVENTS);
}

fn check_events(mut writer: Connection, mut listener: Connection, rows: &[Row]) {
    // All classes except expired keys, whose timing is unpredictable.
    writer.done("CONFIG SET notify-keyspace-events Eg$lshzetdnm");
    listener.done("PSUBSCRIBE __keyevent@*");
    let mut wrong = Vec::new();
    for (before, line, expected) in rows {
        writer.done(KEYS);
        before.split("; ").filter(|line| !line.is_empty()).for_each(|line| drop(writer.done(line)));
        writer.done("PUBLISH __keyevent@0__:begin x");
        let reply = writer.run(line);
        writer.done("PUBLISH __keyevent@0__:end x");
        heard(&mut listener, "begin");
        let events = heard(&mut listener, "end");
        if events != *expected {
            wrong.push(format!("  {before} | {line}: {reply}\n    expected {expected}\n    got      {events}"));
        }
    }
    writer.done("CONFIG SET notify-keyspace-events \"\"");
    assert!(wrong.is_empty(), "{} of {} are wrong:\n{}", wrong.len(), rows.len(), wrong.join("\n"));
}

/// The class letters are parsed and reported as in Redis 7.0, and events reach both kinds of channels.
#[test]
fn class_letters_and_channels_match_redis() {
    let subject = Subject::start();
    let (mut writer, mut listener) = (subject.connect(2), subject.connect(2));
    for (given, shown) in [("KEA", "AKE"), ("xEK", "xKE"), ("elshzxtdg$", "A"), ("nmKE", "nKEm")] {
        writer.done(&format!("CONFIG SET notify-keyspace-events {given}"));
        assert_eq!(writer.run("CONFIG GET notify-keyspace-events").items()[1].text(), shown);
    }
    let refusal = "ERR CONFIG SET failed (possibly related to argument 'notify-keyspace-events') - Invalid event class \
                   character. Use 'Ag$lshzxeKEtmdn'.";
    assert_eq!(writer.run("CONFIG SET notify-keyspace-events Kq").error(), refusal);
    writer.done("CONFIG SET notify-keyspace-events KE$");
    listener.done("PSUBSCRIBE __key*");
    writer.done("SET a v EX 100");
    writer.done("MULTI");
    ["DEL a", "SET b v", "RPUSH l x", "APPEND b w"].iter().for_each(|line| drop(writer.done(line)));
    writer.done("EXEC");
    let expected = [
        ("__keyspace@0__:a", "set"),
        ("__keyevent@0__:set", "a"),
        ("__keyspace@0__:b", "set"),
        ("__keyevent@0__:set", "b"),
        ("__keyspace@0__:b", "append"),
        ("__keyevent@0__:append", "b"),
    ];
    for (channel, message) in expected {
        let heard = listener.receive().expect("a message");
        assert_eq!((&*heard.items()[2].text(), &*heard.items()[3].text()), (channel, message));
    }
    writer.done("DEL a b l");
    writer.done("CONFIG SET notify-keyspace-events \"\"");
}
