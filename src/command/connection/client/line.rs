//! The line that describes a client, as `CLIENT LIST` and `ACL LOG` show it.
//!
//! Contract: it has Redis's fields in Redis's order.

use crate::command::{table, text};
use crate::runtime::env::net::is_unix_client;
use crate::session::client::{Client, NO_TRANSACTION};
use std::sync::atomic::Ordering::Relaxed;

/// One line of `CLIENT LIST`, including the newline.
pub fn describe(client: &Client) -> String {
    let facts = client.facts.lock().clone();
    let (flags, queued) = (flags(client), client.queued.load(Relaxed));
    let queued_bytes = client.queued_bytes.load(Relaxed);
    let (unread, free) = (client.unread_bytes.load(Relaxed), client.unread_room_bytes.load(Relaxed));
    let replies = client.reply_room_bytes.load(Relaxed);
    let (pushes, push_bytes) = client.push_queue.load();
    let [channels, patterns, shards] = client.subscriptions.each_ref().map(|count| count.load(Relaxed));
    let command = table::table().entries.get(usize::from(client.last_command.load(Relaxed)));
    format!(
        "id={} addr={} laddr={} fd={} name={} age={} idle={} flags={flags} db={} sub={channels} psub={patterns} ssub={shards} \
         multi={queued} qbuf={unread} qbuf-free={free} argv-mem=0 multi-mem={queued_bytes} rbs={replies} rbp={replies} \
         obl=0 oll={pushes} omem={push_bytes} \
         tot-mem={} events=r cmd={} user={} redir={} resp={} lib-name={} lib-ver={}\n",
        client.id,
        client.address,
        client.local_address,
        client.descriptor,
        text(&facts.name),
        client.age_s(),
        client.idle_s(),
        client.database.load(Relaxed),
        unread + free + replies + push_bytes + queued_bytes + size_of::<Client>(),
        command.map_or("NULL", |entry| &entry.name),
        client.user.load().name,
        client.redirect.load(Relaxed),
        client.protocol.load(Relaxed),
        text(&facts.library_name),
        text(&facts.library_version),
    )
}

/// The client's flags, one letter each, or `N` if none is set.
fn flags(client: &Client) -> String {
    let special = [
        ('O', client.is_monitor.load(Relaxed)),
        ('P', client.is_subscribed()),
        ('x', client.queued.load(Relaxed) != NO_TRANSACTION),
        ('b', client.blocked.load(Relaxed)),
        ('U', is_unix_client(&client.address)),
        ('t', client.redirect.load(Relaxed) >= 0),
        ('R', client.is_redirect_broken.load(Relaxed)),
        ('B', client.is_broadcast.load(Relaxed)),
        ('e', client.no_evict.load(Relaxed)),
        ('T', client.no_touch.load(Relaxed)),
    ];
    let letters: String = special.into_iter().filter(|(_, holds)| *holds).map(|(letter, _)| letter).collect();
    if letters.is_empty() { "N".to_owned() } else { letters }
}
