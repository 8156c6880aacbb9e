//! Writes to the servers of a [`Source`], for a migration that has Redis or Valkey as its target.
//!
//! A write is repeated after a broken connection, so it must be idempotent. The server first has to close the old
//! connection, whose requests could otherwise arrive late and undo newer ones. If it cannot, that counts as a
//! [disruption](Source::disruptions), so all keys are compared again.

use super::{Server, Source, accepted, redirection, refusal};
use crate::cli::connection::encode;
use crate::resp::reply::Reply;
use bytes::Bytes;
use std::io::{self, ErrorKind};

/// The requests that write one key.
pub type Requests = Vec<Vec<Bytes>>;

impl Source {
    /// Sends the requests of each key to its primary. Returns the error for each key that the server has refused.
    pub fn write(
        &mut self,
        database: u64,
        keys: &[Bytes],
        requests: &[Requests],
    ) -> Result<Vec<Option<String>>, String> {
        let send = |source: &mut Source, address: &str, positions: &[usize], asks| {
            source.prepare_writer(address)?;
            let own: Vec<&Requests> = positions.iter().map(|at| &requests[*at]).collect();
            source.with(address, |server| server.write(database, &own, asks))
        };
        let error = |reply| if let Reply::Error(line) = reply { Some(line) } else { None };
        let replies = self.retry(|source| source.route(keys, send))?;
        Ok(replies.into_iter().map(|replies| replies.into_iter().find_map(error)).collect())
    }

    /// A number that grows whenever a primary has restarted or been replaced, and so may have lost writes. It also grows
    /// when slots move, because Redis's `MIGRATE` shifts the deadlines of their keys.
    pub fn disruptions(&self) -> u64 {
        self.epoch + self.reshardings
    }

    fn prepare_writer(&mut self, address: &str) -> io::Result<()> {
        if self.with(address, |server| Ok(server.is_writer))? {
            return Ok(());
        }
        let previous = self.writers.get(address).copied();
        let (is_closed, id) = self.with(address, |server| {
            // Hosted services may lack `CLIENT`, or forbid it.
            let mut call = |request: &[&str]| match server.connection.call(request)? {
                Reply::Error(line) if line.starts_with("ERR") || line.starts_with("NOPERM") => Ok(None),
                reply => accepted(reply).map(|reply| Some(reply.integer())),
            };
            let is_closed = match previous {
                Some(Some(id)) => call(&["CLIENT", "KILL", "ID", &id.to_string()])?.is_some(),
                unknown => unknown.is_none(),
            };
            let id = call(&["CLIENT", "ID"])?;
            server.is_writer = true;
            Ok((is_closed, id))
        })?;
        self.epoch += u64::from(!is_closed);
        self.writers.insert(address.to_owned(), id);
        Ok(())
    }
}

impl Server {
    fn write(&mut self, database: u64, keys: &[&Requests], asks: bool) -> io::Result<Vec<Vec<Reply>>> {
        if !self.select(database)? {
            let error = Reply::Error(format!("it has no database {database}; select and map databases with --db"));
            return Ok(vec![vec![error]; keys.len()]);
        }
        let mut encoded = Vec::new();
        for request in keys.iter().copied().flatten() {
            if asks {
                encode(&mut encoded, &[b"ASKING"]);
            }
            encode(&mut encoded, &request.iter().map(|word| &word[..]).collect::<Vec<_>>());
        }
        self.connection.send(&encoded)?;
        keys.iter().map(|requests| requests.iter().map(|_| self.receive_written(asks)).collect()).collect()
    }

    /// Receives the reply to a write. It is an error reply only if that concerns the key, and not the server.
    fn receive_written(&mut self, asks: bool) -> io::Result<Reply> {
        if asks {
            accepted(self.connection.receive()?)?;
        }
        match self.connection.receive()? {
            reply if redirection(&reply).is_some() => Ok(reply),
            // The primary has been demoted, and the next attempt looks for the new one.
            Reply::Error(line) if line.starts_with("READONLY") => Err(io::Error::other(line)),
            // A full Redis stays full, so there is no point in waiting.
            Reply::Error(line) if line.starts_with("OOM") => Err(io::Error::new(ErrorKind::PermissionDenied, line)),
            Reply::Error(line) if !line.starts_with("ERR") && !line.starts_with("WRONGTYPE") => Err(refusal(line)),
            reply => Ok(reply),
        }
    }
}
