//! Reads and changes a Bloom filter through its members.

use super::layer::{BYTES_MAX, COUNTER, Item, LAYERS_MAX, Layer};
use crate::domain::collection::{Change, Kind, MEMBER_BYTES, Member, Ordered, Write};
use crate::util::codec::integer::parse_integer;
use bytes::Bytes;
use smallvec::SmallVec;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::Range;

/// Why an item cannot be added.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Full {
    /// The filter was created with `NONSCALING`.
    NonScaling,
    /// Another layer would exceed a limit.
    Limit,
}

/// A filter, and the changes that one command has made to it.
pub struct Filter<'a> {
    members: &'a dyn Ordered,
    /// The layers, in order of capacity. A missing key has none.
    pub layers: SmallVec<[Layer; 4]>,
    /// The layers that were written, in order.
    written: SmallVec<[Written; 1]>,
    /// The blocks that were written, by name.
    blocks: BTreeMap<[u8; 8], Vec<u8>>,
    /// The memory of `blocks` that has not been [reported](Filter::take_allocated).
    allocated: usize,
    /// The number of bits that were tested or set.
    probes: Cell<u64>,
}

struct Written {
    layer: Layer,
    /// The stored number of items, or `None` for a new layer.
    stored: Option<u64>,
    added: u64,
}

impl<'a> Filter<'a> {
    /// Reads the descriptions of the layers.
    pub fn open(members: &'a dyn Ordered) -> Filter<'a> {
        let descriptions = members.members_at(0..members.rank(COUNTER));
        let layers = descriptions.filter_map(|member| Layer::described_by(&member.name)).collect();
        Filter {
            members,
            layers,
            written: SmallVec::new(),
            blocks: BTreeMap::new(),
            allocated: 0,
            probes: Cell::new(0),
        }
    }

    /// The size of all bitmaps.
    pub fn bytes(&self) -> usize {
        self.layers.iter().map(|layer| layer.bytes).sum()
    }

    /// The stored number of items in a layer.
    pub fn items_in(&self, layer: &Layer) -> u64 {
        self.members.value(&layer.counter_name()).and_then(|count| parse_integer(&count)).map_or(0, i64::unsigned_abs)
    }

    /// The stored number of items in all layers.
    pub fn items(&self) -> u64 {
        self.layers.iter().map(|layer| self.items_in(layer)).fold(0, u64::saturating_add)
    }

    /// Whether the item may have been added.
    pub fn contains(&self, item: Item) -> bool {
        // The last layers hold most of the items.
        self.layers.iter().rev().any(|layer| {
            let mut last: (usize, Option<Bytes>) = (usize::MAX, None);
            layer.positions(item).all(|(index, byte, mask)| {
                self.probes.set(self.probes.get() + 1);
                let name = layer.block_name(index);
                let is_set = |block: &[u8]| block.get(byte).is_some_and(|byte| byte & mask != 0);
                if let Some(block) = self.blocks.get(&name) {
                    return is_set(block);
                }
                if last.0 != index {
                    last = (index, self.members.value(&name));
                }
                last.1.as_deref().is_some_and(is_set)
            })
        })
    }

    /// The number of bits that were tested or set so far.
    pub fn probes(&self) -> u64 {
        self.probes.get()
    }

    /// The number of bits that a typical item tests or sets. A layer without the item rejects it after about two.
    pub fn probes_per_item(&self) -> u64 {
        self.layers.last().map_or(0, |last| last.hashes) + 2 * self.layers.len() as u64
    }

    /// Appends a layer that has its ID.
    pub fn push(&mut self, layer: Layer, items: u64) {
        self.layers.push(layer);
        self.written.push(Written { layer, stored: None, added: items });
    }

    /// Adds an item to a filter that has a layer, and returns whether it is new. `seed` identifies any further layer.
    pub fn add(&mut self, item: Item, seed: u64) -> Result<bool, Full> {
        if self.contains(item) {
            return Ok(false);
        }
        let mut layer = *self.layers.last().ok_or(Full::Limit)?;
        let Written { stored, added, .. } = *self.begin_write(layer);
        if stored.unwrap_or(0) + added >= layer.capacity {
            layer = self.layer_after(layer)?.at(self.layers.len(), seed);
            self.push(layer, 0);
        }
        self.begin_write(layer).added += 1;
        *self.probes.get_mut() += layer.hashes;
        for (index, byte, mask) in layer.positions(item) {
            self.block_mut(&layer, index)[byte] |= mask;
        }
        Ok(true)
    }

    fn layer_after(&self, Layer { capacity, error, expansion, .. }: Layer) -> Result<Layer, Full> {
        if expansion == 0 {
            return Err(Full::NonScaling);
        }
        // Halving the error rate of each layer keeps their sum below the rate that the client asked for.
        Layer::new(capacity.saturating_mul(u64::from(expansion)), error / 2.0, expansion)
            .filter(|next| self.bytes() + next.bytes <= BYTES_MAX && self.layers.len() < LAYERS_MAX)
            .ok_or(Full::Limit)
    }

    fn begin_write(&mut self, layer: Layer) -> &mut Written {
        if self.written.last().is_none_or(|last| last.layer != layer) {
            let stored = Some(self.items_in(&layer));
            self.written.push(Written { layer, stored, added: 0 });
        }
        self.written.last_mut().expect("the layer is in the list")
    }

    fn block_mut(&mut self, layer: &Layer, index: usize) -> &mut [u8] {
        let (name, length) =
            (layer.block_name(index), layer.block_bytes().min(layer.bytes - index * layer.block_bytes()));
        let block = self.blocks.entry(name).or_insert_with(|| {
            self.allocated += length + MEMBER_BYTES;
            self.members.value(&name).map(|stored| stored.to_vec()).unwrap_or_default()
        });
        block.resize(length.max(block.len()), 0);
        block
    }

    /// The memory that changes have taken since the last call.
    pub fn take_allocated(&mut self) -> usize {
        std::mem::take(&mut self.allocated)
    }

    /// Appends a range of a layer's stored bitmap to `out`.
    pub fn read_bitmap(&self, layer: &Layer, range: Range<usize>, out: &mut Vec<u8>) {
        for (index, within) in blocks_of(layer, range) {
            let (block, end) =
                (self.members.value(&layer.block_name(index)).unwrap_or_default(), out.len() + within.len());
            out.extend_from_slice(block.get(within.start..within.end.min(block.len())).unwrap_or_default());
            out.resize(end, 0);
        }
    }

    /// Sets the bits of `bitmap`, which must fit into the layer at the offset `start`.
    pub fn set_bitmap(&mut self, layer: Layer, start: usize, mut bitmap: &[u8]) {
        self.begin_write(layer);
        for (index, within) in blocks_of(&layer, start..start + bitmap.len()) {
            let (piece, rest) = bitmap.split_at(within.len());
            if has_bits(piece) {
                self.block_mut(&layer, index)[within].iter_mut().zip(piece).for_each(|(byte, new)| *byte |= new);
            }
            bitmap = rest;
        }
    }

    /// The writes that store the changes. The increment is a separate write, so that an index can apply the rest in place.
    pub fn finish(self) -> Vec<(usize, Write)> {
        if self.blocks.is_empty() && self.written.iter().all(|written| written.stored.is_some()) {
            return Vec::new();
        }
        let (mut writes, mut puts) = (Vec::with_capacity(2), Vec::with_capacity(self.blocks.len() + 2));
        for Written { layer, stored, added } in self.written {
            puts.push(Change::Put(layer.description()));
            if stored.is_none() {
                puts.push(Change::Put(layer.counter(added)));
            } else if added > 0 {
                writes.push((0, Write::Change(Kind::Bloom, vec![Change::Add(layer.counter_name(), added as i64)])));
            }
        }
        for (name, block) in self.blocks {
            puts.push(Change::Put(Member { name: Bytes::copy_from_slice(&name), value: block.into() }));
        }
        writes.push((0, Write::Change(Kind::Bloom, puts)));
        writes
    }
}

/// Whether any bit is set.
pub fn has_bits(bitmap: &[u8]) -> bool {
    const ZEROS: &[u8] = &[0; 1024];
    bitmap.chunks(ZEROS.len()).any(|piece| !ZEROS.starts_with(piece))
}

/// The index of each block that a range of bytes touches, and the range within that block.
fn blocks_of(layer: &Layer, Range { start, end }: Range<usize>) -> impl Iterator<Item = (usize, Range<usize>)> + use<> {
    let size = layer.block_bytes();
    (start / size..end.div_ceil(size))
        .map(move |index| (index, start.saturating_sub(index * size)..size.min(end - index * size)))
}
