//! Runs the loop of docs/tutorial.md with eight clients while a node is killed. `CART_ITEMS` sets the number of items.

use super::contexts::confirmed;
use crate::harness::resp::{Connection, Value};
use crate::harness::wait;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

const CLIENTS: usize = 8;
const CARTS: usize = 3;

/// The run is divided into this many phases. A node is down during the middle one.
const PHASES: usize = 5;

/// A client that moves to the next node after any error.
struct Client<'a> {
    nodes: &'a [SocketAddr],
    at: usize,
    connection: Option<Connection>,
}

impl Client<'_> {
    fn ask(&mut self, words: &[&[u8]]) -> Value {
        wait::found("a node accepts the command", 60, || {
            let mut connection = self.connection.take().or_else(|| {
                self.at += 1;
                Connection::open(self.nodes[self.at % self.nodes.len()]).ok()
            })?;
            let reply = connection.try_ask(words).ok()?;
            assert!(!reply.is_error() || !reply.error().starts_with("ERR"), "{reply}");
            (!reply.is_error()).then(|| self.connection = Some(connection)).map(|()| reply)
        })
    }

    /// Reads a cart, and returns its context and the union of its siblings. A cart has one bit for each item, so that its
    /// size stays the same.
    fn load(&mut self, key: &str, items: usize) -> (String, Vec<u8>) {
        let (reply, mut cart) = (self.ask(&[b"DYN.GET", key.as_bytes()]), vec![0; items / CARTS / 8 + 1]);
        for sibling in reply.items()[1].items() {
            let Value::Bulk(bits) = sibling else { panic!("{sibling} is not a cart") };
            cart.iter_mut().zip(bits).for_each(|(own, other)| *own |= other);
        }
        let context = &reply.items()[0];
        (if *context == Value::Nil { String::new() } else { context.text() }, cart)
    }

    fn add(&mut self, item: usize, items: usize) {
        let (key, bit, id) = (format!("cart:{}", item % CARTS), item / CARTS, item.to_string());
        let (context, mut cart) = self.load(&key, items);
        assert!(context.len() < 300, "the context of item {item} has {} characters", context.len());
        cart[bit / 8] |= 1 << (bit % 8);
        self.ask(&[b"DYN.SET", key.as_bytes(), &cart, b"CONTEXT", context.as_bytes(), b"ID", id.as_bytes()]);
    }
}

/// The CPU time of a node in clock ticks, and the bytes that it has written to files and sockets.
fn costs(pid: u32) -> [u64; 2] {
    let read = |name| std::fs::read_to_string(format!("/proc/{pid}/{name}")).unwrap();
    let number = |text: &str| text.parse::<u64>().unwrap();
    let ticks = read("stat").rsplit_once(") ").unwrap().1.split(' ').skip(11).take(2).map(number).sum();
    [ticks, read("io").lines().find_map(|line| line.strip_prefix("wchar: ")).map(number).unwrap()]
}

#[test]
fn no_item_is_lost_and_updates_do_not_get_dearer() {
    let items = std::env::var("CART_ITEMS").map_or(1500, |items| items.parse().expect("CART_ITEMS is a number"));
    let mut cluster = confirmed(3, &[]);
    let nodes: Vec<SocketAddr> = cluster.nodes.iter().map(|node| node.address).collect();
    let client = |at| Client { nodes: &nodes, at, connection: None };
    let mut written = Vec::new();
    for phase in 0..PHASES {
        let (first, end) = (items * phase / PHASES, items * (phase + 1) / PHASES);
        let (next, begun, pid) = (AtomicUsize::new(first), Instant::now(), cluster.nodes[0].pid());
        let before = costs(pid);
        std::thread::scope(|scope| {
            for at in 0..CLIENTS {
                let (next, mut client) = (&next, client(at));
                let claim = move || Some(next.fetch_add(1, Relaxed)).filter(|item| *item < end);
                scope.spawn(move || std::iter::from_fn(claim).for_each(|item| client.add(item, items)));
            }
            if phase == PHASES / 2 {
                wait::until("the clients are at work", 600, || next.load(Relaxed) > first + (end - first) / 4);
                cluster.nodes[2].kill9();
            }
        });
        let (after, took): (_, Duration) = (costs(pid), begun.elapsed());
        let [cpu_us, bytes] =
            [(after[0] - before[0]) * 10_000, after[1] - before[1]].map(|all| all / (end - first) as u64);
        println!("items up to {end}: {took:.1?}; each update cost the first node {cpu_us} us of CPU and {bytes} bytes");
        written.push(bytes);
        if phase == PHASES / 2 {
            cluster.nodes[2].restart();
            (0..3).for_each(|at| cluster.wait_until_reachable(at, &[0, 1, 2]));
        }
    }
    let carts: Vec<Vec<u8>> = (0..CARTS).map(|cart| client(cart).load(&format!("cart:{cart}"), items).1).collect();
    let is_lost = |item: &usize| carts[item % CARTS][item / CARTS / 8] & (1 << (item / CARTS % 8)) == 0;
    assert_eq!((0..items).filter(is_lost).collect::<Vec<_>>(), [0; 0], "these items were lost");
    // Unlike times, bytes do not depend on how busy the machine is.
    assert!(written[PHASES - 1] < 2 * written[0], "bytes for each update: {written:?}");
}
