//! Compares the engine with the Redis at `COMPAT_ORACLE` (`host:port`).

use super::behavior::AS_IN_REDIS;
use super::decoders::{binary, expression, format, json_like};
use super::support::{describe, interpreter, matches, run, script};
use crate::resp::decode::read_reply;
use crate::resp::encode::array_of_bulks;
use crate::resp::reply::Reply;
use proptest::prelude::*;
use proptest::test_runner::{Config, TestRunner};
use std::cell::RefCell;
use std::io::{BufReader, Write};
use std::net::TcpStream;

struct Oracle(BufReader<TcpStream>);

impl Oracle {
    fn connect() -> Oracle {
        let address = std::env::var("COMPAT_ORACLE").expect("COMPAT_ORACLE must be the host:port of a Redis");
        let mut oracle = Oracle(BufReader::new(TcpStream::connect(address).unwrap()));
        oracle.call(&[b"HELLO", b"3"]);
        oracle
    }

    fn call(&mut self, arguments: &[&[u8]]) -> Reply {
        self.0.get_mut().write_all(&array_of_bulks(arguments)).unwrap();
        read_reply(&mut self.0, &mut Vec::new()).unwrap()
    }

    fn run(&mut self, code: &str, arguments: &[&[u8]]) -> String {
        let reply = self.call(&[&[b"EVAL", code.as_bytes(), b"0"], arguments].concat());
        describe(&reply).replace(str::from_utf8(&script(code).sha).unwrap(), "SHA")
    }
}

#[test]
#[ignore = "needs a Redis at COMPAT_ORACLE"]
fn the_expected_results_are_those_of_redis() {
    let mut oracle = Oracle::connect();
    let outcomes = AS_IN_REDIS.iter().map(|&(code, expected)| (code, expected, oracle.run(code, &[])));
    let wrong: Vec<_> = outcomes.filter(|(_, expected, found)| !matches(expected, found)).collect();
    assert!(wrong.is_empty(), "{wrong:#?}");
}

/// Shows all results of `test` exactly, apart from the sign of NaN and the order of keys.
const SHOW: &str = "local function show(value)
        if type(value) == 'number' then return value == value and string.format('%.17g', value) or 'nan' end
        if type(value) ~= 'table' then return tostring(value) end
        local entries = {}
        for key, item in pairs(value) do entries[#entries + 1] = show(key) .. '=' .. show(item) end
        table.sort(entries)
        return '{' .. table.concat(entries, ',') .. '}'
    end
    local a, b = ARGV[1], ARGV[2]
    local function value(text) return loadstring('return ' .. text)() end";

#[test]
#[ignore = "needs a Redis at COMPAT_ORACLE"]
fn the_libraries_agree_with_redis() {
    let numbers = || {
        let pattern =
            "-?[0-9]{1,20}|-?[0-9]{1,3}(\\.5)?|-?[0-9]\\.[0-9]{1,17}e-?[0-9]{1,2}|-?2\\^[0-9]{1,2}(-1)?|-?1/0";
        pattern.prop_map(String::into_bytes).boxed()
    };
    // `c0` takes the previous number as its length, and C leaves the conversion of a huge float undefined.
    let defined_formats = format().prop_filter("a float is used as a length", |format| {
        !format.windows(2).any(|pair| pair == b"c0") || !format.iter().any(|option| b"df".contains(option))
    });
    let both = RefCell::new((interpreter(), Oracle::connect()));
    for (expression, first, second) in [
        ("cjson.decode(a)", json_like(), binary()),
        ("cjson.decode('\"' .. a .. '\"')", json_like(), binary()),
        ("(function(j) j.decode_invalid_numbers(false) return j.decode(a) end)(cjson.new())", json_like(), binary()),
        ("cjson.encode(value(a)), cmsgpack.pack(value(a), value(b))", expression(), numbers()),
        ("cjson.encode({value(a), {[value(b)] = 1, x = 1}})", numbers(), numbers()),
        ("cmsgpack.unpack(a)", binary(), binary()),
        ("cmsgpack.unpack_limit(a, #b % 3, #b % 5)", binary(), binary()),
        ("struct.unpack(a, b)", defined_formats.boxed(), binary()),
        ("struct.pack(a, value(b), value(b), 'abc', 1, 2)", format(), numbers()),
        ("struct.size(a)", format(), binary()),
        (
            "bit.bxor(value(a), value(b)), bit.arshift(value(a), value(b)), bit.ror(value(a), value(b))",
            numbers(),
            numbers(),
        ),
        ("bit.bswap(value(a)), bit.lshift(value(a), value(b)), bit.tohex(value(a), #b - 9)", numbers(), numbers()),
        ("math.randomseed(value(a)), math.random(), math.random(#b), math.random(-9, #b)", numbers(), numbers()),
    ] {
        let code = format!("{SHOW} return show({{pcall(function() return {{{expression}}} end)}})");
        let mut runner = TestRunner::new(Config { failure_persistence: None, ..Config::default() });
        let outcome = runner.run(&(first, second), |(first, second)| {
            let (interpreter, oracle) = &mut *both.borrow_mut();
            prop_assert_eq!(run(interpreter, &code, &[&first, &second]), oracle.run(&code, &[&first, &second]));
            Ok(())
        });
        assert!(outcome.is_ok(), "{expression}: {outcome:?}");
    }
}
