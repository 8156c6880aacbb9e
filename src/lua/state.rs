//! The state that an interpreter shares with its Rust functions, and their path to the host.

use super::host::{Host, SharedHost};
use crate::resp::reply::Reply;
use bytes::Bytes;
use mlua::{Error, Lua, Result};
use std::cell::{Cell, RefCell};

/// The stack that an inline run may use in the functions that recurse with large frames. A serving thread has 2 MiB.
const INLINE_STACK_BYTES_MAX: usize = 128 << 10;

/// A reason to end a run that the script cannot catch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Halt {
    Stopped,
    Memory,
    Stack,
    ReplyDepth,
    ReplySize,
    Internal,
}

/// The state of the current run.
#[derive(Default)]
pub struct State {
    pub memory_bytes_max: usize,
    /// Whether scripts run on a thread that serves clients, and so must stop instead of blocking it.
    pub is_inline: bool,
    pub halt: Cell<Option<Halt>>,
    /// Whether the script has called `redis.setresp(3)`.
    pub resp3: Cell<bool>,
    /// The state of `math.random`, or `None` before its first use in this run.
    pub random: Cell<Option<u64>>,
    /// The source and line of the error that ended the script.
    pub error_position: Cell<Option<String>>,
    host: RefCell<Option<SharedHost>>,
    /// The position of the stack when the run began.
    stack_start: Cell<usize>,
    /// The size of the heap when the run began.
    used_before: Cell<usize>,
    /// The number of bytes by which the run may grow the heap.
    allowed_growth: Cell<Option<usize>>,
}

fn stack_position() -> usize {
    let marker = 0_u8;
    std::ptr::from_ref(std::hint::black_box(&marker)).addr()
}

impl State {
    pub fn new(memory_bytes_max: usize, is_inline: bool) -> State {
        State { memory_bytes_max, is_inline, ..State::default() }
    }

    /// Clears everything that the previous run left behind, and connects the next run to its host.
    pub fn begin(&self, lua: &Lua, host: SharedHost) -> Result<()> {
        self.stack_start.set(stack_position());
        self.resp3.set(false);
        self.random.set(None);
        self.error_position.set(None);
        self.used_before.set(lua.used_memory());
        self.allowed_growth.set(None);
        self.allow_growth(lua, host.borrow_mut().limit_heap(0))?;
        self.host.replace(Some(host));
        Ok(())
    }

    /// Disconnects the host.
    pub fn end(&self, lua: &Lua) -> Result<()> {
        self.host.take();
        lua.set_memory_limit(self.memory_bytes_max).map(drop)
    }

    /// Stops an inline run before something that could take long or that cannot be rolled back.
    pub fn stop_if_inline(&self) -> Result<()> {
        if self.is_inline { Err(self.halt(Halt::Stopped)) } else { Ok(()) }
    }

    /// Stops an inline run that has recursed too deeply for its thread.
    pub fn check_stack(&self) -> Result<()> {
        let is_deep = self.stack_start.get().abs_diff(stack_position()) > INLINE_STACK_BYTES_MAX;
        if is_deep { self.stop_if_inline() } else { Ok(()) }
    }

    /// Ends the run, and returns the error that unwinds the script. The first reason is the one that is reported.
    pub fn halt(&self, reason: Halt) -> Error {
        self.halt.set(self.halt.get().or(Some(reason)));
        Error::runtime("the script was halted")
    }

    /// Applies the memory limit to a buffer that Lua's allocator does not see.
    pub fn check_size(&self, bytes: usize) -> Result<()> {
        if bytes > self.memory_bytes_max { Err(self.halt(Halt::Memory)) } else { Ok(()) }
    }

    /// Runs a command.
    pub fn call(&self, lua: &Lua, arguments: Vec<Bytes>) -> Result<Reply> {
        self.with_host(lua, |host| host.call(arguments, self.resp3.get()))
    }

    /// Checks a command against the ACL. Returns a boolean or an error.
    pub fn may_run(&self, lua: &Lua, arguments: &[Bytes]) -> Result<Reply> {
        self.with_host(lua, |host| host.may_run(arguments).map_or_else(Reply::Error, Reply::Boolean))
    }

    /// Fails only if the run has been halted. Lua disables the hook while it handles an error from the hook, so an
    /// ordinary error here would let the script's error handler loop forever.
    pub fn poll(&self, lua: &Lua) -> Result<()> {
        self.with_host(lua, |host| host.tick())
    }

    fn check_running(&self) -> Result<()> {
        self.halt.get().map_or(Ok(()), |reason| Err(self.halt(reason)))
    }

    fn with_host<T>(&self, lua: &Lua, request: impl FnOnce(&mut dyn Host) -> T) -> Result<T> {
        self.check_running()?;
        // This stays set if the host panics, so that the script cannot continue after half a command.
        self.halt.set(Some(Halt::Internal));
        let shared = self.host.borrow();
        let mut host = shared.as_ref().ok_or_else(|| self.halt(Halt::Internal))?.borrow_mut();
        let response = request(&mut *host);
        self.allow_growth(lua, host.limit_heap(lua.used_memory().saturating_sub(self.used_before.get())))?;
        self.halt.set(host.is_stopped().then_some(Halt::Stopped));
        self.check_running().map(|()| response)
    }

    fn allow_growth(&self, lua: &Lua, bytes: usize) -> Result<()> {
        if self.allowed_growth.replace(Some(bytes)) != Some(bytes) {
            lua.set_memory_limit(self.used_before.get().saturating_add(bytes).min(self.memory_bytes_max))?;
        }
        Ok(())
    }
}
