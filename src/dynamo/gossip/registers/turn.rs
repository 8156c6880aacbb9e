//! Turns: the rules by which nodes edit a group of registers without undoing each other's acknowledged edits.
//!
//! An edit reads a register and writes all of it, so under last-writer-wins alone, a stale node would bring old text
//! back. Turns are the ballots of Disk Paxos, with the nodes' registers as the disks. Other nodes only merge and return
//! registers, so they need no rules of their own. To *exchange* is to send the registers to a majority, and then to
//! merge what those nodes hold.
//!
//! 1. The editor [begins](Turn::begin) a turn, and exchanges. It starts again unless it [may write](Turn::may_write).
//! 2. It [writes](Turn::write) with the turn's version, and exchanges.
//! 3. If its turn [is still the latest](Turn::is_latest), every later turn will read the edit, so it is acknowledged.
//!
//! Editors wait for an [open](Turn::open) turn to [end](Turn::end), but only to avoid failing in step 3.
//!
//! # Format
//! The register `turn:PREFIX` has the version and the node of the latest turn, and the text `begun` or `ended`.

use super::{Register, Registers};
use crate::domain::causality::NodeTag;

const BEGUN: &str = "begun";

/// This sorts after [`BEGUN`], so it wins a merge within one turn.
const ENDED: &str = "ended";

/// New texts by name, without the group's prefix. `None` clears a register.
///
/// An edit must also list a register that has the wanted text already. That text may come from an edit that failed,
/// and could otherwise still lose to another one.
pub type Edits = Vec<(String, Option<String>)>;

/// One node's attempt to edit the registers that have a prefix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Turn {
    prefix: &'static str,
    version: u64,
    /// The editing node.
    pub by: NodeTag,
}

fn register_name(prefix: &str) -> String {
    format!("turn:{prefix}")
}

fn highest_version(registers: &Registers, prefix: &str) -> u64 {
    let group = registers.0.iter().filter(|(name, _)| name.starts_with(prefix));
    group.map(|(_, register)| register.version).max().unwrap_or(0)
}

impl Turn {
    /// Begins a turn after all known ones. The node's index among `nodes` keeps two nodes from choosing one version.
    pub fn begin(
        registers: &mut Registers,
        prefix: &'static str,
        now_ms: u64,
        by: NodeTag,
        (index, nodes): (usize, usize),
    ) -> Turn {
        let known =
            Turn::latest(registers, prefix).map_or(0, |turn| turn.version).max(highest_version(registers, prefix));
        let at_ms = now_ms.max((known >> 16) + 1).next_multiple_of(nodes as u64) + index as u64;
        let turn = Turn { prefix, version: at_ms << 16, by };
        turn.put(registers, register_name(prefix), Some(BEGUN.to_owned()));
        turn
    }

    fn latest(registers: &Registers, prefix: &'static str) -> Option<Turn> {
        registers.0.get(&register_name(prefix)).map(|known| Turn { prefix, version: known.version, by: known.by })
    }

    /// The latest turn, unless it has ended.
    pub fn open(registers: &Registers, prefix: &'static str) -> Option<Turn> {
        Turn::latest(registers, prefix).filter(|_| registers.get(&register_name(prefix)) == Some(BEGUN))
    }

    /// Whether no later turn is known.
    pub fn is_latest(self, registers: &Registers) -> bool {
        Turn::latest(registers, self.prefix) == Some(self)
    }

    /// Whether this turn is later than all other turns, and than all writes that took no turn.
    pub fn may_write(self, registers: &Registers) -> bool {
        self.is_latest(registers) && highest_version(registers, self.prefix) < self.version
    }

    pub fn write(self, registers: &mut Registers, edits: Edits) {
        for (name, text) in edits {
            self.put(registers, format!("{}{name}", self.prefix), text);
        }
    }

    /// Lets the next editor begin.
    pub fn end(self, registers: &mut Registers) {
        if self.is_latest(registers) {
            self.put(registers, register_name(self.prefix), Some(ENDED.to_owned()));
        }
    }

    fn put(self, registers: &mut Registers, name: String, text: Option<String>) {
        registers.0.insert(name, Register { version: self.version, by: self.by, text });
    }
}

/// Writes edits on a node that cannot reach a majority. Each gets the lowest version that replaces the text that the
/// node knows, so it loses to every turn that the node has missed.
pub fn write_tentatively(registers: &mut Registers, prefix: &str, edits: Edits, by: NodeTag) {
    for (name, text) in edits {
        let name = format!("{prefix}{name}");
        let version = registers.0.get(&name).map_or(1, |known| known.version).saturating_add(1);
        registers.0.insert(name, Register { version, by, text });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// An edit that appends a mark to the text that a node knows.
    fn append(registers: &Registers, mark: &str) -> Edits {
        vec![("a".to_owned(), Some(format!("{}{mark}", registers.get("user:a").unwrap_or_default())))]
    }

    fn send(nodes: &mut [Registers; 3], from: usize, to: usize) {
        let sent = nodes[from].clone();
        nodes[to].merge(&sent);
    }

    proptest! {
        /// Three editors with wrong clocks never wait for each other, and crash, gossip or edit alone at any step.
        #[test]
        fn no_acknowledged_edit_is_lost(
            events in proptest::collection::vec((0usize..3, 1usize..3, 0u8..16, 0u64..50), 0..300),
        ) {
            let mut nodes: [Registers; 3] = Default::default();
            let mut editors: [Option<(Turn, u8, usize)>; 3] = [None; 3];
            let mut acknowledged = Vec::new();
            for (at, offset, event, now_ms) in events {
                let (other, by) = ((at + offset) % 3, NodeTag(at as u64));
                editors[at] = match (event, editors[at]) {
                    (0, editor) => {
                        send(&mut nodes, at, other);
                        editor
                    }
                    (1, _) => {
                        let edits = append(&nodes[at], "?");
                        write_tentatively(&mut nodes[at], "user:", edits, by);
                        None
                    }
                    (_, None) => Some((Turn::begin(&mut nodes[at], "user:", now_ms, by, (at, 3)), 0, other)),
                    (_, Some((turn, step @ (0 | 2), _))) => {
                        send(&mut nodes, at, other);
                        Some((turn, step + 1, other))
                    }
                    (_, Some((turn, step, partner))) => {
                        send(&mut nodes, partner, at);
                        let mark = format!("<{}>", turn.version);
                        if step == 1 && turn.may_write(&nodes[at]) {
                            let edits = append(&nodes[at], &mark);
                            turn.write(&mut nodes[at], edits);
                            Some((turn, 2, partner))
                        } else {
                            acknowledged.extend((step == 3 && turn.is_latest(&nodes[at])).then_some(mark));
                            turn.end(&mut nodes[at]);
                            None
                        }
                    }
                };
            }
            (1..3).for_each(|from| send(&mut nodes, from, 0));
            let text = nodes[0].get("user:a").unwrap_or_default();
            prop_assert!(acknowledged.iter().all(|mark| text.contains(mark.as_str())), "{:?}: {}", acknowledged, text);
        }
    }
}
