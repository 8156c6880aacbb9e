//! Key-value separation: reads a copy whose large values are stored in blob files, loading only the values that are
//! needed.
//!
//! # Contract
//! - [`Replica::peek`] reads no large value. [`Replica::complete`] loads the values of the copy that `peek` returned
//!   or, if that copy has since been replaced, the values of the new copy.
//! - A lost or damaged value makes its whole copy damaged. Reads of that copy fail, and anti-entropy treats it as
//!   absent, until a peer's copy replaces it.

use super::{CopyReadError, Refusal, Replica, refusal};
use crate::domain::key::StorageKey;
use crate::domain::object::Object;
use crate::domain::object::digest::Digest;
use crate::domain::object::record::{Record, is_whole};
use crate::domain::object::value::{Held, Metadata, Value};
use crate::storage::error::StorageError;
use crate::util::codec::Damaged;
use bytes::Bytes;

/// How many times a read is tried when its blob disappears because the record was replaced.
const TRIES: usize = 5;

const NOT_THERE: Damaged = Damaged::Malformed("value in a blob file");

/// This node's copy of a key, with or without its large values.
#[derive(Clone, Debug, PartialEq)]
pub enum Copied {
    /// All values are loaded.
    Whole(Object),
    /// Some values have not been read.
    Held(Box<Object<Held>>),
}

impl Copied {
    pub fn digest(&self, key: &StorageKey) -> Digest {
        match self {
            Copied::Whole(object) => object.digest(key),
            Copied::Held(object) => object.digest(key),
        }
    }

    /// Whether the copy records no write at all.
    pub fn is_empty(&self) -> bool {
        match self {
            Copied::Whole(object) => object.is_empty(),
            Copied::Held(object) => object.is_empty(),
        }
    }

    /// The approximate size of the whole object, in bytes.
    pub fn bytes(&self) -> usize {
        match self {
            Copied::Whole(object) => object.encoded_bytes(),
            Copied::Held(object) => object.encoded_bytes() + object.value_bytes(),
        }
    }

    /// Returns the object without its values.
    pub fn into_metadata(self) -> Metadata {
        match self {
            Copied::Whole(object) => object.into_metadata(),
            Copied::Held(object) => object.into_metadata(),
        }
    }
}

impl Replica {
    /// Returns the local copy of a key without its flushed siblings. Large values are not read.
    pub fn peek(&self, key: &StorageKey) -> Result<Copied, Refusal> {
        self.glance(key).map_err(|trouble| self.refused(key, trouble))
    }

    pub(super) fn glance(&self, key: &StorageKey) -> Result<Copied, CopyReadError> {
        if let Some(record) = self.store.indexed_record(key.as_bytes())
            && let Ok(mut object) = record.object.with(|value| value.shared().ok_or(()))
        {
            self.flushes.drop_flushed(key.database(), &mut object);
            return Ok(Copied::Whole(object));
        }
        let Some(bytes) = self.store.get(key.as_bytes()).map_err(CopyReadError::Store)? else {
            return Ok(Copied::Whole(Object::default()));
        };
        if is_whole(&bytes) {
            let mut object = Record::decode_whole(&bytes).map_err(CopyReadError::Record)?;
            self.flushes.drop_flushed(key.database(), &mut object);
            return Ok(Copied::Whole(object));
        }
        if self.damaged_values.has(key) {
            return Err(CopyReadError::Record(NOT_THERE));
        }
        let mut object = Record::decode(&bytes).map_err(CopyReadError::Record)?.object;
        self.flushes.drop_flushed(key.database(), &mut object);
        Ok(Copied::Held(Box::new(object)))
    }

    /// Loads the large values of a copy that [`Replica::peek`] returned.
    pub fn complete(&self, key: &StorageKey, copy: Copied) -> Result<Object, Refusal> {
        self.completed(key, copy).map_err(|trouble| self.refused(key, trouble))
    }

    pub(super) fn completed(&self, key: &StorageKey, mut copy: Copied) -> Result<Object, CopyReadError> {
        for _ in 0..TRIES {
            let held = match copy {
                Copied::Whole(object) => return Ok(object),
                Copied::Held(held) => held,
            };
            if let Some(object) = self.read_blob((*held).clone()).map_err(CopyReadError::Store)? {
                return Ok(object);
            }
            // A blob is deleted soon after its record is replaced, so reread the record.
            copy = self.glance(key)?;
            if copy == Copied::Held(held) {
                break;
            }
        }
        self.damaged_values.add(key);
        Err(CopyReadError::Record(NOT_THERE))
    }

    /// Loads an object's values from the blob files. Returns `None` if one is missing.
    pub(super) fn read_blob(&self, held: Object<Held>) -> Result<Option<Object>, StorageError> {
        let whole = held.with(|value| match value {
            Held::Here(value) => Ok(value),
            Held::BlobRef(apart) => self.store.value(&apart).map_err(Some)?.ok_or(None),
        });
        whole.map(Some).or_else(|missing| missing.map_or(Ok(None), Err))
    }

    /// Encodes the current local object for other nodes. Returns `None` if it cannot be read.
    pub fn object_now(&self, key: &StorageKey) -> Option<Bytes> {
        let _memory = self.large_work.charge(self.decoded_bytes(key));
        self.read(key).ok().map(|object| object.to_bytes())
    }

    pub(super) fn refused(&self, key: &StorageKey, trouble: CopyReadError) -> Refusal {
        match trouble {
            CopyReadError::Store(error) => refusal("could not read a record", &error),
            CopyReadError::Record(damage) => self.note_damage(key, &damage),
        }
    }
}
