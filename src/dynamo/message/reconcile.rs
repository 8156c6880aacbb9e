//! The messages with which two home nodes [reconcile](crate::domain::object::indexed::difference) a large collection.
//!
//! ```text
//! request   0 (data), 10 (reconcile), key piece, then:
//!             flag 1  an outline: summary, a piece with its context as an object without siblings, a list of u64 sums
//!             flag 0  "ask me": the receiver should fetch the difference from the requester
//! response  empty: the whole collection has to be sent; otherwise
//!             to an outline: summary, a list of flags, one for each sum, and an object piece
//!             to "ask me":   u8 1, once the receiver has stored what the requester holds
//! ```

use super::data::read_key;
use super::data_plane::{DATA, RequestKind};
use crate::domain::key::StorageKey;
use crate::domain::object::Object;
use crate::domain::object::indexed::difference::{Difference, Outline};
use crate::domain::object::summary::Summary;
use crate::util::codec::{Damaged, Reader, put_bytes, put_count, put_flag, put_u64};
use bytes::Bytes;

/// The response of a node that has merged the requester's copy.
pub const TAKEN: &[u8] = &[1];

/// A request to reconcile one collection.
#[derive(Clone, Debug, PartialEq)]
pub struct ReconcileRequest {
    /// The collection's key.
    pub key: StorageKey,
    /// The outline of the requester's copy. With `None`, the receiver should fetch the difference from the requester.
    pub outline: Option<Outline>,
}

/// The body of a [`ReconcileRequest`].
pub fn request_body(key: &StorageKey, outline: Option<&Outline>) -> Vec<u8> {
    let mut out = vec![DATA, RequestKind::Reconcile as u8];
    put_bytes(&mut out, key.as_bytes());
    put_flag(&mut out, outline.is_some());
    if let Some(Outline { summary, context, sums }) = outline {
        summary.encode(&mut out);
        Object::<Bytes> { context: context.clone(), ..Object::default() }.encode_piece(&mut out);
        put_count(&mut out, sums.len());
        sums.iter().for_each(|sum| put_u64(&mut out, *sum));
    }
    out
}

impl ReconcileRequest {
    /// Decodes a body without its first two bytes.
    pub fn read(body: &Bytes) -> Result<ReconcileRequest, Damaged> {
        let mut reader = Reader::over(body);
        let key = read_key(&mut reader)?;
        let outline = reader.flag()?.then(|| read_outline(&mut reader)).transpose()?;
        reader.finish()?;
        Ok(ReconcileRequest { key, outline })
    }
}

fn read_outline(reader: &mut Reader<'_>) -> Result<Outline, Damaged> {
    let summary = Summary::read(reader)?;
    let context = Object::<Bytes>::decode(&reader.shared()?)?.context;
    let sums: Vec<u64> = (0..reader.count(size_of::<u64>())?).map(|_| reader.u64()).collect::<Result<_, _>>()?;
    if sums.is_empty() {
        return Err(Damaged::Malformed("outline without buckets"));
    }
    Ok(Outline { summary, context, sums })
}

/// The answer to an outline.
pub fn difference_body(Difference { summary, differs, part }: &Difference) -> Vec<u8> {
    let mut out = Vec::new();
    summary.encode(&mut out);
    put_count(&mut out, differs.len());
    differs.iter().for_each(|differs| put_flag(&mut out, *differs));
    part.encode_piece(&mut out);
    out
}

/// Reads what [`difference_body`] has made.
pub fn read_difference(body: &Bytes) -> Result<Difference, Damaged> {
    let mut reader = Reader::over(body);
    let summary = Summary::read(&mut reader)?;
    let differs = (0..reader.count(1)?).map(|_| reader.flag()).collect::<Result<_, _>>()?;
    let part = Object::<Bytes>::decode(&reader.shared()?)?.into_held();
    reader.finish()?;
    Ok(Difference { summary, differs, part })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::causality::{Actor, Context, Hlc, NodeTag};

    #[test]
    fn messages_round_trip_and_truncated_ones_are_refused() {
        let key = StorageKey::new(3, b"key").unwrap();
        let context: Context = [(Actor { node: NodeTag(3), actor_epoch: Hlc(4) }, Hlc(9))].into_iter().collect();
        let summary = Summary { seen: context.clone(), ..Summary::default() };
        let outline = |sums| Some(Outline { summary: summary.clone(), context: context.clone(), sums });
        let body = |outline: &Option<Outline>| Bytes::from(request_body(&key, outline.as_ref())).slice(2..);
        for outline in [None, outline(vec![1, u64::MAX])] {
            let body = body(&outline);
            assert_eq!(ReconcileRequest::read(&body), Ok(ReconcileRequest { key: key.clone(), outline }));
            assert!((0..body.len()).all(|end| ReconcileRequest::read(&body.slice(..end)).is_err()));
        }
        assert!(ReconcileRequest::read(&body(&outline(Vec::new()))).is_err());
        let difference =
            Difference { summary, differs: vec![true, false], part: Object { context, ..Object::default() } };
        let body = Bytes::from(difference_body(&difference));
        assert_eq!(read_difference(&body), Ok(difference));
        assert!((0..body.len()).all(|end| read_difference(&body.slice(..end)).is_err()));
    }
}
