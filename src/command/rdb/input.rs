//! Finds where the items of an RDB file end, and collects their bytes for the decoders.
//!
//! RDB stores no size in front of a value, so its layout has to be walked. Memory grows only with the bytes that have
//! arrived, never with a length that the file claims.

use super::payload::CRC;
use super::reader::{INT8, INT16, INT32, LZF};
use bytes::Bytes;
use crc::{Digest, Table};
use std::io::{self, BufRead, ErrorKind};

/// An item above this size is read and discarded. The largest valid string is 512 MiB.
const KEPT_BYTES_MAX: usize = 600 << 20;

/// An error for bytes that break the format.
pub(super) fn invalid(problem: impl Into<String>) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, problem.into())
}

/// An RDB file that is being read.
pub(super) struct Input<R> {
    source: R,
    /// The number of bytes that have been read.
    pub(super) offset: u64,
    checksum: Digest<'static, u64, Table<16>>,
    kept: Vec<u8>,
    has_overflowed: bool,
}

impl<R: BufRead> Input<R> {
    pub(super) fn new(source: R) -> Input<R> {
        Input { source, offset: 0, checksum: CRC.digest(), kept: Vec::new(), has_overflowed: false }
    }

    /// Discards the buffered bytes after adding them to the checksum.
    pub(super) fn discard(&mut self) {
        self.checksum.update(&self.kept);
        self.kept.clear();
        self.has_overflowed = false;
    }

    /// The bytes that have been read since the last call; `None` if there were too many.
    pub(super) fn take(&mut self) -> Option<Bytes> {
        self.checksum.update(&self.kept);
        let bytes = match self.kept.len() {
            ..0x10000 => Bytes::copy_from_slice(&self.kept),
            _ => std::mem::take(&mut self.kept).into(),
        };
        self.kept.clear();
        Some(bytes).filter(|_| !std::mem::take(&mut self.has_overflowed))
    }

    /// The checksum of everything that has been read.
    pub(super) fn checksum(&mut self) -> u64 {
        self.discard();
        self.checksum.clone().finalize()
    }

    pub(super) fn array<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.source.read_exact(&mut bytes)?;
        self.kept.extend_from_slice(&bytes);
        self.offset += N as u64;
        Ok(bytes)
    }

    pub(super) fn bytes(&mut self, mut count: u64) -> io::Result<()> {
        while count > 0 {
            if self.kept.len() > KEPT_BYTES_MAX {
                self.discard();
                self.has_overflowed = true;
            }
            let buffer = self.source.fill_buf()?;
            let length = count.min(buffer.len() as u64) as usize;
            if length == 0 {
                return Err(ErrorKind::UnexpectedEof.into());
            }
            self.kept.extend_from_slice(&buffer[..length]);
            self.source.consume(length);
            (self.offset, count) = (self.offset + length as u64, count - length as u64);
        }
        Ok(())
    }

    pub(super) fn length(&mut self) -> io::Result<u64> {
        let [first] = self.array()?;
        self.length_from(first)
    }

    fn length_from(&mut self, first: u8) -> io::Result<u64> {
        match first {
            0..=0x3f => Ok(first.into()),
            0x40..=0x7f => Ok(u64::from(first & 0x3f) << 8 | u64::from(self.array::<1>()?[0])),
            0x80 => Ok(u32::from_be_bytes(self.array()?).into()),
            0x81 => Ok(u64::from_be_bytes(self.array()?)),
            _ => Err(invalid(format!("the byte {first:#04x} does not start a length"))),
        }
    }

    /// Reads the parts that a pattern names: `L` is a length, `S` is a string, and a digit is that many bytes.
    pub(super) fn parts(&mut self, pattern: &str) -> io::Result<()> {
        pattern.bytes().try_for_each(|part| match part {
            b'L' => self.length().map(drop),
            b'S' => self.string(),
            digit => self.bytes((digit - b'0').into()),
        })
    }

    fn string(&mut self) -> io::Result<()> {
        let count = match self.array()? {
            [INT8] => 1,
            [INT16] => 2,
            [INT32] => 4,
            [LZF] => (self.length()?, self.length()?).0,
            [first] => self.length_from(first)?,
        };
        self.bytes(count)
    }

    /// Reads a length, and then that many items.
    fn repeat(&mut self, mut item: impl FnMut(&mut Self) -> io::Result<()>) -> io::Result<()> {
        (0..self.length()?).try_for_each(|_| item(self))
    }

    fn list(&mut self, pattern: &str) -> io::Result<()> {
        self.repeat(|input| input.parts(pattern))
    }

    /// Reads the items that a module has saved.
    pub(super) fn module_items(&mut self) -> io::Result<()> {
        loop {
            match self.length()? {
                0 => return Ok(()),
                1 | 2 => self.parts("L")?,
                3 => self.parts("4")?,
                4 => self.parts("8")?,
                5 => self.parts("S")?,
                other => return Err(invalid(format!("a module's item has the unknown type {other}"))),
            }
        }
    }

    /// Reads the start of a value of type `number`. If the value continues with a list of items, returns their number.
    /// Otherwise it has read the whole value.
    pub(super) fn value_start(&mut self, number: u8, is_valkey: bool) -> io::Result<Option<u64>> {
        match (number, is_valkey) {
            (1..=5 | 14 | 15 | 18 | 19 | 21, _) | (26 | 27, false) | (22, true) => return self.length().map(Some),
            (24, false) => return self.parts("8").and_then(|()| self.length()).map(Some),
            (0 | 9..=13 | 16 | 17 | 20, _) => self.parts("S")?,
            (7, _) => self.parts("L").and_then(|()| self.module_items())?,
            (25, false) => self.parts("8S")?,
            (28, false) => self.redis_array()?,
            _ => {
                return Err(invalid(format!("a value has the type {number}, which Dynamis can neither read nor skip")));
            }
        }
        Ok(None)
    }

    /// Reads up to `count` items of a value, but stops once `bytes_max` bytes are buffered. Returns how many it has read.
    pub(super) fn items(&mut self, number: u8, count: u64, bytes_max: usize) -> io::Result<u64> {
        let mut read = 0;
        while read < count && self.kept.len() < bytes_max {
            self.parts(match number {
                1..=3 | 14 => "S",
                5 => "S8",
                18 => "LS",
                22 => "SS8",
                24 => "LSS",
                _ => "SS",
            })?;
            if number == 3
                && let [length @ ..253] = self.array()?
            {
                self.bytes(length.into())?;
            }
            read += 1;
        }
        Ok(read)
    }

    /// Reads the part of a stream that follows its nodes.
    pub(super) fn stream_end(&mut self, number: u8) -> io::Result<()> {
        self.parts(if number >= 19 { "LLLLLLLL" } else { "LLL" })?;
        self.repeat(|group| {
            group.parts(if number >= 19 { "SLLL" } else { "SLL" })?;
            group.list("888L")?;
            group.repeat(|consumer| {
                consumer.parts(if number >= 21 { "S88" } else { "S8" }).and_then(|()| consumer.list("88"))
            })?;
            if number >= 27 { group.list("88") } else { Ok(()) }
        })?;
        if number >= 26 {
            self.parts("LL")?;
            self.repeat(|producer| producer.parts("S").and_then(|()| producer.list("SLL")))?;
            self.parts("LL")?;
        }
        Ok(())
    }

    fn redis_array(&mut self) -> io::Result<()> {
        let count = self.length()?;
        if self.length()? == 1 {
            self.parts("L")?;
        }
        for _ in 0..count {
            let (_index, kind) = (self.length()?, self.length()?);
            self.parts(if matches!(kind, 1 | 2) { "8" } else { "S" })?;
        }
        Ok(())
    }
}
