//! Collects the statistics of a script's commands, so that an inline run that is rolled back counts nothing.

use crate::command::observe::stats::Stats;
use crate::resp::reply::Reply;
use smallvec::SmallVec;

/// The commands that have run and are not counted yet.
#[derive(Default)]
pub struct Tally {
    /// The keys that they found.
    pub hits: u64,
    /// The keys that they did not find.
    pub misses: u64,
    /// The number of each command in the table, and how often it has run.
    calls: SmallVec<[(u16, u32); 16]>,
    errors: Vec<(u16, String)>,
}

impl Tally {
    /// Adds one call.
    pub fn add(&mut self, command: u16, reply: &Reply) {
        match self.calls.iter_mut().find(|(other, _)| *other == command) {
            Some((_, count)) => *count += 1,
            None => self.calls.push((command, 1)),
        }
        if let Reply::Error(line) = reply {
            self.errors.push((command, line.clone()));
        }
    }

    /// Adds the calls to the statistics. Like the commands of a pipeline, they share their time equally.
    pub fn count(self, stats: &Stats, tracks_latency: bool, took_us: u64) {
        let total: u64 = self.calls.iter().map(|(_, count)| u64::from(*count)).sum();
        for (counter, amount) in [(&stats.commands_run, total), (&stats.hits, self.hits), (&stats.misses, self.misses)]
        {
            if amount > 0 {
                counter.add(amount);
            }
        }
        for (command, count) in self.calls {
            let (command, count) = (&stats.commands[usize::from(command)], u64::from(count));
            command.calls.add(count);
            command.microseconds.add(took_us * count / total);
            if tracks_latency {
                command.times.get_or_init(Box::default).add(took_us / total, count);
            }
        }
        for (command, line) in self.errors {
            stats.error(&line);
            stats.commands[usize::from(command)].failed.add(1);
        }
    }
}
