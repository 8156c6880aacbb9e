//! Tests each rule that a replica follows during a ring change.

use super::*;

const POLICIES: [Policy; 16] =
    [Policy { n: 3, r: 2, w: 2, dw: 0, sloppy: true, conflict: crate::domain::policy::Conflict::Siblings }; 16];

fn write(home: Option<NodeTag>) -> Request {
    let source = replica();
    put(&source, &value("a", Basis::Local)).unwrap();
    let object: Bytes = source.object_now(&key()).unwrap();
    Request::Write { key: key(), object, sync: false, home, gc_watermark: Hlc(1) }
}

/// A node that served reads while copying would report keys as missing that the old home nodes have.
#[test]
fn rule_7_a_copying_node_accepts_writes_and_refuses_reads() {
    let copying = replica();
    let all = |_: &StorageKey| true;
    let terms = Terms { is_copying: Some(&all), ..Terms::of(&POLICIES) };
    let read = Request::Read { key: key(), known: Digest::default() };
    let answers = serve_by(&copying, vec![write(None), read], terms);
    assert_eq!(answers, [Response::Applied { durable: false }, Response::Refused(Refusal::Rebuilding)]);
    assert_eq!(values(&copying.read(&key()).unwrap()), ["a"]);
}

/// A node that has reported itself empty is about to be removed, so any hinted copy that it accepted would be lost.
#[test]
fn rule_17_a_node_outside_the_ring_refuses_hinted_writes() {
    let leaver = replica();
    let terms = Terms { takes_hints: false, ..Terms::of(&POLICIES) };
    let answers = serve_by(&leaver, vec![write(Some(NodeTag(9))), write(None)], terms);
    assert_eq!(answers, [Response::Refused(Refusal::Unwritable), Response::Applied { durable: false }]);
}

/// All home nodes have the handed-over copies, but a hinted copy may exist nowhere else.
#[test]
fn rule_15_handed_over_copies_are_deleted_and_hinted_ones_are_kept() {
    let former = replica();
    let own = |name: &str| StorageKey::new(0, name.as_bytes()).unwrap();
    put(&former, &value("a", Basis::Local)).unwrap();
    put_for(&former, &own("kept"), NodeTag(9));
    assert_eq!(former.keyspace(0).0, 2);
    assert_eq!(former.delete_strays(1, &[], None).unwrap(), Some((0, None)), "another database");
    assert_eq!(former.delete_strays(0, &[], None).unwrap(), Some((1, None)));
    assert!(former.read(&key()).unwrap().is_empty());
    assert_eq!((former.keyspace(0).0, former.read(&own("kept")).unwrap().is_empty()), (1, false));
    assert!(former.may_keep_strays(4));
    former.strays_gone(4);
    assert!(!former.may_keep_strays(4) && former.may_keep_strays(5), "each ring version is tracked separately");
}
