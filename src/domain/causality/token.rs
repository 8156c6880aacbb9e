//! A causal context encoded as an opaque, checksummed token for clients.
//!
//! A client receives the token from a read and passes it back unchanged with the following write. The token is
//! therefore printable, versioned and checksummed. A damaged token causes an error and is never interpreted.
//!
//! # Encoding
//! These bytes are encoded as base64url without padding.
//! ```text
//! 0       version, 1
//! 1..     entries of 24 bytes, sorted by actor: node tag (8), epoch (8), HLC (8), all big-endian
//! ..      in the token of a write: that write as one more entry, twice
//! last 4  CRC32 of all preceding bytes, big-endian
//! ```

use super::{Actor, Context, Dot, Hlc, NodeTag};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

const VERSION: u8 = 1;
const ENTRY_BYTES: usize = 24;

/// A client's write cannot grow an object's context past this number of entries. Merges can, so a token may have twice as
/// many.
pub const ENTRIES_MAX: usize = 8192;

/// Precedes the token of a JSON document. Base64url has no dot, so no other token starts like this.
pub const DOCUMENT_PREFIX: &str = "json.";

/// The writes that a client has read or made, and that its next write therefore replaces.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Token {
    /// What the client has read.
    pub seen: Context,
    /// The client's last write. An entry in `seen` would also cover what the same node wrote for other clients.
    pub written: Option<Dot>,
}

impl Token {
    pub fn encode(&self) -> String {
        encode_with(&self.seen, self.written)
    }
}

/// Why a token could not be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// Not base64url, too short, or of a wrong length.
    #[error("it is not a context that this server issued")]
    Malformed,
    /// The checksum does not match, so the token has been altered.
    #[error("it is damaged: its checksum does not match")]
    Damaged,
    /// The token comes from another version of the server.
    #[error("it has version {0}, but this server reads version {VERSION}")]
    Version(u8),
}

/// Encodes the context of a read as a token.
pub fn encode(seen: &Context) -> String {
    encode_with(seen, None)
}

fn encode_with(seen: &Context, written: Option<Dot>) -> String {
    let mut bytes = Vec::with_capacity(1 + (seen.entries().len() + 2) * ENTRY_BYTES + 4);
    bytes.push(VERSION);
    let written = written.map(|dot| (dot.actor, dot.hlc));
    for (actor, hlc) in seen.entries().iter().copied().chain(written).chain(written) {
        for word in [actor.node.0, actor.actor_epoch.0, hlc.0] {
            bytes.extend_from_slice(&word.to_be_bytes());
        }
    }
    let check = crc32fast::hash(&bytes);
    bytes.extend_from_slice(&check.to_be_bytes());
    URL_SAFE_NO_PAD.encode(bytes)
}

/// Whether a token was issued for a JSON document.
pub fn is_of_document(text: &[u8]) -> bool {
    text.starts_with(DOCUMENT_PREFIX.as_bytes())
}

pub fn decode(text: &[u8]) -> Result<Token, TokenError> {
    let text = text.strip_prefix(DOCUMENT_PREFIX.as_bytes()).unwrap_or(text);
    if text.len() > (1 + 2 * ENTRIES_MAX * ENTRY_BYTES + 4) * 4 / 3 + 4 {
        return Err(TokenError::Malformed);
    }
    let bytes = URL_SAFE_NO_PAD.decode(text).map_err(|_| TokenError::Malformed)?;
    let (body, check) = bytes.split_last_chunk::<4>().ok_or(TokenError::Malformed)?;
    if crc32fast::hash(body) != u32::from_be_bytes(*check) {
        return Err(TokenError::Damaged);
    }
    let (version, entries) = body.split_first().ok_or(TokenError::Malformed)?;
    if *version != VERSION {
        return Err(TokenError::Version(*version));
    }
    let (entries, written) = match entries.as_chunks::<ENTRY_BYTES>() {
        ([entries @ .., written, again], []) if written == again => (entries, Some(entry(written))),
        (entries, []) => (entries, None),
        _ => return Err(TokenError::Malformed),
    };
    let seen = entries.iter().map(|bytes| entry(bytes)).collect();
    Ok(Token { seen, written: written.map(|(actor, hlc)| Dot { hlc, actor }) })
}

fn entry(bytes: &[u8]) -> (Actor, Hlc) {
    let mut words = bytes.chunks_exact(8).map(|word| word.iter().fold(0, |sum, byte| sum << 8 | u64::from(*byte)));
    let mut next = || words.next().unwrap_or_default();
    (Actor { node: NodeTag(next()), actor_epoch: Hlc(next()) }, Hlc(next()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn context_round_trips(
            entries in proptest::collection::vec((any::<u64>(), any::<u64>(), any::<u64>()), 0..20)
        ) {
            let context: Context =
                entries.into_iter().map(|(n, b, h)| (Actor { node: NodeTag(n), actor_epoch: Hlc(b) }, Hlc(h))).collect();
            let last = context.entries().last().map(|(actor, hlc)| Dot { hlc: *hlc, actor: *actor });
            for written in [None, last] {
                let token = Token { seen: context.clone(), written };
                prop_assert_eq!(decode(token.encode().as_bytes()), Ok(token));
            }
        }

        #[test]
        fn changed_character_is_detected(at in 0usize..40, letter in "[A-Za-z0-9_-]") {
            let context: Context = [(Actor { node: NodeTag(7), actor_epoch: Hlc(8) }, Hlc(9))].into_iter().collect();
            let text = encode(&context);
            let mut changed = text.clone();
            changed.replace_range(at % text.len()..at % text.len() + 1, &letter);
            prop_assert!(changed == text || decode(changed.as_bytes()).is_err());
        }

        #[test]
        fn arbitrary_bytes_are_rejected_without_panicking(bytes in proptest::collection::vec(any::<u8>(), 0..100)) {
            prop_assert!(decode(&bytes).is_err());
        }
    }
}
