//! Runs the trackers of a large cluster as their drivers would, and counts the messages.

use super::*;

const STEP: Duration = Duration::from_millis(500);

struct Node {
    machine: StabilityTracker,
    raised: Duration,
    last_sent: Option<(Report, Duration)>,
}

struct Fleet {
    nodes: Vec<Node>,
    others: Vec<BTreeSet<NodeTag>>,
    /// The nodes below this index are down.
    down: usize,
    membership_tag: u64,
    now: Duration,
    messages: usize,
}

fn tag(at: usize) -> NodeTag {
    NodeTag(at as u64)
}

fn started(at: usize) -> Node {
    Node { machine: StabilityTracker::new(tag(at)), raised: Duration::ZERO, last_sent: None }
}

impl Fleet {
    fn new(count: usize) -> Fleet {
        let others = (0..count).map(|me| (0..count).filter(|at| *at != me).map(tag).collect()).collect();
        let nodes = (0..count).map(started).collect();
        Fleet { nodes, others, down: 0, membership_tag: 1, now: Duration::ZERO, messages: 0 }
    }

    /// Runs for some seconds, and returns the messages that each running node has sent per second.
    fn run(&mut self, seconds: usize) -> usize {
        let (until, before) = (self.now + Duration::from_secs(seconds as u64), self.messages);
        while self.now < until {
            self.now += STEP;
            (self.down..self.nodes.len()).for_each(|at| self.step(at));
        }
        (self.messages - before) / (self.nodes.len() - self.down) / seconds
    }

    /// Does all that a node can do without waiting, and then sends its report if that is due.
    fn step(&mut self, at: usize) {
        let (cycle, now, first_up) = (cycle(self.nodes.len(), Duration::from_millis(400)), self.now, tag(self.down));
        let node = &mut self.nodes[at];
        let (watermark, mut due) = (node.machine.watermark, now - node.raised >= cycle);
        loop {
            let (others, before) = (self.others[at].clone(), std::mem::discriminant(&node.machine.state));
            node.machine.step(Inputs { others, due, ..inputs(self.membership_tag, &[]) });
            due = false;
            match node.machine.wanted() {
                Action::ReadClock => node.machine.clock_read(Hlc::from_ms(now.as_millis() as u64)),
                // A request and its response are two messages. A comparison of equal copies needs two requests.
                Action::Compare(generation, left) => left.range(first_up..).for_each(|other| {
                    self.messages += 4;
                    node.machine.compared(generation, *other);
                }),
                Action::Sync(generation, left) => left.range(first_up..).for_each(|other| {
                    self.messages += 2;
                    node.machine.synced(generation, *other);
                }),
                Action::Nothing => {}
            }
            if std::mem::discriminant(&node.machine.state) == before {
                break;
            }
        }
        if node.machine.watermark > watermark {
            node.raised = now;
        }
        let report = node.machine.report(Hlc(0));
        if node.last_sent.is_none_or(|(last, sent)| last != report || now - sent >= cycle) {
            node.last_sent = Some((report, now));
            for other in (self.down..self.nodes.len()).filter(|other| *other != at) {
                self.messages += 1;
                self.nodes[other].machine.heard(tag(at), report);
            }
        }
    }

    /// The highest cluster watermark of any running node, in milliseconds.
    fn watermark_ms(&self) -> u64 {
        self.nodes[self.down..].iter().map(|node| node.machine.cluster_watermark().ms()).max().unwrap()
    }
}

#[test]
fn three_hundred_nodes_send_no_more_per_second_than_a_hundred_and_collect_only_while_all_are_up() {
    // The messages per node and second: in a round, in a healthy cluster, and while 1% of the nodes are down.
    for (count, rates) in [(100, [349, 299, 98]), (300, [1046, 299, 98])] {
        let mut fleet = Fleet::new(count);
        let round = fleet.run(2);
        let healthy = fleet.run(3);
        assert!(fleet.watermark_ms() >= 2_000, "the watermark rises");

        fleet.down = count / 100;
        let stopped_ms = fleet.now.as_millis() as u64;
        fleet.run(3);
        let stalled = fleet.run(3);
        assert!(fleet.watermark_ms() <= stopped_ms);

        // The first node returns while the next one is down, so the round cannot end.
        fleet.nodes[0] = started(0);
        fleet.membership_tag += 1;
        if fleet.down > 1 {
            fleet.step(0);
            fleet.run(1);
            assert!(fleet.watermark_ms() <= stopped_ms);
            assert!(fleet.nodes[count - 1].machine.awaited(std::iter::empty()) < tag(fleet.down));
        }

        fleet.down = 0;
        fleet.run(2);
        assert!(fleet.watermark_ms() > stopped_ms, "the watermark rises again once all nodes are up");
        assert_eq!([round, healthy, stalled], rates, "{count} nodes");
    }
}
