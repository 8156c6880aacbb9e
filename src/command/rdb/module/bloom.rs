//! A Bloom filter in RedisBloom's encoding 4.
//!
//! ```text
//! items, layers, options, expansion
//! for each layer: capacity, error (f64), hashes, bits per item (f64), bits, exponent, bitmap (string), items
//! ```

use super::format::{Format, Items, Problem, Section, begin_string, put_double, put_unsigned};
use crate::command::types::bloom::chunks::{self, Invalid, Loader};
use crate::command::types::bloom::filter::{Filter, has_bits};
pub use crate::command::types::bloom::layer::HEADER;
use crate::command::types::bloom::layer::{Layer, bits_per_item};
use crate::domain::collection::{Kind, Member, Ordered};
use bytes::Bytes;

const ENCODING: u64 = 4;

pub(super) const FORMAT: Format = Format { kind: Kind::Bloom, module: "RedisBloom", encoding: ENCODING, read, write };

fn problem(invalid: Invalid) -> Problem {
    match invalid {
        Invalid::Damaged => Problem::Damaged,
        Invalid::TooLarge => {
            Problem::Oversized("Bloom filter of more than 192 MiB per layer, 512 MiB in total or 4096 layers")
        }
        Invalid::NarrowHashes => Problem::Unsupported("Bloom filter with 32-bit hashes"),
    }
}

fn read(encoding: u64, input: &mut Items<'_, '_>) -> Result<Vec<Member>, Problem> {
    if encoding != ENCODING {
        return Err(Problem::Unsupported("Bloom filter in an encoding other than 4"));
    }
    let (_items, layers) = (input.unsigned()?, input.unsigned()?);
    let mut loader = Loader::new(layers, input.unsigned()?, input.unsigned()?).map_err(problem)?;
    let mut members = Vec::new();
    for _ in 0..layers {
        let (capacity, error, hashes, _bits_per_item) =
            (input.unsigned()?, input.double()?, input.unsigned()?, input.double()?);
        let (bits, exponent, bitmap, items) =
            (input.unsigned()?, input.unsigned()?, input.string()?, input.unsigned()?);
        let layer = Layer { id: 0, capacity, error, bits, bytes: bitmap.len(), hashes, expansion: 0 };
        let layer = loader.admit(layer, exponent, items).map_err(problem)?;
        members.extend([layer.description(), layer.counter(items)]);
        for (index, block) in bitmap.chunks(layer.block_bytes()).enumerate().filter(|(_, block)| has_bits(block)) {
            input.count_members(1)?;
            members.push(Member {
                name: Bytes::copy_from_slice(&layer.block_name(index)),
                value: bitmap.slice_ref(block),
            });
        }
    }
    members.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(members)
}

/// Opens a filter for encoding. If a key expires while it is written in chunks, blocks without a layer may remain. RDB
/// needs a layer, so they become an empty filter.
fn open(members: &dyn Ordered) -> Filter<'_> {
    let mut filter = Filter::open(members);
    if filter.layers.is_empty() {
        filter.layers.extend(Layer::new(100, 0.005, 2));
    }
    filter
}

/// Appends a filter's items, and calls `put_bitmap` where the bytes of each bitmap belong.
fn put_around_bitmaps(out: &mut Vec<u8>, filter: &Filter<'_>, mut put_bitmap: impl FnMut(&mut Vec<u8>, &Layer)) {
    put_unsigned(out, filter.items());
    chunks::properties(filter).into_iter().for_each(|word| put_unsigned(out, word.into()));
    for layer in &filter.layers {
        put_unsigned(out, layer.capacity);
        put_double(out, layer.error);
        put_unsigned(out, layer.hashes);
        put_double(out, bits_per_item(layer.error));
        put_unsigned(out, layer.bits);
        put_unsigned(out, 0);
        begin_string(out, layer.bytes);
        put_bitmap(out, layer);
        put_unsigned(out, filter.items_in(layer));
    }
}

fn write(out: &mut Vec<u8>, members: &[Member]) {
    let filter = open(&members);
    out.reserve(filter.bytes() + 128 * filter.layers.len());
    put_around_bitmaps(out, &filter, |out, layer| filter.read_bitmap(layer, 0..layer.bytes, out));
}

/// Describes the items of a large filter, given the members whose names start with [`HEADER`].
pub fn sections(header: &[Member]) -> Vec<Section> {
    let (mut sections, mut encoded) = (Vec::new(), Vec::new());
    put_around_bitmaps(&mut encoded, &open(&header), |encoded, layer| {
        sections.push(Section::Encoded(std::mem::take(encoded)));
        sections.push(Section::Blocks {
            prefix: layer.prefix().to_vec(),
            block_bytes: layer.block_bytes(),
            bytes: layer.bytes,
        });
    });
    sections.push(Section::Encoded(encoded));
    sections
}

/// Sends the requests that build a filter under a key that does not exist. Returns whether `send` has taken them all.
pub fn rebuild(key: &[u8], members: &[Member], send: &mut dyn FnMut(&[&[u8]]) -> bool) -> bool {
    chunks::all(&members).all(|(cursor, chunk)| send(&[b"BF.LOADCHUNK", key, cursor.to_string().as_bytes(), &chunk]))
}
