//! A non-blocking connection that queues outgoing requests and counts replies as they arrive.

use crate::replies::{Counter, Tally};
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::fd::{AsFd, BorrowedFd};
use std::time::Duration;

const READ_BYTES: usize = 64 * 1024;

/// A read buffer that all connections of a thread share.
pub type Scratch = [u8; READ_BYTES];

/// What a connection waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Interest {
    /// Replies.
    Read,
    /// Replies, and space in the socket for the remaining requests.
    ReadAndWrite,
    /// Nothing: no commands are left.
    Done,
}

/// A socket, with its unsent requests and incomplete replies.
pub struct Wire {
    stream: TcpStream,
    counter: Counter,
    out: Vec<u8>,
    written: usize,
    held: Vec<u8>,
}

impl Wire {
    /// Blocks until it is connected. Each `WAIT` must report at least `replicas`.
    pub fn open(address: SocketAddr, replicas: u64) -> Result<Wire, String> {
        let refused = |error: std::io::Error| format!("{address} cannot be reached: {error}");
        let stream = TcpStream::connect_timeout(&address, Duration::from_secs(5)).map_err(refused)?;
        stream.set_nodelay(true).map_err(refused)?;
        stream.set_nonblocking(true).map_err(refused)?;
        Ok(Wire { stream, counter: Counter::new(replicas), out: Vec::new(), written: 0, held: Vec::new() })
    }

    /// The buffer of requests that [`Wire::flush`] sends.
    pub fn out(&mut self) -> &mut Vec<u8> {
        self.out.drain(..self.written);
        self.written = 0;
        &mut self.out
    }

    /// Writes as much as the socket accepts. Never returns [`Interest::Done`].
    pub fn flush(&mut self) -> Result<Interest, String> {
        while self.written < self.out.len() {
            match self.stream.write(&self.out[self.written..]) {
                Ok(length) => self.written += length,
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(Interest::ReadAndWrite),
                Err(error) => return Err(format!("writing failed: {error}")),
            }
        }
        Ok(Interest::Read)
    }

    /// Reads once into `scratch`, and returns the number of replies that were completed.
    pub fn receive(&mut self, tally: &mut Tally, scratch: &mut Scratch) -> Result<u64, String> {
        let length = match self.stream.read(scratch) {
            Ok(0) => return Err("the server closed a connection".to_owned()),
            Ok(length) => length,
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(0),
            Err(error) => return Err(format!("reading failed: {error}")),
        };
        let before = tally.replies;
        if self.held.is_empty() {
            let used = self.counter.take(&scratch[..length], tally)?;
            self.held.extend_from_slice(&scratch[used..length]);
        } else {
            self.held.extend_from_slice(&scratch[..length]);
            let used = self.counter.take(&self.held, tally)?;
            self.held.drain(..used);
        }
        Ok(tally.replies - before)
    }
}

impl AsFd for Wire {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.stream.as_fd()
    }
}

/// Allocates a read buffer.
pub fn scratch() -> Box<Scratch> {
    Box::new([0; READ_BYTES])
}
