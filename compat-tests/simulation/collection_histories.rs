//! Scripted histories that test the rules of collections. A, B and C are the home nodes of the hash `k`.

use crate::faults::{End, Fault};
use crate::harness::resp::Value;
use crate::histories::{History, three, with_defaults};
use crate::run::Run;
use Step::{Ask, Cut, Heal, Pass, Shows, Start, Stop};
use dynamis::domain::fault_injection::{Mutation, store_writes_directly};

const A: usize = 0;
const B: usize = 1;
const C: usize = 2;

/// The time within which nodes reconnect and finish anti-entropy.
const HEALED_MS: u64 = 10_000;

/// Mutations, each with a history that detects it.
pub const HISTORIES: &[(Mutation, History)] = &[
    (Mutation::RemovesUnread, a_removal_at_a_home_that_has_missed_the_member),
    (Mutation::RemovalUnstamped, a_home_that_misses_a_removal_for_long),
    (Mutation::ReapsByTimer, a_home_that_misses_a_removal_for_long),
    (Mutation::RemovalWithoutTombstone, a_home_that_hears_of_a_removal_before_the_member),
    (Mutation::CutForgetsContext, a_home_misses_a_removal_before_pages_are_rewritten),
    (Mutation::LostPageIsEmpty, a_home_whose_disk_loses_a_page),
    (Mutation::QuietCopyUnconfirmed, a_stale_large_collection_looks_idle),
    (Mutation::ExpiryOnlyForSeen, an_addition_races_with_an_expiry),
    (Mutation::PassedExpiryUnwritten, a_recreated_key_has_not_seen_an_expired_member),
    (Mutation::FutureExpiryWritten, an_old_copy_merges_with_the_recreated_key_first),
    (Mutation::PassedExpiryEndsNewMembers, an_addition_at_a_node_that_missed_the_expired_key),
    (Mutation::NewMemberHasOwnExpiry, only_one_home_has_an_addition_to_an_expiring_key),
    (Mutation::ExpiryOutlivesKey, a_key_is_deleted_and_recreated),
    (Mutation::ExpiryAlwaysLazy, a_home_misses_the_renewal_of_an_expiry),
    (Mutation::NewestMemberAlone, a_removal_that_has_seen_the_newer_of_two_values),
];

enum Step {
    /// Runs a command at a node, and waits for it to replicate.
    Ask(usize, &'static str),
    /// Cuts this node off, and reconnects any other.
    Cut(usize),
    Heal,
    Stop(usize),
    Start(usize),
    Pass(u64),
    /// Asserts that a node's own copy has these fields.
    Shows(usize, &'static str),
}

/// Runs steps with R = W = 1, heals the network, and checks that every copy has the fields `in_the_end`.
fn play(steps: &[Step], in_the_end: &'static str) -> Result<(), String> {
    let (mut run, mut cut) = (three(&[("r", "1"), ("w", "1"), ("conflict", "newest")])?, None);
    let end = [Heal, Shows(A, in_the_end), Shows(B, in_the_end), Shows(C, in_the_end)];
    for step in steps.iter().chain(&end) {
        if let Some(cut) = cut.take_if(|_| matches!(step, Cut(_) | Heal)) {
            run.end(&cut);
        }
        match *step {
            Ask(node, line) => drop(run.ask(node, &line.split(' ').collect::<Vec<_>>())?),
            Cut(node) => run.begin(cut.insert(Fault::Split(vec![node]))),
            Stop(node) => run.begin(&Fault::Down(node, End::Stopped)),
            Start(node) => run.end(&Fault::Down(node, End::Stopped)),
            Shows(node, wanted) => match fields(&mut run, node, "k")?.join(" ") {
                shown if shown == wanted => {}
                shown => return Err(format!("n{node} shows [{shown}], not [{wanted}]")),
            },
            Heal | Pass(_) => {}
        }
        run.pass(match *step {
            Ask(..) | Shows(..) => 200,
            Cut(_) | Heal | Stop(_) | Start(_) => HEALED_MS,
            Pass(ms) => ms,
        })?;
    }
    Ok(())
}

fn fields(run: &mut Run, node: usize, key: &str) -> Result<Vec<String>, String> {
    let Value::Array(reply) = run.ask(node, &["HKEYS", key])? else { return Err("no array".to_owned()) };
    let mut names: Vec<String> =
        reply.iter().filter(|field| matches!(field, Value::Bulk(_))).map(Value::text).collect();
    names.sort();
    Ok(names)
}

/// R = W = 2. The second home node adds a field while it cannot reach the first.
fn a_removal_at_a_home_that_has_missed_the_member() -> Result<(), String> {
    store_writes_directly();
    let mut run = with_defaults(3)?;
    let homes = run.preference_list("k");
    run.begin(&Fault::Cut(homes[0], homes[1]));
    run.pass(4_000)?;
    run.ask(homes[1], &["HSET", "k", "f", "1"])?;
    match run.ask(homes[0], &["HDEL", "k", "f"])? {
        Value::Integer(1) => Ok(()),
        _ => Err("an acknowledged field was not removed".to_owned()),
    }
}

/// The key `waits` is needed because an idle cluster advances its watermarks only while a key is waiting to expire.
fn a_home_that_misses_a_removal_for_long() -> Result<(), String> {
    play(
        &[Ask(A, "HSET k f 1"), Ask(A, "SET waits v EX 1"), Pass(10_000), Cut(C), Ask(A, "HDEL k f"), Pass(20_000)],
        "",
    )
}

fn a_home_that_hears_of_a_removal_before_the_member() -> Result<(), String> {
    play(&[Cut(A), Ask(B, "HSET k f 1"), Stop(C), Ask(B, "HDEL k f"), Heal, Cut(B), Start(C), Shows(A, "")], "")
}

/// B writes only `f`. A's next write after the removal drops the tombstone, so only the context says that `f` is gone.
fn a_home_misses_a_removal_before_pages_are_rewritten() -> Result<(), String> {
    play(
        &[
            Cut(B),
            Ask(B, "HSET k f 1"),
            Heal,
            Ask(A, "HSET k a 1 b 1 c 1 d 1 e 1 g 1 h 1 i 1 j 1"),
            Cut(C),
            Ask(A, "HDEL k f"),
            Ask(A, "HSET k a 2"),
            Ask(A, "HINCRBY k b 1"),
            // These changes are too many to stay in deltas, so the pages are rewritten.
            Ask(A, "HSET k a 3 b 3 c 3 d 3 e 3 g 3 h 3 i 3 j 3 a 4 b 4 c 4 d 4 e 4 g 4 h 4 i 4 j 4"),
            Ask(A, "HSET k a 5 b 5 c 5 d 5 e 5 g 5 h 5 i 5 j 5"),
            Ask(A, "HSET k a 6 b 6 c 6 d 6 e 6 g 6 h 6 i 6 j 6"),
            Ask(A, "HSET k a 7 b 7 c 7 d 7 e 7 g 7 h 7 i 7 j 7"),
            Pass(5_000),
        ],
        "a b c d e g h i j",
    )
}

/// R = W = 2. A is down while fields are removed. For some of the keys, A is not the first home node.
fn a_stale_large_collection_looks_idle() -> Result<(), String> {
    let (mut run, away) = (three(&[])?, Fault::Down(A, End::Stopped));
    let keys: Vec<String> = (0..12).map(|key| format!("k{key}")).collect();
    for key in &keys {
        let fields = "a b c d e f g h i j".split(' ').flat_map(|field| [field, "1"]);
        run.ask(B, &["HSET", key].into_iter().chain(fields).collect::<Vec<_>>())?;
    }
    run.pass(5_000)?;
    run.begin(&away);
    run.pass(HEALED_MS)?;
    keys.iter().try_for_each(|key| run.ask(B, &["HDEL", key, "f"]).map(drop))?;
    run.end(&away);
    run.pass(100)?;
    // EXISTS loads the index, without which HLEN would read the whole hash.
    let reads = keys.iter().flat_map(|key| [(vec!["EXISTS", key], 1), (vec!["HLEN", key], 9)]);
    for (line, wanted) in reads.chain(keys.iter().map(|key| (vec!["HSETNX", key, "f", "2"], 1))) {
        match run.ask(A, &line)? {
            Value::Integer(reply) if reply == wanted => {}
            reply => return Err(format!("{line:?}: {reply:?}")),
        }
    }
    Ok(())
}

/// R = W = 2. Each home node in turn loses a page. A write that needs the page still succeeds, and the read that
/// discovers the loss may fail once.
fn a_home_whose_disk_loses_a_page() -> Result<(), String> {
    let (mut run, all) = (three(&[])?, "a b c d e f g h i j".split(' ').collect::<Vec<_>>());
    let write: Vec<&str> = ["HSET", "k"].into_iter().chain(all.iter().flat_map(|field| [field, "1"])).collect();
    for (node, is_read_first) in [A, B, C].into_iter().flat_map(|node| [(node, true), (node, false)]) {
        lose_page(&mut run, node, &write)?;
        match is_read_first {
            true => drop(run.attempt(node, &["SORT_RO", "k"], 5_000)?),
            false => drop(run.ask(node, &write)?),
        }
        run.ask(node, &["COPY", "k", "copy", "REPLACE"])?;
        run.ask(node, &["RENAME", "copy", "k"])?;
        if fields(&mut run, node, "k")? != all {
            return Err(format!("the fields in the lost page of n{node} were not repaired"));
        }
    }
    // A node that cannot overwrite its own copy forwards the write to another home node.
    lose_page(&mut run, A, &write)?;
    run.ask(A, &["SET", "k", "text"])?;
    match run.ask(A, &["GET", "k"])? {
        Value::Bulk(text) if text == b"text" => Ok(()),
        other => Err(format!("a string over a damaged collection: {other:?}")),
    }
}

/// Writes until the collection has pages, and restarts a node without one of them.
fn lose_page(run: &mut Run, node: usize, write: &[&str]) -> Result<(), String> {
    (0..3).try_for_each(|_| run.ask(node, write).map(drop))?;
    run.pass(5_000)?;
    let down = Fault::Down(node, End::Stopped);
    run.begin(&down);
    run.pass(2_000)?;
    if !run.machines[node].disk.lose_page() {
        return Err(format!("n{node} has no page"));
    }
    run.end(&down);
    run.pass(3_000)
}

fn an_addition_races_with_an_expiry() -> Result<(), String> {
    play(&[Ask(A, "HSET k f 1"), Cut(B), Ask(B, "HSET k g 1"), Ask(A, "EXPIRE k 15"), Heal, Shows(A, "f g")], "")
}

fn a_recreated_key_has_not_seen_an_expired_member() -> Result<(), String> {
    play(&[Cut(C), Ask(C, "HSET k f 1"), Ask(A, "HSET k g 1"), Ask(A, "EXPIRE k 5"), Cut(B), Ask(B, "HSET k h 1")], "h")
}

fn an_old_copy_merges_with_the_recreated_key_first() -> Result<(), String> {
    play(
        &[
            Cut(A),
            Ask(B, "HSET k f 1"),
            Stop(C),
            Ask(B, "EXPIRE k 2"),
            Stop(B),
            Ask(A, "HSET k h 1"),
            Ask(A, "EXPIRE k 1000"),
            Start(C),
            Heal,
            Start(B),
        ],
        "h",
    )
}

fn an_addition_at_a_node_that_missed_the_expired_key() -> Result<(), String> {
    play(&[Cut(B), Ask(A, "HSET k g 1"), Ask(A, "EXPIRE k 1"), Pass(5_000), Ask(B, "HSET k f 1")], "f")
}

fn only_one_home_has_an_addition_to_an_expiring_key() -> Result<(), String> {
    play(
        &[
            Ask(A, "HSET k g 1"),
            Ask(A, "EXPIRE k 15"),
            Cut(C),
            Ask(C, "HSET k f 1"),
            Pass(10_000),
            Ask(A, "HSET k h 1"),
        ],
        "h",
    )
}

fn a_key_is_deleted_and_recreated() -> Result<(), String> {
    play(&[Ask(A, "HSET k g 1"), Ask(A, "EXPIRE k 5"), Ask(A, "DEL k"), Ask(A, "HSET k f 1")], "f")
}

/// In the simulation, nine fields make a large collection.
fn a_home_misses_the_renewal_of_an_expiry() -> Result<(), String> {
    play(
        &[
            Ask(A, "HSET k a 1 b 1 c 1 d 1 e 1 f 1 g 1 h 1 i 1"),
            Ask(A, "EXPIRE k 15"),
            Cut(C),
            Ask(A, "EXPIRE k 15"),
            Pass(10_000),
            Ask(A, "EXPIRE k 15"),
        ],
        "a b c d e f g h i",
    )
}

fn a_removal_that_has_seen_the_newer_of_two_values() -> Result<(), String> {
    play(&[Cut(B), Ask(B, "HSET k f older"), Pass(2_000), Ask(A, "HSET k f newer"), Cut(C), Ask(C, "HDEL k f")], "f")
}
