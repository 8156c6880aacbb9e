//! A key or hash field that has been reported as expired, or deleted, stays gone.

use super::failures::{heal, partition};
use super::others;
use crate::harness::cluster::{Cluster, spread};
use crate::harness::regions::World;
use crate::harness::resp::Connection;
use crate::harness::table::{check, fits};
use crate::harness::wait;
use std::thread;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The commands for one way of storing a session. `#` stands for the key, `@` for the deadline, and `…` for enough
/// fields to make a hash large.
#[derive(Clone, Copy)]
struct Session {
    create: &'static str,
    expire: &'static str,
    renew: &'static str,
    read: &'static str,
    delete: &'static str,
}

const STRING: Session =
    Session { create: "SET # v", expire: "PEXPIREAT # @", renew: "EXPIRE # 600", read: "GET #", delete: "DEL #" };
const HASH: Session = Session { create: "HSET # f v g v", read: "HGET # f", ..STRING };
const FIELD: Session =
    Session { expire: "HPEXPIREAT # @ FIELDS 1 f", renew: "HEXPIRE # 600 FIELDS 1 f", delete: "HDEL # f", ..HASH };
const SESSIONS: [Session; 12] = [
    STRING,
    Session { renew: "PERSIST #", delete: "GETDEL #", ..STRING },
    Session { renew: "GETEX # EX 600", delete: "EXPIRE # -1", ..STRING },
    Session { create: "JSON.SET # $ 1", read: "JSON.GET #", delete: "JSON.DEL #", ..STRING },
    Session { create: "ZADD # 1 m", read: "ZSCORE # m", delete: "ZREM # m", ..STRING },
    Session { delete: "UNLINK #", ..HASH },
    Session { create: "HSET # f v …", ..HASH },
    FIELD,
    Session { create: "HSET # f v", ..FIELD },
    Session { renew: "HPERSIST # FIELDS 1 f", delete: "HGETDEL # FIELDS 1 f", ..FIELD },
    Session { create: "HSET # f v …", ..FIELD },
    Session { create: "HSET # f v …", delete: "HGETDEL # FIELDS 1 f", ..FIELD },
];

fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("the clock is set").as_millis() as u64
}

fn sleep_until(at_ms: u64) {
    thread::sleep(Duration::from_millis(at_ms.saturating_sub(now_ms())));
}

/// One command for each session of a group. All keys have the same home nodes.
fn lines(group: &str, command: fn(&Session) -> &'static str) -> Vec<String> {
    (0..).zip(&SESSIONS).map(|(number, one)| command(one).replace('#', &format!("{{k}}{group}:{number}"))).collect()
}

/// Creates groups of sessions, and returns their deadline.
fn create(connection: &mut Connection, groups: &[&str], lifetime_ms: u64) -> u64 {
    let fields: Vec<String> = (0..100).map(|number| format!("field:{number} {number:0100}")).collect();
    for line in groups.iter().flat_map(|group| lines(group, |one| one.create)) {
        connection.done(&line.replace('…', &fields.join(" ")));
    }
    let deadline_ms = now_ms() + lifetime_ms;
    for line in groups.iter().flat_map(|group| lines(group, |one| one.expire)) {
        connection.done(&line.replace('@', &deadline_ms.to_string()));
    }
    deadline_ms
}

/// Sends each command on its own connection.
fn start(cluster: &Cluster, node: usize, lines: &[String]) -> Vec<Connection> {
    let mut connections: Vec<_> = lines.iter().map(|_| cluster.connect(node)).collect();
    connections.iter_mut().zip(lines).for_each(|(connection, line)| connection.send_lines(&[line.as_str()]));
    connections
}

/// The reads that find their sessions.
fn found(connection: &mut Connection, group: &str) -> Vec<String> {
    lines(group, |one| one.read).into_iter().filter(|line| !fits(&connection.done(line), "nil")).collect()
}

#[test]
fn a_renewal_that_arrives_after_the_deadline_revives_nothing() {
    let cluster = Cluster::start_linked(5, &[], 2);
    let homes = cluster.homes(0, 0, "k");
    let mut reader = cluster.connect(homes[1]);
    // The first renewals run on drafts, and the second ones as transactions.
    for (group, left_ms) in [("early", 1200), ("late", 300)] {
        let deadline_ms = create(&mut cluster.connect(homes[0]), &[group], 2500);
        sleep_until(deadline_ms - left_ms);
        cluster.links().cut(&homes[..1], &others(&cluster, &homes[..1]));
        let renewals = start(&cluster, homes[0], &lines(group, |one| one.renew));
        sleep_until(deadline_ms + 20);
        assert_eq!(found(&mut reader, group), [""; 0], "during the cut");
        heal(&cluster);
        renewals.into_iter().for_each(|mut renewal| drop(renewal.receive().expect("the node replies")));
        assert_eq!(found(&mut reader, group), [""; 0], "after the cut");
    }
}

#[test]
fn a_script_does_not_renew_an_undeclared_key_that_expired_before_it_was_locked() {
    const SCRIPT: &str = "redis.call(unpack(ARGV)) return 1";
    let cluster = Cluster::start_linked(5, &[], 2);
    let homes = cluster.homes(0, 0, "k");
    let mut reader = cluster.connect(homes[1]);
    // A node without a copy learns the deadlines of keys, but not those of fields.
    for (number, (node, session)) in
        [(homes[0], STRING), (homes[0], FIELD), (others(&cluster, &homes)[0], STRING)].into_iter().enumerate()
    {
        let deadline_ms = now_ms() + 1500;
        let line =
            |command: &str| command.replace('#', &format!("{{k}}{number}")).replace('@', &deadline_ms.to_string());
        reader.done(&line(session.create));
        reader.done(&line(session.expire));
        sleep_until(deadline_ms - 100);
        cluster.links().cut(&[node], &others(&cluster, &[node]));
        let mut renewal = start(&cluster, node, &[format!("EVAL \"{SCRIPT} -- {number}\" 0 {}", line(session.renew))]);
        sleep_until(deadline_ms + 20);
        assert_eq!(reader.done(&line(session.read)).to_string(), "nil", "case {number}, during the cut");
        heal(&cluster);
        renewal[0].receive().expect("the node replies");
        assert_eq!(reader.done(&line(session.read)).to_string(), "nil", "case {number}, after the cut");
    }
}

#[test]
fn a_read_that_spans_the_deadline_does_not_miss_a_renewed_session() {
    let cluster = Cluster::start_linked(3, &spread(&[]), 0);
    let homes = cluster.homes(0, 0, "k");
    let deadline_ms = create(&mut cluster.connect(homes[0]), &["read"], 2000);
    sleep_until(deadline_ms - 400);
    // The replicas respond at once, but their responses arrive only after the deadline.
    cluster.links().cut_one_way(&homes[..2], &homes[2..]);
    let reads = lines("read", |one| one.read);
    let readers = start(&cluster, homes[2], &reads);
    sleep_until(deadline_ms - 300);
    let renewals = start(&cluster, homes[0], &lines("read", |one| one.renew));
    sleep_until(deadline_ms + 20);
    heal(&cluster);
    renewals.into_iter().for_each(|mut renewal| drop(renewal.receive().expect("the node replies")));
    let renewed = found(&mut cluster.connect(homes[0]), "read");
    for (line, mut reader) in reads.iter().zip(readers) {
        let was_missing = fits(&reader.receive().expect("the node replies"), "nil");
        assert!(!was_missing || !renewed.contains(line), "{line} found nothing, and later found the session");
    }
}

#[test]
fn a_read_that_is_pipelined_with_a_write_does_not_miss_a_renewed_session() {
    let cluster = Cluster::start_linked(
        3,
        &spread(&[
            ("first-home-timeout-ms", "5000"),
            ("request-timeout-ms", "5000"),
            ("suspicion-timeout-ms", "60000"),
        ]),
        0,
    );
    let homes = cluster.homes(0, 0, "k");
    let mut client = cluster.connect(homes[2]);
    wait::until("a renewal arrives in time", 30, || {
        let deadline_ms = now_ms() + 2000;
        client.done(&format!("SET k v PXAT {deadline_ms}"));
        client.done("WAIT 2 100");
        cluster.links().cut_one_way(&homes[..1], &homes[2..]);
        client.send_lines(&["APPEND k v", "GET k", "EXPIRE k 600"]);
        sleep_until(deadline_ms + 20);
        heal(&cluster);
        let [_, read, renewed] = [(); 3].map(|()| client.receive().expect("the node replies"));
        assert!(!fits(&read, "nil") || renewed.integer() == 0, "GET found nothing, and EXPIRE then found the session");
        renewed.integer() == 1
    });
}

fn delete_expired(connection: &mut Connection, group: &str) {
    for line in lines(group, |one| one.delete) {
        let reply = connection.run(&line);
        assert!([":0", "nil", "[nil]"].iter().any(|missing| fits(&reply, missing)), "{line} returned {reply}");
    }
}

#[test]
fn an_extension_in_another_region_outlives_the_expiry_but_not_a_deletion() {
    let world = World::start(&[2, 2], |_| {});
    let cluster = &world.cluster;
    cluster.set_policy(0, 0, "KIND regional");
    cluster.wait_until_stable(&world.nodes());
    let [mut here, mut there] = [0, 1].map(|region| cluster.connect(world.regions[region][0]));
    let deadline_ms = create(&mut here, &["kept", "deleted"], 10_000);
    check(&mut here, &[("WAIT 3 5000", ":3")]);
    partition(cluster, &world.regions[1]);
    for line in ["kept", "deleted"].into_iter().flat_map(|group| lines(group, |one| one.renew)) {
        there.done(&line);
    }
    sleep_until(deadline_ms + 20);
    delete_expired(&mut here, "deleted");
    heal(cluster);
    world.converge();
    assert_eq!(found(&mut here, "kept"), lines("kept", |one| one.read));
    assert_eq!(found(&mut there, "deleted"), [""; 0]);
}

#[test]
fn a_deletion_at_a_node_with_a_fast_clock_ends_the_session_everywhere() {
    let mut cluster = Cluster::prepared(3, &spread(&[("max-clock-drift-ms", "60000")]), None);
    cluster.nodes.iter_mut().for_each(|node| node.set_clock(0));
    cluster.start_and_settle();
    let homes = cluster.homes(0, 0, "k");
    let mut fast = cluster.connect(homes[0]);
    create(&mut fast, &["deleted"], 20_000);
    cluster.nodes[homes[0]].set_clock(30);
    wait::until("the sessions expire at the fast node", 10, || found(&mut fast, "deleted").is_empty());
    for line in lines("deleted", |one| one.delete) {
        fast.done(&line);
    }
    assert_eq!(found(&mut cluster.connect(homes[1]), "deleted"), [""; 0]);
}
