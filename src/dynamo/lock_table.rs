//! The lock table: a first-in, first-out queue of requests for each locked key.
//!
//! A request joins the queues of all its keys at once, and is granted when it is first in each of them. The order of
//! any two requests is therefore the same in every queue, which rules out deadlock and starvation. Only a
//! transaction that [extends](LockTable::extend) its lock passes others, namely those that are waiting for it anyway.
//!
//! A *wide* request would block the table for too long if it joined the queue of each key. It is compared with the
//! other requests instead, which gives the same order.
//!
//! In a cluster, reads join no queue. They wait only for the requests that are *fenced*.
//!
//! Keys are identified by their token, so keys with the same name in different databases share a lock.

use crate::domain::key::Token;
use foldhash::{HashMap, HashSet};
use smallvec::SmallVec;
use std::sync::Arc;

/// The minimum number of keys in a wide request.
const WIDE_KEYS_MIN: usize = if cfg!(test) { 3 } else { 4096 };

/// The keys of a request, sorted and without duplicates.
#[derive(Clone, Debug)]
pub struct Keys(Arc<[Token]>);

impl From<Vec<Token>> for Keys {
    fn from(mut keys: Vec<Token>) -> Keys {
        keys.sort_unstable();
        keys.dedup();
        Keys(keys.into())
    }
}

impl Keys {
    pub fn contains(&self, key: &Token) -> bool {
        self.0.binary_search(key).is_ok()
    }

    /// The keys in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = &Token> {
        self.0.iter()
    }

    /// Whether a request for these keys is wide.
    pub fn is_wide(&self) -> bool {
        self.0.len() >= WIDE_KEYS_MIN
    }

    /// Whether two sets have a key in common.
    pub fn overlaps(&self, other: &Keys) -> bool {
        let (few, many) = if self.0.len() < other.0.len() { (self, other) } else { (other, self) };
        let (Some(first), Some(last)) = (many.0.first(), many.0.last()) else { return false };
        let candidates = &few.0[few.0.partition_point(|key| key < first)..];
        candidates.iter().take_while(|key| *key <= last).any(|key| many.contains(key))
    }
}

/// Identifies a request.
pub type Ticket = u64;

/// The kind of work that has requested a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Owner {
    Transaction,
    /// Plain commands that found one of their keys [locked](LockTable::is_locked).
    Plain,
}

/// A request that is in the table until it is [released](LockTable::release).
#[derive(Debug)]
pub struct Request {
    /// The request's position in the order of arrival.
    pub ticket: Ticket,
    /// The kind of work that has made the request.
    pub owner: Owner,
    pub keys: Keys,
}

#[derive(Debug, Default)]
struct Queue {
    /// The requests for the key, in the order in which they get it. It is never empty.
    tickets: SmallVec<[Ticket; 2]>,
    /// How many of them belong to transactions.
    transactions: usize,
}

/// The requests of one node.
#[derive(Debug, Default)]
pub struct LockTable {
    queues: HashMap<Token, Queue>,
    wide: Vec<Request>,
    /// For each request, the later requests that wait for it outside the queues. That happens if the later one is a
    /// read, or if either is wide.
    followers: HashMap<Ticket, Vec<Ticket>>,
    /// For each request that is not granted, the number of queues and requests that it waits for; never zero.
    waiting: HashMap<Ticket, usize>,
    /// For each fenced request, the Unix time in milliseconds from which reads wait for it.
    fences: HashMap<Ticket, u64>,
    last_ticket: Ticket,
}

impl LockTable {
    /// Adds a request for all these keys.
    pub fn request(&mut self, owner: Owner, keys: Keys) -> Request {
        self.enqueue(owner, keys, None)
    }

    /// Adds a request for further keys, which is released together with `first`. It goes ahead of the requests that are
    /// queued behind `first`, because waiting for them would be a deadlock.
    pub fn extend(&mut self, first: &Request, keys: Keys) -> Request {
        let is_contended =
            !first.keys.is_wide() && !keys.is_wide() && keys.iter().any(|key| self.queues.contains_key(key));
        let passed: Option<HashSet<Ticket>> = is_contended.then(|| {
            let queues = first.keys.iter().filter_map(|key| self.queues.get(key));
            queues
                .flat_map(|queue| queue.tickets.iter().copied().skip_while(|one| *one != first.ticket).skip(1))
                .collect()
        });
        self.enqueue(first.owner, keys, passed.as_ref())
    }

    /// Adds a request ahead of the `passed` ones, none of which is granted.
    fn enqueue(&mut self, owner: Owner, keys: Keys, passed: Option<&HashSet<Ticket>>) -> Request {
        let ticket = self.ticket_behind(self.conflicts_outside_queues(&keys));
        if keys.is_wide() {
            self.wide.push(Request { ticket, owner, keys: keys.clone() });
            return Request { ticket, owner, keys };
        }
        for key in keys.iter() {
            let queue = self.queues.entry(*key).or_default();
            let place = passed.and_then(|passed| queue.tickets.iter().position(|other| passed.contains(other)));
            if let Some(&head) = queue.tickets.first() {
                *self.waiting.entry(if place == Some(0) { head } else { ticket }).or_default() += 1;
            }
            queue.tickets.insert(place.unwrap_or(queue.tickets.len()), ticket);
            queue.transactions += usize::from(owner == Owner::Transaction);
        }
        Request { ticket, owner, keys }
    }

    /// Issues a ticket that waits until these requests are released.
    fn ticket_behind(&mut self, earlier: Vec<Ticket>) -> Ticket {
        self.last_ticket += 1;
        let ticket = self.last_ticket;
        for earlier in earlier {
            let followers = self.followers.entry(earlier).or_default();
            if followers.len() == followers.capacity() {
                // Remove cancelled requests, so that they do not accumulate behind a lock that is held for a long time.
                followers.retain(|follower| self.waiting.contains_key(follower));
            }
            followers.push(ticket);
            *self.waiting.entry(ticket).or_default() += 1;
        }
        ticket
    }

    /// The keys that are held or waited for, or `None` if there are more than `count_max`.
    pub fn keys(&self, count_max: usize) -> Option<Vec<Token>> {
        (self.wide.is_empty() && self.queues.len() <= count_max).then(|| self.queues.keys().copied().collect())
    }

    /// Makes reads wait for a request from the given time on, even if it is not granted yet.
    pub fn fence(&mut self, request: &Request, from_ms: u64) {
        let fence = self.fences.entry(request.ticket).or_insert(from_ms);
        *fence = from_ms.min(*fence);
    }

    /// The requests for which a read of this key has to wait.
    pub fn fences(&self, key: Token, now_ms: u64) -> impl Iterator<Item = Ticket> {
        let queued = self.queues.get(&key).into_iter().flat_map(|queue| queue.tickets.iter().copied());
        let wide = self.wide.iter().filter(move |wide| wide.keys.contains(&key)).map(|wide| wide.ticket);
        queued.chain(wide).filter(move |ticket| self.fences.get(ticket).is_some_and(|from_ms| *from_ms <= now_ms))
    }

    /// Adds a request that holds no key, and is granted once the current fences of these keys are gone.
    pub fn request_read(&mut self, keys: &[Token], now_ms: u64) -> Request {
        let mut fences: Vec<Ticket> = keys.iter().flat_map(|key| self.fences(*key, now_ms)).collect();
        fences.sort_unstable();
        fences.dedup();
        Request { ticket: self.ticket_behind(fences), owner: Owner::Plain, keys: Vec::new().into() }
    }

    fn conflicts_outside_queues(&self, keys: &Keys) -> Vec<Ticket> {
        let mut earlier: Vec<Ticket> =
            self.wide.iter().filter(|wide| wide.keys.overlaps(keys)).map(|wide| wide.ticket).collect();
        if keys.is_wide() {
            earlier
                .extend(self.queues.iter().filter(|(key, _)| keys.contains(key)).flat_map(|(_, queue)| &queue.tickets));
            earlier.sort_unstable();
            earlier.dedup();
        }
        earlier
    }

    /// Whether the request holds all its keys.
    pub fn is_granted(&self, request: &Request) -> bool {
        !self.waiting.contains_key(&request.ticket)
    }

    /// Whether a transaction holds the key or waits for it. Plain commands queue only in that case; if they also queued
    /// behind each other, the queue might never empty.
    pub fn is_locked(&self, key: Token) -> bool {
        self.queues.get(&key).is_some_and(|queue| queue.transactions > 0)
            || self.wide.iter().any(|wide| wide.owner == Owner::Transaction && wide.keys.contains(&key))
    }

    /// Removes a request, whether or not it was granted. Returns the requests that are granted as a result.
    pub fn release(&mut self, Request { ticket, owner, keys }: Request) -> Vec<Ticket> {
        self.waiting.remove(&ticket);
        self.fences.remove(&ticket);
        self.wide.retain(|wide| wide.ticket != ticket);
        let mut unblocked = self.followers.remove(&ticket).unwrap_or_default();
        for &key in keys.iter().take_while(|_| !keys.is_wide()) {
            let Some(queue) = self.queues.get_mut(&key) else { continue };
            let Some(place) = queue.tickets.iter().position(|other| *other == ticket) else { continue };
            queue.tickets.remove(place);
            queue.transactions -= usize::from(owner == Owner::Transaction);
            let Some(first) = queue.tickets.first().copied() else {
                self.queues.remove(&key);
                continue;
            };
            unblocked.extend((place == 0).then_some(first));
        }
        if self.queues.is_empty() {
            self.queues.shrink_to(WIDE_KEYS_MIN);
        }
        unblocked.retain(|next| {
            let Some(missing) = self.waiting.get_mut(next) else { return false };
            *missing -= 1;
            *missing == 0 && self.waiting.remove(next).is_some()
        });
        unblocked
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;

    /// The naive model: a request is granted if no earlier one shares a key with it.
    fn granted(requests: &[Request]) -> Vec<Ticket> {
        let conflicts = |one: &Request, other: &Request| one.keys.iter().any(|key| other.keys.contains(key));
        let is_first = |at: &usize| !requests[..*at].iter().any(|earlier| conflicts(earlier, &requests[*at]));
        (0..requests.len()).filter(is_first).map(|at| requests[at].ticket).collect()
    }

    #[test]
    fn further_keys_pass_only_the_requests_that_wait_for_the_first_ones() {
        let (mut table, keys) = (LockTable::default(), |keys: &[u64]| Keys(keys.iter().copied().map(Token).collect()));
        let [first, unrelated, second, third] =
            [&[1][..], &[3], &[1, 2], &[1, 3]].map(|wanted| table.request(Owner::Transaction, keys(wanted)));
        let (free, taken) = (table.extend(&first, keys(&[2])), table.extend(&first, keys(&[3])));
        assert!(table.is_granted(&free) && !table.is_granted(&taken));
        assert_eq!(table.release(unrelated), [taken.ticket]);
        assert!(table.release(first).is_empty() && table.release(taken).is_empty());
        assert_eq!(table.release(free), [second.ticket]);
        assert_eq!(table.release(second), [third.ticket]);
    }

    proptest! {
        #[test]
        fn requests_are_granted_in_order_of_arrival(steps in vec((0..5_usize, 0..9_usize, vec(0..5_u64, 0..6)), 0..40)) {
            let (mut table, mut requests) = (LockTable::default(), Vec::new());
            for (action, place, keys) in steps {
                if action < 3 {
                    let owner = if action == 0 { Owner::Plain } else { Owner::Transaction };
                    requests.push(table.request(owner, keys.into_iter().map(Token).collect::<Vec<_>>().into()));
                } else if !requests.is_empty() {
                    let before = granted(&requests);
                    let mut woken = table.release(requests.remove(place % requests.len()));
                    woken.sort_unstable();
                    let mut expected = granted(&requests);
                    expected.retain(|ticket| !before.contains(ticket));
                    prop_assert_eq!(woken, expected);
                }
                let actual = requests.iter().filter(|request| table.is_granted(request)).map(|request| request.ticket);
                prop_assert_eq!(actual.collect::<Vec<_>>(), granted(&requests));
                for key in (0..5).map(Token) {
                    let locks = |request: &Request| request.owner == Owner::Transaction && request.keys.contains(&key);
                    prop_assert_eq!(table.is_locked(key), requests.iter().any(locks));
                }
            }
            requests.into_iter().for_each(|request| drop(table.release(request)));
            prop_assert!(table.queues.is_empty() && table.waiting.is_empty());
            prop_assert!(table.wide.is_empty() && table.followers.is_empty());
        }
    }
}
