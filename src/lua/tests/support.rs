//! A fake host, and helpers that run a script and describe its outcome as text.

use crate::lua::STACK_BYTES;
use crate::lua::host::{Host, SharedHost};
use crate::lua::interpreter::{Ended, Interpreter};
use crate::lua::script::Script;
use crate::resp::reply::Reply;
use bytes::Bytes;
use std::cell::{Cell, RefCell};
use std::rc::Rc;

/// Supports a few commands, and stops the script after a number of polls.
struct FakeHost {
    polls_left: Cell<usize>,
}

impl Host for FakeHost {
    fn call(&mut self, arguments: Vec<Bytes>, _: bool) -> Reply {
        let last = arguments[arguments.len() - 1].clone();
        match &arguments[0][..] {
            b"echo" => Reply::Bulk(last),
            b"ping" => Reply::Simple("PONG"),
            b"get" => Reply::Null,
            b"count" => Reply::Integer(arguments.len() as i64 - 1),
            b"wire" => Reply::Array(vec![Reply::Encoded(last)]),
            b"map" => Reply::Map(vec![(Reply::Bulk(last), Reply::Double(1.5))]),
            b"panic" => panic!("a bug in a command"),
            _ => Reply::Error("ERR value is not an integer or out of range".to_owned()),
        }
    }

    fn may_run(&mut self, arguments: &[Bytes]) -> Result<bool, String> {
        match &arguments[0][..] {
            b"nonsense" => Err("ERR Invalid command passed to redis.acl_check_cmd()".to_owned()),
            name => Ok(name == b"get"),
        }
    }

    fn is_stopped(&self) -> bool {
        self.polls_left.replace(self.polls_left.get().saturating_sub(1)) == 0
    }
}

pub fn host(polls: usize) -> SharedHost {
    Rc::new(RefCell::new(FakeHost { polls_left: Cell::new(polls) }))
}

pub fn interpreter() -> Interpreter {
    Interpreter::new(64 << 20).unwrap()
}

pub fn script(code: &str) -> Script {
    Script::parse(Bytes::copy_from_slice(code.as_bytes())).unwrap()
}

pub fn run_until(interpreter: &mut Interpreter, code: &str, arguments: &[&[u8]], polls: usize) -> Ended {
    let arguments: Vec<_> = arguments.iter().map(|argument| Bytes::copy_from_slice(argument)).collect();
    interpreter.run(&script(code), &[], &arguments, true, host(polls))
}

/// Runs a script and describes its outcome, with `SHA` in place of its digest.
pub fn run(interpreter: &mut Interpreter, code: &str, arguments: &[&[u8]]) -> String {
    match run_until(interpreter, code, arguments, usize::MAX) {
        Ended::Replied(reply) => describe(&reply).replace(str::from_utf8(&script(code).sha).unwrap(), "SHA"),
        other => format!("{other:?}"),
    }
}

pub fn describe(reply: &Reply) -> String {
    let list = |items: &[Reply]| items.iter().map(describe).collect::<Vec<_>>().join(" ");
    match reply {
        Reply::Bulk(bytes) => match str::from_utf8(bytes) {
            Ok(text) => text.to_owned(),
            Err(_) => bytes.escape_ascii().to_string(),
        },
        Reply::Integer(number) => format!(":{number}"),
        Reply::Ok => "+OK".to_owned(),
        Reply::Status(text) => format!("+{text}"),
        Reply::Error(line) => format!("-{line}"),
        Reply::Array(items) => format!("[{}]", list(items)),
        other => format!("{other:?}"),
    }
}

/// Runs scripts in one interpreter, and reports every outcome that differs from the expected one.
pub fn check(cases: &[(&str, &str)]) {
    on_script_thread(|| {
        let mut interpreter = interpreter();
        let wrong: Vec<_> = (cases.iter().map(|&(code, expected)| (code, expected, run(&mut interpreter, code, &[]))))
            .filter(|(_, expected, found)| !matches(expected, found))
            .map(|(code, expected, found)| format!("{code}\n  expected {expected}\n     found {found}"))
            .collect();
        assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    });
}

/// A pattern that starts with `…` matches any text that contains the rest.
pub fn matches(pattern: &str, text: &str) -> bool {
    pattern.strip_prefix('…').map_or(pattern == text, |part| text.contains(part))
}

pub fn on_script_thread(test: impl FnOnce() + Send) {
    std::thread::scope(|scope| {
        std::thread::Builder::new().stack_size(STACK_BYTES).spawn_scoped(scope, test).unwrap().join().unwrap();
    });
}
