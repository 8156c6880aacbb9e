//! The kinds of keys whose values or commands lie on both sides of each threshold that changes a route.
//!
//! | threshold | what changes | kinds |
//! |---|---|---|
//! | 512 bytes | a change is sent as a patch | `medium-*`, `string-1k`, `json-2k` |
//! | 8 KiB | a collection is paged | `borderline-*`, `json-12k`, `large-stream` |
//! | 16 KiB | only one replica sends its value | `string-20k` |
//! | 64 KiB | a value needs reserved memory and a blob file, and a reply is not recorded | `string-65k`, which grows past it, `string-70k`, `bitmap`, `json-100k` |
//! | 256 KiB | a transaction does not fetch the copy | `string-300k`, `json-300k`, `wide-hash` |
//! | 1 MiB | a batch or group is full, and a page is a blob | `string-1100k`, `json-1100k` |
//! | 32 and 1,024 keys | a commit takes two rounds, and reads are sliced | `many-keys` |
//! | 64 and 1,024 arguments | a draft copies pages, and the edit is a bulk edit | `bulk-set` |
//! | 32 and 2,048 items | an edit of a Bloom filter is large, and then heavy | `bulk-bloom` |
//! | 16,384 and 65,536 members | a command is heavy, and a result is stored in chunks | `huge-list-*` |

use super::commands::{HASH, HASH_READS, Kind, STREAM, STREAM_READS, collections};
use super::history::Action;
use super::redis_8::{JSON, JSON_FILL};
use super::workload::Sequence;
use crate::harness::random::Random;
use crate::harness::reference::Reference::OneNode;

const STRING: &[&str] = &[
    "APPEND $key $value",
    "APPEND $key $member",
    "SETRANGE $key $digit $value",
    "SETRANGE $key $item $value",
    "BITFIELD $key INCRBY u32 0 $value",
    "EXPIRE $key $s",
    "SET $key $text",
    "SET $key $text XX KEEPTTL",
    "MSET $key $text $other $text",
];
const STRING_READS: &[&str] = &["GET $key", "STRLEN $key", "GETRANGE $key 0 20", "GETRANGE $key -20 -1"];

const BITMAP: &[&str] = &["SETBIT $key $value 1", "SETBIT $key $item 1", "BITFIELD $key INCRBY u16 0 $digit"];
const BITMAP_READS: &[&str] = &["GET $key", "BITCOUNT $key", "GETBIT $key $digit"];

const JSON_READS: &[&str] = &["JSON.GET $key", "JSON.MGET $key $other $.n", "JSON.ARRLEN $key $.list"];

const MANY_KEYS: &[&str] =
    &["INCRBY $key $value", "MSET $key $value $other $value", "DEL $key $absent*20", "DEL $key $absent*40 $other"];
const MANY_KEYS_READS: &[&str] = &["MGET $key $other", "MGET $key $absent*40 $other", "MGET $key $absent*1100 $other"];

const BULK_SET: &[&str] =
    &["SADD $key $member", "SADD $key $item*50", "SREM $key $item*100", "SREM $key $item*1000", "SADD $key $item*1100"];
const BULK_SET_READS: &[&str] = &["SCARD $key", "SMISMEMBER $key a b c d $item*10"];

const BULK_BLOOM: &[&str] =
    &["BF.ADD $key $value", "BF.MADD $key $value*20", "BF.MADD $key $value*40", "BF.MADD $key $item*2100"];
const BULK_BLOOM_READS: &[&str] = &["BF.CARD $key", "BF.MEXISTS $key $item*10"];

const HUGE_LIST: &[&str] = &[
    "LPUSH $key $value",
    "RPUSH $key $value",
    "LPOP $key",
    "LSET $key 0 $value",
    "LMOVE $key $other LEFT RIGHT",
    "LTRIM $key 17000 -1",
    "RESTORE $key 0 $dump REPLACE",
];
const HUGE_LIST_READS: &[&str] = &["LLEN $key", "LRANGE $key 0 5", "LRANGE $key -5 -1"];

impl Kind {
    /// Whether two copies of the value exceed the 64 KiB up to which replies are recorded.
    pub fn is_large(&self) -> bool {
        self.bytes >= 32 << 10
    }

    /// Whether more than one pair of this kind would overload a small machine.
    pub fn is_costly(&self) -> bool {
        self.bytes >= 500_000
    }

    pub fn is_huge(&self) -> bool {
        self.writes == HUGE_LIST
    }

    /// Whether a sequence reads a whole large value in the same transaction or pipeline as a write.
    pub fn has_large_reply(&self, Sequence { actions, is_pipelined }: &Sequence) -> bool {
        let reads_whole = |action: &Action| {
            action.commands.iter().any(|command| matches!(&command[0][..], b"GET" | b"JSON.GET" | b"HGETALL"))
        };
        let mut batches = actions.chunks(if *is_pipelined { usize::MAX } else { 1 });
        self.is_large() && batches.any(|batch| batch.iter().any(reads_whole) && !batch.iter().all(Action::is_read))
    }
}

pub fn kinds() -> Vec<Kind> {
    // Random letters keep their size when they are compressed, if they repeat only after more than 64 KiB.
    let mut random = Random::new(1);
    let letters = (0..70_000).map(|_| char::from(b'a' + random.below(26) as u8)).collect::<String>();
    let text = |bytes: usize| letters.repeat(bytes.div_ceil(letters.len()))[..bytes].to_owned();
    let numbers = |count: usize| (0..count).map(|number| format!(" {number}")).collect::<String>();
    let kind = |name: &str, bytes, fill: &str, writes, reads| Kind { bytes, ..Kind::new(name, fill, writes, reads) };

    let mut kinds = collections(&[("medium", 10, 100), ("borderline", 23, 300)]);
    for bytes in [1000, 20_000, 65_480, 70_000, 300_000, 1_100_000] {
        let fill = format!("SET filled {}", text(bytes));
        kinds.push(kind(&format!("string-{}k", bytes / 1000), bytes, &fill, STRING, STRING_READS));
    }
    for bytes in [2000, 12_000, 100_000, 300_000, 1_100_000] {
        let fill = format!(r#"{JSON_FILL}; JSON.SET filled $.padding ["{}"]"#, text(bytes));
        // The first two templates would replace the document with a small one.
        kinds.push(Kind {
            model: OneNode,
            ..kind(&format!("json-{}k", bytes / 1000), bytes, &fill, &JSON[2..], JSON_READS)
        });
    }
    for members in [20_000, 70_000] {
        let (name, fill) = (format!("huge-list-{}k", members / 1000), format!("RPUSH filled{}", numbers(members)));
        kinds.push(Kind { inspections: 3, ..kind(&name, members * 32, &fill, HUGE_LIST, HUGE_LIST_READS) });
    }
    let fields: String = (0..60).map(|at| format!(" field{at} {}", &letters[at % 14 * 5000..][..5000])).collect();
    let entries: String = (1..=3).map(|at| format!("XADD filled 0-{at} field {}; ", text(3000))).collect();
    kinds.extend([
        kind("bitmap", 125_000, "SETBIT filled 1000000 0", BITMAP, BITMAP_READS),
        kind("wide-hash", 300_000, &format!("HSET filled{fields}"), HASH, HASH_READS),
        kind("large-stream", 9000, &format!("{entries}XGROUP CREATE filled group 0"), STREAM, STREAM_READS),
        kind("many-keys", 0, "SET filled 7", MANY_KEYS, MANY_KEYS_READS),
        kind("bulk-set", 500_000, &format!("SADD filled{}", numbers(2000)), BULK_SET, BULK_SET_READS),
        Kind {
            model: OneNode,
            ..kind(
                "bulk-bloom",
                500_000,
                &format!("BF.INSERT filled CAPACITY 20000 ITEMS{}", numbers(200)),
                BULK_BLOOM,
                BULK_BLOOM_READS,
            )
        },
    ]);
    kinds
}
