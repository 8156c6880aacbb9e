//! Long random sequences of related commands that Redis 7.0 lacks, on one node and on three.
//!
//! The replies and the final data must match those of Redis 8 or Valkey. Some sequences contain malformed requests, so
//! that the error messages are compared too. The others are also sent as a pipeline or in `MULTI`.
//!
//! `DYNAMIS_BATCHES_SEED` selects the first sequence, and `DYNAMIS_BATCHES_SEQUENCES` sets how many are sent to three
//! nodes. One node gets three times as many.

use super::commands::rows;
use super::forms::Request;
use super::row::{Comparison, Row, row};
use super::ways::{Server, Way, difference};
use super::{SEED, modules, redis_8, shrink, variable};
use crate::harness::cluster::Cluster;
use crate::harness::random::Random;
use crate::harness::reference::Reference;

const SEQUENCES: u64 = 12;
/// The number of random requests in a sequence.
const REQUESTS: usize = 60;

/// Every sequence starts with these requests. `hash2` is large enough to be paged.
const CREATE: Row = row(
    "set",
    &[
        "MSET a 7 b abc",
        "HSET hash1 f 1 g 2 h abc",
        "HSET hash2 f 1 g 2 h abc $padding",
        "ZADD scored1 $scores",
        "SADD set1 $values",
        "XADD stream 9999999999999-0 f v",
        "XGROUP CREATE stream g 0",
        "XGROUP CREATE stream h 0",
    ],
);

/// Every sequence ends with these requests, because [`Server::run`] reads only what Redis 7.0 can store.
const DEADLINES: Row = row("hpttl", &["HPTTL hash1 FIELDS 4 f g h 7", "HPTTL hash2 FIELDS 4 f g h 7"])
    .comparison(Comparison::Milliseconds);

/// Older commands that keep, clear or move the deadlines of fields.
const HASH_CHANGES: &[Row] = &[
    row("hset", &["HSET $hash $field $value $field $number", "HSETNX $hash $field $value", "HDEL $hash $field"]),
    row("hincrby", &["HINCRBY $hash $field $number", "HINCRBYFLOAT $hash $field 0.5"]),
    row("copy", &["COPY $hash|$key $hash REPLACE", "RENAME $hash $hash|$key", "EXPIRE $hash $s", "PERSIST $hash"]),
    row("hlen", &["HLEN $hash", "HMGET $hash f g h 7", "EXISTS $hash"]),
];

struct Topic {
    /// The server to compare with, if one has these commands.
    reference: Option<Reference>,
    /// The requests that create the keys.
    create: &'static Row,
    /// Two thirds of the requests come from these rows.
    rows: &'static [Row],
    /// The rest come from these, which are older commands on the same keys.
    others: Vec<&'static Row>,
    sends_malformed: bool,
}

impl Topic {
    fn new(reference: Option<Reference>, own: &'static [Row], others: &str) -> Topic {
        let is_named = |row: &&Row| row.not_redis.is_none() && others.split(' ').any(|name| name == row.name);
        let others = rows().filter(is_named).collect();
        Topic { reference, create: &CREATE, rows: own, others, sends_malformed: false }
    }

    fn sequence(&self, random: &mut Random, has_malformed: bool) -> Vec<Request> {
        let mut sequence: Vec<Request> =
            self.create.forms.iter().map(|form| Request::new(self.create, form, random)).collect();
        for _ in 0..REQUESTS {
            let is_own = random.below(3) > 0;
            let row = if is_own { random.pick(self.rows) } else { *random.pick(&self.others) };
            let form = *random.pick(row.forms);
            let mut request = Request::new(row, form, random);
            // Dynamis accepts the same cursors as Redis 7.0, which is more lenient than Redis 8.
            if is_own && has_malformed && row.comparison != Comparison::Scan && random.below(2) == 0 {
                request.mangle(random);
            }
            sequence.push(request);
        }
        sequence.extend(DEADLINES.forms.iter().map(|form| Request::new(&DEADLINES, form, random)));
        sequence
    }

    fn check(&self) {
        let reference = self.reference.and_then(Reference::start);
        let reference = reference.as_ref().map(|server| Server { address: server.address, is_redis: true });
        let (first, count) = (variable("DYNAMIS_BATCHES_SEED", SEED), variable("DYNAMIS_BATCHES_SEQUENCES", SEQUENCES));
        for (nodes, count) in [(1, 3 * count), (3, count)] {
            let cluster = Cluster::start(nodes, &[("request-timeout-ms", "10000")]);
            for seed in first..first + count {
                let server = Server { address: cluster.nodes[seed as usize % nodes].address, is_redis: false };
                if let Some(failure) = self.try_seed(seed, server, reference) {
                    panic!("seed {seed} (DYNAMIS_BATCHES_SEED), {nodes} nodes, {failure}");
                }
            }
        }
    }

    /// Runs the sequence of a seed, and describes its failure, if any.
    fn try_seed(&self, seed: u64, server: Server, reference: Option<Server>) -> Option<String> {
        let mut random = Random::new(seed);
        let has_malformed = self.sends_malformed && seed.is_multiple_of(2);
        let sequence = self.sequence(&mut random, has_malformed);
        let protocol = *random.pick(&[2, 3]);
        // A request with too few arguments would abort a transaction.
        let batch =
            if has_malformed { Way::OneWrite } else { *random.pick(&[Way::OneWrite, Way::Multi, Way::PartlyMulti]) };
        let wrong = |sequence: &[Request]| {
            let expected = reference.unwrap_or(server).run(Way::OneByOne, sequence, protocol);
            reference.map(|_| Way::OneByOne).into_iter().chain([batch]).find_map(|way| {
                let difference = difference(sequence, &expected, &server.run(way, sequence, protocol))?;
                Some(format!("RESP{protocol}, {way:?}: {difference}"))
            })
        };
        let first = wrong(&sequence)?;
        println!("shrinking seed {seed}: {first}");
        let (shorter, failure) = shrink(sequence, first, wrong);
        let lines: Vec<String> = shorter.iter().map(|request| format!("  {:.200}", request.text())).collect();
        Some(format!("{failure}\n{}", lines.join("\n")))
    }
}

#[test]
fn field_expiry_matches_redis_8() {
    let topic = Topic::new(Some(Reference::Redis8), redis_8::FIELD_EXPIRY, "");
    Topic { others: HASH_CHANGES.iter().collect(), sends_malformed: true, ..topic }.check();
}

#[test]
fn conditional_writes_match_redis_8() {
    let topic = Topic::new(Some(Reference::Redis8), redis_8::CONDITIONAL_WRITES, "set mget del incr ttl");
    Topic { sends_malformed: true, ..topic }.check();
}

#[test]
fn stream_additions_match_redis_8() {
    const OTHERS: Row =
        row("xadd", &["XADD stream 9999999999999-* f v", "XACK stream g|h $entry", "XRANGE stream - +"]);
    Topic { others: vec![&OTHERS], ..Topic::new(Some(Reference::Redis8), redis_8::STREAMS, "") }.check();
}

#[test]
fn valkey_commands_match_valkey() {
    Topic::new(Some(Reference::Valkey), redis_8::VALKEY, "mget del incr zadd").check();
}

#[test]
fn json_and_bloom_filters_behave_the_same_in_batches() {
    Topic { create: &modules::CREATE, ..Topic::new(None, modules::ROWS, "del type rename copy") }.check();
}
