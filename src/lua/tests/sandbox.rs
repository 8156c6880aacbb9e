//! Isolation between scripts, and the limits on time, memory and depth.

use super::support::{check, interpreter, on_script_thread, run, run_until};
use crate::lua::interpreter::{Ended, Interpreter};

const READ_ONLY: &str = "…Attempt to modify a readonly table";
const MISSING: &str = "…nonexistent global variable";
const OVERFLOW: &str = "…stack limit (stack overflow); nothing was changed";

#[test]
fn shared_tables_are_read_only() {
    let attempts = [
        "redis = 1",
        "KEYS = 1",
        "redis.call = 1",
        "server.call = 1",
        "string.rep = 1",
        "rawset(_G, 'x', 1)",
        "rawset(cjson, 'x', 1)",
        "setmetatable(_G, {})",
        "table.insert(math, 1)",
        "getmetatable(_G).__index = {}",
        "rawset(getmetatable(bit), 'x', 1)",
        "getmetatable('').__index = {}",
        "getmetatable('').__index.rep = 1",
        "loadstring('x = 1')()",
        "select(2, pairs(redis)).x = 1",
    ];
    check(&attempts.map(|code| (code, READ_ONLY)));
}

#[test]
fn dangerous_functions_are_absent_or_guarded() {
    let names = [
        "print()",
        "dofile()",
        "loadfile()",
        "io()",
        "debug()",
        "require()",
        "module()",
        "newproxy()",
        "getfenv()",
        "setfenv()",
    ];
    check(&names.map(|code| (code, MISSING)));
    check(&[
        ("local names = {} for name in pairs(os) do names[#names + 1] = name end return names", "[clock]"),
        ("return loadstring(string.dump(function() end)) == nil", ":1"),
        ("local s = string.dump(function() end) return load(function() local t = s s = nil return t end)", "Null"),
        ("unpack({}, -2^31, 2^31 - 1)", "…too many results to unpack"),
        ("unpack({}, 0, 2^31 - 1)", "…too many results to unpack"),
        ("return {unpack({1}, 2^31 - 1, -2^31)}", "[]"),
        ("return (('a'):rep(1e5):find(('a?'):rep(1e5)))", "…pattern too complex"),
        ("return #('a'):rep(5000):match(('a?'):rep(5000))", ":5000"),
        ("return type(select(2, pcall(cmsgpack.unpack, ('\\161a'):rep(7995))))", "string"),
    ]);
}

#[test]
fn a_script_leaves_nothing_behind() {
    check(&[
        ("redis.setresp(3) cjson.encode_max_depth(1) collectgarbage('setpause', 900) KEYS[1] = 1", "Null"),
        ("return {true, cjson.encode_max_depth(), collectgarbage('setpause', 200), #KEYS}", "[:1 :1000 :200 :0]"),
        ("math.randomseed(10)", "Null"),
        ("local first = math.random() math.randomseed(10) return first == math.random()", "Null"),
    ]);
}

#[test]
fn endless_loops_stop() {
    on_script_thread(|| {
        let mut interpreter = interpreter();
        for code in [
            "spin()",
            "while true do pcall(spin) end",
            "while true do redis.pcall('ping') end",
            "while true do xpcall(spin, spin) end",
            "while true do xpcall(error, spin) end",
            "while true do load(spin) end",
            "while true do coroutine.resume(coroutine.create(spin)) end",
            "while true do pcall(coroutine.wrap(function() while true do pcall(spin) end end)) end",
            "while true do pcall(table.sort, {1, 2}, spin) end",
            "local function f() coroutine.resume(coroutine.create(f)) coroutine.resume(coroutine.create(f)) end f()",
            "local function f() while true do pcall(f) end end f()",
            "local function f() while true do xpcall(f, f) end end f()",
            "pcall(error, setmetatable({}, {__index = spin}))",
        ] {
            let ended =
                run_until(&mut interpreter, &format!("local function spin() while true do end end {code}"), &[], 5);
            assert_eq!(ended, Ended::Stopped, "{code}");
            assert_eq!(run(&mut interpreter, "return 1", &[]), ":1");
        }
    });
}

#[test]
fn an_inline_run_stops_before_a_library_call_that_could_take_long() {
    let mut interpreter = Interpreter::inline(1 << 20).unwrap();
    for code in [
        "pcall(string.find, ('a'):rep(30), ('a*'):rep(5) .. 'b')",
        "string.gsub(('a'):rep(2000), '.-b', '')",
        "string.rep('', '5e6')",
        "table.insert({}, -5e6, nil)",
    ] {
        assert_eq!(run(&mut interpreter, code, &[]), "Stopped", "{code}");
    }
    assert_eq!(run(&mut interpreter, "return ('a:b'):rep(2):match('.*:(.*)')", &[]), "b");
}

#[test]
fn an_inline_run_stops_before_it_overflows_an_ordinary_stack() {
    let mut interpreter = Interpreter::inline(16 << 20).unwrap();
    for code in [
        "local function f() string.gsub('a', 'a', f) end f()",
        "local t = {} t.a = t cjson.encode_max_depth(1e9) cjson.encode(t)",
        "cjson.decode_max_depth(1e9) cjson.decode(('['):rep(1e4))",
        "cmsgpack.unpack(('\\145'):rep(1e4))",
        "string.find('', ('a*'):rep(5000))",
    ] {
        assert_eq!(run(&mut interpreter, code, &[]), "Stopped", "{code}");
    }
}

#[test]
fn the_memory_limit_cannot_be_caught() {
    for code in [
        "local t = {} for i = 1, 1e9 do t[i] = {} end",
        "pcall(string.rep, 'x', 1e9)",
        "xpcall(function() return ('x'):rep(1e9) end, type)",
        "coroutine.resume(coroutine.create(function() return ('x'):rep(1e9) end))",
        "pcall(cjson.encode, many)",
        "pcall(cmsgpack.pack, many)",
        "pcall(struct.pack, ('s'):rep(99), unpack(many))",
        "redis.pcall('count', unpack(many))",
        "pcall(cjson.decode, '[' .. ('[],'):rep(3e4) .. '1]')",
        "pcall(cmsgpack.unpack, '\\220\\255\\255' .. ('\\144'):rep(65535))",
    ] {
        let mut interpreter = Interpreter::new(1 << 20).unwrap();
        let code = format!("local many = {{}} for i = 1, 99 do many[i] = ('x'):rep(2e4) end {code} return 1");
        let line = "ERR the script exceeded its memory limit of 1048576 bytes; nothing was changed";
        assert_eq!(run_until(&mut interpreter, &code, &[], usize::MAX), Ended::Aborted(line.to_owned()), "{code}");
        assert!(!interpreter.is_usable());
    }
}

#[test]
fn garbage_and_cached_scripts_do_not_accumulate() {
    let mut interpreter = Interpreter::new(1 << 20).unwrap();
    for round in 0..100 {
        let code = format!("return #('{}'):rep(10) - {round}", round.to_string().repeat(10_000));
        assert!(run(&mut interpreter, &code, &[]).starts_with(':'));
    }
    let huge = "local s, t = ('x'):rep(2e4), {} for i = 1, 99 do t[i] = s end return t";
    assert!(run(&mut interpreter, huge, &[]).contains("reply is larger than the memory limit"));
    assert!(interpreter.is_usable());
}

#[test]
fn depth_is_limited() {
    check(&[
        ("local function f() return 1 + f() end f()", OVERFLOW),
        ("local function f() return 1 + f() end return {pcall(f)}", "[Null user_script:1: stack overflow]"),
        ("local function f() string.gsub('a', 'a', f) end f()", OVERFLOW),
        ("local function f() coroutine.wrap(f)() end f()", OVERFLOW),
        ("local t = {} t[1] = t return t", "…nested more than 256 levels deep; nothing was changed"),
        ("local t = {} t.a = t cjson.encode_max_depth(1e9) cjson.encode(t)", "…excessive nesting (2001)"),
        ("cjson.decode_max_depth(1e9) cjson.decode(('{\"a\":'):rep(1e4))", "…too many nested data structures (2001)"),
        ("local t = {} for _ = 1, 250 do t = {map = {t}} end return t", "…Map("),
        ("cmsgpack.unpack(('\\145'):rep(1e4))", "…Too many nested data structures"),
        ("return {loadstring(('('):rep(1e4)) == nil}", "[:1]"),
    ]);
}

#[test]
fn a_panic_in_a_command_aborts_the_script() {
    let mut interpreter = interpreter();
    assert!(run(&mut interpreter, "pcall(redis.call, 'panic') return 1", &[]).contains("internal error"));
    assert!(!interpreter.is_usable());
}
