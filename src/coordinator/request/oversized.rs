//! Rejects oversized operations: keys that are too long to store, and values that are too large to send to other home
//! nodes.

use super::placement::policy;
use crate::domain::object::Object;
use crate::dynamo::message::operation::{Failure, Operation, OperationKind, Outcome};
use crate::membership::view::View;

/// The largest value that fits into a frame to another node. It equals Redis's limit.
pub const SENT_BYTES_MAX: usize = 512 << 20;

/// Whether the operation's key or value may be too large.
pub(in crate::coordinator) fn may_be_oversized(operation: &Operation) -> bool {
    let value = if let OperationKind::Put(put) = &operation.kind { put.value.as_ref() } else { None };
    !operation.key.is_storable() || value.is_some_and(|value| value.len() > SENT_BYTES_MAX)
}

/// The outcome of an oversized operation; `None` if it is within the limits.
pub(super) fn outcome(view: &View, operation: &Operation) -> Option<Outcome> {
    match operation.kind {
        _ if !may_be_oversized(operation) => None,
        OperationKind::Get | OperationKind::GetString | OperationKind::Query(_) => {
            Some(Outcome::Got(Object::default()))
        }
        OperationKind::GetMetadata | OperationKind::Probe => Some(Outcome::GotMetadata(Box::default())),
        _ if !operation.key.is_storable() => Some(Outcome::Failed(Failure::KeyTooLong)),
        // With N = 1, the value does not have to be sent to other replicas.
        _ => (policy(view, operation).n > 1).then_some(Outcome::Failed(Failure::ValueTooLong)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::key::{KEY_BYTES_MAX, StorageKey};
    use crate::dynamo::message::operation::{Basis, Put};
    use bytes::Bytes;

    fn put(value: Option<Bytes>) -> OperationKind {
        OperationKind::Put(Put { value, expiry: None, basis: Basis::Local, id: None })
    }

    #[test]
    fn an_oversized_key_reads_as_absent_and_cannot_be_written() {
        let view = View::five();
        let of = |bytes: usize, kind| outcome(&view, &Operation::new(StorageKey::any(0, &vec![b'k'; bytes]), kind));
        assert!(of(KEY_BYTES_MAX, OperationKind::Get).is_none() && of(KEY_BYTES_MAX, put(None)).is_none());
        assert!(
            matches!(of(KEY_BYTES_MAX + 1, OperationKind::Get), Some(Outcome::Got(object)) if object == Object::default())
        );
        assert!(matches!(of(KEY_BYTES_MAX + 1, put(None)), Some(Outcome::Failed(Failure::KeyTooLong))));
    }

    #[test]
    fn a_value_larger_than_a_frame_is_refused_if_it_must_be_replicated() {
        let mut view = View::five();
        let value = Bytes::from(vec![0; SENT_BYTES_MAX + 1]);
        let write = |value: Bytes| Operation::new(StorageKey::any(0, b"k"), put(Some(value)));
        assert!(outcome(&view, &write(value.slice(1..))).is_none());
        assert!(matches!(outcome(&view, &write(value.clone())), Some(Outcome::Failed(Failure::ValueTooLong))));
        view.policies[0].n = 1;
        assert!(outcome(&view, &write(value)).is_none());
    }
}
