//! Fuzzes the decoders: no input may abort a script, and decoding reverses encoding.

use super::support::{interpreter, run};
use proptest::prelude::*;
use proptest::test_runner::{Config, TestRunner};
use std::cell::RefCell;

/// Text that is often almost JSON.
pub fn json_like() -> BoxedStrategy<Vec<u8>> {
    let pieces = r#"[|[|]|]|{|}|{"a":|,|,|:|"|"a"|\|\u|d83d|\ude00|00e9|\n|0|1|-|+|.|e|0x|p|inf|nan|null|true| "#;
    let piece = prop::sample::select(pieces.split('|').collect::<Vec<_>>());
    prop::collection::vec(piece, 0..8).prop_map(|pieces| pieces.concat().into_bytes()).boxed()
}

/// Bytes that are often MessagePack markers or small lengths.
pub fn binary() -> BoxedStrategy<Vec<u8>> {
    prop::collection::vec(prop_oneof![any::<u8>(), 0..4_u8, 0x80..0x84_u8, 0x90..0x94_u8, 0xc0..0xe0_u8], 0..24).boxed()
}

/// Format strings for `struct`.
pub fn format() -> BoxedStrategy<Vec<u8>> {
    "([<> bBhHlLTfdxs]|[iI][1-8]?|c[0-3]?|![12348]?){0,5}".prop_map(String::into_bytes).boxed()
}

/// Lua expressions for values that both JSON and MessagePack represent exactly.
pub fn expression() -> BoxedStrategy<Vec<u8>> {
    let text = prop::collection::vec(any::<u8>(), 0..40)
        .prop_map(|bytes| format!("'{}'", bytes.iter().map(|byte| format!("\\{byte}")).collect::<Vec<_>>().concat()));
    let leaf = prop_oneof!["true|false|-?[1-9][0-9]{0,12}|-?[1-9]\\.[0-9]{1,9}e-?[0-9]{1,2}", text];
    let table = |inner: BoxedStrategy<String>| {
        (prop::collection::vec(inner, 0..5), any::<bool>()).prop_map(|(items, has_keys)| {
            let field = |(at, item)| if has_keys { format!("k{at}={item}") } else { item };
            format!("{{{}}}", items.into_iter().enumerate().map(field).collect::<Vec<_>>().join(","))
        })
    };
    leaf.prop_recursive(3, 20, 4, table).prop_map(String::into_bytes).boxed()
}

/// Checks that a script returns true for generated pairs of arguments.
fn holds(code: &str, first: BoxedStrategy<Vec<u8>>, second: BoxedStrategy<Vec<u8>>) {
    let interpreter = RefCell::new(interpreter());
    let mut runner = TestRunner::new(Config { failure_persistence: None, ..Config::default() });
    let outcome = runner.run(&(first, second), |(first, second)| {
        prop_assert_eq!(run(&mut interpreter.borrow_mut(), code, &[&first, &second]), ":1");
        Ok(())
    });
    outcome.unwrap();
}

#[test]
fn decoders_return_values_or_error_strings() {
    let code = "local function fine(ok, problem) return ok or type(problem) == 'string' end
        return fine(pcall(cjson.decode, ARGV[1])) and fine(pcall(cjson.decode, ARGV[2]))
            and fine(pcall(cmsgpack.unpack, ARGV[2])) and fine(pcall(cmsgpack.unpack_one, ARGV[2], #ARGV[1]))
            and fine(pcall(struct.unpack, ARGV[1], ARGV[2])) and fine(pcall(struct.unpack, ARGV[1], ARGV[2], 2^62))";
    holds(code, json_like(), binary());
    holds(code, format(), binary());
    holds(code, binary(), binary());
}

#[test]
fn json_and_msgpack_round_trip() {
    let code = "local function same(a, b)
            if type(a) ~= 'table' then return a == b end
            for key in pairs(b) do if a[key] == nil then return false end end
            for key, value in pairs(a) do if not same(value, b[key]) then return false end end
            return true
        end
        local value = loadstring('return {' .. ARGV[1] .. ',' .. ARGV[2] .. '}')()
        return same(value, cjson.decode(cjson.encode(value))) and same(value, cmsgpack.unpack(cmsgpack.pack(value)))";
    holds(code, expression(), expression());
}

#[test]
fn structs_round_trip() {
    let code = "local data = ARGV[2] .. ('\\0'):rep(40)
        local values = {struct.unpack(ARGV[1], data)}
        return struct.pack(ARGV[1], unpack(values)) == data:sub(1, values[#values] - 1)";
    holds(code, "([<>bBhHs]|[iI][1-6]|c[1-3]){0,5}".prop_map(String::into_bytes).boxed(), binary());
}
