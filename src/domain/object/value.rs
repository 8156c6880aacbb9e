//! The representations of a sibling's value: its bytes, its location in a blob file on this node, or only its length.
//!
//! # Contract
//! An [`Object`](super::Object) of bytes can be stored or sent anywhere. An object of [`Held`] values is a node's own
//! record, and its blob references are meaningless on other nodes. An object of [`Length`]s is metadata, which has
//! everything except the values. It can be inspected and merged with other metadata, but it cannot be stored.

use super::{Object, Sibling};
use crate::util::codec::{Damaged, Reader, put_bytes, put_count, put_u32, put_u64};
use bytes::Bytes;
use std::convert::Infallible;
use std::fmt::Debug;

/// The sibling flags that select the value's representation. If none is set, the bytes are inline.
pub(super) const KINDS: u8 = BLOB_REF | LENGTH;
const BLOB_REF: u8 = 64;
const LENGTH: u8 = 128;
const EDITED_BLOB: u8 = BLOB_REF | LENGTH;

const BLOB_REF_BYTES: usize = 24;

/// A representation of a sibling's value.
pub trait Value: Clone + Debug + PartialEq + From<Bytes> {
    /// The sibling flags for this representation.
    fn kind(&self) -> u8;
    /// Appends the encoded representation.
    fn put(&self, out: &mut Vec<u8>);
    /// Decodes the representation that the flags in `kind` select.
    fn read(reader: &mut Reader<'_>, kind: u8) -> Result<Self, Damaged>;
    /// How many bytes the value has.
    fn bytes(&self) -> usize;
    /// The size of this representation when encoded.
    fn encoded_bytes(&self) -> usize;
    /// The value's bytes, if this representation has them.
    fn in_memory(&self) -> Option<&Bytes>;

    /// Borrows the value's bytes, if they are in memory.
    fn at_hand(&self) -> Option<&[u8]> {
        self.in_memory().map(|bytes| &bytes[..])
    }

    /// Returns a shared handle to the value's bytes, if they are in memory.
    fn shared(&self) -> Option<Bytes> {
        self.in_memory().cloned()
    }
}

impl Value for Bytes {
    fn kind(&self) -> u8 {
        0
    }

    fn put(&self, out: &mut Vec<u8>) {
        put_bytes(out, self);
    }

    fn read(reader: &mut Reader<'_>, kind: u8) -> Result<Bytes, Damaged> {
        if kind == 0 { reader.shared() } else { Err(Damaged::Malformed("blob reference in place of a value")) }
    }

    fn bytes(&self) -> usize {
        self.len()
    }

    fn encoded_bytes(&self) -> usize {
        self.len()
    }

    fn in_memory(&self) -> Option<&Bytes> {
        Some(self)
    }
}

/// The location of a large value in one of this node's blob files.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct BlobRef {
    pub file: u64,
    pub offset: u64,
    pub bytes: u32,
    pub crc: u32,
}

impl BlobRef {
    fn put(&self, out: &mut Vec<u8>) {
        put_u64(out, self.file);
        put_u64(out, self.offset);
        put_u32(out, self.bytes);
        put_u32(out, self.crc);
    }

    fn read(reader: &mut Reader<'_>) -> Result<BlobRef, Damaged> {
        Ok(BlobRef { file: reader.u64()?, offset: reader.u64()?, bytes: reader.u32()?, crc: reader.u32()? })
    }
}

/// A large value in this node's blob files: a whole version, and the [diffs](crate::util::codec::diff) of later edits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlobValue {
    /// The last version that was written whole.
    pub base: BlobRef,
    /// The diffs to apply to it, in order.
    pub diffs: Vec<BlobRef>,
    /// A final diff that is stored in the record, or nothing.
    pub inline: Bytes,
    /// The length of the resulting value.
    pub bytes: u32,
}

impl From<BlobRef> for BlobValue {
    fn from(base: BlobRef) -> BlobValue {
        BlobValue { base, diffs: Vec::new(), inline: Bytes::new(), bytes: base.bytes }
    }
}

impl BlobValue {
    /// All blobs that the value needs.
    pub fn blobs(&self) -> impl Iterator<Item = &BlobRef> {
        std::iter::once(&self.base).chain(&self.diffs)
    }

    /// The blob that was written last, which identifies the whole sequence.
    pub fn last_blob(&self) -> BlobRef {
        self.diffs.last().copied().unwrap_or(self.base)
    }

    fn is_edited(&self) -> bool {
        !self.diffs.is_empty() || !self.inline.is_empty()
    }

    fn put(&self, out: &mut Vec<u8>) {
        self.base.put(out);
        if self.is_edited() {
            put_count(out, self.diffs.len());
            self.diffs.iter().for_each(|diff| diff.put(out));
            put_bytes(out, &self.inline);
            put_u32(out, self.bytes);
        }
    }

    fn read_edited(reader: &mut Reader<'_>) -> Result<BlobValue, Damaged> {
        let base = BlobRef::read(reader)?;
        let diffs = (0..reader.count(BLOB_REF_BYTES)?).map(|_| BlobRef::read(reader)).collect::<Result<_, _>>()?;
        Ok(BlobValue { base, diffs, inline: reader.shared()?, bytes: reader.u32()? })
    }
}

/// A value as a node holds it.
#[derive(Clone, Debug, PartialEq)]
pub enum Held {
    /// An inline value.
    Here(Bytes),
    /// The location of a large value. It is boxed because such values are rare.
    BlobRef(Box<BlobValue>),
}

impl From<Bytes> for Held {
    fn from(bytes: Bytes) -> Held {
        Held::Here(bytes)
    }
}

impl Value for Held {
    fn kind(&self) -> u8 {
        match self {
            Held::Here(_) => 0,
            Held::BlobRef(value) if value.is_edited() => EDITED_BLOB,
            Held::BlobRef(_) => BLOB_REF,
        }
    }

    fn put(&self, out: &mut Vec<u8>) {
        match self {
            Held::Here(value) => put_bytes(out, value),
            Held::BlobRef(value) => value.put(out),
        }
    }

    fn read(reader: &mut Reader<'_>, kind: u8) -> Result<Held, Damaged> {
        match kind {
            0 => reader.shared().map(Held::Here),
            BLOB_REF => Ok(Held::BlobRef(Box::new(BlobRef::read(reader)?.into()))),
            EDITED_BLOB => Ok(Held::BlobRef(Box::new(BlobValue::read_edited(reader)?))),
            _ => Err(Damaged::Malformed("length in place of a value")),
        }
    }

    fn bytes(&self) -> usize {
        match self {
            Held::Here(value) => value.len(),
            Held::BlobRef(apart) => apart.bytes as usize,
        }
    }

    fn encoded_bytes(&self) -> usize {
        match self {
            Held::Here(value) => value.len(),
            Held::BlobRef(value) => (1 + value.diffs.len()) * BLOB_REF_BYTES + value.inline.len(),
        }
    }

    fn in_memory(&self) -> Option<&Bytes> {
        match self {
            Held::Here(value) => Some(value),
            Held::BlobRef(_) => None,
        }
    }
}

/// A value that is represented only by its length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Length(pub u32);

/// An object whose values are replaced by their lengths.
pub type Metadata = Object<Length>;

impl From<Bytes> for Length {
    fn from(bytes: Bytes) -> Length {
        Length(bytes.len() as u32)
    }
}

impl Value for Length {
    fn kind(&self) -> u8 {
        LENGTH
    }

    fn put(&self, out: &mut Vec<u8>) {
        put_count(out, self.0 as usize);
    }

    fn read(reader: &mut Reader<'_>, kind: u8) -> Result<Length, Damaged> {
        if kind == LENGTH { reader.u32().map(Length) } else { Err(Damaged::Malformed("value in metadata")) }
    }

    fn bytes(&self) -> usize {
        self.0 as usize
    }

    fn encoded_bytes(&self) -> usize {
        4
    }

    fn in_memory(&self) -> Option<&Bytes> {
        None
    }
}

impl<V: Value> Sibling<V> {
    /// Converts the sibling's value to another representation.
    pub fn with<W, E>(self, value: impl FnOnce(V) -> Result<W, E>) -> Result<Sibling<W>, E> {
        let Sibling { dot, writer, value: own, name, expiry, field_expiry, increments, counter } = self;
        Ok(Sibling { dot, writer, value: own.map(value).transpose()?, name, expiry, field_expiry, increments, counter })
    }
}

impl<V: Value> Object<V> {
    /// Converts every value to another representation.
    pub fn with<W, E>(self, mut value: impl FnMut(V) -> Result<W, E>) -> Result<Object<W>, E> {
        let siblings = self.siblings.into_iter().map(|sibling| sibling.with(&mut value)).collect::<Result<_, E>>()?;
        Ok(Object { context: self.context, siblings, lifetime: self.lifetime })
    }

    pub fn into_metadata(self) -> Metadata {
        let Ok(metadata) = self.with(|value| Ok::<_, Infallible>(Length(value.bytes() as u32)));
        metadata
    }

    /// The total size of the values, wherever they are stored.
    pub fn value_bytes(&self) -> usize {
        self.siblings.iter().filter_map(|sibling| sibling.value.as_ref()).map(Value::bytes).sum()
    }
}

impl Object {
    pub fn into_held(self) -> Object<Held> {
        let Ok(held) = self.with(|value| Ok::<_, Infallible>(Held::Here(value)));
        held
    }
}

impl Object<Held> {
    /// Rebuilds an object from its metadata, using this object's values. Siblings that were overwritten here are
    /// omitted. Returns `None` if any other value is missing.
    pub fn with_values(&self, metadata: Metadata) -> Option<Object<Held>> {
        let mut siblings = Vec::with_capacity(metadata.siblings.len());
        for sibling in metadata.siblings {
            let own = self.sibling(&sibling.dot).and_then(|own| own.value.as_ref());
            match own {
                // Tracked increments may outlive their overwritten value.
                None if sibling.value.is_some() && self.context.covers(&sibling.dot) && !sibling.is_tracked() => {}
                // This fails if the sibling has a value and this object lacks it.
                own => siblings.push(sibling.with(|_| own.cloned().ok_or(())).ok()?),
            }
        }
        Some(Object { context: metadata.context, siblings, lifetime: metadata.lifetime })
    }

    /// All blobs that the object's values need.
    pub fn apart(&self) -> impl Iterator<Item = &BlobRef> {
        self.blob_values().flat_map(BlobValue::blobs)
    }

    /// The values that are stored in blob files.
    pub fn blob_values(&self) -> impl Iterator<Item = &BlobValue> {
        self.siblings.iter().filter_map(|sibling| match &sibling.value {
            Some(Held::BlobRef(apart)) => Some(&**apart),
            _ => None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::object::model::{run, steps};
    use crate::domain::object::test_support::key;
    use crate::domain::policy::Conflict;
    use proptest::prelude::*;

    proptest! {
        /// A replica that has a copy's values gets the same result from its metadata as from the whole copy. Any other
        /// replica reports that a value is missing.
        #[test]
        fn metadata_with_local_values_merges_like_the_whole_object(steps in steps()) {
            let states: Vec<Object> = run(&steps, Conflict::Siblings).into_iter().flatten().map(|state| state.object).collect();
            for (a, b) in states.iter().zip(states.iter().rev()) {
                let held = a.clone().into_held();
                let merged = held.merged(b.clone().into_held(), Conflict::Siblings);
                let is_missing = |sibling: &Sibling| sibling.value.is_some() && !a.context.covers(&sibling.dot);
                match held.with_values(b.clone().into_metadata()) {
                    Some(copy) => prop_assert_eq!(held.merged(copy, Conflict::Siblings), merged),
                    None => prop_assert!(b.siblings.iter().any(is_missing)),
                }
            }
        }

        #[test]
        fn metadata_preserves_everything_except_values(steps in steps()) {
            for object in run(&steps, Conflict::Siblings).into_iter().flatten().map(|state| state.object) {
                let metadata = object.clone().into_metadata();
                let bytes = metadata.to_bytes();
                prop_assert_eq!(&Metadata::decode(&bytes).unwrap(), &metadata);
                prop_assert!(object.siblings.iter().all(|sibling| sibling.value.is_none()) || Object::<Bytes>::decode(&bytes).is_err());
                prop_assert_eq!(metadata.digest(&key()), object.digest(&key()));
                prop_assert_eq!(metadata.value_bytes(), object.value_bytes());
            }
        }
    }
}
