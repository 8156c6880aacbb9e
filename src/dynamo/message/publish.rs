//! Pub/sub messages between nodes: published messages, and queries about subscriptions.
//!
//! # Encoding
//! Each request follows the two bytes described in [`super::data_plane`].
//! ```text
//! Publish         is shard channel (0 or 1), channel (piece), message (all remaining bytes)
//!   response      number of receivers (u64)
//! Subscriptions   kind (u8): 0 channels, 1 patterns, 2 shard channels;
//!                 selection (0 or 1): 0 names that match a pattern, given as a list of zero or one piece,
//!                 1 exactly these names, given as a list of pieces
//!   response      list of: name (piece), number of subscribers (u32)
//! ```
//!
//! # Invalid input
//! Decoding rejects trailing bytes and unknown kinds. It never returns a partly decoded message.

use super::data_plane::{DATA, RequestKind};
use super::transaction::RequestId;
use crate::util::codec::{Damaged, Reader, put_bytes, put_count, put_flag, put_u32};
use bytes::Bytes;

/// A message on its way to another node's subscribers.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Published {
    pub shard: bool,
    pub channel: Bytes,
    pub message: Bytes,
}

impl Published {
    /// Encodes the message as a frame body.
    pub fn body(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(7 + self.channel.len() + self.message.len());
        out.extend([DATA, RequestKind::Publish as u8]);
        put_flag(&mut out, self.shard);
        put_bytes(&mut out, &self.channel);
        out.extend_from_slice(&self.message);
        out
    }

    /// Decodes a body without its first two bytes.
    pub fn read(body: &Bytes) -> Result<Published, Damaged> {
        let mut reader = Reader::over(body);
        let (shard, channel) = (reader.flag()?, reader.shared()?);
        let message = reader.shared_slice(reader.remaining())?;
        Ok(Published { shard, channel, message })
    }
}

/// Identifies a message in the record of a forwarded transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
pub struct MessageId {
    /// The stream of the request.
    pub stream: u64,
    /// The request's number in that stream.
    pub request: u64,
    /// The message's position among those of the request.
    pub position: u32,
}

impl MessageId {
    /// The ID of one of a request's messages.
    pub fn of(request: RequestId, position: u32) -> MessageId {
        MessageId { stream: request.stream, request: request.number, position }
    }
}

/// The node that sends a copy of a recorded message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Sender {
    /// The node that has committed the transaction.
    Executor,
    /// The client's node, after it has lost the executor's response.
    Origin,
}

/// Which names are asked about.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Names {
    /// The names that have subscribers, optionally filtered by a glob pattern.
    Matching(Option<Bytes>),
    /// Exactly these names.
    These(Vec<Bytes>),
}

/// Requests the subscriptions of a node's clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Survey {
    /// The kind of subscription: 0 for channels, 1 for patterns, 2 for shard channels.
    pub kind: u8,
    /// The names to report.
    pub names: Names,
}

/// The number of kinds of subscriptions.
const KINDS: u8 = 3;

impl Survey {
    /// Encodes the message as a frame body.
    pub fn body(&self) -> Vec<u8> {
        let mut out = vec![DATA, RequestKind::Subscriptions as u8, self.kind];
        let (exactly, names) = match &self.names {
            Names::Matching(pattern) => (false, pattern.as_slice()),
            Names::These(names) => (true, &names[..]),
        };
        put_flag(&mut out, exactly);
        put_count(&mut out, names.len());
        names.iter().for_each(|name| put_bytes(&mut out, name));
        out
    }

    /// Decodes a body without its first two bytes.
    pub fn read(body: &Bytes) -> Result<Survey, Damaged> {
        let mut reader = Reader::over(body);
        let kind = reader.u8()?;
        if kind >= KINDS {
            return Err(Damaged::Malformed("kind of subscription"));
        }
        let exactly = reader.flag()?;
        let mut names = (0..reader.count(4)?).map(|_| reader.shared()).collect::<Result<Vec<_>, _>>()?;
        reader.finish()?;
        match exactly {
            true => Ok(Survey { kind, names: Names::These(names) }),
            false if names.len() <= 1 => Ok(Survey { kind, names: Names::Matching(names.pop()) }),
            false => Err(Damaged::Malformed("number of patterns")),
        }
    }
}

/// The number of subscribers for each name.
pub type Subscribed = Vec<(Bytes, u32)>;

/// The answer to a [`Survey`].
pub fn surveyed_body(subscribed: &Subscribed) -> Vec<u8> {
    let mut out = Vec::new();
    put_count(&mut out, subscribed.len());
    for (name, count) in subscribed {
        put_bytes(&mut out, name);
        put_u32(&mut out, *count);
    }
    out
}

/// Reads the answer to a [`Survey`].
pub fn read_surveyed(body: &Bytes) -> Result<Subscribed, Damaged> {
    let mut reader = Reader::over(body);
    let count = reader.count(8)?;
    let subscribed = (0..count).map(|_| Ok((reader.shared()?, reader.u32()?))).collect::<Result<_, Damaged>>()?;
    reader.finish()?;
    Ok(subscribed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn bytes() -> impl Strategy<Value = Bytes> {
        prop::collection::vec(any::<u8>(), 0..20).prop_map(Bytes::from)
    }

    fn names() -> impl Strategy<Value = Names> {
        prop_oneof![
            prop::option::of(bytes()).prop_map(Names::Matching),
            prop::collection::vec(bytes(), 0..4).prop_map(Names::These),
        ]
    }

    fn rest(body: Vec<u8>) -> Bytes {
        Bytes::from(body).slice(2..)
    }

    proptest! {
        #[test]
        fn requests_round_trip(
            shard: bool, channel in bytes(), message in bytes(), kind in 0..KINDS, names in names()
        ) {
            let published = Published { shard, channel, message };
            prop_assert_eq!(Published::read(&rest(published.body())), Ok(published));
            let survey = Survey { kind, names };
            prop_assert_eq!(Survey::read(&rest(survey.body())), Ok(survey));
        }

        #[test]
        fn responses_round_trip(subscribed in prop::collection::vec((bytes(), any::<u32>()), 0..4)) {
            prop_assert_eq!(read_surveyed(&surveyed_body(&subscribed).into()), Ok(subscribed));
        }

        #[test]
        fn any_bytes_are_read_or_refused(body in bytes()) {
            if let Ok(published) = Published::read(&body) {
                prop_assert_eq!(rest(published.body()), body.clone());
            }
            if let Ok(survey) = Survey::read(&body) {
                prop_assert_eq!(rest(survey.body()), body.clone());
            }
            if let Ok(subscribed) = read_surveyed(&body) {
                prop_assert_eq!(Bytes::from(surveyed_body(&subscribed)), body);
            }
        }
    }

    #[test]
    fn unknown_kinds_and_multiple_patterns_are_refused() {
        let survey = Survey { kind: KINDS, names: Names::Matching(None) };
        assert_eq!(Survey::read(&rest(survey.body())), Err(Damaged::Malformed("kind of subscription")));
        let mut two = Survey { kind: 0, names: Names::These(vec![Bytes::new(), Bytes::new()]) }.body();
        two[3] = 0;
        assert_eq!(Survey::read(&rest(two)), Err(Damaged::Malformed("number of patterns")));
    }
}
