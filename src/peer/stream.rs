//! The read and write halves of a connection between nodes after its handshake: plain, [sealed](super::seal), or TLS.

use super::frame::FrameReader;
use super::seal::{Opener, RECORD_BYTES_MAX, SealKeys, Sealer};
use crate::runtime::env::net::{OwnedReadHalf, OwnedWriteHalf};
use crate::runtime::tls::stream::Stream;
use bytes::BytesMut;
use std::io;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// The read half of a connection between nodes.
pub enum Reader {
    Plain(OwnedReadHalf),
    Sealed(Box<(OwnedReadHalf, Opener)>),
    Tls(tokio::io::ReadHalf<Stream>),
}

/// The write half of a connection between nodes.
pub enum Writer {
    Plain(OwnedWriteHalf),
    Sealed(Box<(OwnedWriteHalf, Sealer)>),
    Tls(tokio::io::WriteHalf<Stream>),
}

/// Splits a connection into halves. `buffer` holds any bytes that were already read. A sealed reader takes them out,
/// because they still have to be verified.
pub fn split(stream: Stream, keys: Option<SealKeys>, buffer: &mut BytesMut) -> (Reader, Writer) {
    match (stream, keys) {
        (Stream::Plain(stream), None) => {
            let (read, write) = stream.into_split();
            (Reader::Plain(read), Writer::Plain(write))
        }
        (Stream::Plain(stream), Some(keys)) => {
            let (read, write) = stream.into_split();
            let opener = Opener::new(&keys.into, keys.secrecy, std::mem::take(buffer));
            let sealer = Sealer::new(&keys.out, keys.secrecy);
            (Reader::Sealed(Box::new((read, opener))), Writer::Sealed(Box::new((write, sealer))))
        }
        (stream, _) => {
            let (read, write) = tokio::io::split(stream);
            (Reader::Tls(read), Writer::Tls(write))
        }
    }
}

impl Reader {
    /// Appends to `buffer`, from which `frames` must have removed all complete frames. Returns the number of bytes
    /// read, or 0 at the end of the stream. This method is cancel safe.
    pub async fn read_buf(&mut self, frames: &FrameReader, buffer: &mut BytesMut) -> io::Result<usize> {
        // A sealed record brings its own allocation, so space is needed only to continue a partial frame.
        if !buffer.is_empty() || !matches!(self, Reader::Sealed(_)) {
            frames.make_room(buffer);
        }
        let (read, opener) = match self {
            Reader::Plain(read) => return read.read_buf(buffer).await,
            Reader::Tls(read) => return read.read_buf(buffer).await,
            Reader::Sealed(sealed) => &mut **sealed,
        };
        loop {
            match opener.open(buffer).map_err(|forged| io::Error::new(io::ErrorKind::InvalidData, forged))? {
                0 => {}
                opened => return Ok(opened),
            }
            opener.make_room();
            if read.read_buf(&mut opener.buffer).await? == 0 {
                return Ok(0);
            }
        }
    }
}

impl Writer {
    pub async fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        match self {
            Writer::Plain(write) => write.write_all(bytes).await,
            Writer::Tls(write) => {
                write.write_all(bytes).await?;
                write.flush().await
            }
            Writer::Sealed(sealed) => {
                let (write, sealer) = &mut **sealed;
                for record in bytes.chunks(RECORD_BYTES_MAX) {
                    write.write_all(&sealer.seal(record)).await?;
                }
                Ok(())
            }
        }
    }
}
