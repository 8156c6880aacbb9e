//! A merging iterator over memtables and SSTables. It yields keys in order, each with its value from the newest source.

use std::iter::Peekable;
use std::ops::ControlFlow;

use crate::storage::engine::Visit;
use crate::storage::error::StorageError;

/// An iterator over a memtable's entries.
pub(in crate::storage) type Layer<'a> = Peekable<Box<dyn Iterator<Item = (&'a [u8], Option<&'a [u8]>)> + 'a>>;

/// Wraps sorted entries as a layer.
pub(in crate::storage) fn layer<'a>(entries: impl Iterator<Item = (&'a [u8], Option<&'a [u8]>)> + 'a) -> Layer<'a> {
    let entries: Box<dyn Iterator<Item = _>> = Box::new(entries);
    entries.peekable()
}

/// Visits the merged entries of `layers` (newest first) and `oldest`, skipping removed keys, until the visitor stops.
pub(in crate::storage) fn visit<K: AsRef<[u8]>, V: AsRef<[u8]>>(
    mut layers: Vec<Layer<'_>>,
    oldest: impl Iterator<Item = Result<(K, V), StorageError>>,
    visit: &mut Visit<'_>,
) -> Result<ControlFlow<()>, StorageError> {
    for entry in oldest {
        let (key, value) = entry?;
        let key = key.as_ref();
        let mut hidden = false;
        while let Some((next, newest)) = next(&mut layers, Some(key)) {
            hidden |= next == key;
            if newest.is_some_and(|newest| visit(next, newest).is_break()) {
                return Ok(ControlFlow::Break(()));
            }
        }
        if !hidden && visit(key, value.as_ref()).is_break() {
            return Ok(ControlFlow::Break(()));
        }
    }
    while let Some((key, newest)) = next(&mut layers, None) {
        if newest.is_some_and(|newest| visit(key, newest).is_break()) {
            return Ok(ControlFlow::Break(()));
        }
    }
    Ok(ControlFlow::Continue(()))
}

/// Takes the smallest key of all layers with its newest value, unless the key is above `limit`.
fn next<'a>(layers: &mut [Layer<'a>], limit: Option<&[u8]>) -> Option<(&'a [u8], Option<&'a [u8]>)> {
    let least = layers.iter_mut().filter_map(|layer| layer.peek().map(|(key, _)| *key)).min()?;
    if limit.is_some_and(|limit| least > limit) {
        return None;
    }
    let mut taken = None;
    for layer in layers {
        if let Some(entry) = layer.next_if(|(key, _)| *key == least) {
            taken = taken.or(Some(entry));
        }
    }
    taken
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    proptest! {
        #[test]
        fn the_newest_value_of_each_key_is_visited_in_order(
            layers in proptest::collection::vec(
                proptest::collection::btree_map(0u8..20, proptest::option::of(0u8..9), 0..12), 0..4),
            oldest in proptest::collection::btree_map(0u8..20, 0u8..9, 0..12),
            seen_at_most in 1usize..30,
        ) {
            let bytes = |byte: u8| Bytes::from(vec![byte]);
            let layers: Vec<BTreeMap<Bytes, Option<Bytes>>> = layers
                .iter()
                .map(|layer| layer.iter().map(|(key, value)| (bytes(*key), value.map(bytes))).collect())
                .collect();
            let mut model: BTreeMap<Bytes, Option<Bytes>> =
                oldest.iter().map(|(key, value)| (bytes(*key), Some(bytes(*value)))).collect();
            layers.iter().rev().for_each(|layer| model.extend(layer.clone()));
            let wanted: Vec<(Bytes, Bytes)> =
                model.into_iter().filter_map(|(key, value)| Some((key, value?))).take(seen_at_most).collect();

            let layers = layers.iter().map(|entries| layer(entries.iter().map(|(key, value)| (&key[..], value.as_deref()))));
            let mut seen = Vec::new();
            let tables = oldest.iter().map(|(key, value)| Ok((bytes(*key), bytes(*value))));
            let flow = visit(layers.collect(), tables, &mut |key, value| {
                seen.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
                if seen.len() == seen_at_most { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            }).unwrap();
            prop_assert_eq!(flow.is_break(), seen.len() == seen_at_most);
            prop_assert_eq!(seen, wanted);
        }
    }
}
