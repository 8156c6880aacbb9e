//! Encodes invalidation messages, and queues them for the tracking client or for the one to which it redirects.

use crate::config::OutputLimit;
use crate::resp::encode::Protocol;
use crate::resp::reply::Reply;
use crate::session::client::Client;
use crate::session::clients::Clients;
use crate::util::codec::body::Body;
use bytes::Bytes;
use foldhash::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// The channel on which RESP2 clients receive the messages.
const CHANNEL: &str = "__redis__:invalidate";

/// Sends invalidation messages.
pub struct Messenger {
    connected: Arc<Clients>,
    /// The tracking clients, by their ids in the table.
    pub clients: HashMap<u64, Arc<Client>>,
    /// A client that leaves more than this unread is disconnected.
    pub limit: OutputLimit,
}

impl Messenger {
    /// A messenger without tracking clients.
    pub fn new(connected: Arc<Clients>, limit: OutputLimit) -> Messenger {
        Messenger { connected, clients: HashMap::default(), limit }
    }

    /// Invalidates some keys at a tracking client; `None` stands for all keys.
    pub fn send(&self, id: u64, keys: Option<Vec<Bytes>>) {
        let Some(client) = self.clients.get(&id) else { return };
        let redirect = client.redirect.load(Relaxed);
        let receiver = if redirect > 0 { self.connected.get(redirect as u64) } else { Some(client.clone()) };
        let Some(receiver) = receiver.filter(|receiver| !receiver.has_quit.load(Relaxed)) else {
            client.is_redirect_broken.store(true, Relaxed);
            if client.protocol() == Protocol::Resp3 {
                self.push(client, vec![Reply::text("tracking-redir-broken"), Reply::Integer(redirect)]);
            }
            return;
        };
        let keys = keys.map_or(Reply::Null, |keys| Reply::Array(keys.into_iter().map(Reply::Bulk).collect()));
        if receiver.protocol() == Protocol::Resp3 {
            self.push(&receiver, vec![Reply::text("invalidate"), keys]);
        } else if redirect > 0 && receiver.is_subscribed() {
            self.push(&receiver, vec![Reply::text("message"), Reply::text(CHANNEL), keys]);
        }
    }

    fn push(&self, client: &Client, items: Vec<Reply>) {
        let mut out = Body::default();
        Reply::Push(items).encode(client.protocol(), &mut out);
        if !client.send(out.into_bytes(), &self.limit) {
            tracing::warn!(
                id = client.id,
                address = client.address,
                "disconnected a client that did not read its invalidation messages fast enough"
            );
        }
    }
}
