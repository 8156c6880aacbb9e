//! Readable tables of requests and their expected replies.
//!
//! In a row such as `("SET k v EX 10", "+OK")`, the request is written as in a terminal and the reply in the text form
//! of [`Value`]. An expected reply that ends in `…` matches as a prefix, `(:1..10)` matches an integer in that
//! inclusive range, and `*` matches anything except an error.

use super::resp::{Connection, Value, request};

/// A request and its expected reply.
pub type Row = (&'static str, &'static str);

impl Connection {
    /// Sends a request written as in a terminal ([`words`]); panics when the connection fails.
    pub fn run(&mut self, line: &str) -> Value {
        self.ask(&words(line))
    }

    /// Sends a request like [`Connection::run`], but also panics on an error reply.
    pub fn done(&mut self, line: &str) -> Value {
        let reply = self.run(line);
        assert!(!reply.is_error(), "{line}: {reply}");
        reply
    }

    /// Sends several requests in one write, without waiting for their replies.
    pub fn send_lines(&mut self, lines: &[&str]) {
        let bytes: Vec<u8> = lines.iter().flat_map(|line| request(&words(line))).collect();
        self.write(&bytes).expect("the requests can be sent");
    }

    /// Sends several requests in one write, and returns their replies.
    pub fn run_lines<const N: usize>(&mut self, lines: [&str; N]) -> [Value; N] {
        self.send_lines(&lines);
        lines.map(|line| self.receive().unwrap_or_else(|error| panic!("no reply to {line}: {error}")))
    }
}

/// Runs the rows in order on one connection, and reports all failed rows together.
pub fn check(connection: &mut Connection, rows: &[Row]) {
    let mut wrong = Vec::new();
    for (line, expected) in rows {
        let reply = connection.run(line);
        if !fits(&reply, expected) {
            wrong.push(format!("  {line}\n    expected {expected}\n    got      {reply}"));
        }
    }
    assert!(wrong.is_empty(), "{} of {} replies are wrong:\n{}", wrong.len(), rows.len(), wrong.join("\n"));
}

/// Whether a reply is the one expected.
pub fn fits(reply: &Value, expected: &str) -> bool {
    if expected == "*" {
        return !reply.is_error();
    }
    if let Some(range) = expected.strip_prefix("(:").and_then(|rest| rest.strip_suffix(')')) {
        let (low, high) = range.split_once("..").expect("a range is low..high");
        let bound = |text: &str| text.parse::<i64>().expect("a bound is a number");
        return matches!(reply, Value::Integer(number) if (bound(low)..=bound(high)).contains(number));
    }
    let text = reply.to_string();
    match expected.strip_suffix('…') {
        Some(start) => text.starts_with(start),
        None => text == expected,
    }
}

/// Splits a line into arguments at spaces. A quoted argument may contain spaces and the escapes `\\`, `\"`, `\r`, `\n`,
/// `\t` and `\xHH`.
pub fn words(line: &str) -> Vec<Vec<u8>> {
    let mut words: Vec<Vec<u8>> = Vec::new();
    let mut bytes = line.bytes().peekable();
    while let Some(byte) = bytes.next() {
        match byte {
            b' ' => continue,
            b'"' => words.push(quoted(&mut bytes)),
            first => {
                let mut word = vec![first];
                while let Some(next) = bytes.next_if(|byte| *byte != b' ') {
                    word.push(next);
                }
                words.push(word);
            }
        }
    }
    words
}

fn quoted(bytes: &mut impl Iterator<Item = u8>) -> Vec<u8> {
    let mut word = Vec::new();
    while let Some(byte) = bytes.next() {
        match byte {
            b'"' => return word,
            b'\\' => word.push(match bytes.next().expect("something follows a backslash") {
                b'r' => b'\r',
                b'n' => b'\n',
                b't' => b'\t',
                b'x' => {
                    let digits = [bytes.next(), bytes.next()].map(|digit| digit.expect("two hex digits"));
                    let digits = std::str::from_utf8(&digits).expect("hex digits");
                    u8::from_str_radix(digits, 16).expect("hex digits")
                }
                other => other,
            }),
            other => word.push(other),
        }
    }
    panic!("a quote was not closed")
}
