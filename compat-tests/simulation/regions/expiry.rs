//! Sessions that expire on one side of a cut while the other side keeps extending them.

use super::{Layout, World, check};
use crate::connection::{Connection, split};
use crate::faults::{End, Fault};
use crate::machine::{self, PORT};
use crate::run::Awaited;
use dynamis::domain::key::StorageKey;
use futures_util::future::try_join_all;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// The commands that create, extend, read and delete a session. `#` is its key, and `*` makes a hash large.
type Session = [&'static str; 4];

const SESSIONS: [Session; 11] = [
    ["SET # 1 EX 12", "EXPIRE # 40", "GET #", "DEL #"],
    ["SET # 1 EX 12", "GETEX # EX 40", "GET #", "GETDEL #"],
    ["SET # 1 EX 12", "PERSIST #", "GET #", "UNLINK # other"],
    ["INCR #; EXPIRE # 12", "EXPIRE # 40", "GET #", "EXPIRE # 0"],
    ["HSET # f 1; EXPIRE # 12", "EXPIRE # 40", "HGET # f", "HDEL # f"],
    ["HSET # f 1; EXPIRE # 12", "HSET # seen 1; EXPIRE # 40", "HGET # f", "DEL #"],
    ["HSET # f 1 *; EXPIRE # 12", "EXPIRE # 40", "HGET # f", "DEL #"],
    ["HSET # f 1 g 1; HEXPIRE # 12 FIELDS 1 f", "HEXPIRE # 40 FIELDS 1 f", "HGET # f", "HDEL # f"],
    ["HSET # f 1 *; HEXPIRE # 12 FIELDS 1 f", "HPERSIST # FIELDS 1 f", "HGET # f", "HDEL # f"],
    ["SET # 1 EX 12", "MULTI; GET #; EXPIRE # 40; EXEC", "GET #", "MULTI; DEL #; EXEC"],
    ["SET # 1 EX 12", "EVAL redis.call('EXPIRE',KEYS[1],40) 1 #", "GET #", "EVAL redis.call('DEL',ARGV[1]) 0 #"],
];

/// The sessions from this position on need transactions, which only a local database runs in a cut.
const PLAIN_SESSIONS: usize = 9;

const CREATE: usize = 0;
const EXTEND: usize = 1;
const READ: usize = 2;
const DELETE: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Twist {
    /// The cut lasts for more than a minute.
    Long,
    /// The first and the last region have lost their link earlier, so the sessions travel through the second.
    Relayed,
    /// A node of the first region restarts during the cut.
    Restart,
    /// The nodes of the last region come back one by one.
    SlowReturn,
}

/// Runs one step of all sessions at once, and returns the last reply of each.
fn run_all(
    world: &mut World,
    node: usize,
    sessions: &[Session],
    name: &str,
    step: usize,
) -> Result<Vec<String>, String> {
    let padding = Vec::from_iter((0..40).map(|field| format!("pad{field} {field:0>40}"))).join(" ");
    let (mut sent, mut clients) = (Vec::new(), Vec::new());
    for (at, session) in sessions.iter().enumerate() {
        let (lines, reply) =
            (session[step].replace('#', &format!("{name}{at}")).replace('*', &padding), Awaited::default());
        sent.push((session[step], reply.clone()));
        clients.push(async move {
            let commands: Vec<Vec<String>> = lines.split("; ").map(split).collect();
            let mut connection = Connection::open((machine::name(node), PORT)).await?;
            reply.replace(Some(connection.ask_all(&commands).await?));
            std::io::Result::Ok(())
        });
    }
    // The clients share one machine, because each simulated machine slows down all later steps.
    world.run.spawn_client(async move { Ok(try_join_all(clients).await.map(drop)?) });
    world.run.wait(20_000, |_| sent.iter().all(|(_, reply)| reply.borrow().is_some()))?;
    let replies = sent.into_iter().map(|(line, reply)| match reply.take() {
        Some(reply) if !reply.is_error() => Ok(reply.to_string()),
        other => Err(format!("{line} on a {name} session: {other:?}")),
    });
    replies.collect()
}

/// Whether a node stores an expiring value under this key.
fn stores_expiring(world: &World, node: usize, key: &str) -> bool {
    let node = world.run.machines[node].node.borrow();
    let copy = node.as_ref().unwrap().local(&StorageKey::new(0, key.as_bytes()).unwrap()).unwrap();
    copy.has_expiry() || copy.first_field_deadline().is_some()
}

fn history(layout: Layout, kind: &str, twist: Twist, seed: u64) -> Result<(), String> {
    let (mut random, world) = (StdRng::seed_from_u64(seed), &mut World::new(layout, kind, None, seed)?);
    let sessions = if kind == "local" { &SESSIONS[..] } else { &SESSIONS[..PLAIN_SESSIONS] };
    let (near, distant) = (world.regions[0].clone(), world.regions[layout.0.len() - 1].clone());
    let [here, there] = [&near, &distant].map(|nodes| nodes[random.random_range(0..nodes.len())]);
    if twist != Twist::Long {
        for node in world.nodes() {
            world.ask(node, "CONFIG SET maxdisk 1gb")?;
        }
        world.ask(here, "CONFIG SET maxmemory-policy allkeys-lru")?;
    }
    if twist == Twist::Relayed {
        near.iter().for_each(|a| distant.iter().for_each(|b| world.run.begin(&Fault::Cut(*a, *b))));
        world.run.pass(12_000)?;
    }
    let creator = if twist == Twist::Relayed { world.regions[1][0] } else { here };
    for name in ["kept", "revoked", "idle"] {
        run_all(world, creator, sessions, name, CREATE)?;
    }
    for line in ["INCRBY limit 100", "EXPIRE limit 12", "SET rewritten 1 EX 12"] {
        world.ask(creator, line)?;
    }
    world.run.pass(random.random_range(1_500..2_000))?;
    let cut = Fault::Split(distant.clone());
    world.run.begin(&cut);
    world.run.pass(random.random_range(2_000..3_000))?;
    for round in 0..if twist == Twist::Long { 8 } else { 4 } {
        for name in ["kept", "revoked"] {
            run_all(world, there, sessions, name, EXTEND)?;
        }
        world.ask(there, "EXPIRE limit 40")?;
        world.ask(there, "SET rewritten 2 EX 40")?;
        if round == 0 && twist == Twist::Restart {
            let down = Fault::Down(here, End::Crashed(0.0));
            world.run.begin(&down);
            world.run.pass(500)?;
            world.run.end(&down);
        } else if round == 1 {
            run_all(world, here, sessions, "new", CREATE)?;
        }
        world.run.pass(10_000)?;
    }
    for key in (0..sessions.len()).map(|at| format!("new{at}")) {
        assert!(!near.iter().any(|node| stores_expiring(world, *node, &key)), "{key} has not freed its space");
    }
    for reply in run_all(world, here, sessions, "revoked", DELETE)? {
        assert!([":0", "nil", "[:0]"].contains(&reply.as_str()), "deleting an expired session returned {reply}");
    }
    assert_eq!(world.ask(here, "INCR limit")?.integer(), 1);
    if twist == Twist::SlowReturn {
        for node in world.nodes().into_iter().filter(|node| !distant.contains(node)) {
            world.run.end(&Fault::Cut(node, distant[0]));
        }
        world.run.pass(12_000)?;
    }
    for name in ["kept", "revoked"] {
        run_all(world, there, sessions, name, EXTEND)?;
    }
    world.ask(there, "EXPIRE rewritten 600")?;
    world.run.end(&cut);
    world.run.pass(4_000)?;
    world.converge()?;
    for node in [here, there] {
        for (name, reply) in [("kept", "\"1\""), ("revoked", "nil"), ("idle", "nil"), ("new", "nil")] {
            assert_eq!(run_all(world, node, sessions, name, READ)?, vec![reply; sessions.len()], "{name} at n{node}");
        }
        assert_eq!(world.ask(node, "GET limit")?.text(), "1");
        assert_eq!(world.ask(node, "GET rewritten")?.text(), "2");
    }
    Ok(())
}

#[test]
fn a_regional_session_survives_a_cut_unless_it_is_deleted() {
    let three: Layout = (&[2, 2, 2], 70);
    let cases = [(three, Twist::Long, 1), (three, Twist::Relayed, 2), ((&[2, 2], 250), Twist::Restart, 3)];
    check(&cases, |(layout, twist, seed)| history(layout, "regional", twist, seed));
}

#[test]
fn a_local_session_survives_a_cut_unless_it_is_deleted() {
    let cases: [(Layout, _, _); 2] = [((&[3, 2], 70), Twist::Restart, 4), ((&[2, 2, 2], 70), Twist::SlowReturn, 5)];
    check(&cases, |(layout, twist, seed)| history(layout, "local", twist, seed));
}
