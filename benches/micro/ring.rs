//! Measures the cost of a membership change, for which every node recomputes the whole ring, and the cost of a ring
//! lookup, which every request pays.

use criterion::{Criterion, criterion_group, criterion_main};
use dynamis::domain::causality::NodeId;
use dynamis::domain::key::{Partitions, Token};
use dynamis::domain::ring::{Ring, RingMember};
use std::hint::black_box;

/// Nodes that joined one after the other, spread over three zones. Every fourth node has twice the weight.
fn members(count: u16) -> Vec<RingMember> {
    let id = |n: u16| {
        let mut bytes = [n as u8; 20];
        bytes[0] = (n >> 8) as u8;
        NodeId(bytes)
    };
    let member = |n: u16| RingMember {
        id: id(n),
        zone: format!("zone-{}", n % 3),
        weight: if n.is_multiple_of(4) { 2 } else { 1 },
        joined: u64::from(n),
        left: None,
    };
    (1..=count).map(member).collect()
}

fn computing(c: &mut Criterion) {
    let partitions = Partitions::new(256).expect("a power of two");
    let mut group = c.benchmark_group("ring/compute");
    group.sample_size(10);
    for count in [3, 9, 27, 100, 300] {
        let members = members(count);
        let name = format!("{count} members");
        group.bench_function(name, |bench| bench.iter(|| Ring::new(black_box(&members), partitions)));
    }
    group.finish();
}

fn looking_up(c: &mut Criterion) {
    let ring = Ring::new(&members(9), Partitions::new(256).expect("a power of two"));
    c.bench_function("ring/homes of a key", |bench| {
        bench.iter(|| {
            let partition = ring.partitions().of(Token::of(black_box(b"key:000000000042")));
            ring.homes(partition, 3).len()
        });
    });
}

criterion_group!(benches, computing, looking_up);
criterion_main!(benches);
