//! `--watch host:port`: follows a ring change until the ring is stable, with a progress bar for each node that is
//! copying.
//!
//! It is an ordinary client that sends `DYN.RING CHANGE` twice a second. If the output is not a terminal, it prints a
//! line whenever something has changed.

use bytes::{Buf, Bytes};
use indicatif::{MultiProgress, ProgressBar, ProgressStyle};
use redis_protocol::resp2::decode::decode_bytes;
use redis_protocol::resp2::types::BytesFrame;
use std::collections::BTreeMap;
use std::io::{IsTerminal, stdout};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

/// How often the node is asked.
const PERIOD: Duration = Duration::from_millis(500);

/// How long it may take to answer.
const TIMEOUT: Duration = Duration::from_secs(5);

/// How often in a row the ring has to be stable: a change that was just asked for, or copies that are still to be handed over, show
/// a moment later.
const STABLE_MIN: u32 = 6;

/// How often in a row it may fail to answer.
const FAILURES_MAX: u32 = 20;

/// What DYN.RING CHANGE says.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Change {
    version: i64,
    state: String,
    reason: String,
    waits_for: Vec<String>,
    members: Vec<Member>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Member {
    address: String,
    partitions: u64,
    partitions_done: u64,
    bytes: u64,
    bytes_done: u64,
    bytes_per_s: u64,
    to_hand_over: u64,
    trouble: String,
}

/// Shows how the cluster of the node at `address` changes, and returns when its ring is stable.
pub async fn run(address: &str, password: &str) -> std::io::Result<()> {
    let mut shown = Shown::new();
    let (mut failures, mut stable) = (0, 0);
    let mut connection = None;
    loop {
        match ask(&mut connection, address, password).await {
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
                let refused = error.kind() == std::io::ErrorKind::Other;
                if failures >= FAILURES_MAX || refused {
                    return Err(error);
                }
            }
        }
        sleep(PERIOD).await;
    }
}

async fn ask(connection: &mut Option<TcpStream>, address: &str, password: &str) -> std::io::Result<Change> {
    let exchange = async {
        let stream = match connection {
            Some(stream) => stream,
            None => {
                let mut stream = TcpStream::connect(address).await?;
                if !password.is_empty() {
                    command(&mut stream, &["AUTH", password]).await?;
                }
                connection.insert(stream)
            }
        };
        Ok(change(&command(stream, &["DYN.RING", "CHANGE"]).await?))
    };
    timeout(TIMEOUT, exchange).await.map_err(|_| std::io::Error::from(std::io::ErrorKind::TimedOut))?
}

async fn command(stream: &mut TcpStream, words: &[&str]) -> std::io::Result<BytesFrame> {
    let mut request = format!("*{}\r\n", words.len());
    words.iter().for_each(|word| request += &format!("${}\r\n{word}\r\n", word.len()));
    stream.write_all(request.as_bytes()).await?;
    let mut answer = Vec::new();
    loop {
        let mut piece = [0; 4096];
        let length = stream.read(&mut piece).await?;
        if length == 0 {
            return Err(std::io::ErrorKind::UnexpectedEof.into());
        }
        answer.extend_from_slice(&piece[..length]);
        let mut bytes = Bytes::copy_from_slice(&answer);
        match decode_bytes(&bytes).map_err(std::io::Error::other)? {
            Some((BytesFrame::Error(why), _)) => return Err(std::io::Error::other(why.to_string())),
            Some((frame, read)) => {
                bytes.advance(read);
                return Ok(frame);
            }
            None => {}
        }
    }
}

/// The entries of a map, which RESP2 writes as a list of names and values.
fn entries(frame: &BytesFrame) -> BTreeMap<String, &BytesFrame> {
    let BytesFrame::Array(words) = frame else { return BTreeMap::new() };
    words.chunks_exact(2).map(|pair| (text(&pair[0]), &pair[1])).collect()
}

fn text(frame: &BytesFrame) -> String {
    match frame {
        BytesFrame::BulkString(text) | BytesFrame::SimpleString(text) => String::from_utf8_lossy(text).into_owned(),
        _ => String::new(),
    }
}

fn number(frame: Option<&&BytesFrame>) -> i64 {
    if let Some(BytesFrame::Integer(number)) = frame { *number } else { 0 }
}

fn list<'a>(frame: Option<&&'a BytesFrame>) -> &'a [BytesFrame] {
    if let Some(BytesFrame::Array(list)) = frame { list } else { &[] }
}

fn change(frame: &BytesFrame) -> Change {
    let all = entries(frame);
    let word = |name: &str| all.get(name).map(|value| text(value)).unwrap_or_default();
    let member = |frame: &BytesFrame| {
        let of = entries(frame);
        let count = |name: &str| number(of.get(name)).unsigned_abs();
        Member {
            address: of.get("address").map(|value| text(value)).unwrap_or_default(),
            partitions: count("partitions"),
            partitions_done: count("partitions-done"),
            bytes: count("bytes"),
            bytes_done: count("bytes-done"),
            bytes_per_s: count("bytes-per-s"),
            to_hand_over: count("partitions-to-hand-over"),
            trouble: of.get("trouble").map(|value| text(value)).unwrap_or_default(),
        }
    };
    Change {
        version: number(all.get("version")),
        state: word("state"),
        reason: word("reason"),
        waits_for: list(all.get("waits-for")).iter().map(text).collect(),
        members: list(all.get("members")).iter().map(member).collect(),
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

impl Member {
    fn line(&self) -> String {
        let mib = |bytes: u64| bytes >> 20;
        let copied = format!(
            "{} of {} partitions, {} of about {} MiB, {} MiB/s",
            self.partitions_done,
            self.partitions,
            mib(self.bytes_done),
            mib(self.bytes),
            mib(self.bytes_per_s)
        );
        let handed =
            if self.to_hand_over > 0 { format!(", {} to hand over", self.to_hand_over) } else { String::new() };
        let trouble = if self.trouble.is_empty() { String::new() } else { format!("; {}", self.trouble) };
        format!("{copied}{handed}{trouble}")
    }
}

/// What is on the screen.
struct Shown {
    /// `None` where the output is no terminal.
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
            change.members.iter().for_each(|member| println!("  {}: {}", member.address, member.line()));
            return;
        };
        head.set_message(change.headline());
        head.tick();
        // The template is a constant, and right.
        let style = ProgressStyle::with_template("{prefix:22} [{bar:30}] {msg}")
            .unwrap_or_else(|_| ProgressStyle::default_bar());
        for member in &change.members {
            let bar = self.members.entry(member.address.clone()).or_insert_with(|| {
                let bar = bars.add(ProgressBar::new(1));
                bar.set_style(style.clone());
                bar.set_prefix(member.address.clone());
                bar
            });
            bar.set_length(member.partitions.max(1));
            bar.set_position(member.partitions_done);
            bar.set_message(member.line());
        }
        for (address, bar) in &self.members {
            if !change.members.iter().any(|member| member.address == *address) {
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

    #[test]
    fn what_dyn_ring_says_is_read() {
        let reply = "*10\r\n$7\r\nversion\r\n:3\r\n$5\r\nstate\r\n$7\r\ncopying\r\n$9\r\nwaits-for\r\n*1\r\n$3\r\na:1\r\n$6\r\nreason\r\n$0\r\n\r\n\
                     $7\r\nmembers\r\n*1\r\n*4\r\n$7\r\naddress\r\n$3\r\na:1\r\n$15\r\npartitions-done\r\n:7\r\n";
        let (frame, _) = decode_bytes(&Bytes::from_static(reply.as_bytes())).unwrap().unwrap();
        let read = change(&frame);
        assert_eq!((read.version, read.headline()), (3, "copying: a:1".to_owned()));
        assert_eq!((read.members[0].address.as_str(), read.members[0].partitions_done), ("a:1", 7));
    }
}
