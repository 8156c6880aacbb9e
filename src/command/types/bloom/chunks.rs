//! `BF.SCANDUMP` and `BF.LOADCHUNK`, which move a filter in RedisBloom's chunks.
//!
//! The first chunk is the header, and has the cursor 1. The others are parts of the bitmaps, and their cursor is 1 plus
//! the offset of their end.
//! ```text
//! header   u64 items, u32 layers, u32 options, u32 expansion; all little-endian
//! layer    u64 bytes, u64 bits, u64 items, f64 error, f64 bits per item, u32 hashes, u64 capacity, u8 exponent
//! ```

use super::filter::{Filter, has_bits};
use super::layer::{BYTES_MAX, LOADED_BYTES_MAX, LOADED_LAYERS_MAX, Layer, bits_per_item};
use crate::command::arguments::integer_from;
use crate::command::types::{Call, Effect};
use crate::domain::collection::Ordered;
use crate::domain::object::encode::member_bytes;
use crate::replica::write::edit::COLLECTION_BYTES_MAX;
use crate::resp::reply::Reply;
use bytes::{Buf, BufMut, Bytes};
use xxhash_rust::xxh3::xxh3_64;

const CHUNK_BYTES: usize = 256 << 10;
const HEADER_BYTES: usize = 20;
const LAYER_BYTES: usize = 53;

/// An upper bound on the stored size of a layer's description and counter, and of its share of the key's context.
const LAYER_OVERHEAD_BYTES: usize = 1024;

/// RedisBloom's options.
const EXACT_SIZE: u32 = 1;
const WIDE_HASHES: u32 = 4;
const NON_SCALING: u32 = 8;

const TOO_LARGE: &str = "ERR a Bloom filter cannot exceed 201326592 bytes per layer, 536870912 bytes in total, \
    268435456 bytes in use or 4096 layers when it is loaded; nothing was changed; spread its items over several keys";

/// Why a filter cannot be loaded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Invalid {
    /// Its parameters are inconsistent.
    Damaged,
    /// It exceeds a limit.
    TooLarge,
    /// It uses 32-bit hashes.
    NarrowHashes,
}

/// Checks the layers of a filter that is being loaded from a header or from RDB.
pub struct Loader {
    expansion: u32,
    layers: usize,
    bytes: usize,
    last_capacity: u64,
}

impl Loader {
    /// Checks the properties of the whole filter.
    pub fn new(layers: u64, options: u64, expansion: u64) -> Result<Loader, Invalid> {
        let expansion = if options & u64::from(NON_SCALING) == 0 { expansion } else { 0 };
        let expansion = u32::try_from(expansion).ok().filter(|_| layers > 0).ok_or(Invalid::Damaged)?;
        if options & u64::from(WIDE_HASHES) == 0 {
            return Err(Invalid::NarrowHashes);
        }
        Ok(Loader { expansion, layers: 0, bytes: 0, last_capacity: 0 })
    }

    /// Checks the next layer, and fills in its expansion and ID. Equal filters get equal IDs.
    pub fn admit(&mut self, layer: Layer, exponent: u64, items: u64) -> Result<Layer, Invalid> {
        let fits_exponent = exponent == 0 || (exponent < 64 && layer.bits == 1u64 << exponent);
        if !layer.is_valid() || !fits_exponent || layer.capacity < self.last_capacity || items > i64::MAX as u64 {
            return Err(Invalid::Damaged);
        }
        if layer.bytes > BYTES_MAX.min(LOADED_BYTES_MAX - self.bytes) || self.layers >= LOADED_LAYERS_MAX {
            return Err(Invalid::TooLarge);
        }
        let layer = Layer { expansion: self.expansion, ..layer };
        let layer = layer.at(self.layers, xxh3_64(&layer.description().name));
        (self.layers, self.bytes, self.last_capacity) = (self.layers + 1, self.bytes + layer.bytes, layer.capacity);
        Ok(layer)
    }
}

/// The number of layers, the options and the expansion, as RedisBloom stores them.
pub fn properties(filter: &Filter<'_>) -> [u32; 3] {
    let layers = filter.layers.len() as u32;
    match filter.layers.last().map_or(0, |last| last.expansion) {
        0 => [layers, EXACT_SIZE | WIDE_HASHES | NON_SCALING, 2],
        expansion => [layers, EXACT_SIZE | WIDE_HASHES, expansion],
    }
}

/// Encodes the first chunk.
pub fn header(filter: &Filter<'_>) -> Vec<u8> {
    let mut out = filter.items().to_le_bytes().to_vec();
    properties(filter).into_iter().for_each(|word| out.put_u32_le(word));
    for layer in &filter.layers {
        out.put_u64_le(layer.bytes as u64);
        out.put_u64_le(layer.bits);
        out.put_u64_le(filter.items_in(layer));
        out.put_f64_le(layer.error);
        out.put_f64_le(bits_per_item(layer.error));
        out.put_u32_le(layer.hashes as u32);
        out.put_u64_le(layer.capacity);
        out.put_u8(0);
    }
    out
}

/// Adds the layers of a header to an empty filter.
pub fn load_header(filter: &mut Filter<'_>, header: &[u8]) -> Result<(), Invalid> {
    let (mut start, layers) = header.split_at_checked(HEADER_BYTES).ok_or(Invalid::Damaged)?;
    let (_items, count) = (start.get_u64_le(), u64::from(start.get_u32_le()));
    if layers.len() as u64 != count * LAYER_BYTES as u64 {
        return Err(Invalid::Damaged);
    }
    let mut loader = Loader::new(count, start.get_u32_le().into(), start.get_u32_le().into())?;
    let mut stored_bytes = 0;
    for mut fields in layers.chunks(LAYER_BYTES) {
        let (bytes, bits, items) = (fields.get_u64_le() as usize, fields.get_u64_le(), fields.get_u64_le());
        let (error, _bits_per_item) = (fields.get_f64_le(), fields.get_f64_le());
        let (hashes, capacity) = (u64::from(fields.get_u32_le()), fields.get_u64_le());
        let layer = Layer { id: 0, capacity, error, bits, bytes, hashes, expansion: 0 };
        filter.push(loader.admit(layer, fields.get_u8().into(), items)?, items);
        stored_bytes += stored_bytes_max(&layer, items);
    }
    // Refusing a later chunk would leave a filter that misses items.
    if stored_bytes > COLLECTION_BYTES_MAX { Err(Invalid::TooLarge) } else { Ok(()) }
}

/// An upper bound on the stored size of a layer with this many items. Empty blocks take no space.
fn stored_bytes_max(layer: &Layer, items: u64) -> usize {
    let blocks = layer.bytes.div_ceil(layer.block_bytes()) as f64;
    let expected = blocks * (1.0 - (-(items as f64) * layer.hashes as f64 / blocks).exp());
    // The margin is more than nine standard deviations.
    let used = (expected + 3.0 * blocks.sqrt()).min(blocks) as usize;
    LAYER_OVERHEAD_BYTES + used * member_bytes(layer.block_name(0).len() + layer.block_bytes(), &[])
}

/// The layer and the offset in it at which the chunk after this cursor starts.
fn locate(filter: &Filter<'_>, cursor: i64) -> Option<(Layer, usize)> {
    let mut offset = usize::try_from(cursor).ok()?.checked_sub(1)?;
    for layer in &filter.layers {
        if offset < layer.bytes {
            return Some((*layer, offset));
        }
        offset -= layer.bytes;
    }
    None
}

/// The chunk after a cursor, and its own cursor.
fn chunk_after(filter: &Filter<'_>, cursor: i64) -> Option<(i64, Vec<u8>)> {
    if cursor == 0 {
        return Some((1, header(filter)));
    }
    let ((layer, start), mut chunk) = (locate(filter, cursor)?, Vec::new());
    filter.read_bitmap(&layer, start..layer.bytes.min(start + CHUNK_BYTES), &mut chunk);
    Some((cursor + chunk.len() as i64, chunk))
}

/// Opens a filter that must exist.
pub fn existing(members: &dyn Ordered) -> Result<Filter<'_>, Reply> {
    Some(Filter::open(members)).filter(|filter| !filter.layers.is_empty()).ok_or_else(|| Reply::error("ERR not found"))
}

/// `BF.SCANDUMP key iterator`
pub fn scandump(call: &Call<'_>, members: &dyn Ordered) -> Result<Effect, Reply> {
    let filter = existing(members)?;
    let cursor = integer_from(i64::MIN, &call.arguments[2], "Second argument must be numeric")?;
    let (next, chunk) = chunk_after(&filter, cursor).unwrap_or_default();
    Effect::reply(Reply::Array(vec![Reply::Integer(next), Reply::Bulk(Bytes::from(chunk))]))
}

/// `BF.LOADCHUNK key iterator data`
pub fn loadchunk(call: &Call<'_>, members: &dyn Ordered) -> Result<Effect, Reply> {
    let cursor = integer_from(i64::MIN, &call.arguments[2], "ERR Second argument must be numeric")?;
    let (chunk, bad_data) = (&call.arguments[3], || Reply::error("ERR received bad data"));
    let mut filter = if cursor == 1 { Filter::open(members) } else { existing(members)? };
    if filter.layers.is_empty() {
        load_header(&mut filter, chunk)
            .map_err(|why| if why == Invalid::TooLarge { Reply::error(TOO_LARGE) } else { bad_data() })?;
    } else if cursor < chunk.len().max(1) as i64 {
        return Err(bad_data());
    } else {
        let (layer, start) = locate(&filter, cursor - chunk.len() as i64)
            .ok_or_else(|| Reply::error("ERR invalid offset - no link found"))?;
        if chunk.len() > layer.bytes - start {
            return Err(Reply::error("ERR invalid chunk - Too big for current filter"));
        }
        let _claim = call.allowance.claim(2 * chunk.len())?;
        filter.set_bitmap(layer, start, chunk);
    }
    Ok(Effect { reply: Reply::Ok, writes: filter.finish() })
}

/// The chunks that rebuild a filter, with their cursors. Those without a set bit are left out.
pub fn all(members: &dyn Ordered) -> impl Iterator<Item = (i64, Vec<u8>)> {
    let filter = Filter::open(members);
    let chunks = std::iter::successors(chunk_after(&filter, 0), move |(cursor, _)| chunk_after(&filter, *cursor));
    chunks.filter(|(_, chunk)| has_bits(chunk))
}
