//! The interface through which a running script reaches the server.

use crate::resp::reply::Reply;
use bytes::Bytes;
use std::cell::RefCell;
use std::rc::Rc;

/// A host that an interpreter holds for the duration of one run.
pub type SharedHost = Rc<RefCell<dyn Host>>;

/// The server's side of one script run.
pub trait Host {
    /// Runs one command, whose name is the first of at least one argument. A failure is a [`Reply::Error`]. Any
    /// [`Reply::Encoded`] in the result must use RESP3 if `resp3` is set, and RESP2 otherwise.
    fn call(&mut self, arguments: Vec<Bytes>, resp3: bool) -> Reply;

    /// Whether the caller's ACL allows a command. An error is a whole error line, which is raised in the script.
    fn may_run(&mut self, arguments: &[Bytes]) -> Result<bool, String>;

    /// Whether the script must stop. It is polled every thousand instructions and after every command.
    fn is_stopped(&self) -> bool;

    /// Reports that the script has run about a thousand more instructions.
    fn tick(&mut self) {}

    /// Reports by how many bytes the run has grown the heap, and returns by how many it may have grown at the next poll.
    fn limit_heap(&mut self, _grown_bytes: usize) -> usize {
        usize::MAX
    }
}
