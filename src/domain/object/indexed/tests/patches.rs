//! Compares deltas that have member patches with the changes that they stand for.

use super::*;
use crate::domain::object::changes::{encode_patched_changes, read_patched_changes, resolve};
use crate::domain::object::delta::{patch_cost, read_block};

const OTHER: Actor = Actor { node: NodeTag(8), actor_epoch: Hlc(1) };

fn start(kind: Kind) -> Record {
    let member = Member { name: Bytes::from_static(&[1, 0]), value: (0..600u32).map(|n| (n * n / 7) as u8).collect() };
    created(kind, [Change::Put(member)])
}

/// Flips a bit in each named member, which starts as zeros if it is new.
fn flip(indexed: &mut Indexed, actor: Actor, bits: &[(u8, usize)]) -> Delta {
    let (mut editor, mut unlogged) = (new_editor(actor), Unlogged::default());
    for (name, bit) in bits {
        let name = Bytes::from(vec![1, *name]);
        let mut value = indexed.member(&name).map_or(vec![0; 700], |member| member.value.to_vec());
        value[bit / 8] ^= 1 << (bit % 8);
        let write = Write::Change(indexed.kind(), vec![Change::Put(Member { name, value: value.into() })]);
        assert!(indexed.edit_in_place(&write, &mut editor, &mut unlogged).unwrap());
    }
    indexed.delta_of(unlogged).unwrap()
}

fn receive(indexed: &mut Indexed, changes: &Bytes) -> Option<Vec<Delta>> {
    let (before, deltas) = read_patched_changes(changes).ok()?;
    let deltas = resolve(deltas, indexed.context(), &|name| indexed.base(name))?;
    indexed.apply(&key(), &before, deltas)
}

#[test]
fn a_patch_is_refused_if_a_concurrent_write_has_replaced_its_base() {
    for kind in [Kind::Json, Kind::Bloom] {
        let [mut writer, mut reader] = [(); 2].map(|()| Indexed::of(start(kind)).unwrap());
        let (before, deltas) = (writer.summary(&key()), [flip(&mut writer, ACTOR, &[(0, 900)])]);
        let patched = encode_patched_changes(&before, &deltas);
        assert!(patched.len() < 250, "{}", patched.len());
        flip(&mut reader, OTHER, &[(0, 2000)]);
        assert_eq!(receive(&mut reader, &patched), None);
        receive(&mut reader, &encode_changes(&before, &deltas)).unwrap();
        receive(&mut reader, &patched).expect("a replica that has caught up needs no base");
        assert_eq!(reader.record().unwrap().object.siblings.len(), 2);
    }
}

proptest! {
    #[test]
    fn replicas_and_replays_rebuild_the_members_of_the_writer(
        kind in prop_oneof![Just(Kind::Hash), Just(Kind::Bloom)],
        batches in prop::collection::vec(prop::collection::vec((0u8..4, 0usize..4800), 1..5), 1..6),
        known in 0usize..6,
    ) {
        let [mut writer, mut reader] = [(); 2].map(|()| Indexed::of(start(kind)).unwrap());
        let before = writer.summary(&key());
        let deltas: Vec<Delta> = batches.iter().map(|bits| flip(&mut writer, ACTOR, bits)).collect();
        let messages = [&deltas[..known.min(deltas.len())], &deltas].map(|some| encode_patched_changes(&before, some));
        let applied = messages.iter().flat_map(|changes| receive(&mut reader, changes).unwrap()).collect();
        prop_assert_eq!(reader.record(), writer.record());
        for logged in [deltas, applied] {
            let (mut block, mut reopened) = (Block::behind(0), Indexed::of(start(kind)).unwrap());
            let cost: usize = logged.iter().map(|delta| block.push(delta)).sum();
            let block = Bytes::from(block.sealed());
            prop_assert_eq!(patch_cost(&block), cost);
            read_block(&block).unwrap().into_iter().for_each(|delta| reopened.redo(delta).unwrap());
            prop_assert_eq!(reopened.record(), writer.record());
            prop_assert_eq!(replay(start(kind), &[block]).ok(), writer.record());
        }
    }

    #[test]
    fn corrupted_patches_yield_no_oversized_member(
        kind in prop_oneof![Just(Kind::Hash), Just(Kind::Bloom)],
        damage in prop::collection::vec((0usize..100, any::<u8>()), 1..3),
    ) {
        let [mut writer, reader] = [(); 2].map(|()| Indexed::of(start(kind)).unwrap());
        let mut changes = encode_changes(&writer.summary(&key()), &[]).to_vec();
        let start = changes.len();
        flip(&mut writer, ACTOR, &[(0, 900), (1, 7), (2, 4000)]).encode_patched(&mut changes);
        damage.into_iter().for_each(|(at, byte)| changes[start + at] = byte);
        let deltas = read_patched_changes(&changes.into()).ok();
        let deltas = deltas.and_then(|(_, deltas)| resolve(deltas, reader.context(), &|name| reader.base(name)));
        prop_assert!(deltas.iter().flatten().all(|delta| delta.encoded_bytes() < 10_000));
    }
}
