//! Shared registers: a replicated map of last-writer-wins registers, for small text values that every node needs.
//!
//! The registers are stored and gossiped separately from the [cluster state](super::state), because a release has to
//! understand all of that state in order to read it. A release that does not support registers simply has none.
//!
//! # Contract
//! - [`Registers::merge`] is idempotent, commutative and associative: the higher (version, writer, content) wins.
//! - A cleared register remains as a tombstone, so that stale gossip cannot restore its text.
//! - Sizes are bounded: [`BYTES_MAX`] for all registers together, and [`NAME_BYTES_MAX`] for a name.
//!
//! # Encoding
//! ```text
//! 0    format version, now 1
//! 1..  postcard of the map: name → (version, writer, text or none), in ascending order of the names
//! ```

pub mod turn;

use super::keep_greater;
use crate::domain::causality::NodeTag;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The maximum encoded size of all registers, including cleared ones.
pub const BYTES_MAX: usize = 3 << 20;

/// The longest name.
pub const NAME_BYTES_MAX: usize = 1024;

const FORMAT: u8 = 1;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Register {
    /// Increases with each change. The upper 48 bits are wall-clock milliseconds.
    version: u64,
    by: NodeTag,
    /// The register's text, or `None` if it was cleared.
    text: Option<String>,
}

/// All registers, by name. See the module.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registers(BTreeMap<String, Register>);

/// Why registers were rejected. Nothing was changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RegistersError {
    /// The format version is not supported.
    #[error(
        "the shared registers have format {0:?}, but this release reads format {FORMAT}; nothing changed; use the \
         release that wrote them"
    )]
    Format(Option<u8>),
    /// The bytes cannot be decoded.
    #[error("shared registers are damaged; nothing changed")]
    Damaged,
    /// The registers would exceed a size limit.
    #[error("the data shared by all nodes would exceed {BYTES_MAX} bytes, including deleted names; nothing changed")]
    TooLong,
}

impl Registers {
    /// A register's text, or `None` if it is unset or cleared.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name)?.text.as_deref()
    }

    /// Whether a register was ever written.
    pub fn is_known(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    /// The registers whose names start with `prefix`, in order and with the prefix removed. Cleared ones are skipped.
    pub fn with_prefix<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = (&'a str, &'a str)> {
        let from = self.0.range(prefix.to_owned()..).take_while(move |(name, _)| name.starts_with(prefix));
        from.filter_map(move |(name, register)| Some((&name[prefix.len()..], register.text.as_deref()?)))
    }

    /// Writes a register, or clears it.
    pub fn set(&mut self, name: &str, text: Option<String>, now_ms: u64, by: NodeTag) {
        let above = self.0.get(name).map_or(0, |register| register.version.saturating_add(1));
        self.0.insert(name.to_owned(), Register { version: above.max(now_ms << 16), by, text });
    }

    /// Initializes a register that has never been written. A [set](Registers::set) on any node overrides this value.
    pub fn found(&mut self, name: &str, text: String, by: NodeTag) {
        self.0.entry(name.to_owned()).or_insert(Register { version: 1, by, text: Some(text) });
    }

    /// Drops registers without leaving tombstones. This lasts only if every node of the cluster does the same.
    pub fn discard(&mut self, prefix: &str) {
        self.0.retain(|name, _| !name.starts_with(prefix));
    }

    /// Merges `other` into these registers, and returns whether anything changed.
    pub fn merge(&mut self, other: &Registers) -> bool {
        keep_greater(&mut self.0, &other.0, Register::gt)
    }

    /// Hash of the encoding.
    pub fn digest(&self) -> u64 {
        xxhash_rust::xxh3::xxh3_64(&self.encode())
    }

    /// The bytes as saved and sent.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = vec![FORMAT];
        // Writing to a vector fails only for types whose length is unknown, which these do not contain.
        bytes.extend(postcard::to_allocvec(self).unwrap_or_default());
        bytes
    }

    /// Reads what [`Registers::encode`] wrote.
    pub fn decode(bytes: &[u8]) -> Result<Registers, RegistersError> {
        let Some((&FORMAT, body)) = bytes.split_first() else {
            return Err(RegistersError::Format(bytes.first().copied()));
        };
        if bytes.len() > BYTES_MAX {
            return Err(RegistersError::TooLong);
        }
        let (registers, rest): (Registers, _) = postcard::take_from_bytes(body).map_err(|_| RegistersError::Damaged)?;
        let fits = rest.is_empty() && registers.0.keys().all(|name| name.len() <= NAME_BYTES_MAX);
        if fits { Ok(registers) } else { Err(RegistersError::Damaged) }
    }

    /// Checks the size limits.
    pub fn check(&self) -> Result<(), RegistersError> {
        if self.0.keys().any(|name| name.len() > NAME_BYTES_MAX) || self.encode().len() > BYTES_MAX {
            return Err(RegistersError::TooLong);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::causality::lattice;
    use proptest::prelude::*;

    fn any_registers() -> impl Strategy<Value = Registers> {
        let register = (0u64..4, 0u64..3, proptest::option::of("[ab]{0,2}")).prop_map(|(version, by, text)| Register {
            version,
            by: NodeTag(by),
            text,
        });
        proptest::collection::btree_map("[a-c]", register, 0..4).prop_map(Registers)
    }

    #[test]
    fn last_write_wins_and_always_overrides_an_initial_value() {
        let (a, b) = (NodeTag(1), NodeTag(2));
        let mut here = Registers::default();
        here.found("user:x", "first".into(), b);
        let mut there = Registers::default();
        there.found("user:x", "mine".into(), a);
        there.set("user:x", None, 7, a);
        here.merge(&there);
        assert_eq!((here.get("user:x"), here.is_known("user:x")), (None, true));
        here.found("user:x", "again".into(), b);
        assert_eq!(here.get("user:x"), None, "a cleared register is not initialized again");
        // A later write wins even if its node's clock is behind.
        here.set("user:x", Some("new".into()), 3, b);
        there.merge(&here);
        assert_eq!(there.get("user:x"), Some("new"));
    }

    #[test]
    fn registers_are_listed_by_prefix() {
        let mut registers = Registers::default();
        for (name, text) in [("a:1", Some("x")), ("a:2", None), ("a:3", Some("y")), ("b:1", Some("z"))] {
            registers.set(name, text.map(str::to_owned), 1, NodeTag(1));
        }
        assert_eq!(registers.with_prefix("a:").collect::<Vec<_>>(), [("1", "x"), ("3", "y")]);
    }

    #[test]
    fn oversized_or_malformed_registers_are_rejected() {
        let mut registers = Registers::default();
        registers.set("a", Some("x".repeat(BYTES_MAX)), 1, NodeTag(1));
        assert_eq!(registers.check(), Err(RegistersError::TooLong));
        assert_eq!(Registers::decode(&registers.encode()), Err(RegistersError::TooLong));
        assert_eq!(Registers::decode(&[2, 0]), Err(RegistersError::Format(Some(2))));
        assert_eq!(Registers::decode(&[FORMAT, 0, 0]), Err(RegistersError::Damaged));
    }

    proptest! {
        #[test]
        fn merging_is_a_semilattice(a in any_registers(), b in any_registers(), c in any_registers()) {
            lattice::check(&a, &b, &c, Registers::merge);
        }

        #[test]
        fn registers_round_trip(registers in any_registers()) {
            prop_assert_eq!(Registers::decode(&registers.encode()), Ok(registers));
        }

        #[test]
        fn decoding_arbitrary_bytes_does_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..100)) {
            let _ = Registers::decode(&bytes);
        }
    }
}
