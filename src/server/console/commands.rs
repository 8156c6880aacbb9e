//! Runs the commands of one request from the console.
//!
//! The request is written to one end of a socket pair, and the other end is served like any client's connection. The
//! console therefore has no path of its own around ACLs, memory budgets, `CLIENT PAUSE` or `maxclients`.

use super::guard::RESP;
use crate::command::Server;
use crate::runtime::env::{net, spawn};
use crate::runtime::tls::stream::Stream;
use crate::server::connection;
use crate::server::http::{self, Origin, Response, plain};
use http_body_util::{BodyExt, Limited};
use hyper::StatusCode;
use hyper::body::Incoming;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::sync::watch;
use tokio::time::timeout;

/// The maximum size of a request's commands.
const REQUEST_BYTES_MAX: usize = 4 << 20;

/// The maximum size of their replies.
const REPLY_BYTES_MAX: usize = 8 << 20;

/// How long the commands may take.
const RUN_MAX: Duration = Duration::from_secs(10);

/// Runs the commands in `body`, which must end with `QUIT`, and responds with all replies.
pub async fn run(server: &Arc<Server>, body: Incoming, origin: Origin) -> Response {
    // The configured users take effect only once the node has found its cluster.
    if let Some(why) = http::not_serving(server) {
        return plain(StatusCode::SERVICE_UNAVAILABLE, &format!("{why}; nothing was run"));
    }
    let Ok(commands) = Limited::new(body, REQUEST_BYTES_MAX).collect().await else {
        let why = format!("the request is incomplete or exceeds {} MiB; nothing was run", REQUEST_BYTES_MAX >> 20);
        return plain(StatusCode::PAYLOAD_TOO_LARGE, &why);
    };
    let socket = match connect(server, origin) {
        Ok(socket) => socket,
        Err(why) => return plain(StatusCode::SERVICE_UNAVAILABLE, &format!("{why}; nothing was run")),
    };
    let (status, why) = match timeout(RUN_MAX, exchange(socket, &commands.to_bytes())).await {
        Ok(replies) if replies.len() <= REPLY_BYTES_MAX => return http::response(StatusCode::OK, RESP, replies),
        Ok(_) => (StatusCode::INSUFFICIENT_STORAGE, format!("the replies exceed {} MiB", REPLY_BYTES_MAX >> 20)),
        Err(_) => (StatusCode::GATEWAY_TIMEOUT, format!("the commands took more than {} seconds", RUN_MAX.as_secs())),
    };
    plain(status, &format!("{why}; a write among the commands may have taken effect"))
}

/// Opens a client connection that has the browser's address.
fn connect(server: &Arc<Server>, origin: Origin) -> io::Result<UnixStream> {
    let (socket, served) = UnixStream::pair()?;
    let served = net::from_unix(served)?;
    let session = connection::admit(server, &served, origin.from.to_string(), origin.local.to_string());
    let session = session.ok_or_else(|| io::Error::other("the number of clients has reached maxclients"))?;
    let server = server.clone();
    // A separate task keeps a command from being cancelled halfway when the browser disconnects.
    spawn(async move {
        let (_running, stop) = watch::channel(false);
        connection::serve(Stream::Plain(served), session, server, stop).await;
    });
    Ok(socket)
}

/// Returns what the node sent until it closed the connection, and at most one byte more than is allowed.
async fn exchange(mut socket: UnixStream, commands: &[u8]) -> Vec<u8> {
    let (reader, mut writer) = socket.split();
    let (mut reader, mut replies) = (reader.take(REPLY_BYTES_MAX as u64 + 1), Vec::new());
    let write = async {
        // After a protocol error, the node closes the connection early. Its reply says why.
        let _ = writer.write_all(commands).await;
        std::future::pending().await
    };
    tokio::select! {
        _ = reader.read_to_end(&mut replies) => {}
        () = write => {}
    }
    replies
}
