//! Properties that must hold for arbitrary bytes from clients, from other nodes and from disk.
//!
//! No input may cause a panic. Input that parses must give the same result however it is split, and after it is encoded
//! again.

#![allow(dead_code, reason = "each fuzz target uses one of them")]

use bytes::{Bytes, BytesMut};
use dynamis::cli::aof;
use dynamis::cli::backup::index;
use dynamis::command::acl::rules::{ParseOptions, Unknown, describe, read};
use dynamis::command::arguments::Form;
use dynamis::command::rdb::file_reader::{FileReader, Item};
use dynamis::command::rdb::file_writer::FileWriter;
use dynamis::command::rdb::module::{cbor, json};
use dynamis::command::rdb::payload;
use dynamis::command::run::update;
use dynamis::command::types::bloom::{chunks, filter::Filter, layer::Item as BloomItem};
use dynamis::command::types::field_options::{AccessOptions, ExpireOptions, Fields};
use dynamis::command::types::string::updates::SetOptions;
use dynamis::domain::causality::token;
use dynamis::domain::collection::Held;
use dynamis::domain::collection::Member;
use dynamis::domain::object::Object;
use dynamis::domain::object::record::Record;
use dynamis::domain::update::{Content, KeyState, Request as UpdateRequest};
use dynamis::dynamo::gossip::registers::Registers;
use dynamis::dynamo::gossip::state::ClusterState;
use dynamis::dynamo::message::control::Control;
use dynamis::dynamo::message::{data, forward, reconcile};
use dynamis::peer::frame::FrameReader;
use dynamis::peer::seal::{Opener, Secrecy};
use dynamis::resp::decode::decode;
use dynamis::resp::request::{Limits, Request, RequestParser};
use dynamis::util::codec;

/// The maximum frame size that these tests accept.
const FRAME_BYTES_MAX: usize = 1 << 20;

/// Client input must parse to the same requests and the same error, however the bytes are split.
pub fn requests(bytes: &[u8]) {
    let whole = parsed(bytes, bytes.len().max(1));
    whole.0.iter().for_each(|arguments| field_lists(arguments));
    whole.0.iter().for_each(|arguments| string_options(arguments));
    for step in [1, 7] {
        assert_eq!(parsed(bytes, step), whole, "in steps of {step}");
    }
}

/// The fields that a hash command accepts must be among its arguments.
fn field_lists(arguments: &[Bytes]) {
    let lists = [
        Fields::parse(arguments),
        ExpireOptions::parse(arguments, Form::Ex, 1).map(|options| options.fields),
        AccessOptions::of_hgetex(arguments, 1).map(|options| options.fields),
        AccessOptions::of_hsetex(arguments, 1).map(|options| options.fields),
    ];
    for fields in lists.into_iter().flatten() {
        assert!((1..=arguments.len() - 4).contains(&fields.of(arguments).len()));
    }
}

/// A command that updates a string must return an error or a well-formed reply, and `MSETEX` must find whole pairs.
fn string_options(arguments: &[Bytes]) {
    let [_, key, ..] = arguments else { return };
    if let Ok((pairs, _)) = SetOptions::of_msetex(arguments) {
        assert!(!pairs.is_empty() && pairs.len().is_multiple_of(2));
    }
    let request = UpdateRequest { arguments: arguments.to_vec(), resp3: true, ..UpdateRequest::default() };
    // The key also serves as the stored value, so that the input controls both.
    let state = KeyState { content: Content::String(key.clone()), expiry: None };
    if let Ok((result, _)) = update::evaluate(&request, &state, 1) {
        assert!(decode(&result.slice(1..)).is_some());
    }
}

fn parsed(bytes: &[u8], step: usize) -> (Vec<Vec<Bytes>>, Option<String>) {
    let (mut parser, mut buffer, mut requests) = (RequestParser::new(Limits::default()), BytesMut::new(), Vec::new());
    parser.set_authenticated(true);
    for part in bytes.chunks(step) {
        parser.make_room(&mut buffer);
        buffer.extend_from_slice(part);
        loop {
            match parser.next(&mut buffer) {
                Ok(Some(Request { arguments: words })) => requests.push(words.into_iter().collect()),
                Ok(None) => break,
                Err(error) => return (requests, Some(error.to_string())),
            }
        }
    }
    (requests, None)
}

/// Checks the frames that another node sends, and the messages in them.
pub fn frames(bytes: &[u8]) {
    let (mut reader, mut buffer) = (FrameReader::new(FRAME_BYTES_MAX), BytesMut::from(bytes));
    while let Ok(Some(frame)) = reader.next(&mut buffer) {
        assert!(frame.payload.len() <= FRAME_BYTES_MAX);
        message(&frame.payload);
    }
    message(&Bytes::copy_from_slice(bytes));
    // No input was encrypted with this key, so nothing may decrypt.
    let mut opened = BytesMut::new();
    let _ = Opener::new(&[7; 32], Secrecy::Encrypted, BytesMut::from(bytes)).open(&mut opened);
    assert!(opened.is_empty());
}

fn message(bytes: &Bytes) {
    if let Ok(message) = Control::decode(bytes) {
        assert_eq!(Control::decode(&message.encode()), Ok(message));
    }
    let _ = data::read_requests(bytes);
    let _ = data::read_responses(bytes, 3);
    let _ = reconcile::ReconcileRequest::read(bytes);
    let _ = reconcile::read_difference(bytes);
    let _ = dynamis::dynamo::message::failover::take_trailer::<Vec<Vec<dynamis::dynamo::message::transaction::Record>>>(
        &mut bytes.clone(),
    );
    let _ = forward::read_request(bytes);
    let _ = forward::read_answer(bytes, 3);
}

/// Checks stored records, replicated objects, `RESTORE` payloads and context tokens.
pub fn records(bytes: &[u8]) {
    let bytes = Bytes::copy_from_slice(bytes);
    if let Ok(object) = Object::<Bytes>::decode(&bytes) {
        let mut again = Vec::new();
        object.encode(&mut again);
        assert_eq!(Object::decode(&Bytes::from(again)).as_ref(), Ok(&object));
    }
    // Also try a valid checksum, because a wrong one would keep the decoder from running.
    let body = bytes.slice(..bytes.len().saturating_sub(4)).to_vec();
    for bytes in [bytes.clone(), codec::seal(body).into()] {
        if let Ok(record) = Record::decode(&bytes) {
            let again = record.encode();
            assert_eq!(Record::decode(&again).map(|record| record.encode()), Ok(again));
        }
    }
    let _ = payload::open(&bytes, 1 << 20);
    if let Ok(context) = token::decode(&bytes) {
        assert_eq!(token::decode(context.encode().as_bytes()), Ok(context));
    }
}

/// Checks the encodings of the cluster state, the shared registers and ACL rules.
pub fn cluster_state(bytes: &[u8]) {
    if let Ok(state) = ClusterState::decode(bytes) {
        assert_eq!(ClusterState::decode(&state.encode()).as_ref(), Ok(&state));
        let mut merged = state.clone();
        assert_eq!(merged.merge(&state), Ok(false), "merging a state with itself changes nothing");
    }
    if let Ok(registers) = Registers::decode(bytes) {
        assert_eq!(Registers::decode(&registers.encode()).as_ref(), Ok(&registers));
    }
    if let Ok(text) = std::str::from_utf8(bytes) {
        let manner = ParseOptions { all_channels: false, unknown: Unknown::Kept };
        if let Ok(rules) = read(text, manner) {
            assert_eq!(read(&describe(&rules), manner), Ok(rules));
        }
    }
}

/// Checks RDB files, append-only files, their manifests and backup indexes. Whatever parses must survive a round trip.
pub fn files(bytes: &[u8]) {
    let (mut rest, mut entries) = (bytes, Vec::new());
    while let Ok(Some((key, digest))) = index::read(&mut rest) {
        index::encode(&mut entries, &key, digest.as_ref());
    }
    assert!(bytes.starts_with(&entries));

    let no_members: &[Member] = &[];
    let (mut filter, item) = (Filter::open(&no_members), BloomItem::of(bytes));
    if chunks::load_header(&mut filter, bytes).is_ok() {
        assert_eq!(chunks::header(&filter).len(), bytes.len());
        assert!(filter.add(item, 0).is_err() || filter.contains(item));
    }

    assert!(aof::manifest(bytes).iter().flatten().all(|name| !name.contains('/')));
    let is_inside = |offset: u64| offset < bytes.len() as u64;
    let cut = aof::read(&mut &*bytes, &mut |_, offset| {
        assert!(is_inside(offset));
        Ok(())
    });
    if let Ok(Some(offset)) = cut {
        assert!(matches!(aof::read(&mut &bytes[..offset as usize], &mut |_, _| Ok(())), Ok(None)));
    }

    let Ok(mut reader) = FileReader::open(bytes) else { return };
    while let Ok(Some(item)) = reader.next_item() {
        let Item::Key { record, .. } = item else { continue };
        let mut writer = FileWriter::default();
        record.encode(&mut writer.out);
        let again = FileReader::open(&writer.finish()[..]).unwrap().next_item().unwrap();
        let Some(Item::Key { record: again, .. }) = again else { panic!("{again:?}") };
        // The output format does not store the active times of a stream's consumers.
        let is_exact = !matches!(&record.held, Held::Collection(all) if all.kind.name() == "stream")
            && record.held != Held::Nothing
            && record.rest.members == 0;
        assert!(again.key == record.key && (!is_exact || again == record));
    }
}

/// Binary JSON that converts must give a document that can be stored, within the memory that was claimed for it.
pub fn binary_json(bytes: &[u8]) {
    let Ok(text) = cbor::to_text(bytes) else { return };
    assert!(text.len() <= cbor::text_bytes_max(bytes));
    let parse = |text: &[u8]| serde_json::from_slice::<serde_json::Value>(text).unwrap();
    assert_eq!(parse(&json::members(&text).unwrap()[0].value), parse(&text));
    assert!(cbor::to_text(&bytes[..bytes.len() - 1]).is_err(), "a truncated document is accepted");
}
