//! Maps each collection command to its evaluator.

use super::{Evaluate, FurtherKeys, geo, hash, hyperloglog, list, random, set, sort, sorted_set};
use crate::command::table::{Entry, table};
use std::sync::LazyLock;

const EVALUATORS: &[(&str, Evaluate)] = &[
    // hash
    ("hset", hash::hset),
    ("hmset", hash::hmset),
    ("hsetnx", hash::hsetnx),
    ("hget", hash::hget),
    ("hmget", hash::hmget),
    ("hgetall", hash::hgetall),
    ("hkeys", hash::hkeys),
    ("hvals", hash::hvals),
    ("hlen", hash::hlen),
    ("hexists", hash::hexists),
    ("hstrlen", hash::hstrlen),
    ("hdel", hash::hdel),
    ("hincrby", hash::hincrby),
    ("hincrbyfloat", hash::hincrbyfloat),
    ("hrandfield", random::hrandfield),
    ("hscan", hash::hscan),
    // set
    ("sadd", set::sadd),
    ("srem", set::srem),
    ("smembers", set::smembers),
    ("scard", set::scard),
    ("sismember", set::sismember),
    ("smismember", set::smismember),
    ("smove", set::smove),
    ("spop", random::spop),
    ("srandmember", random::srandmember),
    ("sinter", set::algebra::sinter),
    ("sunion", set::algebra::sunion),
    ("sdiff", set::algebra::sdiff),
    ("sinterstore", set::algebra::sinterstore),
    ("sunionstore", set::algebra::sunionstore),
    ("sdiffstore", set::algebra::sdiffstore),
    ("sintercard", set::algebra::sintercard),
    ("sscan", set::sscan),
    // sorted set
    ("zadd", sorted_set::add::zadd),
    ("zincrby", sorted_set::add::zincrby),
    ("zrem", sorted_set::zrem),
    ("zcard", sorted_set::zcard),
    ("zscore", sorted_set::zscore),
    ("zmscore", sorted_set::zmscore),
    ("zrank", sorted_set::zrank),
    ("zrevrank", sorted_set::zrevrank),
    ("zpopmin", sorted_set::pop::zpopmin),
    ("zpopmax", sorted_set::pop::zpopmax),
    ("zmpop", sorted_set::pop::zmpop),
    ("zrandmember", random::zrandmember),
    ("zscan", sorted_set::zscan),
    ("zunion", sorted_set::algebra::zunion),
    ("zinter", sorted_set::algebra::zinter),
    ("zdiff", sorted_set::algebra::zdiff),
    ("zunionstore", sorted_set::algebra::zunionstore),
    ("zinterstore", sorted_set::algebra::zinterstore),
    ("zdiffstore", sorted_set::algebra::zdiffstore),
    ("zintercard", sorted_set::algebra::zintercard),
    // sorted set range
    ("zrange", sorted_set::range::zrange),
    ("zrangestore", sorted_set::range::zrangestore),
    ("zrevrange", sorted_set::range::zrevrange),
    ("zrangebyscore", sorted_set::range::zrangebyscore),
    ("zrevrangebyscore", sorted_set::range::zrevrangebyscore),
    ("zrangebylex", sorted_set::range::zrangebylex),
    ("zrevrangebylex", sorted_set::range::zrevrangebylex),
    ("zcount", sorted_set::range::zcount),
    ("zlexcount", sorted_set::range::zlexcount),
    ("zremrangebyrank", sorted_set::range::zremrangebyrank),
    ("zremrangebyscore", sorted_set::range::zremrangebyscore),
    ("zremrangebylex", sorted_set::range::zremrangebylex),
    // list
    ("lpush", list::lpush),
    ("rpush", list::rpush),
    ("lpushx", list::lpushx),
    ("rpushx", list::rpushx),
    ("lpop", list::lpop),
    ("rpop", list::rpop),
    ("llen", list::llen),
    ("lrange", list::lrange),
    ("lindex", list::lindex),
    ("lset", list::lset),
    ("ltrim", list::ltrim),
    ("lpos", list::search::lpos),
    ("linsert", list::search::linsert),
    ("lrem", list::search::lrem),
    ("lmove", list::transfer::lmove),
    ("rpoplpush", list::transfer::rpoplpush),
    ("lmpop", list::transfer::lmpop),
    // sort
    ("sort", sort::sort),
    ("sort_ro", sort::sort_ro),
    // geo
    ("geoadd", geo::geoadd),
    ("geopos", geo::geopos),
    ("geohash", geo::geohash),
    ("geodist", geo::geodist),
    ("geosearch", geo::search::geosearch),
    ("geosearchstore", geo::search::geosearchstore),
    ("georadius", geo::search::georadius),
    ("georadius_ro", geo::search::georadius_ro),
    ("georadiusbymember", geo::search::georadius),
    ("georadiusbymember_ro", geo::search::georadius_ro),
    // hyperloglog
    ("pfadd", hyperloglog::pfadd),
    ("pfcount", hyperloglog::pfcount),
    ("pfmerge", hyperloglog::pfmerge),
];

/// By the commands' numbers.
static BY_NUMBER: LazyLock<Vec<Option<Evaluate>>> = LazyLock::new(|| {
    let mut evaluators = vec![None; table().entries.len()];
    for (name, evaluate) in EVALUATORS {
        if let Some(entry) = table().named(name.as_bytes()) {
            evaluators[usize::from(entry.number)] = Some(*evaluate);
        }
    }
    evaluators
});

/// What a command makes of what its keys hold; `None` if it is no function of that alone.
pub fn evaluator(entry: &Entry) -> Option<Evaluate> {
    BY_NUMBER[usize::from(entry.number)]
}

/// Which keys a command needs beyond those that it names.
pub fn further_keys(entry: &Entry) -> Option<FurtherKeys> {
    matches!(&entry.name[..], "sort" | "sort_ro").then_some(sort::further_keys)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::table::EVALUATED;

    #[test]
    fn every_command_on_collections_has_an_evaluator() {
        let names: Vec<&str> = EVALUATED.iter().copied().flatten().map(|command| command.name).collect();
        assert_eq!(names, EVALUATORS.iter().map(|(name, _)| *name).collect::<Vec<_>>());
    }
}
