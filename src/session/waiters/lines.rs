//! The order in which the blocked clients of one key are woken.
//!
//! Clients that compete for the same elements form a *line*, and only the oldest in each line is woken. It wakes the
//! next one when it leaves, so one push costs one attempt however many clients wait.

use bytes::Bytes;
use std::collections::BTreeMap;

/// The line in which a blocked client waits.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Line {
    /// The client pops from a list.
    List,
    /// The client pops from a sorted set.
    SortedSet,
    /// The client reads a stream for this consumer group.
    Group(Bytes),
    /// The client reads for this consumer group, and also claims entries that are idle for this many milliseconds.
    Claimers(Bytes, u64),
    /// The client reads a stream and takes nothing away, so all clients in this line are woken together.
    Readers,
}

impl Line {
    /// Identifies the line among all nodes, if its clients compete.
    pub fn number(&self) -> Option<u32> {
        match self {
            Line::List => Some(0),
            Line::SortedSet => Some(1),
            Line::Group(name) => Some(crc32fast::hash(name)),
            // Claimers with different idle times take different entries.
            Line::Claimers(..) | Line::Readers => None,
        }
    }
}

/// The lines of one key. Tickets increase with the time of arrival.
#[derive(Default)]
pub struct Lines<T>(BTreeMap<Line, BTreeMap<u64, T>>);

impl<T> Lines<T> {
    /// Whether no client waits.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether a client waits in a line with this [number](Line::number).
    pub fn has(&self, number: Option<u32>) -> bool {
        self.0.keys().any(|line| line.number() == number)
    }

    /// Whether a client waits for a consumer group.
    pub fn has_group(&self) -> bool {
        self.0.keys().any(|line| matches!(line, Line::Group(_) | Line::Claimers(..)))
    }

    /// Whether a client is at the front of its line.
    pub fn is_first(&self, line: &Line, ticket: u64) -> bool {
        self.0.get(line).and_then(|clients| clients.keys().next()) == Some(&ticket)
    }

    pub fn join(&mut self, line: &Line, ticket: u64, client: T) {
        self.0.entry(line.clone()).or_default().insert(ticket, client);
    }

    /// Removes a client. Returns the one that takes its place at the front, if the line's clients compete.
    pub fn leave(&mut self, line: &Line, ticket: u64) -> Option<&T> {
        let clients = self.0.get_mut(line)?;
        clients.remove(&ticket);
        if clients.is_empty() {
            self.0.remove(line);
        }
        self.0.get(line).filter(|_| *line != Line::Readers)?.values().next()
    }

    /// The clients to wake after a change, among those that `is_eligible` accepts.
    pub fn due(&self, is_eligible: impl Fn(&T) -> bool + Copy) -> impl Iterator<Item = &T> {
        self.0.iter().flat_map(move |(line, clients)| {
            let count = if *line == Line::Readers { usize::MAX } else { 1 };
            clients.values().filter(move |client| is_eligible(client)).take(count)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_of_each_line_and_all_readers_are_woken() {
        let (mut lines, group) = (Lines::default(), Line::Group(Bytes::from("g")));
        let arrivals = [(5, &Line::List), (2, &Line::List), (3, &Line::Readers), (4, &Line::Readers), (6, &group)];
        arrivals.into_iter().for_each(|(ticket, line)| lines.join(line, ticket, ticket));
        assert_eq!(lines.due(|_| true).copied().collect::<Vec<_>>(), [2, 6, 3, 4]);
        assert_eq!(lines.due(|ticket| *ticket != 2).next(), Some(&5));
        let successors = arrivals.into_iter().rev().map(|(ticket, line)| lines.leave(line, ticket).copied());
        assert_eq!(successors.collect::<Vec<_>>(), [None, None, None, Some(5), None]);
        assert!(lines.is_empty());
    }
}
