//! The state that an interpreter shares with its Rust functions, and their path to the host.
//!
//! Those functions live as long as the interpreter, but the host is borrowed for one run. Each run therefore creates
//! one scoped Lua function, the bridge, that owns the borrow. Requests and responses pass through [`State`], not
//! through Lua.

use super::host::Host;
use crate::resp::reply::Reply;
use bytes::Bytes;
use mlua::{Error, Function, Result};
use std::cell::{Cell, RefCell};

/// A poll fails when the Lua stack is full. A script that stays there could never be stopped, so it is aborted.
const FAILED_POLLS_MAX: u8 = 8;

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

/// A request to the host, or the host's response.
#[derive(Default)]
enum Message {
    #[default]
    Poll,
    Call(Vec<Bytes>),
    MayRun(Vec<Bytes>),
    Response(Reply),
}

/// The state of the current run.
#[derive(Default)]
pub struct State {
    pub memory_bytes_max: usize,
    pub halt: Cell<Option<Halt>>,
    /// Whether the script has called `redis.setresp(3)`.
    pub resp3: Cell<bool>,
    /// The state of `math.random`, or `None` before its first use in this run.
    pub random: Cell<Option<u64>>,
    /// The source and line of the error that ended the script.
    pub error_position: Cell<Option<String>>,
    bridge: RefCell<Option<Function>>,
    message: Cell<Message>,
    failed_polls: Cell<u8>,
}

impl State {
    pub fn new(memory_bytes_max: usize) -> State {
        State { memory_bytes_max, ..State::default() }
    }

    /// Clears everything that the previous run left behind, and connects the next run to its host.
    pub fn begin(&self, bridge: Function) {
        self.resp3.set(false);
        self.random.set(None);
        self.error_position.set(None);
        self.failed_polls.set(0);
        self.bridge.replace(Some(bridge));
    }

    /// Disconnects the host.
    pub fn end(&self) {
        self.bridge.take();
        self.message.take();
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
    pub fn call(&self, arguments: Vec<Bytes>) -> Result<Reply> {
        self.request(Message::Call(arguments))
    }

    /// Checks a command against the ACL. Returns a boolean or an error.
    pub fn may_run(&self, arguments: Vec<Bytes>) -> Result<Reply> {
        self.request(Message::MayRun(arguments))
    }

    /// Fails only if the run has been halted. Lua disables the hook while it handles an error from the hook, so an
    /// ordinary error here would let the script's error handler loop forever.
    pub fn poll(&self) -> Result<()> {
        match self.request(Message::Poll) {
            Ok(_) => self.failed_polls.set(0),
            Err(Error::MemoryError(_)) => return Err(self.halt(Halt::Memory)),
            Err(_) if self.failed_polls.get() == FAILED_POLLS_MAX => return Err(self.halt(Halt::Stack)),
            Err(_) => self.failed_polls.set(self.failed_polls.get() + 1),
        }
        self.check_running()
    }

    fn check_running(&self) -> Result<()> {
        self.halt.get().map_or(Ok(()), |reason| Err(self.halt(reason)))
    }

    fn request(&self, request: Message) -> Result<Reply> {
        self.check_running()?;
        self.message.set(request);
        if let Some(bridge) = &*self.bridge.borrow() {
            bridge.call::<()>(())?;
        }
        self.check_running()?;
        Ok(if let Message::Response(reply) = self.message.take() { reply } else { Reply::Null })
    }

    /// The body of the bridge: passes the pending request to the host.
    pub fn serve(&self, host: &mut dyn Host) {
        // This stays set if the host panics, so that the script cannot continue after half a command.
        self.halt.set(Some(Halt::Internal));
        let reply = match self.message.take() {
            Message::Call(arguments) => host.call(arguments, self.resp3.get()),
            Message::MayRun(arguments) => host.may_run(&arguments).map_or_else(Reply::Error, Reply::Boolean),
            Message::Poll | Message::Response(_) => Reply::Null,
        };
        self.message.set(Message::Response(reply));
        self.halt.set(host.is_stopped().then_some(Halt::Stopped));
    }
}
