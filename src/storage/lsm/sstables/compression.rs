//! Compresses each value of a table separately with FSST (Fast Static Symbol Table), a dictionary coder that replaces
//! frequent strings of up to eight bytes with one-byte codes.
//!
//! A block compressor finds little in 4 KiB of short records, and every read and every merge has to decompress whole
//! blocks. With a dictionary that all tables share, a read decompresses only its own value, and compaction copies
//! values as they are.
//!
//! # Contract
//! - A compressed value is the number of its dictionary in one byte, followed by the codes. A value that would not
//!   shrink is stored plain.
//! - A dictionary never changes and is never removed. It exists before its first value is written, so the
//!   [manifest](super::manifest) that names a table also has the table's dictionaries.
//! - A writer samples its plain values and switches to the dictionary that suits them. It adds a new one only if that
//!   is clearly better, and only up to [`DICTIONARIES_MAX`].

use std::sync::OnceLock;

use fsst::{Compressor, Symbol};
use lsm_tree::{CompressionType, UserValue};
use parking_lot::Mutex;

use crate::util::codec::{Damaged, Reader, put_bytes, put_count};

/// The maximum number of dictionaries. Each takes about 160 KiB of memory and 2 KiB in the manifest.
const DICTIONARIES_MAX: usize = 32;

/// A sample has this many pieces, one from every [`STRIDE_BYTES`] of plain values.
const SAMPLE_PIECES: usize = 256;
const PIECE_BYTES_MAX: usize = 512;
const STRIDE_BYTES: usize = 8 << 10;

/// The number of uncompressed bytes to skip between two samples, because training takes several milliseconds.
const PAUSE_BYTES: usize = 32 << 20;

/// A value as a table stores it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stored {
    Plain(UserValue),
    Compressed(UserValue),
}

impl Stored {
    /// The bytes in the table.
    pub(super) fn bytes(&self) -> &UserValue {
        let (Stored::Plain(bytes) | Stored::Compressed(bytes)) = self;
        bytes
    }
}

#[derive(Default)]
pub(super) struct Dictionaries {
    /// The dictionaries, in the order in which they were added.
    all: [OnceLock<Box<Compressor>>; DICTIONARIES_MAX],
    /// The dictionary that was chosen for the latest sample. The next writer starts with it. Locked while a dictionary
    /// is added.
    chosen: Mutex<Option<u8>>,
}

impl Dictionaries {
    /// The original bytes of a value.
    pub(super) fn decompress(&self, value: Stored) -> Result<UserValue, lsm_tree::Error> {
        let Stored::Compressed(bytes) = value else { return Ok(value.bytes().clone()) };
        let plain =
            bytes.split_first().and_then(|(number, codes)| Some(self.get(*number)?.decompressor().decompress(codes)));
        plain.map(UserValue::from).ok_or(lsm_tree::Error::Decompress(CompressionType::None))
    }

    /// Appends the dictionaries, each as a list of its symbols in the order of their codes.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        let all: Vec<&Compressor> = self.numbered().map(|(_, dictionary)| dictionary).collect();
        put_count(out, all.len());
        for dictionary in all {
            put_count(out, dictionary.n_symbols());
            symbols(dictionary).iter().for_each(|symbol| put_bytes(out, symbol));
        }
    }

    /// Adds the dictionaries that [`Dictionaries::encode`] wrote.
    pub(super) fn read(&self, reader: &mut Reader<'_>) -> Result<(), Damaged> {
        for _ in 0..reader.count(4)? {
            let symbols = (0..reader.count(5)?).map(|_| reader.bytes()).collect::<Result<Vec<_>, _>>()?;
            let number = build(&symbols).and_then(|dictionary| self.add(dictionary));
            *self.chosen.lock() = Some(number.ok_or(Damaged::Malformed("compression dictionary"))?);
        }
        Ok(())
    }

    fn get(&self, number: u8) -> Option<&Compressor> {
        Some(self.all.get(usize::from(number))?.get()?)
    }

    fn numbered(&self) -> impl Iterator<Item = (u8, &Compressor)> {
        (0..).map_while(|number| Some((number, self.get(number)?)))
    }

    fn add(&self, dictionary: Compressor) -> Option<u8> {
        let number = self.numbered().count();
        self.all.get(number)?.set(Box::new(dictionary)).ok().map(|()| number as u8)
    }

    /// Chooses the dictionary for values like these, or none if they do not shrink.
    fn choose(&self, sample: &[Vec<u8>]) -> Option<u8> {
        // Test a new dictionary on pieces that it was not trained on. Otherwise even random bytes would seem to shrink.
        let half = |first: usize| sample.iter().skip(first).step_by(2).map(Vec::as_slice);
        let bytes_with = |dictionary: &Compressor| -> usize {
            half(1).map(|piece| piece.len().min(1 + dictionary.compress(piece).len())).sum()
        };
        let is_clearly_less = |bytes: usize, than: usize| bytes < than - than / 8;
        let new = build(&symbols(&Compressor::train(&half(0).collect())));
        let plain_bytes = half(1).map(<[u8]>::len).sum();
        let mut chosen = self.chosen.lock();
        let best = self.numbered().map(|(number, dictionary)| (bytes_with(dictionary), number)).min();
        let best = best.filter(|(bytes, _)| is_clearly_less(*bytes, plain_bytes));
        let new = new.filter(|new| is_clearly_less(bytes_with(new), best.map_or(plain_bytes, |(bytes, _)| bytes)));
        *chosen = new.and_then(|new| self.add(new)).or(best.map(|(_, number)| number));
        *chosen
    }
}

fn symbols(dictionary: &Compressor) -> Vec<Vec<u8>> {
    let pairs = dictionary.symbol_table().iter().zip(dictionary.symbol_lengths());
    pairs.map(|(symbol, length)| symbol.to_u64().to_le_bytes()[..usize::from(*length)].to_vec()).collect()
}

/// Builds a dictionary from these symbols. Returns `None` if FSST cannot use them.
fn build(symbols: &[impl AsRef<[u8]>]) -> Option<Compressor> {
    let padded = |symbol: &[u8]| {
        let mut word = [0; 8];
        word.get_mut(..symbol.len())?.copy_from_slice(symbol);
        // The compressor pads a value with zeros, so a longer symbol that ends in zero could match beyond its end.
        Some(Symbol::from_slice(&word)).filter(|padded| padded.len() == symbol.len())
    };
    let words: Vec<Symbol> = symbols.iter().map(|symbol| padded(symbol.as_ref())).collect::<Option<_>>()?;
    let lengths: Vec<u8> = words.iter().map(|word| word.len() as u8).collect();
    let is_ordered = lengths.is_sorted_by_key(|length| (*length == 1, *length));
    (is_ordered && words.len() <= 255).then(|| Compressor::rebuild_from(words, lengths))
}

/// Compresses the values of one run.
pub(super) struct Encoder<'a> {
    dictionaries: &'a Dictionaries,
    chosen: Option<u8>,
    sample: Vec<Vec<u8>>,
    /// The plain bytes to pass before the next piece is sampled.
    skip_bytes: usize,
}

impl<'a> Encoder<'a> {
    pub(super) fn new(dictionaries: &'a Dictionaries) -> Encoder<'a> {
        Encoder { dictionaries, chosen: *dictionaries.chosen.lock(), sample: Vec::new(), skip_bytes: 0 }
    }

    /// Compresses a value, unless it would not shrink.
    pub(super) fn compressed(&mut self, value: &[u8]) -> Option<Stored> {
        self.sample(value);
        let number = self.chosen?;
        let mut codes = self.dictionaries.get(number)?.compress(value);
        codes.insert(0, number);
        (codes.len() < value.len()).then(|| Stored::Compressed(codes[..].into()))
    }

    fn sample(&mut self, value: &[u8]) {
        if let Some(left) = self.skip_bytes.checked_sub(value.len()) {
            self.skip_bytes = left;
            return;
        }
        let from = self.skip_bytes.min(value.len().saturating_sub(PIECE_BYTES_MAX));
        self.sample.push(value[from..value.len().min(from + PIECE_BYTES_MAX)].to_vec());
        self.skip_bytes = STRIDE_BYTES;
        if self.sample.len() == SAMPLE_PIECES {
            self.chosen = self.dictionaries.choose(&std::mem::take(&mut self.sample));
            self.skip_bytes = PAUSE_BYTES;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use rand::{RngExt, SeedableRng, rngs::StdRng};

    /// Generates a sample from 20 random words. `vocabulary` seeds the choice of words.
    fn sample(vocabulary: u64) -> Vec<Vec<u8>> {
        let mut random = StdRng::seed_from_u64(vocabulary);
        let words: Vec<[u8; 6]> = (0..20).map(|_| random.random()).collect();
        (0..64).map(|_| (0..20).flat_map(|_| words[random.random_range(0..words.len())]).collect()).collect()
    }

    #[test]
    fn a_dictionary_is_added_only_for_new_data_that_shrinks() {
        let (dictionaries, mut random) = (Dictionaries::default(), StdRng::seed_from_u64(1));
        let noise: Vec<Vec<u8>> = (0..SAMPLE_PIECES).map(|_| random.random::<[u8; 30]>().to_vec()).collect();
        let chosen = [&noise, &sample(1), &sample(2), &sample(1), &noise].map(|sample| dictionaries.choose(sample));
        assert_eq!(chosen, [None, Some(0), Some(1), Some(0), None]);
        (3..40).for_each(|vocabulary| _ = dictionaries.choose(&sample(vocabulary)));
        assert_eq!((dictionaries.numbered().count(), dictionaries.choose(&sample(2))), (DICTIONARIES_MAX, Some(1)));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]
        /// The alphabet is small and includes zero, which FSST also uses as padding.
        #[test]
        fn values_survive_a_restart(values in proptest::collection::vec(proptest::collection::vec(0u8..3, 0..80), 100)) {
            let (before, after, mut saved) = (Dictionaries::default(), Dictionaries::default(), Vec::new());
            prop_assert_eq!(before.choose(&values), Some(0));
            before.encode(&mut saved);
            after.read(&mut Reader::new(&saved)).unwrap();
            let longest = values.iter().max_by_key(|value| value.len()).unwrap();
            let stored = Encoder::new(&after).compressed(longest).unwrap_or(Stored::Plain(longest[..].into()));
            prop_assert!(matches!(stored, Stored::Compressed(_)));
            for value in &values {
                for writer in [&before, &after] {
                    prop_assert_eq!(&after.decompress(Encoder::new(writer).compressed(value).unwrap_or(Stored::Plain(value[..].into()))).unwrap()[..], &value[..]);
                }
            }
        }
    }
}
