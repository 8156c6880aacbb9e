//! The limits of documents and paths, and the budget that bounds the work and memory of one command.

use crate::domain::allowance::{Allowance, Meter};
use crate::resp::reply::Reply;
use std::cell::{Cell, RefCell};

/// The maximum size of a document, and of any JSON text in a request.
pub const DOCUMENT_BYTES_MAX: usize = 16 << 20;

/// The maximum number of nested arrays and objects. RedisJSON could not load a deeper document from an export.
pub const DEPTH_MAX: usize = 127;

/// The maximum length of a path.
pub const PATH_BYTES_MAX: usize = 64 << 10;

/// How deeply a path may nest filters and parentheses.
pub const PATH_NESTING_MAX: usize = 16;

/// The maximum length of a regular expression.
pub const PATTERN_BYTES_MAX: usize = 1024;

/// The steps that any command may take. A step is about the work of scanning one byte.
const BASE_STEPS: usize = 16 << 20;

/// The additional steps for each byte of a command's documents and arguments.
const STEPS_PER_BYTE: usize = 128;

/// No command may take more steps than this, however large its documents are.
const STEPS_MAX: usize = 512 << 20;

/// The steps for handling one value, regardless of its size.
pub(super) const VALUE_STEPS: usize = 32;

/// The maximum memory for a command's matches, edits and reply.
const MEMORY_MAX: usize = 256 << 20;

/// Memory up to this amount is not claimed, because it is freed before the thread runs another command.
const UNCLAIMED_BYTES: usize = 64 << 10;

/// The number of steps that a command may take on this much input.
pub(super) fn steps_for(input_bytes: usize) -> usize {
    input_bytes.saturating_mul(STEPS_PER_BYTE).saturating_add(BASE_STEPS).min(STEPS_MAX)
}

pub(super) fn check_size(bytes: usize) -> Result<(), Reply> {
    if bytes <= DOCUMENT_BYTES_MAX {
        return Ok(());
    }
    Err(Reply::error(format!(
        "ERR a JSON document cannot exceed {DOCUMENT_BYTES_MAX} bytes; nothing was changed; spread it over several keys"
    )))
}

pub(super) fn check_depth(depth: usize) -> Result<(), Reply> {
    if depth <= DEPTH_MAX {
        return Ok(());
    }
    Err(Reply::error(format!(
        "ERR a JSON document cannot be nested more than {DEPTH_MAX} levels deep; nothing was changed; flatten it"
    )))
}

/// Counts steps instead of time, so that a command has the same result on every node and under any load.
pub(super) struct Budget<'a> {
    steps_left: Cell<usize>,
    bytes: Cell<usize>,
    allowance: &'a Allowance,
    meter: RefCell<Option<Meter>>,
}

impl<'a> Budget<'a> {
    pub fn new(steps: usize, allowance: &'a Allowance) -> Budget<'a> {
        Budget { steps_left: Cell::new(steps), bytes: Cell::new(0), allowance, meter: RefCell::new(None) }
    }

    pub fn is_spent(&self) -> bool {
        self.steps_left.get() == 0
    }

    #[inline]
    pub fn spend(&self, steps: usize) -> Result<(), Reply> {
        self.steps_left.set(self.steps_left.get().saturating_sub(steps));
        if self.is_spent() { Err(too_expensive()) } else { Ok(()) }
    }

    /// Accounts for memory that the command is about to allocate and fill.
    pub fn reserve(&self, bytes: usize) -> Result<(), Reply> {
        self.spend(bytes / 4)?;
        self.bytes.set(self.bytes.get() + bytes);
        match self.bytes.get() {
            total if total <= UNCLAIMED_BYTES => Ok(()),
            total if total > MEMORY_MAX => Err(too_expensive()),
            _ => Ok(self.meter.borrow_mut().get_or_insert_with(|| self.allowance.meter()).add(bytes)?),
        }
    }
}

#[cold]
pub(super) fn too_expensive() -> Reply {
    Reply::error(
        "ERR this JSON command needs too much work; nothing was changed; select fewer values, or use a path with fewer \
         descents, filters and regular expressions",
    )
}
