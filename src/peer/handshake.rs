//! The handshake: mutual challenge-response authentication with HMAC-SHA-256 over the cluster's shared secret.
//!
//! ```text
//! dialer                                              acceptor
//!   | -- Hello(a) ------------------------------------> |   same protocol? same cluster?
//!   | <- Welcome(hello b, HMAC(secret, "accept" a b)) - |
//!   | -- Proof(HMAC(secret, "dial" a b)) -------------> |
//!   | <- Accepted ------------------------------------- |
//! ```
//!
//! Either side may send `Refused(why)` instead of its next message. Each proof (a *seal*) is an HMAC-SHA-256 over a
//! label and the exact bytes of both hellos, so no field of a hello (node id, incarnation, address) can be altered. The
//! two sides use different labels, which prevents reflecting a seal back to its sender. Seals are compared in constant
//! time. This module is pure: it uses no sockets and no randomness.
//!
//! If the cluster has a secret, everything after the handshake travels in [sealed records](super::seal). Their keys
//! are derived like the seals, with their own labels.
//!
//! # Replacing the secret
//! A node may have a previous secret too, and two nodes connect if they share either. Such an acceptor seals its welcome
//! with the previous secret, and appends the seal of the current one. The dialer continues
//! with the newest of its secrets that matches one of the seals.
//!
//! # Protocol levels
//! A rolling upgrade works only from the previous release. Each hello is followed by the sender's protocol level, a bit
//! mask, and a node refuses a peer whose level is too old. A release that adds messages sets one more bit for all of them.

use super::seal::{SealKeys, Secrecy};
use super::settings::Identity;
use crate::domain::causality::NodeId;
use crate::dynamo::gossip::identity::{Lineage, Objection};
use hmac::{Hmac, KeyInit, Mac};
use serde::{Deserialize, Serialize};
use sha2::Sha256;
use std::sync::Arc;
use subtle::ConstantTimeEq;

/// The protocol this program speaks.
pub const PROTOCOL_VERSION: u16 = 1;

/// The messages that a release understands. Each level sets one more bit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Level(pub u32);

impl Level {
    /// The level of release 0.8, which is the oldest that this release accepts.
    pub const V8: Level = Level((1 << 20) - 1);
    /// The level of release 0.9.
    pub const V9: Level = Level((1 << 21) - 1);
}

/// The level of this release. A check for a feature must name the level that introduced it instead, so that the check
/// stays correct when this one rises.
pub const PROTOCOL_LEVEL: Level = Level::V9;

type Seal = [u8; 32];

/// A node's description of itself. The version must always stay the first field, so that every release can read it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// The protocol the node speaks.
    pub version: u16,
    pub cluster_name: String,
    pub node_id: NodeId,
    /// The node's incarnation.
    pub start_number: u64,
    /// The host under which it can be reached.
    pub host: String,
    /// The port, at that host, of its listener.
    pub cluster_port: u16,
    /// A random nonce, which is never reused.
    pub nonce: [u8; 16],
    /// The node's protocol level, which is sent after the other fields.
    #[serde(skip)]
    pub level: Level,
    /// The history of the node's directory, which follows the level.
    #[serde(skip)]
    pub lineage: Arc<Lineage>,
    /// Whether clients need a password, which follows the lineage. A node below [`Level::V9`] does not say.
    #[serde(skip)]
    pub has_password: Option<bool>,
}

/// Why a node refuses a connection. Only handshake messages have been exchanged.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// The names of the clusters differ.
    #[error(
        "the nodes belong to different clusters: the refusing node is in {0:?}; check `cluster-name` and the address"
    )]
    Cluster(String),
    /// The protocols differ.
    #[error("the nodes speak different protocols (the refusing node speaks {0}); run the same release on both")]
    Version(u16),
    /// The seal is invalid.
    #[error("the nodes do not share one secret; set the same `cluster-secret` on both")]
    Secret,
    /// Both have the same node id.
    #[error("both ends have the same node id: either they are the same node, or a data directory was copied")]
    SameNode,
    /// The message is not the expected handshake message.
    #[error(
        "received something other than a handshake that this release understands; check that the address is a cluster \
         port"
    )]
    Unreadable,
    /// Nodes on other machines are refused unless the cluster has a secret.
    #[error(
        "the refusing node is in protected mode, and accepts nodes on other machines only if it has a \
         `cluster-secret`; set the same `cluster-secret` on all nodes or, on a trusted network, set `protected-mode \
         no`"
    )]
    Protected,
    /// The refused node has been permanently removed from the cluster.
    #[error(
        "the refused node was permanently removed from the cluster, or declared dead; to join it as a new node, start \
         with an empty directory"
    )]
    Removed,
    /// The node with this address has too old a protocol level. That node could not decode this variant, so [`refuse`]
    /// sends [`Refusal::Version`] instead.
    #[error(
        "the node at {0:?} runs a release older than 0.8, which cannot share a cluster with this release; nothing was \
         changed; upgrade every node to release 0.8 first, then to this release"
    )]
    OldRelease(String),
    /// The refused node is not the current one with its id.
    #[error("{0}")]
    Identity(Objection),
    /// Like [`Refusal::Removed`], but the node must not return by itself.
    #[error(
        "the refused node was forgotten with FORCE, so it may hold the only copy of some writes; keep its directory; to \
         join it as a new node, start with an empty one"
    )]
    ForcedOut,
    /// The node with this address runs the previous release. It gets [`Refusal::Version`] too.
    #[error(
        "the node at {0:?} runs the previous release, but this cluster has confirmed its upgrade; nothing was changed; \
         upgrade that node"
    )]
    UpgradeConfirmed(String),
    /// A node with a password accepts no new node unless the cluster has a secret.
    #[error(
        "the refusing node has a password but no `cluster-secret`, so no new node may join its cluster; set the same \
         `cluster-secret` on all nodes"
    )]
    NoSecret,
    /// One of the nodes would serve the other's data without a password.
    #[error(
        "only one of the nodes asks its clients for a password, so the other would serve their data to anyone; set \
         `requirepass`, or a password for the user `default`, on both or on neither"
    )]
    Password,
}

#[derive(Serialize, Deserialize)]
enum Handshake<'a> {
    Hello(&'a [u8]),
    Welcome { hello: &'a [u8], seal: Seal },
    Proof(Seal),
    Accepted,
    Refused(Refusal),
}

/// A failed handshake: which side refused, and why.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HandshakeError {
    /// The other side refused us.
    #[error("refused by the other node: {0}")]
    Theirs(Refusal),
    /// This node refuses the peer, and should notify it with [`refuse`].
    #[error("the other node is refused: {0}")]
    Ours(Refusal),
}

/// The dialing side, after its hello.
pub struct Dialer {
    hello: Vec<u8>,
}

impl Dialer {
    /// Returns the dialer and its first message.
    pub fn start(identity: &Identity, nonce: [u8; 16]) -> (Dialer, Vec<u8>) {
        let hello = hello_bytes(identity, nonce);
        let handshake = encode(&Handshake::Hello(&hello));
        (Dialer { hello }, handshake)
    }

    /// Checks the acceptor's welcome. Returns its hello, the session keys if there is a secret, and the next message to
    /// send.
    pub fn welcome(
        &self,
        identity: &Identity,
        handshake: &[u8],
    ) -> Result<(Hello, Option<SealKeys>, Vec<u8>), HandshakeError> {
        let (Handshake::Welcome { hello: theirs, seal }, second_seal) = decode(handshake)? else {
            return Err(HandshakeError::Ours(Refusal::Unreadable));
        };
        let hello = read_hello(identity, theirs).map_err(HandshakeError::Ours)?;
        let is_shared = |ours: &Derived| bool::from(ours.welcome.ct_eq(&seal) | ours.welcome[..].ct_eq(second_seal));
        let shared = derive(identity, &self.hello, theirs, hello.level).into_iter().find(is_shared);
        let Derived { proof, keys, .. } = shared.ok_or(HandshakeError::Ours(Refusal::Secret))?;
        Ok((hello, keys, encode(&Handshake::Proof(proof))))
    }

    /// Checks that the acceptor has accepted the proof.
    pub fn accepted(&self, handshake: &[u8]) -> Result<(), HandshakeError> {
        match decode(handshake)?.0 {
            Handshake::Accepted => Ok(()),
            _ => Err(HandshakeError::Ours(Refusal::Unreadable)),
        }
    }
}

/// The accepting side, after its welcome.
pub struct Acceptor {
    hello: Hello,
    offered: Vec<Derived>,
}

impl Acceptor {
    /// Checks a dialer's hello. Returns the acceptor and the next message to send.
    pub fn start(
        identity: &Identity,
        nonce: [u8; 16],
        handshake: &[u8],
    ) -> Result<(Acceptor, Vec<u8>), HandshakeError> {
        let Handshake::Hello(theirs) = decode(handshake)?.0 else {
            return Err(HandshakeError::Ours(Refusal::Unreadable));
        };
        let hello = read_hello(identity, theirs).map_err(HandshakeError::Ours)?;
        let ours = hello_bytes(identity, nonce);
        let offered = derive(identity, theirs, &ours, hello.level);
        let (oldest, newer) = offered.split_last().expect("the current secret is always offered");
        let mut welcome = encode(&Handshake::Welcome { hello: &ours, seal: oldest.welcome });
        welcome.extend(newer.iter().flat_map(|derived| derived.welcome));
        Ok((Acceptor { hello, offered }, welcome))
    }

    /// What the dialer claims to be. Nothing has proved it yet.
    pub fn claimed(&self) -> &Hello {
        &self.hello
    }

    /// Checks the dialer's proof. Returns its authenticated hello, the session keys if there is a secret, and the next
    /// message to send.
    pub fn proof(self, handshake: &[u8]) -> Result<(Hello, Option<SealKeys>, Vec<u8>), HandshakeError> {
        let Handshake::Proof(seal) = decode(handshake)?.0 else {
            return Err(HandshakeError::Ours(Refusal::Unreadable));
        };
        let shared = self.offered.into_iter().find(|offered| offered.proof.ct_eq(&seal).into());
        let Derived { keys, .. } = shared.ok_or(HandshakeError::Ours(Refusal::Secret))?;
        // The dialer's outgoing key is the acceptor's incoming key.
        let keys = keys.map(|keys| SealKeys { out: keys.into, into: keys.out, ..keys });
        Ok((self.hello, keys, encode(&Handshake::Accepted)))
    }
}

/// The message that tells the other side why it is refused.
pub fn refuse(refusal: &Refusal) -> Vec<u8> {
    encode(&Handshake::Refused(match refusal {
        Refusal::OldRelease(_) | Refusal::UpgradeConfirmed(_) => Refusal::Version(PROTOCOL_VERSION),
        refusal => refusal.clone(),
    }))
}

fn hello_bytes(identity: &Identity, nonce: [u8; 16]) -> Vec<u8> {
    let mut hello = encode(&Hello {
        version: PROTOCOL_VERSION,
        cluster_name: identity.cluster_name.clone(),
        node_id: identity.node_id,
        start_number: identity.start_number,
        host: identity.host.clone(),
        cluster_port: identity.cluster_port,
        nonce,
        level: PROTOCOL_LEVEL,
        lineage: Arc::default(),
        has_password: None,
    });
    hello.extend(encode(&PROTOCOL_LEVEL.0));
    hello.extend(encode(&identity.lineage));
    hello.extend(encode(&identity.has_password()));
    hello
}

/// Decodes a hello. The version is checked first, because another version may have a different layout.
fn read_hello(identity: &Identity, bytes: &[u8]) -> Result<Hello, Refusal> {
    let (version, _) = postcard::take_from_bytes::<u16>(bytes).map_err(|_| Refusal::Unreadable)?;
    if version != PROTOCOL_VERSION {
        return Err(Refusal::Version(PROTOCOL_VERSION));
    }
    let (hello, rest) = postcard::take_from_bytes::<Hello>(bytes).map_err(|_| Refusal::Unreadable)?;
    if hello.cluster_name != identity.cluster_name {
        return Err(Refusal::Cluster(identity.cluster_name.clone()));
    }
    if hello.node_id == identity.node_id {
        return Err(Refusal::SameNode);
    }
    let (level, rest) = postcard::take_from_bytes::<u32>(rest).unwrap_or_default();
    let level = Level(level);
    if level < Level::V8 {
        return Err(Refusal::OldRelease(format!("{}:{}", hello.host, hello.cluster_port)));
    }
    let (lineage, rest) = postcard::take_from_bytes::<Lineage>(rest).unwrap_or_default();
    let has_password = postcard::from_bytes::<bool>(rest).ok();
    Ok(Hello { level, lineage: Arc::new(lineage), has_password, ..hello })
}

/// The seals and keys that one secret yields for one pair of hellos.
struct Derived {
    welcome: Seal,
    proof: Seal,
    /// The keys as the dialer sees them; `None` if the cluster has no secret.
    keys: Option<SealKeys>,
}

/// Derives the seals and keys from each of this node's secrets, starting with the current one. The seals cover the
/// peer's level, so nobody between the nodes can turn the encryption off.
fn derive(identity: &Identity, dialer: &[u8], acceptor: &[u8], peer_level: Level) -> Vec<Derived> {
    let secrecy = if peer_level >= Level::V9 { Secrecy::Encrypted } else { Secrecy::Readable };
    let with_secret = |secret: &Vec<u8>| {
        let seal = |label: &[u8]| seal_of(secret, label, dialer, acceptor);
        let keys =
            (!secret.is_empty()).then(|| SealKeys { out: seal(b"from dialer"), into: seal(b"from acceptor"), secrecy });
        Derived { welcome: seal(b"accept"), proof: seal(b"dial"), keys }
    };
    std::iter::once(&identity.secret).chain(&identity.previous_secret).map(with_secret).collect()
}

fn seal_of(secret: &[u8], label: &[u8], dialer: &[u8], acceptor: &[u8]) -> Seal {
    let mut mac = Hmac::<Sha256>::new_from_slice(secret).expect("HMAC takes keys of any length");
    for part in [label, dialer, acceptor] {
        mac.update(&(part.len() as u64).to_le_bytes());
        mac.update(part);
    }
    mac.finalize().into_bytes().into()
}

fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    postcard::to_allocvec(value).expect("plain data in memory is always written")
}

/// Returns a message, and the bytes that follow it.
fn decode(handshake: &[u8]) -> Result<(Handshake<'_>, &[u8]), HandshakeError> {
    match postcard::take_from_bytes(handshake) {
        Ok((Handshake::Refused(refusal), _)) => Err(HandshakeError::Theirs(refusal)),
        Ok(decoded) => Ok(decoded),
        Err(_) => Err(HandshakeError::Ours(Refusal::Unreadable)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn identity(node: u8) -> Identity {
        Identity { start_number: 7, cluster_port: 17000, ..Identity::of_node(node) }
    }

    fn run(dialing: &Identity, accepting: &Identity) -> Result<(Hello, Hello), HandshakeError> {
        let (dialer, handshake) = Dialer::start(dialing, [1; 16]);
        let (acceptor, handshake) = Acceptor::start(accepting, [2; 16], &handshake)?;
        let (theirs, dialer_keys, handshake) = dialer.welcome(dialing, &handshake)?;
        let (ours, acceptor_keys, handshake) = acceptor.proof(&handshake)?;
        dialer.accepted(&handshake)?;
        assert_eq!(dialer_keys.is_some(), !dialing.secret.is_empty() && !accepting.secret.is_empty());
        if let (Some(dialer), Some(acceptor)) = (dialer_keys, acceptor_keys) {
            assert!(dialer.out == acceptor.into && dialer.into == acceptor.out && dialer.out != dialer.into);
            assert_eq!([dialer.secrecy, acceptor.secrecy], [Secrecy::Encrypted; 2]);
        }
        Ok((theirs, ours))
    }

    #[test]
    fn nodes_of_one_cluster_exchange_their_identities() {
        let (acceptor, dialer) = run(&identity(1), &identity(2)).unwrap();
        assert_eq!((acceptor.node_id, acceptor.nonce), (NodeId([2; 20]), [2; 16]));
        assert_eq!((dialer.node_id, dialer.start_number, dialer.host.as_str()), (NodeId([1; 20]), 7, "127.0.0.1"));
    }

    /// The hello of node 2 as release 0.8 encodes it, followed by `level`.
    fn released_hello(level: &[u8]) -> Vec<u8> {
        let fields = (1u16, "town", NodeId([2; 20]), 7u64, "127.0.0.1", 17000u16, [2u8; 16]);
        [&encode(&fields)[..], level].concat()
    }

    #[test]
    fn the_hello_extends_that_of_release_0_8_and_later_levels_are_accepted() {
        let appended = encode(&(0x1fffffu32, Lineage::default(), false));
        assert_eq!(hello_bytes(&identity(2), [2; 16]), released_hello(&appended));
        let level = |level: u32| read_hello(&identity(1), &released_hello(&encode(&level))).unwrap().level;
        assert_eq!([0xfffff, 0x1fffff, 0x3fffff].map(level), [Level::V8, Level::V9, Level(0x3fffff)]);
        assert!(read_hello(&identity(1), &released_hello(&encode(&0x7ffffu32))).is_err());
    }

    #[test]
    fn release_0_8_gets_readable_records_and_says_nothing_of_its_password() {
        let old = released_hello(&encode(&(Level::V8.0, Lineage::default())));
        let (acceptor, _) = Acceptor::start(&identity(1), [1; 16], &encode(&Handshake::Hello(&old))).unwrap();
        assert_eq!(acceptor.claimed().has_password, None);
        assert_eq!(acceptor.offered[0].keys.as_ref().map(|keys| keys.secrecy), Some(Secrecy::Readable));
    }

    #[test]
    fn a_level_that_is_too_old_is_refused_in_both_directions() {
        let (new, old) = (identity(1), released_hello(&encode(&(Level::V8.0 >> 1))));
        let refusal = Refusal::OldRelease("127.0.0.1:17000".into());
        assert!(refusal.to_string().contains("upgrade every node to release 0.8 first"));

        let accepted = Acceptor::start(&new, [1; 16], &encode(&Handshake::Hello(&old)));
        assert_eq!(accepted.err(), Some(HandshakeError::Ours(refusal.clone())));

        let (dialer, _) = Dialer::start(&new, [1; 16]);
        let seal = seal_of(&new.secret, b"accept", &dialer.hello, &old);
        let welcomed = dialer.welcome(&new, &encode(&Handshake::Welcome { hello: &old, seal }));
        assert_eq!(welcomed.err(), Some(HandshakeError::Ours(refusal.clone())));

        // Every release decodes these bytes as `Refused(Version(1))`.
        assert_eq!(refuse(&refusal), [4, 1, 1]);
    }

    #[test]
    fn nodes_connect_exactly_if_they_share_a_secret() {
        let stages: [&[&str]; 7] = [&[""], &["a", ""], &["a"], &["b", "a"], &["b"], &["c", "b"], &["c", "d"]];
        let node = |id, secrets: &[&str]| Identity {
            secret: secrets[0].as_bytes().to_vec(),
            previous_secret: secrets.get(1).map(|secret| secret.as_bytes().to_vec()),
            ..identity(id)
        };
        for dialer in stages {
            for acceptor in stages {
                let shares_one = dialer.iter().any(|secret| acceptor.contains(secret));
                assert_eq!(run(&node(1, dialer), &node(2, acceptor)).is_ok(), shares_one, "{dialer:?} {acceptor:?}");
            }
        }
    }

    #[test]
    fn without_a_secret_there_are_no_keys() {
        let open = |node| Identity { secret: Vec::new(), ..identity(node) };
        assert!(run(&open(1), &open(2)).is_ok());
    }

    #[test]
    fn a_refused_handshake_reports_its_reason() {
        let other_town = Identity { cluster_name: "city".into(), ..identity(1) };
        assert_eq!(run(&other_town, &identity(2)), Err(HandshakeError::Ours(Refusal::Cluster("town".into()))));
        let other_secret = Identity { secret: b"simsim".to_vec(), ..identity(1) };
        assert_eq!(run(&other_secret, &identity(2)), Err(HandshakeError::Ours(Refusal::Secret)));
        assert_eq!(run(&identity(1), &identity(1)), Err(HandshakeError::Ours(Refusal::SameNode)));
    }

    #[test]
    fn an_acceptor_rejects_its_own_reflected_seal() {
        let (_, handshake) = Dialer::start(&identity(1), [1; 16]);
        let (acceptor, welcome) = Acceptor::start(&identity(2), [2; 16], &handshake).unwrap();
        let Ok((Handshake::Welcome { seal, .. }, _)) = decode(&welcome) else { panic!("no welcome") };
        let sent_back = acceptor.proof(&encode(&Handshake::Proof(seal)));
        assert_eq!(sent_back.err(), Some(HandshakeError::Ours(Refusal::Secret)));
    }

    #[test]
    fn a_newer_protocol_version_is_reported_whatever_its_layout() {
        let mut hello = postcard::to_allocvec(&2u16).unwrap();
        hello.extend_from_slice(b"anything at all");
        let answer = Acceptor::start(&identity(2), [2; 16], &encode(&Handshake::Hello(&hello)));
        assert_eq!(answer.err(), Some(HandshakeError::Ours(Refusal::Version(PROTOCOL_VERSION))));
    }

    proptest! {
        #[test]
        fn a_modified_welcome_is_refused(at in any::<prop::sample::Index>(), flip in 1u8..) {
            let (dialer, handshake) = Dialer::start(&identity(1), [1; 16]);
            let (_, mut welcome) = Acceptor::start(&identity(2), [2; 16], &handshake).unwrap();
            let at = at.index(welcome.len());
            welcome[at] ^= flip;
            prop_assert!(dialer.welcome(&identity(1), &welcome).is_err());
        }

        #[test]
        fn any_bytes_are_refused_without_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            prop_assert!(Acceptor::start(&identity(2), [2; 16], &bytes).is_err());
            prop_assert!(Dialer::start(&identity(1), [1; 16]).0.welcome(&identity(1), &bytes).is_err());
        }
    }
}
