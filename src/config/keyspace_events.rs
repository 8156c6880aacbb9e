//! The `notify-keyspace-events` setting, which selects the keyspace events to publish.
//!
//! Letters may appear in any order and may be repeated. They are displayed as in Redis 7.0, which omits `n` when `A` is
//! present; [`KeyspaceEvents::letters`] omits nothing.

use super::range::{Range, Refusal};
use super::value::Value;

/// The enabled event classes and channel types, with one bit for each of Redis's letters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyspaceEvents(u32);

/// Every letter but `A`, in the order in which they are shown.
const LETTERS: &[u8] = b"g$lshzxetdnKEm";

/// The classes that `A` stands for, which are the first ten letters.
const ALL: u32 = (1 << 10) - 1;

/// Returns the bit for a letter, or 0 if the letter is unknown.
const fn bit(letter: u8) -> u32 {
    let mut at = 0;
    while at < LETTERS.len() {
        if LETTERS[at] == letter {
            return 1 << at;
        }
        at += 1;
    }
    0
}

impl KeyspaceEvents {
    /// Whether any event can be published. This requires both an event class and a channel type (`K` or `E`).
    pub fn is_on(self) -> bool {
        let channel_types = bit(b'K') | bit(b'E');
        self.0 & channel_types != 0 && self.0 & !channel_types != 0
    }

    /// Whether an event class or channel type is enabled.
    pub fn has(self, letter: u8) -> bool {
        self.0 & bit(letter) != 0
    }

    /// All letters, without abbreviation.
    pub fn letters(self) -> String {
        LETTERS.iter().filter(|letter| self.has(**letter)).map(|letter| char::from(*letter)).collect()
    }

    /// Parses a string of letters. Returns `None` if any letter is unknown.
    pub fn of(letters: &str) -> Option<KeyspaceEvents> {
        let mut events = 0;
        for letter in letters.bytes() {
            events |= match letter {
                b'A' => ALL,
                _ if bit(letter) == 0 => return None,
                _ => bit(letter),
            };
        }
        Some(KeyspaceEvents(events))
    }
}

/// Packs the setting into an integer, so that it can be stored in an atomic.
impl From<KeyspaceEvents> for u32 {
    fn from(events: KeyspaceEvents) -> u32 {
        events.0
    }
}

/// Unpacks the setting from its integer form.
impl From<u32> for KeyspaceEvents {
    fn from(events: u32) -> KeyspaceEvents {
        KeyspaceEvents(events)
    }
}

impl Value for KeyspaceEvents {
    fn parse(text: &str, _: &Range) -> Result<KeyspaceEvents, Refusal> {
        KeyspaceEvents::of(text).ok_or(Refusal::NoEventClass)
    }

    fn show(&self, _: &Range) -> String {
        if self.0 & ALL != ALL {
            return self.letters();
        }
        let others = self.letters();
        "A".chars().chain(others.chars().filter(|letter| "KEm".contains(*letter))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn letters_are_shown_as_by_redis() {
        for (given, shown) in [
            ("KEA", "AKE"),
            ("KEg$", "g$KE"),
            ("xE", "xE"),
            ("Eglshzxetdn$", "AE"),
            ("nmKE", "nKEm"),
            ("gg", "g"),
            ("elshzxtdg$", "A"),
            ("", ""),
        ] {
            let events = KeyspaceEvents::parse(given, &Range::KeyspaceEvents).unwrap();
            assert_eq!(events.show(&Range::KeyspaceEvents), shown, "{given}");
            assert_eq!(KeyspaceEvents::of(&events.letters()), Some(events), "nothing is left out");
        }
        assert_eq!(KeyspaceEvents::parse("Kq", &Range::KeyspaceEvents), Err(Refusal::NoEventClass));
    }

    #[test]
    fn events_need_a_class_and_a_channel_type() {
        let is_on = |letters| KeyspaceEvents::of(letters).unwrap().is_on();
        assert!(is_on("Kx") && is_on("EA") && is_on("Em"));
        assert!(!is_on("") && !is_on("KE") && !is_on("Anm"));
    }
}
