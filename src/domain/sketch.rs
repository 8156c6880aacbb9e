//! HyperLogLog sketches: 16,384 registers, each holding the longest run of zeros among the hashes assigned to it.
//!
//! Contract: [`Sketch::bytes`] returns what Redis 7 would store after the same additions, except for Redis's cached
//! estimate. The layout is `HYLL`, the encoding, eight bytes for the cached estimate, and the registers. The registers
//! are run-length encoded while that takes less than 3,000 bytes, and otherwise take six bits each.

use crate::util::murmur::murmur;
use bytes::Bytes;

const REGISTERS: usize = 1 << REGISTER_BITS;
const REGISTER_BITS: u32 = 14;
/// The largest register value: the longest run of zeros, plus the one bit that ends it.
const RUN_MAX: usize = 64 - REGISTER_BITS as usize + 1;
const HEADER_BYTES: usize = 16;
const DENSE_BYTES: usize = HEADER_BYTES + REGISTERS * 6 / 8;
/// Redis's `hll-sparse-max-bytes`.
const SPARSE_BYTES_MAX: usize = 3_000;
/// The largest register value that the sparse encoding can represent.
const RUN_VALUE_MAX: u8 = 32;
const RUN_LENGTH_MAX: usize = 4;
/// 1 / (2 ln 2), as Redis writes it.
const ALPHA: f64 = 0.721_347_520_444_481_7;
/// Longer runs of zeros take two bytes.
const SHORT_ZEROS_MAX: usize = 64;

/// The longest valid sketch, in which each register is a run of two bytes.
pub const BYTES_MAX: usize = HEADER_BYTES + 2 * REGISTERS;

/// Why a string is not a sketch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Invalid {
    /// It lacks a sketch's header or length.
    OtherString,
    /// Its runs do not cover exactly all registers.
    Corrupted,
}

/// A run of adjacent registers with the same value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Run {
    value: u8,
    length: usize,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Encoding {
    Sparse(Vec<Run>),
    Dense(Packed),
}

/// All registers, six bits each: adding an element changes two bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Packed(Vec<u8>);

/// A sketch in its stored encoding.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sketch {
    encoding: Encoding,
    /// Redis's cached estimate. Its highest bit marks it as stale.
    estimate: [u8; 8],
}

/// All registers, one byte each.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Registers(Vec<u8>);

impl Default for Registers {
    fn default() -> Registers {
        Registers(vec![0; REGISTERS])
    }
}

impl Default for Sketch {
    fn default() -> Sketch {
        Sketch { encoding: Encoding::Sparse(vec![Run { value: 0, length: REGISTERS }]), estimate: [0; 8] }
    }
}

impl Run {
    fn bytes(self) -> usize {
        if self.value == 0 && self.length > SHORT_ZEROS_MAX { 2 } else { 1 }
    }

    /// Decodes the first run, and returns it with the remaining bytes.
    fn read(bytes: &[u8]) -> Option<(Run, &[u8])> {
        let (&first, rest) = bytes.split_first()?;
        let low = usize::from(first & 63);
        match first >> 6 {
            0 => Some((Run { value: 0, length: low + 1 }, rest)),
            1 => rest
                .split_first()
                .map(|(&second, rest)| (Run { value: 0, length: (low << 8 | usize::from(second)) + 1 }, rest)),
            _ => Some((Run { value: (first >> 2 & 31) + 1, length: usize::from(first & 3) + 1 }, rest)),
        }
    }

    fn write(self, out: &mut Vec<u8>) {
        let length = self.length - 1;
        match (self.value, self.bytes()) {
            (0, 1) => out.push(length as u8),
            (0, _) => out.extend([64 | (length >> 8) as u8, length as u8]),
            (value, _) => out.push(128 | (value - 1) << 2 | length as u8),
        }
    }
}

/// Whether a string starts with the bytes that mark a sketch.
#[inline]
pub fn has_header(bytes: &[u8]) -> bool {
    bytes.starts_with(b"HYLL")
}

impl Sketch {
    /// Decodes a value written by `PFADD` in Dynamis or in Redis.
    pub fn read(bytes: &[u8]) -> Result<Sketch, Invalid> {
        let (header, registers) = bytes.split_at_checked(HEADER_BYTES).ok_or(Invalid::OtherString)?;
        let encoding = match header[4] {
            _ if !has_header(header) => return Err(Invalid::OtherString),
            0 if bytes.len() == DENSE_BYTES => Encoding::Dense(Packed(registers.to_vec())),
            1 => Encoding::Sparse(runs(registers).ok_or(Invalid::Corrupted)?),
            _ => return Err(Invalid::OtherString),
        };
        let mut estimate = [0; 8];
        estimate.copy_from_slice(&header[8..]);
        Ok(Sketch { encoding, estimate })
    }

    /// Encodes the sketch as a string value.
    pub fn bytes(&self) -> Bytes {
        let mut out = b"HYLL".to_vec();
        out.extend([u8::from(!self.is_dense()), 0, 0, 0]);
        out.extend(self.estimate);
        match &self.encoding {
            Encoding::Sparse(runs) => runs.iter().for_each(|run| run.write(&mut out)),
            Encoding::Dense(Packed(registers)) => out.extend_from_slice(registers),
        }
        out.into()
    }

    /// Whether the sketch uses the dense encoding, with six bits per register.
    pub fn is_dense(&self) -> bool {
        matches!(self.encoding, Encoding::Dense(_))
    }

    /// Converts the sketch to the dense encoding.
    pub fn make_dense(&mut self) {
        if let Encoding::Sparse(_) = self.encoding {
            let mut registers = Registers::default();
            registers.join(self);
            self.encoding = Encoding::Dense(registers.packed());
        }
    }

    /// Adds an element, and returns whether the sketch changed.
    pub fn add(&mut self, element: &[u8]) -> bool {
        let hash = murmur(element, SEED);
        let run = (hash >> REGISTER_BITS | 1 << (64 - REGISTER_BITS)).trailing_zeros() + 1;
        let is_raised = self.raise((hash % REGISTERS as u64) as usize, run as u8);
        if is_raised {
            self.invalidate_estimate();
        }
        is_raised
    }

    /// Raises each register to at least its value in `registers`.
    pub fn raise_all(&mut self, registers: &Registers) {
        for (place, value) in registers.0.iter().enumerate().filter(|(_, value)| **value > 0) {
            self.raise(place, *value);
        }
        self.invalidate_estimate();
    }

    /// Adds everything that was added to another sketch.
    pub fn unite(&mut self, other: &Sketch) {
        if other.is_dense() {
            self.make_dense();
        }
        let (mut own, mut higher) = (Registers::default(), Registers::default());
        own.join(self);
        higher.join(other);
        // Raising a sparse register takes a linear search, and concurrent versions differ in only a few.
        higher.0.iter_mut().zip(own.0).filter(|(value, own)| **value <= *own).for_each(|(value, _)| *value = 0);
        self.raise_all(&higher);
    }

    fn invalidate_estimate(&mut self) {
        self.estimate[7] |= 128;
    }

    fn raise(&mut self, place: usize, value: u8) -> bool {
        match &mut self.encoding {
            Encoding::Dense(registers) => registers.raise(place, value),
            Encoding::Sparse(runs) => match raise(runs, place, value) {
                Some(is_raised) => is_raised,
                None => {
                    self.make_dense();
                    self.raise(place, value)
                }
            },
        }
    }
}

/// Decodes the sparse encoding. Returns `None` unless the runs cover exactly all registers.
fn runs(mut bytes: &[u8]) -> Option<Vec<Run>> {
    let mut runs = Vec::new();
    while !bytes.is_empty() {
        let (run, rest) = Run::read(bytes)?;
        runs.push(run);
        bytes = rest;
    }
    (runs.iter().map(|run| run.length).sum::<usize>() == REGISTERS).then_some(runs)
}

/// Raises a register in the sparse encoding, and returns whether it changed. Returns `None` if the result needs the
/// dense encoding.
fn raise(runs: &mut Vec<Run>, place: usize, value: u8) -> Option<bool> {
    if value > RUN_VALUE_MAX {
        return None;
    }
    let (mut at, mut first) = (0, 0);
    while first + runs[at].length <= place {
        first += runs[at].length;
        at += 1;
    }
    let old = runs[at];
    if old.value >= value {
        return Some(false);
    }
    let parts = [
        Run { length: place - first, ..old },
        Run { value, length: 1 },
        Run { length: first + old.length - place - 1, ..old },
    ];
    let parts = parts.into_iter().filter(|run| run.length > 0);
    let bytes: usize = parts.clone().map(Run::bytes).sum();
    let all = || HEADER_BYTES + runs.iter().map(|run| run.bytes()).sum::<usize>();
    if bytes > old.bytes() && all() + bytes - old.bytes() > SPARSE_BYTES_MAX {
        return None;
    }
    runs.splice(at..=at, parts);
    merge(runs, at.saturating_sub(1));
    Some(true)
}

/// Merges adjacent runs of equal value, starting at `at`. Like Redis, it stops after five steps.
fn merge(runs: &mut Vec<Run>, mut at: usize) {
    for _ in 0..5 {
        let Some([one, other]) = runs.get(at..at + 2) else { return };
        let length = one.length + other.length;
        if one.value != 0 && one.value == other.value && length <= RUN_LENGTH_MAX {
            runs[at + 1].length = length;
            runs.remove(at);
        } else {
            at += 1;
        }
    }
}

impl Packed {
    /// Raises a register, and returns whether it changed.
    fn raise(&mut self, place: usize, value: u8) -> bool {
        // Four registers take three bytes.
        let three = &mut self.0[place / 4 * 3..place / 4 * 3 + 3];
        let (bits, shift) = (u32::from_le_bytes([three[0], three[1], three[2], 0]), 6 * (place % 4));
        let is_raised = (bits >> shift & 63) < u32::from(value);
        if is_raised {
            let raised = bits & !(63 << shift) | u32::from(value) << shift;
            three.copy_from_slice(&raised.to_le_bytes()[..3]);
        }
        is_raised
    }

    fn registers(&self) -> impl Iterator<Item = u8> + '_ {
        self.0.chunks_exact(3).flat_map(|three| {
            let bits = u32::from_le_bytes([three[0], three[1], three[2], 0]);
            [0, 6, 12, 18].map(|shift| (bits >> shift & 63) as u8)
        })
    }
}

impl Registers {
    fn packed(&self) -> Packed {
        let three = |four: &[u8]| {
            let bits = four.iter().rev().fold(0, |bits, value| bits << 6 | u32::from(*value));
            let [first, second, third, _] = bits.to_le_bytes();
            [first, second, third]
        };
        Packed(self.0.chunks_exact(4).flat_map(three).collect())
    }

    /// Raises each register to at least its value in `sketch`.
    pub fn join(&mut self, sketch: &Sketch) {
        let mut raise = |place: usize, value| self.0[place] = self.0[place].max(value);
        match &sketch.encoding {
            Encoding::Dense(registers) => {
                registers.registers().enumerate().for_each(|(place, value)| raise(place, value));
            }
            Encoding::Sparse(runs) => {
                let values = runs.iter().flat_map(|run| std::iter::repeat_n(run.value, run.length));
                values.enumerate().for_each(|(place, value)| raise(place, value));
            }
        }
    }

    /// Estimates the number of distinct elements with Ertl's estimator (arXiv:1702.01284), as Redis does.
    pub fn estimate(&self) -> usize {
        let mut counts = [0u32; 64];
        self.0.iter().for_each(|value| counts[usize::from(*value)] += 1);
        let all = REGISTERS as f64;
        let mut sum = all * tau((all - f64::from(counts[RUN_MAX])) / all);
        for count in counts[1..RUN_MAX].iter().rev() {
            sum = (sum + f64::from(*count)) * 0.5;
        }
        sum += all * sigma(f64::from(counts[0]) / all);
        (ALPHA * all * all / sum).round() as usize
    }
}

fn sigma(mut x: f64) -> f64 {
    if x == 1.0 {
        return f64::INFINITY;
    }
    let (mut y, mut sum, mut before) = (1.0, x, f64::NAN);
    while before != sum {
        x *= x;
        before = sum;
        sum += x * y;
        y += y;
    }
    sum
}

fn tau(mut x: f64) -> f64 {
    if x == 0.0 || x == 1.0 {
        return 0.0;
    }
    let (mut y, mut sum, mut before) = (1.0, 1.0 - x, f64::NAN);
    while before != sum {
        x = x.sqrt();
        before = sum;
        y *= 0.5;
        sum -= (1.0 - x) * (1.0 - x) * y;
    }
    sum / 3.0
}

/// The seed with which Redis hashes elements.
const SEED: u64 = 0xadc8_3b19;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sparse_and_dense_encodings_round_trip() {
        let mut sketch = Sketch::default();
        let mut last = 0;
        for number in 0..5_000 {
            sketch.add(format!("element {number}").as_bytes());
            if number % 97 == 0 {
                assert_eq!(Sketch::read(&sketch.bytes()).unwrap(), sketch);
                assert!(sketch.is_dense() || sketch.bytes().len() <= SPARSE_BYTES_MAX);
                let mut dense = sketch.clone();
                dense.make_dense();
                assert_eq!(Sketch::read(&dense.bytes()).unwrap(), dense);
                let mut registers = Registers::default();
                registers.join(&sketch);
                last = registers.estimate();
                assert!(last.abs_diff(number + 1) <= 3 + number / 30, "{last} for {}", number + 1);
            }
        }
        assert!(sketch.is_dense() && last > 4_800);
    }

    #[test]
    fn invalid_sketches_are_rejected() {
        let whole = Sketch::default().bytes();
        let with = |change: fn(&mut Vec<u8>)| {
            let mut bytes = whole.to_vec();
            change(&mut bytes);
            Sketch::read(&bytes).unwrap_err()
        };
        let other = Invalid::OtherString;
        assert_eq!(with(|bytes| bytes[0] = b'h'), other);
        assert_eq!(with(|bytes| bytes[4] = 2), other);
        assert_eq!(with(|bytes| bytes[4] = 0), other);
        assert_eq!(with(|bytes| bytes.truncate(15)), other);
        let corrupt = Invalid::Corrupted;
        assert_eq!(with(|bytes| bytes.extend(b"hello")), corrupt);
        assert_eq!(with(|bytes| bytes.truncate(17)), corrupt);
    }
}
