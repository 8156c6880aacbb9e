use super::*;
use crate::command::arguments::target::test_support::{NOW_MS, object};
use crate::command::rdb::file_writer::FileWriter;
use crate::domain::collection::{Collection, Kind, Member, score_bytes};

fn read(file: &[u8]) -> Result<Vec<Item>, Unreadable> {
    let mut reader = FileReader::open(file)?;
    std::iter::from_fn(|| reader.next_item().transpose()).collect()
}

fn records() -> Vec<Record> {
    let siblings = object(&[(1, Some("old"), Some(NOW_MS + 5)), (2, Some("gone"), Some(1)), (3, Some("12"), None)]);
    let collection = |kind, name: &'static str, value: Bytes| Record {
        key: format!("{kind:?}").into(),
        held: Held::Collection(Collection::new(kind, vec![Member { name: name.into(), value }])),
        expiry: Some(NOW_MS),
        older: Vec::new(),
        rest: Spool::default(),
    };
    vec![
        Record::of(Bytes::new(), &siblings, NOW_MS).unwrap(),
        collection(Kind::Hash, "field", "x".repeat(100).into()),
        collection(Kind::Set, "70000", Bytes::new()),
        collection(Kind::SortedSet, "member", score_bytes(f64::INFINITY)),
        collection(Kind::List, "", "element".into()),
    ]
}

fn file() -> Vec<u8> {
    let mut writer = FileWriter::default();
    writer.add_library(b"source");
    let start = writer.take();
    writer.select(7);
    records().iter().for_each(|record| record.encode(&mut writer.out));
    [start, writer.finish()].concat()
}

#[test]
fn records_keep_their_live_siblings_and_expiry_times() {
    assert_eq!(records()[0].older, [Older { name: Bytes::new(), value: "old".into(), expiry: Some(NOW_MS + 5) }]);
    assert_eq!((&records()[0].held, records()[0].expiry), (&Held::String("12".into()), None));
    let keys = records().into_iter().map(|record| Item::Key { database: 7, record, unsupported: None });
    assert_eq!(read(&file()).unwrap(), [Item::Library("source".into())].into_iter().chain(keys).collect::<Vec<_>>());
}

#[test]
fn file_truncated_or_corrupted_at_any_byte_is_rejected() {
    let file = file();
    for at in 0..file.len() {
        assert!(read(&file[..at]).unwrap_err().offset <= at as u64);
        let mut changed = file.clone();
        changed[at] ^= 0x40;
        assert!(read(&changed).is_err(), "{at}");
    }
}

#[test]
fn length_beyond_the_end_of_the_file_is_not_allocated() {
    let huge = [0x81, 0x7f, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff];
    for before in [&b"\x00\x01k"[..], b"\x04\x01k", b"\x00\x01k\xc3\x01", b"\xfa"] {
        assert_eq!(read(&[b"REDIS0009", before, &huge, b"\x00"].concat()).unwrap_err().offset, 9);
    }
}

#[test]
fn a_large_collection_is_spooled_in_order() {
    for kind in [Kind::Hash, Kind::Set, Kind::SortedSet, Kind::List] {
        let member = |number: u32| {
            let text = Bytes::from(format!("{number:0500}"));
            match kind {
                Kind::List => Member { name: Bytes::new(), value: text },
                Kind::Set => Member { name: text, value: Bytes::new() },
                _ => Member { name: text, value: score_bytes(number.into()) },
            }
        };
        let (members, mut writer): (Vec<_>, _) = ((0..10_000).map(member).collect(), FileWriter::default());
        let held = Held::Collection(Collection::new(kind, members.clone()));
        Record { held, ..records().remove(1) }.encode(&mut writer.out);
        let items = read(&writer.finish()).unwrap();
        let [Item::Key { record: Record { held: Held::Collection(first), rest, .. }, .. }] = &items[..] else {
            panic!("no {kind:?}")
        };
        assert!(first.members.len() < rest.members);
        assert!(
            first.members.iter().cloned().chain(rest.pieces().flat_map(|piece| piece.unwrap().0)).eq(members),
            "{kind:?}"
        );
    }
}
