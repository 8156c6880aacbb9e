//! What a type provides for `DUMP`, `RESTORE`, backups, imports, exports and migrations, and the items that it is made of.

use crate::command::rdb::reader::{Limits, open_string, take, take_length};
use crate::command::rdb::writer::put_length;
use crate::domain::collection::{Kind, Member};
use bytes::Bytes;

/// Follows the last item.
pub const END: u8 = 0;
const UNSIGNED: u8 = 2;
const DOUBLE: u8 = 4;
const STRING: u8 = 5;

/// The RDB format of one type.
pub struct Format {
    /// The type, whose name identifies it in RDB.
    pub kind: Kind,
    /// The module that Redis needs to load the type.
    pub module: &'static str,
    /// The number of the encoding that `write` produces.
    pub encoding: u64,
    /// Reads a value in the given encoding. Equal values must give equal members, which `compare` relies on.
    pub read: fn(u64, &mut Items<'_, '_>) -> Result<Vec<Member>, Problem>,
    /// Appends the items of a value.
    pub write: fn(&mut Vec<u8>, &[Member]),
}

/// A part of a large value.
pub enum Section {
    /// Bytes that are already encoded.
    Encoded(Vec<u8>),
    /// Bytes that are stored in blocks. A block's name is the prefix followed by its big-endian index, and a missing
    /// block consists of zeros.
    Blocks {
        /// The prefix of the blocks' names.
        prefix: Vec<u8>,
        /// The size of a block.
        block_bytes: usize,
        /// The total size.
        bytes: usize,
    },
}

/// Why a value cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Problem {
    /// The value is malformed.
    Damaged,
    /// The value, which the text describes, exceeds a limit of its type.
    Oversized(&'static str),
    /// The type or encoding, which the text names, is not supported.
    Unsupported(&'static str),
}

/// The items of a value that is being read.
pub struct Items<'a, 'b> {
    bytes: &'a mut Bytes,
    limits: &'a mut Limits<'b>,
}

impl<'a, 'b> Items<'a, 'b> {
    pub(in crate::command::rdb) fn new(bytes: &'a mut Bytes, limits: &'a mut Limits<'b>) -> Items<'a, 'b> {
        Items { bytes, limits }
    }

    fn begin(&mut self, opcode: u8) -> Option<()> {
        (take_length(self.bytes)? == u64::from(opcode)).then_some(())
    }

    /// Reads an unsigned integer.
    pub fn unsigned(&mut self) -> Result<u64, Problem> {
        self.begin(UNSIGNED).and_then(|()| take_length(self.bytes)).ok_or(Problem::Damaged)
    }

    /// Reads a floating-point number.
    pub fn double(&mut self) -> Result<f64, Problem> {
        self.begin(DOUBLE).and_then(|()| take(self.bytes)).map(f64::from_le_bytes).ok_or(Problem::Damaged)
    }

    pub fn string(&mut self) -> Result<Bytes, Problem> {
        self.begin(STRING).and_then(|()| open_string(self.bytes, self.limits)).ok_or(Problem::Damaged)
    }

    /// Accounts for the memory that converting an item takes.
    pub fn count_bytes(&mut self, bytes: usize) -> Result<(), Problem> {
        self.limits.meter.add(bytes).map_err(|_| Problem::Damaged)
    }

    /// Accounts for the memory of `count` more members.
    pub fn count_members(&mut self, count: usize) -> Result<(), Problem> {
        self.limits.count_items(count).ok_or(Problem::Damaged)
    }
}

/// Appends an unsigned integer.
pub fn put_unsigned(out: &mut Vec<u8>, number: u64) {
    out.push(UNSIGNED);
    put_length(out, number);
}

/// Appends a floating-point number.
pub fn put_double(out: &mut Vec<u8>, number: f64) {
    out.push(DOUBLE);
    out.extend_from_slice(&number.to_le_bytes());
}

/// Starts a string, whose bytes the caller appends.
pub fn begin_string(out: &mut Vec<u8>, length: usize) {
    out.push(STRING);
    put_length(out, length as u64);
}
