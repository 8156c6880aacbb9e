//! Tests of the transport, with both ends on real sockets.

use super::chunks::chunk_bytes;
use super::dial::{AskError, Connection, DialError, accept, ask_address, dial, identify};
use super::frame::{FrameReader, Kind, encode_into};
use super::handshake::{HandshakeError, Hello, Refusal};
use super::link::{CallError, Link, OnChange};
use super::listener::{Responder, Service, serve};
use super::outbox::Size;
use super::settings::{Identity, Limits, PeerSettings, PeerStats};
use crate::domain::causality::NodeId;
use crate::runtime::env::net::{TcpListener, TcpStream};
use crate::runtime::memory_budget::Memory;
use crate::util::codec::body::Body;
use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::timeout;

/// A timeout that is generous even on a busy machine.
const SOON: Duration = Duration::from_secs(10);

fn identity(node: u8) -> Identity {
    Identity::of_node(node)
}

fn settings(identity: Identity) -> Arc<PeerSettings> {
    limited(identity, Limits::default())
}

fn limited(identity: Identity, limits: Limits) -> Arc<PeerSettings> {
    Arc::new(PeerSettings::new(identity, limits, Memory::new(1 << 30), PeerSettings::random_seed()))
}

/// Echoes each call. It holds back calls that start with `?`, drops those that start with `!`, and responds to those
/// that start with `*` through [`Responder::send_copies`].
#[derive(Default)]
struct Echo {
    kept: Mutex<Vec<Responder>>,
    notifications: Mutex<Vec<(NodeId, Bytes)>>,
    greeted: Mutex<Vec<Hello>>,
}

impl Service for Echo {
    fn call(&self, _from: NodeId, body: Bytes, answer: Responder) {
        match body.first() {
            Some(b'?') => self.kept.lock().push(answer),
            Some(b'!') => drop(answer),
            Some(b'*') => drop(tokio::spawn(answer.send_copies(body.to_vec()))),
            _ => answer.send(body.to_vec()),
        }
    }

    fn tell(&self, from: NodeId, body: Bytes) {
        self.notifications.lock().push((from, body));
    }

    fn greeted(&self, hello: &Hello) {
        self.greeted.lock().push(hello.clone());
    }
}

/// A listening node. Closing it also closes its connections.
struct TestNode {
    address: String,
    settings: Arc<PeerSettings>,
    echo: Arc<Echo>,
    task: JoinHandle<()>,
}

impl TestNode {
    async fn open(address: &str, settings: Arc<PeerSettings>) -> TestNode {
        let listener = TcpListener::bind(address).await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let echo = Arc::new(Echo::default());
        let task = tokio::spawn(serve(listener, settings.clone(), echo.clone()));
        TestNode { address, settings, echo, task }
    }

    async fn close(self) -> String {
        self.task.abort();
        assert!(self.task.await.unwrap_err().is_cancelled());
        self.address
    }
}

type Changes = mpsc::UnboundedReceiver<(NodeId, bool)>;

fn link_to(address: &str, settings: &Arc<PeerSettings>, peer: u8) -> (Arc<Link>, Changes) {
    let (sender, changes) = mpsc::unbounded_channel();
    let on_change: OnChange = Arc::new(move |node, up| sender.send((node, up)).unwrap_or_default());
    (Link::start(settings.clone(), address.to_string(), NodeId([peer; 20]), on_change), changes)
}

async fn change(changes: &mut Changes) -> (NodeId, bool) {
    timeout(SOON, changes.recv()).await.expect("a change in time").expect("the link is up")
}

/// Starts node 2, and returns it with a connected link from node 1.
async fn pair(ours: Arc<PeerSettings>) -> (TestNode, Arc<Link>, Changes) {
    let test_node = TestNode::open("127.0.0.1:0", settings(identity(2))).await;
    let (link, mut changes) = link_to(&test_node.address, &ours, 2);
    assert_eq!(change(&mut changes).await, (NodeId([2; 20]), true));
    (test_node, link, changes)
}

/// Whether the other end closes the connection without sending anything.
async fn is_closed(connection: &mut Connection) -> bool {
    let (frames, mut buffer) = (FrameReader::new(1000), BytesMut::new());
    timeout(SOON, connection.reader.read_buf(&frames, &mut buffer)).await.expect("in time").unwrap_or(0) == 0
}

async fn until(what: impl Fn() -> bool) {
    timeout(SOON, async {
        while !what() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    })
    .await
    .expect("in time");
}

#[tokio::test]
async fn connections_to_two_listeners_of_a_node_both_count() {
    let ours = settings(identity(1));
    let (first, _link, _changes) = pair(ours.clone()).await;
    let second = TestNode::open("127.0.0.1:0", first.settings.clone()).await;
    let _other = link_to(&second.address, &ours, 2);
    until(|| first.settings.inbound.count(NodeId([1; 20])) == 2).await;
}

#[tokio::test]
async fn calls_get_responses_and_one_way_messages_arrive() {
    let (test_node, link, _changes) = pair(settings(identity(1))).await;
    assert_eq!(link.ask(b"hello".to_vec(), SOON).await, Ok(Bytes::from_static(b"hello")));
    link.tell(b"news".to_vec());
    until(|| !test_node.echo.notifications.lock().is_empty()).await;
    assert_eq!(*test_node.echo.notifications.lock(), vec![(NodeId([1; 20]), Bytes::from_static(b"news"))]);
    assert_eq!(test_node.echo.greeted.lock()[0].node_id, NodeId([1; 20]));
    assert_eq!(link.hello().unwrap().node_id, NodeId([2; 20]));
}

#[tokio::test]
async fn bulk_reads_share_a_second_connection_that_ends_with_the_link() {
    let (test_node, link, _changes) = pair(settings(identity(1))).await;
    for _ in 0..3 {
        assert_eq!(link.ask_bulk(b"page".to_vec(), SOON).await, Ok(Bytes::from_static(b"page")));
    }
    assert_eq!((test_node.echo.greeted.lock().len(), link.sent_bytes()), (2, 0));
    assert_eq!(test_node.settings.inbound.count(NodeId([1; 20])), 1, "a second one would hold back the watermark");
    let stop = async {
        until(|| !test_node.echo.kept.lock().is_empty()).await;
        link.stop();
    };
    assert_eq!(tokio::join!(link.ask_bulk(b"?".to_vec(), SOON), stop).0, Err(CallError::Lost));
    assert_eq!(link.ask_bulk(b"page".to_vec(), SOON).await, Err(CallError::NotSent));
}

#[tokio::test]
async fn many_calls_share_one_link_small_and_large() {
    let (_test_node, link, _changes) = pair(settings(identity(1))).await;
    let calls = (0u32..500).map(|n| {
        let link = link.clone();
        tokio::spawn(async move {
            let length = if n % 100 == 0 { 300_000 } else { n as usize % 100 };
            let mut body = n.to_be_bytes().to_vec();
            body.resize(4 + length, 7);
            (link.ask(body.clone(), SOON).await, body)
        })
    });
    for call in calls.collect::<Vec<_>>() {
        let (answer, body) = call.await.unwrap();
        assert_eq!(answer.unwrap(), body);
    }
    assert_eq!(link.queued_bytes(), 0);
}

#[tokio::test]
async fn only_unordered_bodies_overtake_a_long_body() {
    let (_test_node, link, _changes) = pair(settings(identity(1))).await;
    let (sender, mut answered) = mpsc::unbounded_channel();
    let call = |name: &'static str, body: Body| {
        let sender = sender.clone();
        let bytes = body.len();
        link.call(body, SOON, Box::new(move |answer| sender.send((name, answer.unwrap().len() == bytes)).unwrap()));
    };
    let mut long = Body::default();
    long.put_bytes(&vec![7; 100 * chunk_bytes()].into());
    call("long", long);
    call("in order", vec![1].into());
    // Wait until some chunks of the long body have been sent.
    until(|| link.queued_bytes() < 99 * chunk_bytes()).await;
    call("unordered", Body::from(vec![2]).unordered());
    for name in ["unordered", "long", "in order"] {
        assert_eq!(timeout(SOON, answered.recv()).await.expect("in time"), Some((name, true)));
    }
    assert_eq!(link.queued_bytes(), 0);
}

#[tokio::test]
async fn response_above_the_queue_limit_does_not_drop_the_next_one() {
    let limits = Limits { queue_bytes_max: 1 << 20, ..Limits::default() };
    let node = TestNode::open("127.0.0.1:0", limited(identity(2), limits)).await;
    let (link, mut changes) = link_to(&node.address, &settings(identity(1)), 2);
    change(&mut changes).await;
    let respond = async {
        until(|| node.echo.kept.lock().len() == 2).await;
        node.echo.kept.lock().drain(..).for_each(|responder| responder.send(vec![0_u8; 2 << 20]));
    };
    let (first, second, ()) = tokio::join!(link.ask(vec![b'?'], SOON), link.ask(vec![b'?'], SOON), respond);
    assert_eq!((first.err(), second.err()), (None, None));
}

#[tokio::test]
async fn large_responses_are_sent_in_turn_without_dropping_others() {
    let limits =
        Limits { load_bytes_max: 1 << 20, queue_bytes_max: 2 << 20, frame_bytes_max: 11 << 20, ..Limits::default() };
    let node = TestNode::open("127.0.0.1:0", limited(identity(2), limits)).await;
    let (link, mut changes) = link_to(&node.address, &settings(identity(1)), 2);
    change(&mut changes).await;
    let copies = [1, 2, 3].map(|number| {
        let (link, mut body) = (link.clone(), Body::from(vec![b'*']));
        // Chunks travel in both directions at once.
        body.put(&vec![number; 40 * chunk_bytes()].into());
        tokio::spawn(async move { link.ask(body.clone(), SOON).await == Ok(body.into_bytes()) })
    });
    while !copies.iter().all(JoinHandle::is_finished) {
        assert_eq!(link.ask(Body::from(vec![1]).unordered(), SOON).await, Ok(Bytes::from_static(&[1])));
    }
    for is_same in copies {
        assert!(is_same.await.unwrap());
    }
    assert_eq!(PeerStats::read(&node.settings.stats.answers_dropped), 0);
}

#[tokio::test]
async fn refused_handshake_reports_the_reason() {
    let test_node = TestNode::open("127.0.0.1:0", settings(identity(2))).await;
    let other_secret = settings(Identity { secret: b"simsim".to_vec(), ..identity(1) });
    let refused = identify(&other_secret, &test_node.address).await;
    assert!(matches!(refused, Err(DialError::HandshakeError(HandshakeError::Ours(Refusal::Secret)))), "{refused:?}");
    let other_cluster = settings(Identity { cluster_name: "city".into(), ..identity(1) });
    let refused = identify(&other_cluster, &test_node.address).await;
    assert!(
        matches!(&refused, Err(DialError::HandshakeError(HandshakeError::Theirs(Refusal::Cluster(name)))) if name == "town")
    );
    let oneself = identify(&settings(identity(2)), &test_node.address).await;
    assert!(
        matches!(oneself, Err(DialError::HandshakeError(HandshakeError::Theirs(Refusal::SameNode)))),
        "{oneself:?}"
    );
    assert!(test_node.echo.greeted.lock().is_empty());
    until(|| PeerStats::read(&test_node.settings.stats.handshakes_refused) == 3).await;
}

#[tokio::test]
async fn a_link_refuses_another_node_at_its_address() {
    let test_node = TestNode::open("127.0.0.1:0", settings(identity(2))).await;
    let ours = settings(identity(1));
    let other = dial(&ours, &test_node.address, Some(NodeId([3; 20]))).await.err();
    assert!(matches!(other, Some(DialError::OtherNode { found: NodeId([2, ..]), .. })), "{other:?}");
    let (link, mut changes) = link_to(&test_node.address, &ours, 3);
    assert!(timeout(Duration::from_millis(200), changes.recv()).await.is_err());
    assert_eq!(link.ask(vec![1], SOON).await, Err(CallError::NotSent));
}

#[tokio::test]
async fn when_the_peer_dies_calls_are_lost_at_once_and_the_link_comes_back_by_itself() {
    let (test_node, link, mut changes) = pair(settings(identity(1))).await;
    let asked = tokio::spawn({
        let link = link.clone();
        async move { link.ask(b"?".to_vec(), Duration::from_secs(60)).await }
    });
    until(|| !test_node.echo.kept.lock().is_empty()).await;
    let address = test_node.close().await;
    assert_eq!(timeout(SOON, asked).await.expect("at once").unwrap(), Err(CallError::Lost));
    assert_eq!(change(&mut changes).await, (NodeId([2; 20]), false));
    assert!(!link.is_up());
    assert_eq!(link.ask(vec![1], SOON).await, Err(CallError::NotSent));

    let _again = TestNode::open(&address, settings(identity(2))).await;
    link.retry_now();
    assert_eq!(change(&mut changes).await, (NodeId([2; 20]), true));
    assert_eq!(link.ask(vec![1], SOON).await, Ok(Bytes::from_static(&[1])));
}

#[tokio::test]
async fn unanswered_call_times_out_and_a_late_response_is_dropped() {
    let (test_node, link, _changes) = pair(settings(identity(1))).await;
    let timeout = Duration::from_millis(30);
    assert_eq!(link.ask(b"!".to_vec(), timeout).await, Err(CallError::Late));
    assert_eq!(link.ask(b"?".to_vec(), timeout).await, Err(CallError::Late));
    let answer = test_node.echo.kept.lock().pop().unwrap();
    answer.send(b"too late".to_vec());
    assert_eq!(link.ask(b"next".to_vec(), SOON).await, Ok(Bytes::from_static(b"next")));
}

#[tokio::test]
async fn silent_link_reconnects_without_further_calls() {
    // The call times out after the limit on silence has passed, or long before.
    for milliseconds in [[50, 80], [500, 10]] {
        let [silence, timeout] = milliseconds.map(Duration::from_millis);
        let (_node, link, mut changes) = pair(limited(identity(1), Limits { silence, ..Limits::default() })).await;
        assert_eq!(link.ask(b"!".to_vec(), timeout).await, Err(CallError::Late));
        assert_eq!(change(&mut changes).await, (NodeId([2; 20]), false));
        assert_eq!(change(&mut changes).await, (NodeId([2; 20]), true));
    }
}

#[tokio::test]
async fn late_response_keeps_the_link_up() {
    let limits = Limits { silence: Duration::from_secs(2), ..Limits::default() };
    let (node, link, mut changes) = pair(limited(identity(1), limits)).await;
    assert_eq!(link.ask(b"?".to_vec(), Duration::from_millis(10)).await, Err(CallError::Late));
    until(|| !node.echo.kept.lock().is_empty()).await;
    node.echo.kept.lock().pop().unwrap().send(b"too late".to_vec());
    assert!(timeout(Duration::from_millis(2500), changes.recv()).await.is_err(), "the link stays up");
}

#[tokio::test]
async fn stopping_a_link_fails_pending_and_later_calls() {
    let (test_node, link, mut changes) = pair(settings(identity(1))).await;
    let (sender, mut outcomes) = mpsc::unbounded_channel();
    link.call(b"?".to_vec(), SOON, Box::new(move |outcome| sender.send(outcome).unwrap_or_default()));
    until(|| !test_node.echo.kept.lock().is_empty()).await;
    link.stop();
    assert_eq!(outcomes.recv().await, Some(Err(CallError::Lost)));
    assert_eq!(outcomes.recv().await, None, "the callback ran once");
    assert_eq!(link.ask(vec![1], SOON).await, Err(CallError::NotSent));
    assert_eq!(change(&mut changes).await, (NodeId([2; 20]), false));
    link.retry_now();
    assert!(timeout(Duration::from_millis(100), changes.recv()).await.is_err(), "the link stays down");
}

/// Starts a listener that completes one handshake and returns the connection.
async fn bare_peer(node: u8) -> (String, JoinHandle<Connection>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let settings = settings(identity(node));
    let accepted = async move { accept(&settings, listener.accept().await.unwrap().0).await.unwrap() };
    (address, tokio::spawn(accepted))
}

#[tokio::test]
async fn peer_that_never_reads_causes_backpressure_with_a_bounded_queue() {
    let (address, accepted) = bare_peer(2).await;
    let limits = Limits { queue_bytes: 1 << 20, queue_bytes_max: 4 << 20, ..Limits::default() };
    let ours = limited(identity(1), limits);
    let (link, mut changes) = link_to(&address, &ours, 2);
    assert_eq!(change(&mut changes).await, (NodeId([2; 20]), true));
    let stream = accepted.await.unwrap();
    // The kernel buffers a few megabytes before the queue starts to fill.
    for notifications in 0.. {
        if timeout(Duration::from_millis(300), link.writable(Size::Short)).await.is_err() {
            break;
        }
        assert!(notifications < 10_000, "the sender never met backpressure");
        link.tell(vec![0; 100_000]);
        tokio::task::yield_now().await;
    }
    assert!(link.queued_bytes() > 1 << 20 && link.queued_bytes() < (1 << 20) + 200_000, "{}", link.queued_bytes());
    // A sender that ignores backpressure is refused, so the queue stays bounded.
    for _ in 0..200 {
        link.tell(vec![0; 100_000]);
    }
    assert!(link.queued_bytes() <= (4 << 20) + 200_000, "{}", link.queued_bytes());
    assert!(PeerStats::read(&ours.stats.sends_refused) > 100);
    assert_eq!(link.ask(vec![1], SOON).await, Err(CallError::NotSent));
    drop(stream);
    timeout(SOON, link.writable(Size::Short)).await.expect("a broken link wakes its senders");
}

#[tokio::test]
async fn unwritten_call_fails_as_not_sent_rather_than_lost() {
    let (address, accepted) = bare_peer(2).await;
    let (link, mut changes) = link_to(&address, &settings(identity(1)), 2);
    change(&mut changes).await;
    let stream = accepted.await.unwrap();
    let (sender, mut outcomes) = mpsc::unbounded_channel();
    for n in 0..2 {
        let sender = sender.clone();
        // The body exceeds the kernel's buffers, so the second call stays queued behind the first.
        let done = move |outcome: Result<Bytes, CallError>| sender.send((n, outcome.unwrap_err())).unwrap_or_default();
        link.call(vec![0; 30 << 20], Duration::from_secs(60), Box::new(done));
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    drop(stream);
    assert_eq!(timeout(SOON, outcomes.recv()).await.unwrap(), Some((0, CallError::Lost)));
    assert_eq!(timeout(SOON, outcomes.recv()).await.unwrap(), Some((1, CallError::NotSent)));
}

#[tokio::test]
async fn listener_stops_reading_from_a_caller_that_never_reads() {
    let limits = Limits { load_bytes_max: 1 << 20, ..Limits::default() };
    let test_node = TestNode::open("127.0.0.1:0", limited(identity(2), limits)).await;
    let mut connection = dial(&settings(identity(1)), &test_node.address, None).await.unwrap();
    let mut call = BytesMut::new();
    encode_into(&mut call, Kind::Call, 1, &[0; 100_000]);
    let fill = async {
        while let Ok(sent) = timeout(Duration::from_millis(500), connection.writer.write_all(&call)).await {
            sent.unwrap();
        }
    };
    assert!(timeout(10 * SOON, fill).await.is_ok(), "backpressure reaches the caller");
    let taken = PeerStats::read(&test_node.settings.stats.frames_in);
    tokio::time::sleep(Duration::from_millis(50)).await;
    assert_eq!(PeerStats::read(&test_node.settings.stats.frames_in), taken);
    assert_eq!(PeerStats::read(&test_node.settings.stats.answers_dropped), 0);
    // The node resumes once the caller reads its responses.
    let mut sink = BytesMut::new();
    let drain = async {
        while PeerStats::read(&test_node.settings.stats.frames_in) < taken + 10 {
            assert!(connection.reader.read_buf(&FrameReader::new(1000), &mut sink).await.unwrap() > 0);
            sink.clear();
        }
    };
    timeout(SOON, drain).await.expect("reading resumes");
}

#[tokio::test]
async fn a_corrupt_frame_closes_the_link_on_either_side() {
    let test_node = TestNode::open("127.0.0.1:0", settings(identity(2))).await;
    let mut bytes = BytesMut::new();
    encode_into(&mut bytes, Kind::Tell, 0, b"news");
    *bytes.last_mut().unwrap() ^= 1;

    let mut connection = dial(&settings(identity(1)), &test_node.address, None).await.unwrap();
    connection.writer.write_all(&bytes).await.unwrap();
    assert!(is_closed(&mut connection).await);
    assert_eq!(PeerStats::read(&test_node.settings.stats.frames_corrupt), 1);
    assert!(test_node.echo.notifications.lock().is_empty());

    let (address, accepted) = bare_peer(3).await;
    let ours = settings(identity(1));
    let (_link, mut changes) = link_to(&address, &ours, 3);
    assert_eq!(change(&mut changes).await, (NodeId([3; 20]), true));
    accepted.await.unwrap().writer.write_all(&bytes).await.unwrap();
    assert_eq!(change(&mut changes).await, (NodeId([3; 20]), false));
    assert_eq!(PeerStats::read(&ours.stats.frames_corrupt), 1);
}

#[tokio::test]
async fn large_frames_and_messages_are_rejected_before_the_handshake() {
    let test_node = TestNode::open("127.0.0.1:0", settings(identity(2))).await;
    for (kind, length) in [(Kind::Handshake, 5000), (Kind::Tell, 4)] {
        let mut bytes = BytesMut::new();
        encode_into(&mut bytes, kind, 0, &vec![0; length]);
        let mut stream = TcpStream::connect(&test_node.address).await.unwrap();
        stream.write_all(&bytes).await.unwrap();
        assert_eq!(timeout(SOON, stream.read(&mut [0; 8])).await.unwrap().unwrap_or(0), 0);
    }
    assert!(test_node.echo.notifications.lock().is_empty());
}

#[tokio::test]
async fn new_incarnation_closes_the_connections_of_the_old_one() {
    let test_node = TestNode::open("127.0.0.1:0", settings(identity(2))).await;
    let mut old = dial(&settings(identity(1)), &test_node.address, None).await.unwrap();
    let with_new_epoch = settings(Identity { start_number: 2, ..identity(1) });
    let mut new = dial(&with_new_epoch, &test_node.address, None).await.unwrap();
    assert!(is_closed(&mut old).await);
    let mut call = BytesMut::new();
    encode_into(&mut call, Kind::Call, 9, b"alive");
    new.writer.write_all(&call).await.unwrap();
    let mut buffer = BytesMut::new();
    let answer = loop {
        assert!(new.reader.read_buf(&FrameReader::new(1000), &mut buffer).await.unwrap() > 0);
        if let Some(frame) = FrameReader::new(1000).next(&mut buffer).unwrap() {
            break frame;
        }
    };
    assert_eq!((answer.kind, answer.id, &answer.payload[..]), (Kind::Answer, 9, &b"alive"[..]));
}

#[tokio::test]
async fn address_can_be_called_without_a_known_node_id() {
    let test_node = TestNode::open("127.0.0.1:0", settings(identity(2))).await;
    let ours = settings(identity(1));
    let (hello, answer) = ask_address(&ours, &test_node.address, b"who".to_vec(), SOON).await.unwrap();
    assert_eq!((hello.node_id, &answer[..]), (NodeId([2; 20]), &b"who"[..]));
    let late = ask_address(&ours, &test_node.address, b"!".to_vec(), Duration::from_millis(30)).await;
    assert!(matches!(late, Err(AskError::Late)), "{late:?}");
    let address = test_node.close().await;
    let gone = ask_address(&ours, &address, b"who".to_vec(), SOON).await;
    assert!(matches!(gone, Err(AskError::Dial(DialError::Io(_)))), "{gone:?}");
}

#[tokio::test]
async fn progress_frames_extend_only_their_own_call() {
    let (node, link, _changes) = pair(settings(identity(1))).await;
    let ask = || link.ask(b"?".to_vec(), Duration::from_secs(1));
    let respond = async {
        until(|| !node.echo.kept.lock().is_empty()).await;
        let mut responder = node.echo.kept.lock().remove(0);
        // The first call has to outlast a later one with the same timeout.
        assert!(responder.with_progress(timeout(SOON, ask())).await.unwrap().is_err());
        responder.send(b"done".to_vec());
    };
    assert_eq!(tokio::join!(ask(), respond).0, Ok(Bytes::from_static(b"done")));
}

#[tokio::test]
async fn a_heartbeat_is_answered_while_huge_calls_are_unanswered() {
    let (node, link, _changes) = pair(settings(identity(1))).await;
    for count in 1..=2 {
        let mut body = Body::from(vec![b'?']);
        body.put(&vec![0; Limits::default().load_bytes_max].into());
        link.call(body, 10 * SOON, Box::new(drop));
        until(|| node.echo.kept.lock().len() == count).await;
    }
    assert_eq!(link.ask(Body::from(vec![1]).unordered(), SOON).await, Ok(Bytes::from_static(&[1])));
}
