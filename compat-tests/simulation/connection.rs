//! The harness's RESP encoder and parser on a simulated socket.

use crate::harness::resp::{Frame, Value, request};
use std::io::{Error, ErrorKind, Result};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use turmoil::net::TcpStream;

/// One connection.
pub struct Connection {
    stream: TcpStream,
    input: Vec<u8>,
}

impl Connection {
    /// Connects to a host and port.
    pub async fn open(address: (String, u16)) -> Result<Connection> {
        Ok(Connection { stream: TcpStream::connect(address).await?, input: Vec::new() })
    }

    /// Sends a command and waits for its reply.
    pub async fn ask(&mut self, words: &[String]) -> Result<Value> {
        self.ask_all(&[words.to_vec()]).await
    }

    /// Sends a command whose arguments are separated by spaces. An error reply is a failure.
    pub async fn run(&mut self, line: &str) -> Result<Value> {
        match self.ask(&split(line)).await? {
            Value::Error(error) => Err(Error::other(format!("{line}: {error}"))),
            reply => Ok(reply),
        }
    }

    /// Sends commands as one pipeline, and returns the reply to the last.
    pub async fn ask_all(&mut self, commands: &[Vec<String>]) -> Result<Value> {
        self.write(&commands.iter().flat_map(|words| request(words)).collect::<Vec<u8>>()).await?;
        for _ in 1..commands.len() {
            self.receive().await?;
        }
        self.receive().await
    }

    /// Writes encoded requests.
    pub async fn write(&mut self, bytes: &[u8]) -> Result<()> {
        self.stream.write_all(bytes).await
    }

    /// Waits for the next reply. Cancelling this loses no input.
    pub async fn receive(&mut self) -> Result<Value> {
        loop {
            if let Some(reply) = self.take_reply() {
                return Ok(reply);
            }
            let mut chunk = [0; 4096];
            match self.stream.read(&mut chunk).await? {
                0 => return Err(Error::from(ErrorKind::UnexpectedEof)),
                read => self.input.extend_from_slice(&chunk[..read]),
            }
        }
    }

    /// Removes the first reply from the input, if it is complete. Panics on a malformed reply, because callers treat
    /// errors as injected network faults.
    fn take_reply(&mut self) -> Option<Value> {
        // The parser would reject a partial line as malformed.
        if !self.input.ends_with(b"\r\n") {
            return None;
        }
        let mut rest = &self.input[..];
        let frame = match Frame::parse(&mut rest) {
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => return None,
            parsed => parsed.expect("a valid reply"),
        };
        assert!(is_expected(&frame), "unexpected reply {frame:?}");
        self.input = rest.to_vec();
        Some(frame.try_into().expect("a valid reply"))
    }
}

/// Splits a command into its arguments at spaces.
pub fn split(line: &str) -> Vec<String> {
    line.split(' ').map(str::to_owned).collect()
}

/// Simulated clients speak RESP2.
fn is_expected(frame: &Frame) -> bool {
    match frame {
        Frame::Line(b'+' | b'-' | b':', _) | Frame::Nil(b'$' | b'*') | Frame::Bulk(b'$', _) => true,
        Frame::Items(b'*', items) => items.iter().all(is_expected),
        _ => false,
    }
}
