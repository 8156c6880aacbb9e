//! Reads the records of keys with `DYN.DUMP`: small ones in a pipeline, and large ones in pieces.

use super::cluster::{Cluster, is_transient};
use super::connection::encode;
use crate::resp::reply::Reply;
use bytes::{Buf, Bytes};
use std::io::{self, Read};

/// The result of asking for one key.
pub enum Dumped {
    Absent,
    /// The key's digest and its record.
    Small(Bytes, Bytes),
    /// The key's digest, and a reader for its record.
    Large(Bytes, Box<LargeRecord>),
    /// A retry may succeed. The connection must not be used again.
    Failed(String),
}

impl Cluster {
    /// Sends the requests for some keys.
    pub fn request_dumps<'a>(
        &mut self,
        database: u8,
        keys: impl Iterator<Item = &'a Bytes>,
    ) -> Result<io::Result<()>, String> {
        let mut requests = Vec::new();
        keys.for_each(|key| encode(&mut requests, &[&b"DYN.DUMP"[..], key, b"SMALL"]));
        Ok(self.connection(database)?.send(&requests))
    }

    /// Receives the reply for the next of those keys.
    pub fn receive_dump(&mut self, database: u8, key: &Bytes) -> Result<Dumped, String> {
        let (mut reply, mut large) = (self.connection(database)?.receive(), None);
        if let Ok(Reply::Status(_)) = reply {
            // Use a new connection, because the replies for the following keys are still pending on this one.
            let cluster = self.duplicate(self.current);
            reply = large
                .insert(LargeRecord { cluster, database, key: key.clone(), piece: Bytes::new(), cursor: 0 })
                .fetch();
        }
        match reply {
            Err(error) => Ok(Dumped::Failed(error.to_string())),
            Ok(Reply::Error(line)) if is_transient(&line) => Ok(Dumped::Failed(line)),
            Ok(Reply::Error(line)) => Err(line),
            Ok(Reply::Null) => Ok(Dumped::Absent),
            Ok(reply) => match (reply.items(), large) {
                ([digest, record], None) => Ok(Dumped::Small(digest.bulk(), record.bulk())),
                ([digest, _, _], Some(large)) => Ok(Dumped::Large(digest.bulk(), Box::new(large))),
                _ => Err("the reply to DYN.DUMP is malformed".to_owned()),
            },
        }
    }
}

/// The record of a large collection, which has a connection of its own. After an error, ask for the key again.
pub struct LargeRecord {
    cluster: Cluster,
    database: u8,
    key: Bytes,
    /// The unread part of the latest piece, and the cursor of the next one.
    piece: Bytes,
    cursor: i64,
}

impl LargeRecord {
    fn fetch(&mut self) -> io::Result<Reply> {
        let connection = self.cluster.connection(self.database).map_err(io::Error::other)?;
        let reply = connection.call(&[&b"DYN.DUMP"[..], &self.key, b"CURSOR", self.cursor.to_string().as_bytes()])?;
        if let [_, piece, cursor] = reply.items() {
            (self.piece, self.cursor) = (piece.bulk(), cursor.integer());
            self.cluster.pace.take(self.piece.len());
        }
        Ok(reply)
    }
}

impl Read for LargeRecord {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.piece.is_empty() && self.cursor != 0 {
            // This keeps the pace within the nodes' current budget.
            self.cluster.poll().map_err(io::Error::other)?;
            match self.fetch()? {
                Reply::Array(items) if items.len() == 3 => {}
                Reply::Error(line) => return Err(io::Error::other(line)),
                _ => return Err(io::Error::other("the reply to DYN.DUMP is malformed")),
            }
        }
        (&mut self.piece).reader().read(buffer)
    }
}
