//! The `notify-keyspace-events` setting, which selects the keyspace events to publish.
//!
//! Letters may appear in any order and may be repeated. They are displayed as in Redis 7.0, which omits `n` when `A` is
//! present; [`KeyspaceEvents::letters`] omits nothing.

use super::range::{Range, Refusal};
use super::value::Value;

/// Classes of events, and where they are published, each a letter of Redis's.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyspaceEvents(u32);

/// Every letter but `A`, in the order in which they are shown.
const LETTERS: &[u8] = b"g$lshzxetdnKEm";

/// What `A` stands for: the first ones.
const ALL: u32 = (1 << 10) - 1;

/// The bit of a letter; none of an unknown one.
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
    /// Whether any event can be published: a class, and a place.
    pub fn is_on(self) -> bool {
        let places = bit(b'K') | bit(b'E');
        self.0 & places != 0 && self.0 & !places != 0
    }

    /// Whether a class of events, or a place, is among them.
    pub fn has(self, letter: u8) -> bool {
        self.0 & bit(letter) != 0
    }

    /// All letters, without abbreviation.
    pub fn letters(self) -> String {
        LETTERS.iter().filter(|letter| self.has(**letter)).map(|letter| char::from(*letter)).collect()
    }

    /// What these letters say; `None` if there is another among them.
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

/// As one word, to be looked at without a lock.
impl From<KeyspaceEvents> for u32 {
    fn from(events: KeyspaceEvents) -> u32 {
        events.0
    }
}

/// What was one word.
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
    fn events_need_a_class_and_a_place() {
        let is_on = |letters| KeyspaceEvents::of(letters).unwrap().is_on();
        assert!(is_on("Kx") && is_on("EA") && is_on("Em"));
        assert!(!is_on("") && !is_on("KE") && !is_on("Anm"));
    }
}
