//! `--watch host:port`: follows a ring change until the ring is stable, with a progress bar for each node that is
//! copying. `--watch URL` does the same, and takes the subcommands' options for users, passwords and TLS.
//!
//! It is an ordinary client that sends `DYN.RING CHANGE` twice a second. If the output is not a terminal, it prints a
//! line whenever something has changed.

use super::arguments::endpoints;
use super::connection::{Connection, Endpoint, is_permanent};
use crate::resp::reply::Reply;
use clap::ArgMatches;
use indicatif::{MultiProgress, ProgressBar, ProgressStyle};
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::{self, ErrorKind, IsTerminal, stdout};
use std::time::Duration;

/// The interval between polls.
const PERIOD: Duration = Duration::from_millis(500);

/// The number of consecutive polls that must find the ring stable. A newly requested change or a pending handover takes
/// a moment to appear.
const STABLE_MIN: u32 = 6;

/// The number of consecutive failed polls after which the command gives up.
const FAILURES_MAX: u32 = 20;

/// The parsed reply of `DYN.RING CHANGE`.
#[derive(Clone, Default, PartialEq)]
struct Change {
    version: i64,
    state: String,
    reason: String,
    waits_for: Vec<String>,
    /// The progress of each node, as names and values.
    members: Vec<Reply>,
}

/// Shows how the cluster of the node at `address` changes, and returns when its ring is stable.
pub fn run(address: &str, password: &str) -> io::Result<()> {
    let password = Some(password.to_owned()).filter(|password| !password.is_empty());
    let endpoint = Endpoint { address: address.to_owned(), password, ..Endpoint::default() };
    follow(&endpoint).map_err(|error| match error.kind() {
        ErrorKind::PermissionDenied | ErrorKind::ConnectionRefused => error,
        kind => io::Error::new(kind, format!("{error}; for a TLS port, use --watch rediss://HOST:PORT --cacert FILE")),
    })
}

/// Whether a command line gives `--watch` a URL.
pub(super) fn has_url(arguments: &[OsString]) -> bool {
    let separate = arguments.windows(2).filter(|pair| pair[0] == "--watch").filter_map(|pair| pair[1].to_str());
    let attached = arguments.iter().filter_map(|argument| argument.to_str()?.strip_prefix("--watch="));
    separate.chain(attached).any(|value| value.contains("://"))
}

/// Runs `--watch URL`.
pub(super) fn run_with_url(options: &ArgMatches) -> Result<(), String> {
    let node = endpoints(options, "watch")?.pop().expect("clap requires it");
    follow(&node).map_err(|error| format!("cannot watch {node}: {error}"))
}

fn follow(endpoint: &Endpoint) -> io::Result<()> {
    let mut shown = Shown::new();
    let (mut failures, mut stable) = (0, 0);
    let mut connection = None;
    loop {
        match ask(&mut connection, endpoint) {
            Ok(change) => {
                failures = 0;
                shown.update(&change);
                stable = if change.state == "stable" { stable + 1 } else { 0 };
                if stable >= STABLE_MIN {
                    shown.finish(&change);
                    return Ok(());
                }
            }
            Err(error) => {
                connection = None;
                failures += 1;
                if failures >= FAILURES_MAX || is_permanent(&error) {
                    return Err(error);
                }
            }
        }
        std::thread::sleep(PERIOD);
    }
}

fn ask(connection: &mut Option<Connection>, endpoint: &Endpoint) -> io::Result<Change> {
    let connection = match connection {
        Some(connection) => connection,
        None => connection.insert(Connection::open(endpoint)?),
    };
    match connection.call(&["DYN.RING", "CHANGE"])? {
        Reply::Error(line) => Err(io::Error::new(ErrorKind::PermissionDenied, line)),
        reply => Ok(change(&reply)),
    }
}

fn change(reply: &Reply) -> Change {
    Change {
        version: reply.field("version").integer(),
        state: reply.field("state").to_text(),
        reason: reply.field("reason").to_text(),
        waits_for: reply.field("waits-for").items().iter().map(Reply::to_text).collect(),
        members: reply.field("members").items().to_vec(),
    }
}

impl Change {
    fn headline(&self) -> String {
        let waits_for =
            if self.waits_for.is_empty() { String::new() } else { format!(": {}", self.waits_for.join(", ")) };
        let reason = if self.reason.is_empty() { String::new() } else { format!(" ({})", self.reason) };
        format!("{}{waits_for}{reason}", self.state)
    }
}

fn address_of(member: &Reply) -> String {
    member.field("address").to_text()
}

fn count(member: &Reply, name: &str) -> u64 {
    member.field(name).integer().unsigned_abs()
}

fn progress_line(member: &Reply) -> String {
    let [done, partitions, to_hand_over] =
        ["partitions-done", "partitions", "partitions-to-hand-over"].map(|name| count(member, name));
    let [mib_done, mib, mib_per_s] = ["bytes-done", "bytes", "bytes-per-s"].map(|name| count(member, name) >> 20);
    let handed = if to_hand_over > 0 { format!(", {to_hand_over} to hand over") } else { String::new() };
    let trouble = member.field("trouble").to_text();
    let trouble = if trouble.is_empty() { trouble } else { format!("; {trouble}") };
    format!("{done} of {partitions} partitions, {mib_done} of about {mib} MiB, {mib_per_s} MiB/s{handed}{trouble}")
}

/// The state of the display.
struct Shown {
    /// `None` if the output is not a terminal.
    bars: Option<(MultiProgress, ProgressBar)>,
    members: BTreeMap<String, ProgressBar>,
    last: Change,
}

impl Shown {
    fn new() -> Shown {
        let bars = stdout().is_terminal().then(|| {
            let bars = MultiProgress::new();
            let head = bars.add(ProgressBar::new_spinner());
            (bars, head)
        });
        Shown { bars, members: BTreeMap::new(), last: Change::default() }
    }

    fn update(&mut self, change: &Change) {
        if *change == self.last {
            return;
        }
        self.last = change.clone();
        let Some((bars, head)) = &self.bars else {
            println!("{}", change.headline());
            change.members.iter().for_each(|member| println!("  {}: {}", address_of(member), progress_line(member)));
            return;
        };
        head.set_message(change.headline());
        head.tick();
        // The template is a valid constant, so the fallback is never used.
        let style = ProgressStyle::with_template("{prefix:22} [{bar:30}] {msg}")
            .unwrap_or_else(|_| ProgressStyle::default_bar());
        for member in &change.members {
            let bar = self.members.entry(address_of(member)).or_insert_with(|| {
                let bar = bars.add(ProgressBar::new(1));
                bar.set_style(style.clone());
                bar.set_prefix(address_of(member));
                bar
            });
            bar.set_length(count(member, "partitions").max(1));
            bar.set_position(count(member, "partitions-done"));
            bar.set_message(progress_line(member));
        }
        for (address, bar) in &self.members {
            if !change.members.iter().any(|member| address_of(member) == *address) {
                bar.set_position(bar.length().unwrap_or(1));
                bar.set_message("done");
            }
        }
    }

    fn finish(&self, change: &Change) {
        self.members.values().for_each(ProgressBar::abandon);
        let sentence = format!("the ring is stable (version {})", change.version);
        match &self.bars {
            Some((_, head)) => head.finish_with_message(sentence),
            None => println!("{sentence}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resp::decode::read_reply;

    #[test]
    fn ring_change_reply_is_parsed() {
        let reply = "*10\r\n$7\r\nversion\r\n:3\r\n$5\r\nstate\r\n$7\r\ncopying\r\n$9\r\nwaits-for\r\n*1\r\n$3\r\na:1\r\n$6\r\nreason\r\n$0\r\n\r\n\
                     $7\r\nmembers\r\n*1\r\n*4\r\n$7\r\naddress\r\n$3\r\na:1\r\n$15\r\npartitions-done\r\n:7\r\n";
        let read = change(&read_reply(&mut reply.as_bytes(), &mut Vec::new()).unwrap());
        assert_eq!((read.version, read.headline()), (3, "copying: a:1".to_owned()));
        assert_eq!((address_of(&read.members[0]), count(&read.members[0], "partitions-done")), ("a:1".to_owned(), 7));
    }
}
