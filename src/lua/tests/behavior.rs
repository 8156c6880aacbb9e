//! Conversions, errors and libraries.

use super::support::{check, host, interpreter, script};
use crate::lua::interpreter::Ended;
use crate::lua::script::{Flags, Script};
use crate::resp::reply::Reply;
use bytes::Bytes;

/// The oracle test checks that Redis gives these results too.
pub const AS_IN_REDIS: &[(&str, &str)] = &[
    ("return {1, 2.9, -2.9, 'a', true, false, {}, nil, 5}", "[:1 :2 :-2 a :1 Null []]"),
    ("return {0/0, 1e300}", "[:-9223372036854775808 :-9223372036854775808]"),
    ("return {{ok='a\\nb'}, {err='X y'}, {double=1.5}, {big_number='1'}}", "[+a b -X y Double(1.5) BigNumber(\"1\")]"),
    ("return {{map={a=1}}, {set={[2]=1}}}", "[Map([(Bulk(b\"a\"), Integer(1))]) Set([Integer(2)])]"),
    ("return {verbatim_string={format='txt', string='a'}}", "Verbatim(\"a\")"),
    ("redis.setresp(3) return {true, false, type(redis.call('get', 'none'))}", "[Boolean(true) Boolean(false) nil]"),
    ("return {redis.call('get', 'none') == false, redis.call('ping').ok}", "[:1 PONG]"),
    ("return {redis.call('echo', 2^53), redis.call('echo', -1.5)}", "[9007199254740992 -1.5]"),
    ("#!lua\n\nerror('x')", "-ERR user_script:3: x script: SHA, on @user_script:3."),
    ("error({err='MY code'})", "-MY code script: SHA, on @user_script:1."),
    ("error()", "-ERR nil script: SHA, on @user_script:1."),
    ("\nreturn redis.call('select', 'x')", "…out of range script: SHA, on @user_script:2."),
    ("return redis.pcall('select', 'x')", "-ERR value is not an integer or out of range"),
    ("return {pcall(redis.call, 'select', 'x')}", "[Null ERR value is not an integer or out of range]"),
    ("return {xpcall(function() redis.call() end, type)}", "[Null table]"),
    (
        "return {coroutine.resume(coroutine.create(function() bit.bor() end))}",
        "…user_script:1: bad argument #1 to 'bor'",
    ),
    ("return {pcall(bit.bor, {})}", "[Null bad argument #1 to '?' (number expected, got table)]"),
    ("return redis.pcall('echo', {})", "-ERR Lua redis lib command arguments must be strings or integers"),
    ("return {redis.error_reply('-A b'), redis.error_reply('c'), redis.status_reply('d')}", "[-A b -ERR c +d]"),
    ("return redis.sha1hex('')", "da39a3ee5e6b4b0d3255bfef95601890afd80709"),
    ("redis.setresp(4)", "-ERR RESP version must be 2 or 3. script: SHA, on @user_script:1."),
    ("redis.log(9, 'x')", "-ERR Invalid debug level. script: SHA, on @user_script:1."),
    ("redis.set_repl(redis.REPL_ALL) redis.set_repl(4)", "…Invalid replication flags"),
    (
        "return {redis.acl_check_cmd('get', 'k'), pcall(redis.acl_check_cmd, 'nonsense')}",
        "…[:1 Null ERR Invalid command",
    ),
    (
        "return x",
        "-ERR user_script:1: Script attempted to access nonexistent global variable 'x' script: SHA, on @user_script:1.",
    ),
    ("x = 1", "-ERR user_script:1: Attempt to modify a readonly table script: SHA, on @user_script:1."),
    ("return +", "-ERR Error compiling script (new function): user_script:1: unexpected symbol near '+'"),
    (
        "table.insert(nil, 1)",
        "-ERR user_script:1: bad argument #1 to 'insert' (table expected, got nil) script: SHA, on @user_script:1.",
    ),
    (
        "local f = coroutine.wrap(function(a) error(coroutine.yield(a + 1)) end) f(f(1))",
        "…user_script:1: user_script:1: 2 ",
    ),
    ("return {loadstring('return ...')(1), loadstring('+')}", "[:1]"),
    ("local s = 'return 7' return load(function() local t = s s = nil return t end)()", ":7"),
    ("return {rawget(_G, 'x') == nil, rawget(_G, 'redis') == redis}", "[:1 :1]"),
    ("local n = 0 for _ in pairs(bit) do n = n + 1 end return n", ":12"),
    ("\nredis.call(unpack({'select', 'x'}))", "…out of range script: SHA, on @user_script:2."),
    ("return {select('#', unpack({}, 1, 7990)), (pcall(unpack, {}, 1, 8192))}", "[:7990 Null]"),
    ("return {unpack({1, 2, 3}, 2), unpack({[-1] = 4}, -1, -1), unpack({1}, 2, 1)}", "[:2 :4]"),
    ("math.randomseed(10) return {math.random(1000), math.random(-5, 5), math.random() * 1e6}", "[:879 :3 :480827]"),
    ("return {bit.tohex(-1, -4), bit.arshift(-256, 4), bit.rol(1, 33), bit.tobit(2^32 + 1.5)}", "[FFFF :-16 :2 :2]"),
    ("return cjson.encode({1, {}, {a = '/\\1'}, [5] = 1e14, [6] = 0.1})", r#"[1,{},{"a":"\/\u0001"},null,1e+14,0.1]"#),
    ("return {pcall(cjson.encode, {[20] = 1})}", "[Null Cannot serialise table: excessively sparse array]"),
    ("return {pcall(cjson.decode, '[1,]')}", "[Null Expected value but found T_ARR_END at character 4]"),
    ("return cjson.decode('[\"\\\\ud83d\\\\ude00\", 0x10, null, 2]')", "[😀 :16 Null :2]"),
    (
        "local j = cjson.new() j.encode_number_precision(2) return {j.encode(1234), cjson.encode(1234)}",
        "[1.2e+03 1234]",
    ),
    ("return cmsgpack.pack({-33, 300, 0.5}, {a = true})", r"\x93\xd0\xdf\xcd\x01,\xca?\x00\x00\x00\x81\xa1a\xc3"),
    ("local a = {x=nil, y=5} a.x = a return cmsgpack.pack(a):sub(1, 4)", r"\x82\xa1y\x05"),
    ("return {cmsgpack.unpack_limit('\\1\\2\\3', 1, 1)}", "[:2 :2]"),
    (
        "return {struct.unpack('>!4 b i4 B c0 s', struct.pack('>!4 b i4 B c0 s', -1, -2, 2, 'ab', 'c'))}",
        "[:-1 :-2 ab c :14]",
    ),
];

#[test]
fn scripts_behave_as_in_redis() {
    check(AS_IN_REDIS);
}

#[test]
fn replies_follow_the_protocol_that_the_script_chose() {
    check(&[
        ("return redis.call('map', 'k')", "[k 1.5]"),
        ("redis.setresp(3) return redis.call('map', 'k').map.k.double * 2", ":3"),
        (r"return redis.call('wire', '*4\r\n$2\r\n\r\n\r\n$-1\r\n+a\r\n-B c\r\n')", "[[\r\n Null +a -B c]]"),
        (r"redis.setresp(3) return redis.call('wire', '|1\r\n_\r\n_\r\n~1\r\n#t\r\n')", "[Set([Boolean(true)])]"),
        (r"redis.setresp(3) return redis.call('wire', '=5\r\ntxt:a\r\n')[1].verbatim_string.string", "a"),
        ("return {verbatim_string={format='md', string='a'}}", r#"Encoded(b"=5\r\nmd :a\r\n")"#),
        ("return {redis.call('echo', 0.1), redis.call('echo', 1e18)}", "[0.1 1000000000000000000]"),
        ("local t = {} for i = 1, 7999 do t[i] = i end return redis.call('count', unpack(t))", ":7999"),
        ("local t = {} for i = 1, 7999 do t[i] = 'k' .. i end return redis.call('count', 'k', unpack(t))", ":8000"),
    ]);
}

#[test]
fn shebangs_are_parsed() {
    let flags = |body: &'static str| Script::parse(body.into()).map(|script| script.flags);
    assert_eq!(flags("return 1"), Ok(None));
    assert_eq!(flags("#!lua flags=\n"), Ok(Some(Flags::default())));
    let both = Flags { no_writes: true, allow_oom: true, ..Flags::default() };
    assert_eq!(flags("#!lua flags=no-writes,allow-oom\r\n"), Ok(Some(both)));
    for (body, line) in [
        ("#!lua", "ERR Invalid script shebang"),
        ("#!js\n", "ERR Unexpected engine in script shebang: #!js"),
        ("#!lua a=b\n", "ERR Unknown lua shebang option: a=b"),
        ("#!lua flags=what?\n", "ERR Unexpected flag in script shebang: what?"),
    ] {
        assert_eq!(flags(body), Err(line.to_owned()));
    }
    assert_eq!(&script("return 'loaded'").sha, b"b534286061d4b9e4026607613b95c06c06015ae8");
    assert!(interpreter().compile(&script("return +")).is_err());
}

#[test]
fn a_script_receives_any_number_of_keys_and_arguments() {
    let mut interpreter = interpreter();
    let array = |items: &[Bytes]| Reply::Array(items.iter().cloned().map(Reply::Bulk).collect());
    for (key_count, count) in [(0, 0), (0, 2), (2, 2), (1, 3), (500, 1000), (1, 9000)] {
        let inputs: Vec<Bytes> = (0..count).map(|at: usize| at.to_string().into()).collect();
        let (keys, arguments) = inputs.split_at(key_count);
        let ended = interpreter.run(&script("return {KEYS, ARGV}"), keys, arguments, false, host(usize::MAX));
        assert_eq!(ended, Ended::Replied(Reply::Array(vec![array(keys), array(arguments)])));
    }
}

/// Keys whose hashes are all equal are listed in an order that depends only on the order of their insertion.
#[test]
fn every_byte_of_a_long_string_affects_its_hash() {
    let code = "
        local function order(at, first)
          local set, values = {}, {}
          for i = 1, 20 do set[('x'):rep(at) .. string.char(first + i * 5) .. ('x'):rep(199 - at)] = i end
          for _, value in pairs(set) do values[#values + 1] = value end
          return table.concat(values, ' ')
        end
        for at = 0, 199 do if order(at, 0) == order(at, 101) then return at end end
        return 'all'";
    check(&[(code, "all")]);
}
