//! Rebuild messages, with which a node fetches pages of another home node's records to restore its own copies.
//!
//! ```text
//! request   0 (data), 3 (fill), partition u16, after piece (a storage key; empty: from the start)
//! response  flag filling, flag more, GC watermark u64, then until the end: key piece, object piece
//! ```

use super::data::{read_key, read_optional_key};
use super::data_plane::{DATA, RequestKind};
use crate::domain::causality::Hlc;
use crate::domain::key::StorageKey;
use crate::util::codec::{Damaged, Reader, put_bytes, put_flag, put_u16, put_u64};
use bytes::Bytes;

/// A page ends once its keys and objects reach this size.
pub const PAGE_BYTES: usize = 1 << 20;

/// Stands for the object of a collection that has to be fetched in [pieces](super::pieces).
pub const IN_PIECES: Bytes = Bytes::from_static(&[u8::MAX]);

/// Asks for a page.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RebuildRequest {
    pub partition: u16,
    /// The last key of the previous page.
    pub after: Option<StorageKey>,
}

impl RebuildRequest {
    /// Encodes the message as a frame body.
    pub fn into_body(self) -> Vec<u8> {
        let mut out = vec![DATA, RequestKind::Rebuild as u8];
        put_u16(&mut out, self.partition);
        put_bytes(&mut out, self.after.as_ref().map_or(&[][..], StorageKey::as_bytes));
        out
    }

    /// Decodes a body without its first two bytes.
    pub fn read(body: &Bytes) -> Result<RebuildRequest, Damaged> {
        let mut reader = Reader::over(body);
        let partition = reader.u16()?;
        let after = read_optional_key(&mut reader)?;
        reader.finish()?;
        Ok(RebuildRequest { partition, after })
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Page {
    /// Whether the sender has lost copies itself, so that the page may be incomplete.
    pub rebuilding: bool,
    pub more: bool,
    /// The sender's GC watermark, from before it read the page.
    pub gc_watermark: Hlc,
    /// The keys with their encoded objects.
    pub objects: Vec<(StorageKey, Bytes)>,
}

impl Page {
    /// Removes the collections that are listed as [`IN_PIECES`], and returns their keys.
    pub fn take_large(&mut self) -> Vec<StorageKey> {
        let large = self.objects.extract_if(.., |(_, object)| *object == IN_PIECES);
        large.map(|(key, _)| key).collect()
    }

    /// Encodes the message as a frame body.
    pub fn into_body(self) -> Vec<u8> {
        let mut out = Vec::with_capacity(PAGE_BYTES);
        put_flag(&mut out, self.rebuilding);
        put_flag(&mut out, self.more);
        put_u64(&mut out, self.gc_watermark.0);
        for (key, object) in &self.objects {
            put_bytes(&mut out, key.as_bytes());
            put_bytes(&mut out, object);
        }
        out
    }

    pub fn read(body: &Bytes) -> Result<Page, Damaged> {
        let mut reader = Reader::over(body);
        let rebuilding = reader.flag()?;
        let more = reader.flag()?;
        let gc_watermark = Hlc(reader.u64()?);
        let mut objects = Vec::new();
        while reader.remaining() > 0 {
            objects.push((read_key(&mut reader)?, reader.shared()?));
        }
        Ok(Page { rebuilding, more, gc_watermark, objects })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn pages_and_requests_round_trip() {
        let key = StorageKey::new(2, b"key").unwrap();
        for after in [None, Some(key.clone())] {
            let request = RebuildRequest { partition: 7, after };
            let body = Bytes::from(request.clone().into_body());
            assert_eq!(RebuildRequest::read(&body.slice(2..)), Ok(request));
        }
        let page = Page { rebuilding: false, more: true, gc_watermark: Hlc(9), objects: vec![(key, "object".into())] };
        assert_eq!(Page::read(&Bytes::from(page.clone().into_body())), Ok(page));
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_are_an_error_not_a_panic(bytes in proptest::collection::vec(any::<u8>(), 0..100)) {
            let body = Bytes::from(bytes);
            let _ = (RebuildRequest::read(&body), Page::read(&body));
        }
    }
}
