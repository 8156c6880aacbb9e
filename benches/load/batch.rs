//! The requests sent in one socket write: P pipelined commands and their `WAIT` commands.

use std::sync::Arc;

/// The kind of command to send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Task {
    /// SET of a random key.
    Set,
    /// GET of a random key.
    Get,
    /// `SET` or `GET`, chosen at random.
    Mixed,
    /// SET of each key once, in order, so that later GETs find something.
    Fill,
}

/// When WAIT is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Waits {
    /// Never.
    None,
    /// After each SET.
    Each,
    /// Once, after all the `SET` commands of a batch.
    Batch,
}

/// What one run does. Shared by all connections.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The kind of command to send.
    pub task: Task,
    /// The number of commands in one batch, not counting `WAIT`.
    pub pipeline: u64,
    /// When WAIT is sent.
    pub waits: Waits,
    /// Replicas that WAIT asks for.
    pub replicas: u64,
    /// How many different keys there are.
    pub keys: u64,
    /// The size of each value.
    pub value_bytes: usize,
    /// The values to choose from, concatenated, each of `value_bytes`. Without them, values are random text.
    pub values: Option<Arc<[u8]>>,
    /// Runs with the same seed send the same requests.
    pub seed: u64,
    /// A command to send instead of `SET` and `GET`.
    pub command: Option<Command>,
}

/// A placeholder at the end of an argument, which is filled in for each request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Slot {
    /// `{key}`: the number of a key, in twelve digits.
    Key,
    /// `{digit}`
    Digit,
    /// `{score}`: six digits.
    Score,
    /// `{value}`
    Value,
}

/// A command template such as `HSET hash:{key} field:{digit} {value}`, or several that are separated by ` ; `. If they
/// are separated by ` | ` instead, each request is one of them, chosen at random.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Command {
    commands: Vec<Vec<(String, Option<Slot>)>>,
    is_choice: bool,
}

impl Command {
    /// Parses a command template.
    pub fn read(text: &str) -> Command {
        let slots =
            [("{key}", Slot::Key), ("{digit}", Slot::Digit), ("{score}", Slot::Score), ("{value}", Slot::Value)];
        let word = |word: &str| {
            let found = slots.iter().find_map(|(name, slot)| Some((word.strip_suffix(name)?, *slot)));
            found.map_or((word.to_owned(), None), |(text, slot)| (text.to_owned(), Some(slot)))
        };
        let is_choice = text.contains(" | ");
        let commands = text.split(if is_choice { " | " } else { " ; " });
        Command {
            commands: commands.map(|command| command.split_whitespace().map(word).collect()).collect(),
            is_choice,
        }
    }
}

/// The timeout of `WAIT`. A write that exceeds it counts as not replicated.
const WAIT_TIMEOUT_MS: u64 = 1000;

/// A request up to the digits of its key.
const GET: &[u8] = b"*2\r\n$3\r\nGET\r\n$16\r\nkey:";
const SET: &[u8] = b"*3\r\n$3\r\nSET\r\n$16\r\nkey:";

/// The size of the random text that values are taken from. Repetitive values would favor systems that compress.
const NOISE_BYTES: usize = 1 << 16;

/// Generates requests from a seed.
#[derive(Debug)]
pub struct Batches {
    random: u64,
    noise: Vec<u8>,
    wait: Vec<u8>,
}

impl Batches {
    /// Creates a generator for a plan.
    pub fn new(plan: &Plan, seed: u64) -> Batches {
        let replicas = plan.replicas.to_string();
        let timeout = WAIT_TIMEOUT_MS.to_string();
        let (replicas_length, timeout_length) = (replicas.len(), timeout.len());
        let wait =
            format!("*3\r\n$4\r\nWAIT\r\n${replicas_length}\r\n{replicas}\r\n${timeout_length}\r\n{timeout}\r\n");
        let random = plan.seed.wrapping_add(seed);
        let mut batches = Batches { random, noise: Vec::new(), wait: wait.into_bytes() };
        let noise_bytes = NOISE_BYTES + plan.value_bytes;
        batches.noise = (0..noise_bytes).map(|_| b'0' + (batches.next() % 75) as u8).collect();
        batches
    }

    /// Appends `count` commands to `out`, and returns the number of replies to expect. [`Task::Fill`] starts at key
    /// `first`. Other tasks choose random keys, from `lot` if it is given.
    pub fn fill(&mut self, plan: &Plan, lot: Option<&[u64]>, first: u64, count: u64, out: &mut Vec<u8>) -> u64 {
        let mut replies = count;
        for index in first..first + count {
            let number = match lot {
                _ if plan.task == Task::Fill => index % plan.keys,
                Some(lot) => lot[(self.next() % lot.len() as u64) as usize],
                None => self.next() % plan.keys,
            };
            if let Some(command) = &plan.command {
                let mut commands = &command.commands[..];
                if command.is_choice {
                    commands = std::slice::from_ref(&commands[self.next() as usize % commands.len()]);
                }
                for (at, words) in commands.iter().enumerate() {
                    let number = if at == 0 { number } else { self.next() % plan.keys };
                    self.put_command(words, number, plan, out);
                }
                replies += commands.len() as u64 - 1;
                replies += self.put_wait(plan, index + 1 == first + count, out);
                continue;
            }
            let gets = match plan.task {
                Task::Get => true,
                Task::Mixed => self.next() & 1 == 0,
                Task::Set | Task::Fill => false,
            };
            out.extend_from_slice(if gets { GET } else { SET });
            out.extend_from_slice(&digits(number));
            out.extend_from_slice(b"\r\n");
            if !gets {
                self.put_value(plan, out);
            }
            replies += self.put_wait(plan, index + 1 == first + count, out);
        }
        replies
    }

    /// Appends a `WAIT` if the plan needs one here, and returns the number appended.
    fn put_wait(&self, plan: &Plan, is_last: bool, out: &mut Vec<u8>) -> u64 {
        let waits = plan.waits == Waits::Each || (plan.waits == Waits::Batch && is_last);
        out.extend_from_slice(if waits { &self.wait } else { &[] });
        u64::from(waits)
    }

    fn put_command(&mut self, words: &[(String, Option<Slot>)], number: u64, plan: &Plan, out: &mut Vec<u8>) {
        out.extend_from_slice(format!("*{}\r\n", words.len()).as_bytes());
        for (text, slot) in words {
            let bytes = match slot {
                None => 0,
                Some(Slot::Key) => 12,
                Some(Slot::Digit) => 1,
                Some(Slot::Score) => 6,
                Some(Slot::Value) => plan.value_bytes,
            };
            out.extend_from_slice(format!("${}\r\n{text}", text.len() + bytes).as_bytes());
            match slot {
                None => {}
                Some(Slot::Key) => out.extend_from_slice(&digits(number)),
                Some(Slot::Digit | Slot::Score) => out.extend_from_slice(&digits(self.next())[12 - bytes..]),
                Some(Slot::Value) => out.extend_from_slice(self.value(plan)),
            }
            out.extend_from_slice(b"\r\n");
        }
    }

    fn put_value(&mut self, plan: &Plan, out: &mut Vec<u8>) {
        out.push(b'$');
        out.extend_from_slice(itoa::Buffer::new().format(plan.value_bytes).as_bytes());
        out.extend_from_slice(b"\r\n");
        out.extend_from_slice(self.value(plan));
        out.extend_from_slice(b"\r\n");
    }

    fn value<'a>(&'a mut self, plan: &'a Plan) -> &'a [u8] {
        let (random, bytes) = (self.next() as usize, plan.value_bytes);
        match &plan.values {
            Some(values) => &values[random % (values.len() / bytes) * bytes..][..bytes],
            None => &self.noise[random % NOISE_BYTES..][..bytes],
        }
    }

    /// SplitMix64.
    fn next(&mut self) -> u64 {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.random;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }
}

/// The name of the key with this number.
pub fn key(number: u64) -> [u8; 16] {
    let mut key = *b"key:000000000000";
    key[4..].copy_from_slice(&digits(number));
    key
}

/// Formats a key's number with twelve digits, as redis-benchmark does.
fn digits(mut number: u64) -> [u8; 12] {
    let mut digits = [b'0'; 12];
    for digit in digits.iter_mut().rev() {
        *digit = b'0' + (number % 10) as u8;
        number /= 10;
    }
    digits
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(task: Task, waits: Waits, pipeline: u64) -> Plan {
        Plan { task, pipeline, waits, replicas: 1, keys: 50, value_bytes: 3, values: None, seed: 1, command: None }
    }

    fn text(task: Task, waits: Waits, count: u64) -> (String, u64) {
        let plan = plan(task, waits, count);
        let mut out = Vec::new();
        let replies = Batches::new(&plan, 7).fill(&plan, None, 41, count, &mut out);
        (String::from_utf8(out).unwrap(), replies)
    }

    #[test]
    fn a_set_is_what_a_redis_client_sends() {
        let (text, replies) = text(Task::Fill, Waits::None, 1);
        assert!(text.starts_with("*3\r\n$3\r\nSET\r\n$16\r\nkey:000000000041\r\n$3\r\n"), "{text}");
        assert_eq!((text.lines().last().unwrap().len(), replies), (3, 1));
    }

    #[test]
    fn wait_follows_each_set_or_the_whole_batch() {
        const WAIT: &str = "*3\r\n$4\r\nWAIT\r\n$1\r\n1\r\n$4\r\n1000\r\n";
        let (each, replies) = text(Task::Set, Waits::Each, 4);
        assert_eq!((each.matches(WAIT).count(), replies), (4, 8));
        let (batch, replies) = text(Task::Set, Waits::Batch, 4);
        assert_eq!((batch.matches(WAIT).count(), batch.ends_with(WAIT), replies), (1, true, 5));
    }

    #[test]
    fn any_command_can_be_sent() {
        let command = Some(Command::read("ZADD set:{key} {score} {value}"));
        let plan = Plan { command, ..plan(Task::Fill, Waits::None, 1) };
        let mut out = Vec::new();
        assert_eq!(Batches::new(&plan, 7).fill(&plan, None, 41, 1, &mut out), 1);
        let text = String::from_utf8(out).unwrap();
        assert!(text.starts_with("*4\r\n$4\r\nZADD\r\n$16\r\nset:000000000041\r\n$6\r\n"), "{text}");
        assert!(text.lines().map(str::len).eq([2, 2, 4, 3, 16, 2, 6, 2, 3]), "{text}");
    }

    #[test]
    fn each_of_several_commands_has_a_reply() {
        let plan = Plan { command: Some(Command::read("MULTI ; GET {key} ; EXEC")), ..plan(Task::Set, Waits::Each, 1) };
        let mut out = Vec::new();
        assert_eq!(Batches::new(&plan, 7).fill(&plan, None, 0, 2, &mut out), 8);
        assert_eq!(out.iter().filter(|byte| **byte == b'*').count(), 8);
    }

    #[test]
    fn gets_carry_no_value() {
        let (text, replies) = text(Task::Get, Waits::None, 2);
        assert_eq!((text.matches("GET").count(), text.lines().count(), replies), (2, 10, 2));
    }

    #[test]
    fn only_assigned_keys_are_requested() {
        let plan = plan(Task::Get, Waits::None, 9);
        let mut out = Vec::new();
        Batches::new(&plan, 7).fill(&plan, Some(&[12, 34]), 0, 9, &mut out);
        let text = String::from_utf8(out).unwrap();
        let of = |number| text.matches(std::str::from_utf8(&key(number)).unwrap()).count();
        assert_eq!(of(12) + of(34), 9);
    }

    #[test]
    fn the_mixed_task_balances_gets_and_sets() {
        let (text, replies) = text(Task::Mixed, Waits::None, 1000);
        let (gets, sets) = (text.matches("GET").count(), text.matches("SET").count());
        assert_eq!((gets + sets, replies), (1000, 1000));
        assert!(gets.abs_diff(sets) < 200, "{gets} GETs, {sets} SETs");
    }
}
