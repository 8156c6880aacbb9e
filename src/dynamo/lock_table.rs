//! The lock table: a first-in, first-out queue of requests for each locked key.
//!
//! A request joins the queues of all its keys at once, and is granted when it is first in each of them. The order of
//! any two requests is therefore the same in every queue, which rules out deadlock and starvation.
//!
//! Keys are identified by their token, so keys with the same name in different databases share a lock.

use crate::domain::key::Token;
use foldhash::HashMap;
use smallvec::SmallVec;

/// Identifies a request.
pub type Ticket = u64;

/// What a request is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Owner {
    /// A transaction.
    Transaction,
    /// Plain commands that found one of their keys [locked](LockTable::is_locked).
    Plain,
}

/// A request that is in the table until it is [released](LockTable::release).
#[derive(Debug)]
pub struct Request {
    /// Its name.
    pub ticket: Ticket,
    /// What it is for.
    pub owner: Owner,
    /// Sorted, and without duplicates.
    pub keys: Vec<Token>,
}

#[derive(Debug, Default)]
struct Queue {
    /// Never empty.
    tickets: SmallVec<[Ticket; 2]>,
    /// How many of them belong to transactions.
    transactions: usize,
}

/// The requests of one node.
#[derive(Debug, Default)]
pub struct LockTable {
    queues: HashMap<Token, Queue>,
    /// For each request that is not granted, the number of queues in which it is not first; never zero.
    waiting: HashMap<Ticket, usize>,
    last_ticket: Ticket,
}

impl LockTable {
    /// Adds a request for all these keys.
    pub fn request(&mut self, owner: Owner, mut keys: Vec<Token>) -> Request {
        keys.sort_unstable();
        keys.dedup();
        self.last_ticket += 1;
        let ticket = self.last_ticket;
        for key in &keys {
            let queue = self.queues.entry(*key).or_default();
            if !queue.tickets.is_empty() {
                *self.waiting.entry(ticket).or_default() += 1;
            }
            queue.tickets.push(ticket);
            queue.transactions += usize::from(owner == Owner::Transaction);
        }
        Request { ticket, owner, keys }
    }

    /// Whether the request holds all its keys.
    pub fn is_granted(&self, request: &Request) -> bool {
        !self.waiting.contains_key(&request.ticket)
    }

    /// Whether a transaction holds the key or waits for it. Plain commands queue only then, so that a queue of them
    /// cannot sustain itself.
    pub fn is_locked(&self, key: Token) -> bool {
        self.queues.get(&key).is_some_and(|queue| queue.transactions > 0)
    }

    /// Removes a request, whether or not it was granted. Returns the requests that are granted as a result.
    pub fn release(&mut self, Request { ticket, owner, keys }: Request) -> Vec<Ticket> {
        self.waiting.remove(&ticket);
        let mut granted = Vec::new();
        for key in keys {
            let Some(queue) = self.queues.get_mut(&key) else { continue };
            let Ok(place) = queue.tickets.binary_search(&ticket) else { continue };
            queue.tickets.remove(place);
            queue.transactions -= usize::from(owner == Owner::Transaction);
            let Some(first) = queue.tickets.first().copied() else {
                self.queues.remove(&key);
                continue;
            };
            if place == 0
                && let Some(missing) = self.waiting.get_mut(&first)
            {
                *missing -= 1;
                if *missing == 0 {
                    self.waiting.remove(&first);
                    granted.push(first);
                }
            }
        }
        granted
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

    proptest! {
        #[test]
        fn requests_are_granted_in_order_of_arrival(steps in vec((0..5_usize, 0..9_usize, vec(0..5_u64, 0..4)), 0..40)) {
            let (mut table, mut requests) = (LockTable::default(), Vec::new());
            for (action, place, keys) in steps {
                if action < 3 {
                    let owner = if action == 0 { Owner::Plain } else { Owner::Transaction };
                    requests.push(table.request(owner, keys.into_iter().map(Token).collect()));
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
        }
    }
}
