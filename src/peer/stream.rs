//! The read and write halves of a connection between nodes after its handshake: plain, [sealed](super::seal), or TLS.

use super::frame::FrameReader;
use super::seal::{HEAD_BYTES, Opener, RECORD_BYTES_MAX, SealKeys, Sealer};
use crate::runtime::env::net::{OwnedReadHalf, OwnedWriteHalf};
use crate::runtime::tls::stream::Stream;
use bytes::BytesMut;
use std::io::{self, IoSlice};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// What comes from the other node.
pub enum Reader {
    /// As it is.
    Plain(OwnedReadHalf),
    /// In records with a MAC.
    Sealed(Box<(OwnedReadHalf, Opener)>),
    /// By TLS.
    Tls(tokio::io::ReadHalf<Stream>),
}

/// What goes to it.
pub enum Writer {
    /// As it is.
    Plain(OwnedWriteHalf),
    /// In records with a MAC.
    Sealed(Box<(OwnedWriteHalf, Sealer)>),
    /// By TLS.
    Tls(tokio::io::WriteHalf<Stream>),
}

/// Takes a connection apart. `buffer`: what was read already; of a sealed one nothing is left in it.
pub fn split(stream: Stream, keys: Option<SealKeys>, buffer: &mut BytesMut) -> (Reader, Writer) {
    match (stream, keys) {
        (Stream::Plain(stream), None) => {
            let (read, write) = stream.into_split();
            (Reader::Plain(read), Writer::Plain(write))
        }
        (Stream::Plain(stream), Some(keys)) => {
            let (read, write) = stream.into_split();
            let opener = Opener::new(&keys.into, std::mem::take(buffer));
            (Reader::Sealed(Box::new((read, opener))), Writer::Sealed(Box::new((write, Sealer::new(&keys.out)))))
        }
        (stream, _) => {
            let (read, write) = tokio::io::split(stream);
            (Reader::Tls(read), Writer::Tls(write))
        }
    }
}

impl Reader {
    /// Reads behind what `buffer` holds, of which `frames` has taken all whole ones; gives how many bytes, 0 at the end. May be given
    /// up at any point: nothing is lost.
    pub async fn read_buf(&mut self, frames: &FrameReader, buffer: &mut BytesMut) -> io::Result<usize> {
        // A record comes with memory of its own: only a frame that has begun needs more here.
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
    /// Writes all of it.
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
                    write_record(write, &sealer.head(record), record).await?;
                }
                Ok(())
            }
        }
    }
}

/// Both leave in one write, if the socket takes them.
async fn write_record(write: &mut OwnedWriteHalf, head: &[u8; HEAD_BYTES], record: &[u8]) -> io::Result<()> {
    let mut parts = [IoSlice::new(head), IoSlice::new(record)];
    let mut left = &mut parts[..];
    while !left.is_empty() {
        match write.write_vectored(left).await? {
            0 => return Err(io::ErrorKind::WriteZero.into()),
            written => IoSlice::advance_slices(&mut left, written),
        }
    }
    Ok(())
}
