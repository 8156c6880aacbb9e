//! Delivers messages to this node's subscribers, whether they were published on this node or on another.
//!
//! Contract: a message is encoded once for each format in which it is sent, regardless of the number of subscribers.
//! Queueing it never waits for a subscriber.

use crate::command::Server;
use crate::config::value::ClusterViewEvents;
use crate::coordinator::pubsub::Subscribers;
use crate::domain::key;
use crate::dynamo::message::audience::{Channels, Count, Counted, Miss};
use crate::dynamo::message::publish::{Names, Published, Subscribed, Survey};
use crate::resp::encode::Protocol;
use crate::resp::reply::Reply;
use crate::session::client::Client;
use crate::session::subscriptions::{KINDS, Kind};
use crate::util::codec::body::Body;
use bytes::Bytes;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};

/// Gives the coordinator access to this node's subscribers.
pub struct LocalSubscribers(Weak<Server>);

impl LocalSubscribers {
    /// Creates a handle that does not keep the server alive.
    pub fn new(server: &Arc<Server>) -> LocalSubscribers {
        LocalSubscribers(Arc::downgrade(server))
    }
}

impl Subscribers for LocalSubscribers {
    fn publish(&self, published: &Published) -> u64 {
        self.0.upgrade().map_or(0, |server| deliver(&server, published))
    }

    fn count(&self, shard: bool, channel: &[u8]) -> u64 {
        let mut count = 0;
        self.0
            .upgrade()
            .inspect(|server| server.clients.subscriptions.read().receivers(shard, channel, |_, _| count += 1));
        count
    }

    fn serve_count(&self, Count { shard, channel, names_max }: &Count) -> Counted {
        if let Some(server) = self.0.upgrade() {
            let (register, kind) =
                (server.clients.subscriptions.read(), if *shard { Kind::Shard } else { Kind::Channel });
            let list = |kind| -> Subscribed {
                register
                    .subscribed(kind, None)
                    .map(|name| (name.clone(), register.subscribers(kind, name) as u32))
                    .collect()
            };
            if register.count(kind) + register.count(Kind::Pattern) <= *names_max {
                return Counted::All {
                    channels: list(kind),
                    patterns: if *shard { Vec::new() } else { list(Kind::Pattern) },
                };
            }
        }
        Counted::Receivers(self.count(*shard, channel))
    }

    fn wants_events(&self) -> bool {
        self.0.upgrade().is_some_and(|server| server.clients.subscriptions.read().wants_events())
    }

    fn survey(&self, survey: &Survey) -> Subscribed {
        let (Some(server), Some(kind)) = (self.0.upgrade(), KINDS.get(usize::from(survey.kind))) else {
            return Vec::new();
        };
        let register = server.clients.subscriptions.read();
        let count = |name: &Bytes| (name.clone(), register.subscribers(*kind, name) as u32);
        match &survey.names {
            Names::These(names) => names.iter().map(count).collect(),
            Names::Matching(pattern) => register.subscribed(*kind, pattern.as_deref()).map(count).collect(),
        }
    }

    fn channels(&self) -> Channels {
        let Some(server) = self.0.upgrade() else { return Channels::default() };
        let register = server.clients.subscriptions.read();
        let mut channels =
            Channels::named(register.subscribed(Kind::Channel, None).chain(register.subscribed(Kind::Shard, None)));
        channels.add(&Channels::matching(register.subscribed(Kind::Pattern, None)));
        channels.with_events(register.wants_events())
    }

    fn disconnect(&self, Miss { channel, age }: &Miss) {
        let Some(server) = self.0.upgrade() else { return };
        let (register, mut clients) = (server.clients.subscriptions.read(), Vec::new());
        match channel {
            Some((shard, name)) => register.receivers(*shard, name, |client, _| clients.push(client.clone())),
            None => clients.extend(register.all().cloned()),
        }
        drop(register);
        for client in clients.iter().filter(|client| client.since.elapsed() >= *age && !client.is_killed()) {
            tracing::warn!(
                id = client.id,
                address = client.address,
                "disconnected a subscriber that may have missed a message while another node could not reach this one"
            );
            client.kill();
        }
    }
}

/// Queues a message for each local subscriber, and returns their number.
fn deliver(server: &Server, published: &Published) -> u64 {
    let config = server.config.load();
    let limit = &config.output_limits.pubsub;
    let mut encodings = Encodings::new(published);
    let mut received = 0;
    let skips_cluster_view = config.cluster_view_events == ClusterViewEvents::Own
        && event_key(published).is_some_and(|name| !server.cluster_map().is_master(key::slot(name)));
    let register = server.clients.subscriptions.read();
    register.receivers(published.shard, &published.channel, |client: &Arc<Client>, pattern| {
        if skips_cluster_view && client.uses_cluster_view.load(Relaxed) {
            return;
        }
        received += 1;
        if !client.send(encodings.encoded(client.protocol(), pattern), limit) {
            server.stats.slow_subscribers.add(1);
            tracing::warn!(
                id = client.id,
                address = client.address,
                "disconnected a subscriber that did not read its messages fast enough"
            );
        }
    });
    received
}

/// The key that a message is about, if it is a keyspace event.
fn event_key(Published { shard, channel, message }: &Published) -> Option<&[u8]> {
    if *shard {
        return None;
    }
    if channel.starts_with(b"__keyevent@") {
        return Some(message);
    }
    channel.strip_prefix(b"__keyspace@")?.splitn(2, |byte| *byte == b':').nth(1)
}

/// Caches the encodings of one message, so that each is built only once.
struct Encodings<'a> {
    published: &'a Published,
    plain: [Option<Bytes>; 2],
    /// The pattern that matched last, with its RESP2 and RESP3 encodings.
    by_pattern: (Option<Bytes>, [Option<Bytes>; 2]),
}

impl<'a> Encodings<'a> {
    fn new(published: &'a Published) -> Encodings<'a> {
        Encodings { published, plain: [None, None], by_pattern: (None, [None, None]) }
    }

    fn encoded(&mut self, protocol: Protocol, pattern: Option<&Bytes>) -> Bytes {
        let forms = match pattern {
            None => &mut self.plain,
            Some(_) => {
                if self.by_pattern.0.as_ref() != pattern {
                    self.by_pattern = (pattern.cloned(), [None, None]);
                }
                &mut self.by_pattern.1
            }
        };
        let published = self.published;
        forms[usize::from(protocol == Protocol::Resp3)]
            .get_or_insert_with(|| encode(published, protocol, pattern))
            .clone()
    }
}

/// Encodes a message for a subscriber of its channel, or of `pattern`.
pub fn encode(published: &Published, protocol: Protocol, pattern: Option<&Bytes>) -> Bytes {
    let kind: &[u8] = match pattern {
        Some(_) => b"pmessage",
        None if published.shard => b"smessage",
        None => b"message",
    };
    let arguments = [Some(&Bytes::copy_from_slice(kind)), pattern, Some(&published.channel), Some(&published.message)];
    let push = Reply::Push(arguments.into_iter().flatten().map(|argument| Reply::Bulk(argument.clone())).collect());
    let mut out = Body::from(Vec::with_capacity(64 + published.channel.len() + published.message.len()));
    push.encode(protocol, &mut out);
    out.into_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_encoded_as_in_redis() {
        let mut published = Published { shard: false, channel: "c".into(), message: "hi".into() };
        let mut encodings = Encodings::new(&published);
        let (one, other) = (Bytes::from_static(b"c*"), Bytes::from_static(b"*"));
        let plain = "3\r\n$7\r\nmessage\r\n$1\r\nc\r\n$2\r\nhi\r\n";
        assert_eq!(encodings.encoded(Protocol::Resp2, None), format!("*{plain}"));
        assert_eq!(encodings.encoded(Protocol::Resp3, None), format!(">{plain}"));
        let by = |pattern: &str| {
            format!("4\r\n$8\r\npmessage\r\n${}\r\n{pattern}\r\n$1\r\nc\r\n$2\r\nhi\r\n", pattern.len())
        };
        assert_eq!(encodings.encoded(Protocol::Resp3, Some(&one)), format!(">{}", by("c*")));
        assert_eq!(encodings.encoded(Protocol::Resp2, Some(&one)), format!("*{}", by("c*")));
        assert_eq!(encodings.encoded(Protocol::Resp2, Some(&other)), format!("*{}", by("*")));
        published.shard = true;
        let shard = encode(&published, Protocol::Resp2, None);
        assert_eq!(shard, "*3\r\n$8\r\nsmessage\r\n$1\r\nc\r\n$2\r\nhi\r\n");
    }
}
