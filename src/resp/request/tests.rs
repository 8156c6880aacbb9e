//! Tests of the request parser: it must follow Redis's rules and agree with `redis-protocol`, however the stream is
//! split.

use super::*;
use crate::resp::encode::array_of_bulks;
use proptest::prelude::*;
use redis_protocol::resp2::decode::decode_bytes;
use redis_protocol::resp2::types::{BytesFrame, Resp2Frame};

type Arguments = Vec<Vec<u8>>;

fn open() -> RequestParser {
    let mut parser = RequestParser::new(Limits::default());
    parser.set_authenticated(true);
    parser
}

fn owned(request: &Request) -> Arguments {
    request.arguments.iter().map(|argument| argument.to_vec()).collect()
}

/// Feeds the pieces to the parser as a connection would. Returns the requests, and the error if there was one.
fn feed<'a>(
    parser: &mut RequestParser,
    pieces: impl IntoIterator<Item = &'a [u8]>,
) -> (Vec<Arguments>, Option<ProtocolError>) {
    let mut buffer = BytesMut::new();
    let mut taken = Vec::new();
    let mut received = 0;
    for piece in pieces {
        parser.make_room(&mut buffer);
        let room = LARGEST_ROOM + (1 + ROOM_SHARE) * received + USUAL_ROOM;
        assert!(buffer.capacity() <= room, "{} bytes of room after {received} bytes", buffer.capacity());
        received += piece.len();
        buffer.extend_from_slice(piece);
        loop {
            match parser.next(&mut buffer) {
                Ok(Some(request)) => taken.push(owned(&request)),
                Ok(None) => break,
                Err(error) => {
                    assert_eq!(parser.next(&mut buffer), Err(error), "an error must be permanent");
                    return (taken, Some(error));
                }
            }
        }
        assert!(parser.spans.len() <= received / 4, "positions without bytes");
    }
    (taken, None)
}

fn refusal(parser: &mut RequestParser, stream: &[u8]) -> String {
    feed(parser, [stream]).1.map_or_else(String::new, |error| error.to_string())
}

fn encoded(arguments: &[Vec<u8>]) -> Vec<u8> {
    array_of_bulks(&Vec::from_iter(arguments.iter().map(Vec::as_slice))).to_vec()
}

#[test]
fn arrays_and_inline_requests_mix_and_empty_ones_are_skipped() {
    let stream =
        b"PING\r\n\r\n*0\r\n*-1\r\n\n  \r\n*2\r\n$3\r\nGET\r\n$0\r\n\r\n*-10\r\nset 'a b' \"\\x00\"\n*1\r\n$4\r\nQU";
    let (taken, error) = feed(&mut open(), [stream.as_slice()]);
    assert_eq!(error, None);
    let expected: [&[&[u8]]; 3] = [&[b"PING"], &[b"GET", b""], &[b"set", b"a b", b"\0"]];
    assert_eq!(taken, expected);
}

#[test]
fn error_messages_match_redis() {
    let long = [b"x".repeat(LINE_LIMIT + 1), b"\r\n".to_vec()].concat();
    let cases: [(&[u8], &str); 15] = [
        (b"*3000000000\r\n", "invalid multibulk length"),
        (b"*2147483648\r\n", "invalid multibulk length"),
        (b"*\r\n", "invalid multibulk length"),
        (b"*+1\r\n", "invalid multibulk length"),
        (b"*01\r\n", "invalid multibulk length"),
        (b"*99999999999999999999\r\n", "invalid multibulk length"),
        (b"*3\r\n$3\r\nSET\r\n$1\r\nx\r\nfooz\r\n", "expected '$', got 'f'"),
        (b"*2\r\n$3\r\nGET\r\n:5\r\n", "expected '$', got ':'"),
        (b"*1\r\n*1\r\n", "expected '$', got '*'"),
        (b"*1\r\n$-10\r\n", "invalid bulk length"),
        (b"*1\r\n$2000000000\r\n", "invalid bulk length"),
        (b"*1\r\n$blabla\r\n", "invalid bulk length"),
        (b"*1\r\n$9223372036854775807\r\n", "invalid bulk length"),
        (b"set \"\"\"test-key\"\"\" test-value\r\n", "unbalanced quotes in request"),
        (&long, "too big inline request"),
    ];
    for (stream, text) in cases {
        assert_eq!(refusal(&mut open(), stream), format!("Protocol error: {text}"), "{}", stream.escape_ascii());
    }
    let stream = [b"*".as_slice(), &long].concat();
    assert_eq!(refusal(&mut open(), &stream), "Protocol error: too big mbulk count string");
    let stream = [b"*1\r\n$".as_slice(), &long].concat();
    assert_eq!(refusal(&mut open(), &stream), "Protocol error: too big bulk count string");
}

#[test]
fn unauthenticated_clients_have_lower_limits() {
    let mut parser = RequestParser::new(Limits::default());
    assert_eq!(refusal(&mut parser, b"*10\r\n$16384\r\n"), "");
    assert_eq!(parser.wanted(), 16386);
    let mut parser = RequestParser::new(Limits::default());
    assert_eq!(refusal(&mut parser, b"*11\r\n"), "Protocol error: unauthenticated multibulk length");
    let mut parser = RequestParser::new(Limits::default());
    assert_eq!(refusal(&mut parser, b"*1\r\n$16385\r\n"), "Protocol error: unauthenticated bulk length");
}

#[test]
fn limits_change_at_runtime_and_hold_for_the_whole_request() {
    let mut parser = open();
    parser.set_limits(Limits { request_arguments: 3, bulk_bytes: 8, request_bytes: 30 });
    assert_eq!(feed(&mut parser, [b"*1\r\n$8\r\n12345678\r\n".as_slice()]).0.len(), 1);
    let whole = encoded(&[b"12345678".to_vec(), b"123456".to_vec()]);
    assert_eq!(whole.len(), 30);
    assert_eq!(feed(&mut parser, [whole.as_slice()]).0.len(), 1);
    assert_eq!(
        refusal(&mut parser, b"*3\r\n$8\r\n12345678\r\n$8\r\n12345678\r\n$1\r\n"),
        ProtocolError::TooBigRequest.to_string()
    );
    parser = open();
    parser.set_limits(Limits { request_arguments: 3, bulk_bytes: 8, request_bytes: 30 });
    assert_eq!(refusal(&mut parser, b"*4\r\n"), "Protocol error: invalid multibulk length");
    parser = open();
    parser.set_limits(Limits { request_arguments: 3, bulk_bytes: 8, request_bytes: 30 });
    assert_eq!(refusal(&mut parser, b"*1\r\n$9\r\n"), "Protocol error: invalid bulk length");
}

#[test]
fn a_declared_length_is_reported_but_reserves_little_memory() {
    let mut parser = open();
    let mut buffer = BytesMut::from("*2\r\n$3\r\nSET\r\n$536870912\r\nabc");
    assert_eq!(parser.next(&mut buffer), Ok(None));
    assert_eq!(parser.wanted(), 536_870_912 + 2 - 3);
    parser.make_room(&mut buffer);
    assert!(buffer.capacity() <= LARGEST_ROOM + USUAL_ROOM);

    let (mut parser, mut buffer) = (open(), BytesMut::from("*2\r\n$4\r\nEC"));
    assert_eq!((parser.next(&mut buffer), parser.wanted()), (Ok(None), 4));
    buffer.extend_from_slice(b"HO\r\n$");
    assert_eq!((parser.next(&mut buffer), parser.wanted()), (Ok(None), 0));
}

/// Quadratic work would look at each byte thousands of times here, and take minutes.
#[test]
fn a_fragmented_request_is_parsed_in_linear_time() {
    let many = encoded(&vec![b"word".to_vec(); 20_000]);
    let (taken, error) = feed(&mut open(), many.chunks(1));
    assert_eq!((taken.len(), taken[0].len(), error), (1, 20_000, None));
    let large = encoded(&[b"SET".to_vec(), vec![b'v'; 8 * 1024 * 1024]]);
    let (taken, error) = feed(&mut open(), large.chunks(4096));
    assert_eq!((taken.len(), taken[0][1].len(), error), (1, 8 * 1024 * 1024, None));
    let endless = [b"*".as_slice(), &[b'1'; LINE_LIMIT]].concat();
    assert_eq!(feed(&mut open(), endless.chunks(1)).1, Some(ProtocolError::TooBigMultibulkCount));
}

#[test]
fn the_buffer_shrinks_after_a_large_request() {
    let mut parser = open();
    let large = encoded(&[vec![b'v'; 4 * KEPT_ROOM]]);
    let mut buffer = BytesMut::from(large.as_slice());
    buffer.extend_from_slice(b"PI");
    assert!(parser.next(&mut buffer).is_ok_and(|request| request.is_some()));
    parser.make_room(&mut buffer);
    assert!(buffer.capacity() <= 2 * USUAL_ROOM, "{} bytes kept", buffer.capacity());
    buffer.extend_from_slice(b"NG\r\n");
    let request = parser.next(&mut buffer).expect("the input is valid").expect("the input is complete");
    assert_eq!(owned(&request), [b"PING"]);
}

#[test]
fn arguments_are_slices_of_the_buffer() {
    let mut buffer = BytesMut::from("*1\r\n$4\r\nPING\r\nECHO hi\r\n");
    let start = buffer.as_ptr() as usize;
    let array = open().next(&mut buffer).expect("the input is valid").expect("the input is complete");
    let line = open().next(&mut buffer).expect("the input is valid").expect("the input is complete");
    assert_eq!(array.arguments[0].as_ptr() as usize - start, 8);
    assert_eq!(line.arguments[1].as_ptr() as usize - start, 19);
}

/// Fragments of RESP, so that random streams are not all rejected at their first byte.
fn fragment() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![
        4 => prop::collection::vec(prop::collection::vec(any::<u8>(), 0..20), 1..5).prop_map(|arguments| encoded(&arguments)),
        2 => prop::sample::select(vec![
            "*2\r\n", "$3\r\n", "*0\r\n", "*-1\r\n", "\r\n", "*", "$", "\r", "\n", "PING\r\n", "set 'a b' \"c\"\r\n",
            "*1\r\n$2\r\nok\r\n", "*1\r\r$1\n\rx..", "\"", "$1048577\r\n", "*99\r\n", "\0",
        ]).prop_map(|text| text.as_bytes().to_vec()),
        1 => prop::collection::vec(any::<u8>(), 0..12),
    ]
}

/// A stream, and the offsets at which it is split.
fn cut_stream() -> impl Strategy<Value = (Vec<u8>, Vec<usize>)> {
    (prop::collection::vec(fragment(), 0..12), prop::collection::vec(any::<prop::sample::Index>(), 0..12)).prop_map(
        |(fragments, places)| {
            let stream = fragments.concat();
            let mut places: Vec<usize> = places.iter().map(|place| place.index(stream.len() + 1)).collect();
            places.sort_unstable();
            (stream, places)
        },
    )
}

fn pieces<'a>(stream: &'a [u8], places: &[usize]) -> Vec<&'a [u8]> {
    let bounds = [&[0], places, &[stream.len()]].concat();
    bounds.windows(2).map(|piece| &stream[piece[0]..piece[1]]).collect()
}

proptest! {
    #[test]
    fn packet_boundaries_do_not_change_the_result((stream, places) in cut_stream(), authenticated: bool) {
        let fresh = || { let mut parser = RequestParser::new(Limits::default()); parser.set_authenticated(authenticated); parser };
        let whole = feed(&mut fresh(), [stream.as_slice()]);
        prop_assert_eq!(&feed(&mut fresh(), pieces(&stream, &places)), &whole);
        prop_assert_eq!(&feed(&mut fresh(), stream.chunks(1)), &whole);
    }

    #[test]
    fn valid_requests_parse_as_in_redis_protocol(
        requests in prop::collection::vec(prop::collection::vec(prop::collection::vec(any::<u8>(), 0..300), 1..8), 1..5),
    ) {
        let stream: Vec<u8> = requests.iter().flat_map(|arguments| encoded(arguments)).collect();
        let mut rest = Bytes::from(stream.clone());
        let mut read = Vec::new();
        while let Some((BytesFrame::Array(frames), used)) = decode_bytes(&rest).expect("the input is valid") {
            read.push(frames.iter().map(|frame| frame.as_bytes().expect("a bulk string").to_vec()).collect::<Arguments>());
            rest = rest.slice(used..);
        }
        prop_assert_eq!(&read, &requests);
        prop_assert_eq!(feed(&mut open(), stream.chunks(7)), (read, None));
    }

    #[test]
    fn numbers_are_read_as_printed(value: i64) {
        prop_assert_eq!(parse_integer(value.to_string().as_bytes()), Some(value));
    }

    #[test]
    fn only_canonical_numbers_are_accepted(text in "[-+ 0-9]{0,21}") {
        let printed = text.parse::<i64>().ok().filter(|value| value.to_string() == text);
        prop_assert_eq!(parse_integer(text.as_bytes()), printed);
    }
}

proptest! {
    #[test]
    fn skipping_a_request_does_not_affect_its_neighbors(
        arguments in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 0..30), 1..5),
        cut in any::<prop::sample::Index>(),
        steps in proptest::collection::vec(1usize..20, 1..9),
    ) {
        let other = vec![b"GET".to_vec(), b"a".to_vec()];
        let unwanted = encoded(&arguments);
        let mut stream = [encoded(&other), unwanted.clone(), encoded(&other), b"PING\r\n".to_vec()].concat();
        let rest = stream.split_off(encoded(&other).len() + cut.index(unwanted.len()));
        let (mut parser, mut buffer, mut taken) = (open(), BytesMut::from(&stream[..]), Vec::new());
        while let Some(request) = parser.next(&mut buffer).unwrap() {
            taken.push(owned(&request));
        }
        let passes = parser.arguments_left > 0;
        parser.skip_unfinished();
        parser.skip_unfinished();
        let mut rest = &rest[..];
        for step in steps.iter().cycle() {
            let (come, later) = rest.split_at((*step).min(rest.len()));
            parser.make_room(&mut buffer);
            buffer.extend_from_slice(come);
            while let Some(request) = parser.next(&mut buffer).unwrap() {
                taken.push(owned(&request));
            }
            rest = later;
            if rest.is_empty() {
                break;
            }
        }
        let unwanted = if passes { Vec::new() } else { arguments };
        prop_assert_eq!(taken, [other.clone(), unwanted, other, vec![b"PING".to_vec()]]);
        prop_assert!(buffer.is_empty());
    }
}

#[test]
fn a_long_pipeline_is_taken_in_few_reads() {
    let pipeline = format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$1000\r\n{}\r\n", "v".repeat(1000)).repeat(400);
    let (mut parser, mut buffer) = (RequestParser::new(Limits::default()), BytesMut::new());
    let (mut rest, mut batches) = (pipeline.as_bytes(), Vec::new());
    while !rest.is_empty() {
        parser.make_room(&mut buffer);
        assert!(buffer.capacity() <= 2 * KEPT_ROOM);
        let read = rest.split_off(..rest.len().min(buffer.capacity() - buffer.len())).unwrap();
        buffer.extend_from_slice(read);
        batches.push(std::iter::from_fn(|| parser.next(&mut buffer).unwrap()).count());
    }
    assert!(batches.len() <= 8 && batches.iter().sum::<usize>() == 400, "{batches:?}");
}
