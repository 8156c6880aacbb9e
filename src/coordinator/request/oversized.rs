//! Rejects oversized operations: keys that are too long to store, and values that are too large to send to other home
//! nodes.

use super::route::policy;
use super::waits::Times;
use crate::coordinator::{Asker, Coordinator};
use crate::domain::object::Object;
use crate::dynamo::message::operation::{Failure, Operation, OperationKind, Outcome};
use crate::membership::view::View;
use std::pin::Pin;
use std::sync::Arc;
use tokio::time::Instant;

/// The longest value that fits into a frame to another node: Redis's longest.
pub const SENT_BYTES_MAX: usize = 512 << 20;

/// What [`Coordinator::run_from`] gives.
type Ran = (Vec<Outcome>, Times);

impl Coordinator {
    /// As [`Coordinator::run_from`], where something may come to nothing ([`may_be_oversized`]): nobody is asked about that. An error: nothing
    /// does, and the operations are still to be run.
    pub(in crate::coordinator) fn run_others<'a>(
        self: &'a Arc<Self>,
        operations: Vec<Operation>,
        asker: Asker<'a>,
        now: Instant,
    ) -> Pin<Box<dyn Future<Output = Result<Ran, Vec<Operation>>> + Send + 'a>> {
        Box::pin(async move {
            let view = self.view();
            let known: Vec<Option<Outcome>> = operations.iter().map(|operation| outcome(&view, operation)).collect();
            if known.iter().all(Option::is_none) {
                return Err(operations);
            }
            let others = operations.into_iter().zip(&known).filter(|(_, known)| known.is_none());
            let (ran, times) = self.run_from(others.map(|(operation, _)| operation).collect(), asker, now).await;
            let mut ran = ran.into_iter();
            let lost = || Outcome::Failed(Failure::ForwardLost);
            Ok((known.into_iter().map(|known| known.or_else(|| ran.next()).unwrap_or_else(lost)).collect(), times))
        })
    }
}

/// Whether it may come to nothing for its length.
pub(in crate::coordinator) fn may_be_oversized(operation: &Operation) -> bool {
    let value = if let OperationKind::Put(put) = &operation.kind { put.value.as_ref() } else { None };
    !operation.key.is_storable() || value.is_some_and(|value| value.len() > SENT_BYTES_MAX)
}

/// What comes of an operation that is too long; `None` if it is not.
fn outcome(view: &View, operation: &Operation) -> Option<Outcome> {
    match operation.kind {
        _ if !may_be_oversized(operation) => None,
        OperationKind::Get | OperationKind::GetString | OperationKind::Ask(_) => Some(Outcome::Got(Object::default())),
        OperationKind::GetMetadata | OperationKind::Probe => Some(Outcome::GotMetadata(Box::default())),
        _ if !operation.key.is_storable() => Some(Outcome::Failed(Failure::KeyTooLong)),
        // Who keeps the only copy need not send it.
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
    fn a_key_that_is_too_long_is_empty_and_stays_so() {
        let view = View::five();
        let of = |bytes: usize, kind| {
            outcome(
                &view,
                &Operation {
                    key: StorageKey::any(0, &vec![b'k'; bytes]),
                    kind,
                    r: None,
                    w: None,
                    local: Default::default(),
                },
            )
        };
        assert!(of(KEY_BYTES_MAX, OperationKind::Get).is_none() && of(KEY_BYTES_MAX, put(None)).is_none());
        assert!(
            matches!(of(KEY_BYTES_MAX + 1, OperationKind::Get), Some(Outcome::Got(object)) if object == Object::default())
        );
        assert!(matches!(of(KEY_BYTES_MAX + 1, put(None)), Some(Outcome::Failed(Failure::KeyTooLong))));
    }

    #[test]
    fn a_value_that_no_frame_holds_is_refused_where_others_are_to_have_it() {
        let mut view = View::five();
        let value = Bytes::from(vec![0; SENT_BYTES_MAX + 1]);
        let write = |value: Bytes| Operation {
            key: StorageKey::any(0, b"k"),
            kind: put(Some(value)),
            r: None,
            w: None,
            local: Default::default(),
        };
        assert!(outcome(&view, &write(value.slice(1..))).is_none());
        assert!(matches!(outcome(&view, &write(value.clone())), Some(Outcome::Failed(Failure::ValueTooLong))));
        view.policies[0].n = 1;
        assert!(outcome(&view, &write(value)).is_none());
    }
}
