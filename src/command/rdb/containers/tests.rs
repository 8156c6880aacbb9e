use crate::command::rdb::payload::tests::{LIMIT, from_hex, sealed};
use crate::command::rdb::payload::{self, Unopened};
use crate::domain::collection::{Collection, Held, Kind, Member, score_bytes};
use bytes::Bytes;

/// Members as `name=value`, or elements as `=value`.
fn collection(kind: Kind, members: &[&str]) -> Held {
    let member = |text: &&str| {
        let (name, value) = text.split_once('=').unwrap_or((text, ""));
        let value = match kind {
            Kind::SortedSet => score_bytes(value.parse().unwrap()),
            _ => Bytes::copy_from_slice(value.as_bytes()),
        };
        Member { name: Bytes::copy_from_slice(name.as_bytes()), value }
    };
    Held::Collection(Collection::new(kind, members.iter().map(member).collect()))
}

/// These payloads are what redis-server 7.0.15 dumps for small collections.
#[test]
fn compact_redis_encodings_are_decoded() {
    let long = format!("long={}", "x".repeat(100));
    let longer = format!("={}", "x".repeat(70));
    for (hex, held) in [
        (
            "040301660176046c6f6e67c3094064017878e05700017878066e756d626572c1d4fe0a001ee244c482d9c099",
            collection(Kind::Hash, &["f=v", &long, "number=-300"]),
        ),
        (
            "111d1d0000000600816202dffe0281610283312e350481630283696e6604ff0a007356ad6cc2484ad0",
            collection(Kind::SortedSet, &["b=-2", "a=1.5", "c=inf"]),
        ),
        (
            "120102c3244064156400000005008161020101f290eefe04f400f2052a0120140309e04678e03c000148ff0a00c17b990c57aa1e2b",
            collection(Kind::List, &["=a", "=1", "=-70000", "=5000000000", &longer]),
        ),
        ("0b0e0200000003000000fdff010002000a00d1b78ed9bc07c27f", collection(Kind::Set, &["-3", "1", "2"])),
        ("0b10040000000200000001000000701101000a002735436efd6656c4", collection(Kind::Set, &["1", "70000"])),
    ] {
        assert_eq!(payload::open(&from_hex(hex), LIMIT), Ok(held), "{hex}");
    }
}

/// These are the encodings of Redis 5 and 6. redis-server 7.0.15 restores them to the same contents.
#[test]
fn older_encodings_are_decoded() {
    let run = "78".repeat(300);
    let entries = format!(
        "66660100005c0100000a0000016103f102fd02fe9c03c02c0104f090eefe05d0002d310106e000f2052a010000000a412c{run}fe2f010000\
         03656e64ff"
    );
    let long = format!("={}", "x".repeat(300));
    let elements = ["=a", "=0", "=12", "=-100", "=300", "=-70000", "=20000000", "=5000000000", &long, "=end"];
    let list = collection(Kind::List, &elements);
    for (hex, held) in [
        (format!("0e0141{entries}0900c01b573bd18c6703"), list.clone()),
        (format!("0a41{entries}0900dbecdeea9fe4cf6a"), list),
        (
            "0d161600000013000000040000016603017603016e03f8ff0900aae64274f8bd72c1".to_owned(),
            collection(Kind::Hash, &["f=v", "n=7"]),
        ),
        (
            "0c18180000001500000004000001610303312e3505016203f3ff0900fe4e6c2927858ec3".to_owned(),
            collection(Kind::SortedSet, &["a=1.5", "b=2"]),
        ),
    ] {
        assert_eq!(payload::open(&from_hex(&hex), LIMIT), Ok(held), "{hex}");
    }
}

/// The output is identical to that of redis-server 7.0.15 for collections that do not use a compact encoding.
#[test]
fn plain_encodings_match_redis() {
    for (held, hex) in [
        (collection(Kind::Set, &["a", "b"]), "0202016101620a00fe642125eb033d0d"),
        (collection(Kind::Hash, &["f=v"]), "0401016601760a00adf24356b1860efc"),
        (collection(Kind::SortedSet, &["a=1.5"]), "05010161000000000000f83f0a0045a3a88f44e959da"),
    ] {
        let Held::Collection(packed) = &held else { panic!("{held:?}") };
        assert_eq!(Bytes::from(payload::pack_collection(packed)), from_hex(hex));
        assert_eq!(payload::open(&from_hex(hex), LIMIT), Ok(held));
    }
}

#[test]
fn duplicate_names_and_empty_collections_are_rejected() {
    let refused = |kind, members: &[&str]| {
        let Held::Collection(packed) = collection(kind, members) else { panic!("expected a collection") };
        payload::open(&payload::pack_collection(&packed).into(), LIMIT)
    };
    assert_eq!(refused(Kind::Set, &["a", "a"]), Err(Unopened::Content));
    assert_eq!(refused(Kind::Hash, &[]), Err(Unopened::Content));
    assert_eq!(refused(Kind::SortedSet, &["a=NaN"]), Err(Unopened::Content));
    assert!(refused(Kind::List, &["=a", "=a"]).is_ok());
}

/// Tests the lengths at which an entry's trailer grows, in the encodings of both Redis 7 and later releases.
#[test]
fn listpack_entries_decode_with_either_trailer() {
    for (length, trailer) in [
        (127, &b"\x7f"[..]),
        (128, b"\x01\x80"),
        (16_382, b"\x7f\xfe"),
        (16_383, b"\x7f\xff"),
        (16_383, b"\0\xff\xff"),
        (16_384, b"\x01\x80\x80"),
        (2_097_151, b"\x7f\xff\xff"),
        (2_097_151, b"\0\xff\xff\xff"),
        (2_097_152, b"\x01\x80\x80\x80"),
    ] {
        let value = "v".repeat(length - 5);
        let entry = [&[0xf0][..], &(value.len() as u32).to_le_bytes(), value.as_bytes(), trailer].concat();
        // The next entry is the integer 0, whose first byte must not be mistaken for part of the trailer.
        let listpack = [&[0; 6][..], &entry, b"\0\x01\xff"].concat();
        let body = [&b"\x12\x01\x02\x80"[..], &(listpack.len() as u32).to_be_bytes(), &listpack].concat();
        let expected = collection(Kind::List, &[&format!("={value}"), "=0"]);
        assert!(payload::open(&sealed(&body, 10), LIMIT) == Ok(expected), "{length} bytes, then {trailer:?}");
    }
}

#[test]
fn every_encoding_of_field_expiry_yields_the_deadline() {
    let deadline = |parts: &[&[u8]], version| match payload::open(&sealed(&parts.concat(), version), LIMIT) {
        Ok(Held::Collection(hash)) if hash.value(b"f").is_some_and(|value| value == "v") => hash.deadlines.get(b"f"),
        other => panic!("{other:?}"),
    };
    let (earliest, field) = (&7_u64.to_le_bytes()[..], &b"\x01f\x01v"[..]);
    let listpack = b"\x0f\x0f\0\0\0\x03\0\x81f\x02\x81v\x02";
    for (offset, absolute, expected) in [(0, 0, None), (3, 9, Some(9))] {
        assert_eq!(deadline(&[b"\x18", earliest, &[1, offset], field], 12), expected);
        assert_eq!(deadline(&[b"\x19", earliest, listpack, &[absolute, 1, 0xff]], 12), expected);
    }
    for (time, expected) in [(-1, None), (9, Some(9)), (i64::MAX, Some((1 << 46) - 1))] {
        assert_eq!(deadline(&[b"\x16\x01", field, &time.to_le_bytes()], 80), expected);
    }
}
