//! Scripts the probes of a first home whose peer is behind a narrow link, in a new cluster whose ring no vote has decided.

use dynamis::domain::causality::NodeTag;
use dynamis::dynamo::first_home::{Choice, Home, Leases};
use dynamis::dynamo::message::probe::{Probe, ProbeReply, Status};
use std::time::Duration;

#[test]
fn a_lagging_peer_delays_writes_only_if_it_restarts_or_changes_its_ring() {
    let (me, now) = (NodeTag(0), Duration::ZERO);
    let homes = [0, 1, 2].map(|node| Home {
        tag: NodeTag(node),
        is_reachable: true,
        is_connecting: false,
        is_distant: false,
        is_lagging: node == 2,
        is_leaving: false,
    });
    let serving = Status { is_available: true, ..Status::default() };
    let stepped_back = Status { is_available: false, serial: 1, ..serving };
    for (status, expected) in [
        (stepped_back, Choice::At(me)),
        (Status { ring: 1, ..stepped_back }, Choice::Wait),
        (Status { incarnation: 1, ..stepped_back }, Choice::Wait),
    ] {
        let mut leases = Leases::new(me, 1, Duration::from_millis(200));
        leases.observe(0, true);
        assert_eq!(leases.choose(&homes, None, now, false), Choice::Wait);
        let grant = ProbeReply { status: serving, is_granted: true, ..ProbeReply::default() };
        leases.take_probes(now).into_iter().for_each(|(peer, _)| leases.answered(peer, Some(grant), now));
        assert_eq!(leases.choose(&homes, None, now, false), Choice::At(me));

        leases.probed(NodeTag(2), true, &Probe { status, suspects: Vec::new(), lease_ms: 200, is_in_use: true }, now);
        assert_eq!(leases.choose(&homes, None, now, false), expected, "{status:?}");
    }
}
