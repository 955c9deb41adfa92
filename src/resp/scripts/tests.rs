//! Scripts on drafts: conversions, libraries and limits.

use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use mlua::{Function, Lua, MultiValue};
use proptest::prelude::*;

use crate::resp::commands;
use crate::resp::draft::{Caller, Draft, SCRIPT_TIME_MAX};
use crate::resp::fault::{Fault, Missing};
use crate::resp::reply::{Protocol, Reply};
use crate::resp::scripts::limits::Limits;
use crate::resp::scripts::{Arguments, Script, cache, run, strings};
use crate::resp::values::value_of;
use crate::types::item::{Expiry, Item};
use crate::types::key::Key;
use crate::types::txn::OpResult;

/// Runs a script on a draft with the keys `n` (10), `text` (abc) and `none`.
fn try_run(code: &str, time: Duration) -> Result<Reply, Fault> {
    let script = Script::new(Bytes::copy_from_slice(code.as_bytes()))?;
    let [keys, others] = [["n"], ["1.5"]].map(|words| words.map(Bytes::from).to_vec());
    let arguments =
        Arguments { find: commands::find, keys, others, database: 0, read_only: false, seed: 0 };
    let item = |text: &'static str| Item {
        value: value_of(text.into()),
        ts: 1,
        version: 1,
        expires: Expiry::NEVER,
    };
    let items = [("n", Some(item("10"))), ("text", Some(item("abc"))), ("none", None)];
    let items = items.map(|(name, item)| (Key::new(name).expect("a key"), item));
    let caller = Caller { user: None, value_bytes_max: 8 << 20, broker: Arc::default() };
    let mut draft = Draft::new(5_000, items.into_iter(), caller);
    draft.script_time = time;
    let mut absent = |draft: &mut Draft, missing| {
        let Missing::Reads(ops) = missing else { panic!("{missing:?}") };
        draft.add(5_000, ops.into_iter().map(|op| (op, OpResult::Read(None))).collect());
        Ok(())
    };
    run(&script, &arguments, &mut draft, &mut absent)
}

/// What a client gets.
fn sent(code: &str, version: Protocol) -> String {
    let mut out = Vec::new();
    try_run(code, SCRIPT_TIME_MAX).unwrap_or_else(Reply::from).write(version, &mut out);
    String::from_utf8_lossy(&out).replace("\r\n", " ").trim_end().into()
}

#[test]
fn a_script_can_pass_and_get_thousands_of_elements() {
    let fill = "local function batch(from)
            local words = {} for at = 1, 7000 do words[at] = 'w' .. from + at end return unpack(words)
        end
        for from = 0, 14000, 7000 do redis.call(command, 'none', batch(from)) end";
    for (command, read, count) in [
        ("rpush", "#redis.call('lrange', 'none', 0, -1)", 21_000),
        ("sadd", "size(redis.call('smembers', 'none').set)", 21_000),
        ("hset", "size(redis.call('hgetall', 'none').map)", 10_500),
    ] {
        let size =
            "local function size(t) local n = 0 for _ in pairs(t) do n = n + 1 end return n end";
        let code =
            format!("local command = '{command}' {size} {fill} redis.setresp(3) return {read}");
        assert_eq!(
            try_run(&code, Duration::from_secs(600)),
            Ok(Reply::Integer(count)),
            "{command}"
        );
    }
}

/// Taken from Redis 7.2.
#[test]
fn values_of_lua_become_replies() {
    for (code, resp2, resp3) in [
        ("return 'a'", "$1 a", "$1 a"),
        ("return 3.99", ":3", ":3"),
        ("return -3.99", ":-3", ":-3"),
        ("return true", ":1", ":1"),
        ("return false", "$-1", "_"),
        ("return nil", "$-1", "_"),
        ("return {1, {'a'}, nil, 3}", "*2 :1 *1 $1 a", "*2 :1 *1 $1 a"),
        ("return {ok = 'fine'}", "+fine", "+fine"),
        ("return {err = 'MY error'}", "-MY error", "-MY error"),
        ("return {double = 1.5}", "$3 1.5", ",1.5"),
        ("return {map = {a = 1}}", "*2 $1 a :1", "%1 $1 a :1"),
        ("return {set = {a = true}}", "*1 $1 a", "~1 $1 a"),
        ("return {KEYS[1], ARGV[1]}", "*2 $1 n $3 1.5", "*2 $1 n $3 1.5"),
        ("return redis.error_reply('bad')", "-ERR bad", "-ERR bad"),
        ("return redis.status_reply('fine')", "+fine", "+fine"),
        ("return _G", "*0", "*0"),
        ("redis.setresp(3) return true", ":1", "#t"),
        ("redis.setresp(3) return {false}", "*1 :0", "*1 #f"),
    ] {
        assert_eq!(sent(code, Protocol::Resp2), resp2, "{code}");
        assert_eq!(sent(code, Protocol::Resp3), resp3, "{code}");
    }
}

#[test]
fn scripts_call_commands() {
    for (code, expected) in [
        ("return redis.call('get', 'n')", "$2 10"),
        ("return redis.call('incrby', KEYS[1], 5)", ":15"),
        ("return redis.call('set', 'n', 1)", "+OK"),
        (
            "redis.call('set', 'n', 1700000000000000) return redis.call('get', 'n')",
            "$16 1700000000000000",
        ),
        ("redis.call('set', 'n', 0.1) return redis.call('get', 'n')", "$3 0.1"),
        ("return type(redis.call('get', 'none'))", "$7 boolean"),
        ("redis.setresp(3) return type(redis.call('get', 'none'))", "$3 nil"),
        ("return redis.call('mget', 'n', 'none')", "*2 $2 10 $-1"),
        ("return redis.call('time')", "*2 $1 5 $1 0"),
        (
            "return redis.pcall('incr', 'text').err",
            "$43 ERR value is not an integer or out of range",
        ),
        (
            "return {pcall(redis.call, 'incr', 'text')}",
            "*2 $-1 $43 ERR value is not an integer or out of range",
        ),
        (
            "return redis.pcall('eval', 'return 1', 0)",
            "-ERR This Redis command is not allowed from script: 'eval'",
        ),
        (
            "return redis.pcall('get')",
            "-ERR Wrong number of args calling Redis command from script",
        ),
        ("return redis.pcall('nosuch')", "-ERR Unknown Redis command called from script: 'nosuch'"),
        (
            "return redis.pcall('get', {})",
            "-ERR Lua redis lib command arguments must be strings or integers",
        ),
    ] {
        assert_eq!(sent(code, Protocol::Resp2), expected, "{code}");
    }
}

#[test]
fn errors_name_the_line() {
    for (code, expected) in [
        (
            "\nredis.call('incr', 'text')",
            "ERR value is not an integer or out of range script: SHA, on @user_script:2.",
        ),
        (
            "return a",
            "ERR user_script:1: Script attempted to access nonexistent global variable 'a' script: SHA, on @user_script:1.",
        ),
        ("error({err = 'MY error'})", "MY error script: SHA, on @user_script:1."),
        (
            "cjson.decode('[')",
            "ERR user_script:1: EOF while parsing a list at line 1 column 1 script: SHA, on @user_script:1.",
        ),
        (
            "return nil .. 'a'",
            "ERR user_script:1: attempt to concatenate a nil value script: SHA, on @user_script:1.",
        ),
        (
            "syntax error",
            "ERR Error compiling script (new function): user_script:1: '=' expected near 'error'",
        ),
        (
            "#!lua flags=no-writes\nredis.call('set', 'n', 1)",
            "ERR Write commands are not allowed from read-only scripts. script: SHA, on @user_script:2.",
        ),
        ("#!js\n", "ERR Unexpected engine in script shebang: js"),
        ("#!lua flags=fast\n", "ERR Unexpected flag in script shebang: fast"),
    ] {
        let sha = cache::sha1(code.as_bytes());
        let reply = try_run(code, SCRIPT_TIME_MAX).unwrap_or_else(Reply::from);
        assert_eq!(reply, Reply::Error(expected.replace("SHA", &sha)), "{code}");
    }
}

/// None of these may take much longer or more memory than it is allowed to, or end the process.
#[test]
fn hostile_scripts_end() {
    for code in [
        "while true do end",
        "while true do pcall(function() while true do end end) end",
        "local function f() pcall(f) f() end f()",
        "xpcall(function() while true do end end, function() while true do end end)",
        "while true do redis.call('get', 'n') end",
        "while true do redis.pcall('set', 'n', ('x'):rep(1000000)) end",
        "return ('a'):rep(5000):find(('a?'):rep(150) .. ('a'):rep(5000) .. 'b')",
        "return ('a'):rep(100000):find('.-.-.-.-b')",
        "return ('a'):rep(100000):gsub('.-.-.-.-b', '')",
        "for _ in ('a'):rep(100000):gmatch('.-.-.-.-b') do end",
        "return (''):rep(1e15) .. ('x'):rep(1e15)",
        "local s = 'x' while true do s = s .. s end",
        "local t = {} for i = 1, 1e9 do t[i] = {} end",
        "local t = {} for i = 1, 1e9 do table.insert(t, 1, i) end",
        "local t = {} for i = 1, 1000 do t[i] = ('x'):rep(1000000) end return t",
        "local s, t = ('x'):rep(1000000), {} for i = 1, 1000 do t[i] = s end return t",
        "local t = {} for i = 1, 100 do t = {t, t} end return t",
        "local t = {} for i = 1, 90 do t = {t, t} end return cjson.encode(t)",
        "local t = {} t[1] = t return cjson.encode(t)",
        "local t = {} t.a = t t.b = t return #cmsgpack.pack(t)",
        "return cjson.decode(('['):rep(1000000))",
        "return cmsgpack.unpack(('\\145'):rep(1000000))",
        "return cmsgpack.unpack('\\221\\255\\255\\255\\255')",
        "return struct.pack('i99999999999999999999', 1)",
        "return struct.pack('!1048576i', 1)",
        "return struct.unpack('c99999999999999999999', 'x')",
        "return ('x'):gsub('', ('x'):rep(1000000)):gsub('', ('x'):rep(1000000))",
        "return string.format('%99999d', 1)",
        "local function f() return f() end return f()",
        "local function f() return 1 + f() end return f()",
        "local function f(x) return (x:gsub('.', f)) end return f('x')",
        "local function f() pcall(f) return (('x'):gsub('x', f)) end return f()",
        "local f f = setmetatable({}, {__index = function() return ('x'):gsub('x', f) end}) return f.x",
        "local t = {} t = setmetatable(t, {__tostring = function() return tostring(t) end}) return tostring(t)",
        "local t = {3, 2, 1} local function f() table.sort(t, f) return true end return f()",
        "local t = setmetatable({}, {__index = function(t, k) return t[k] end}) return t.x",
        "local t = {} for i = 1, 200 do t = setmetatable({}, {__index = t}) end return t.x",
        "return loadstring('return ' .. ('('):rep(100000) .. '1' .. (')'):rep(100000))",
        "return loadstring('\\27Lua')()",
        "return loadstring(string.dump(function() end))()",
        "return redis.call('mget', unpack((function() local t = {} for i = 1, 7000 do t[i] = 'n' end return t end)()))",
        "return table.concat({}, ',', 1, 1e9)",
        "return unpack({}, 1, 1e8)",
        "return table.sort({3, 2, 1, 5, 4}, function() while true do end end)",
        "while true do redis.setresp(3) redis.log(1, 'x') end",
        "return unpack({}, 0, 2147483647)",
        "return unpack({}, -2147483648, 2147483647)",
        "table.insert({}, -2147483647, 1)",
        "table.insert({}, 2147483648, 1)",
        "local s, t = ('x'):rep(2e7), {} for i = 1, 1e5 do t[i] = s end table.sort(t)",
        "local s, t = ('x'):rep(3e7), {} for i = 1, 5000 do t[i] = s end redis.call('del', unpack(t))",
        "local s, t = ('x'):rep(3e7), {} for i = 1, 5000 do t[i] = s end redis.log(1, unpack(t))",
    ] {
        let begun = Instant::now();
        drop(try_run(code, Duration::from_millis(100)));
        // One instruction of Lua can compare or copy all memory of a script.
        assert!(begun.elapsed() < Duration::from_secs(20), "{code}");
    }
}

#[test]
fn a_script_can_not_reach_outside() {
    for name in ["io", "debug", "package", "require", "dofile", "loadfile", "load", "setfenv"] {
        let sent = sent(&format!("return {name}"), Protocol::Resp2);
        assert!(sent.contains("nonexistent global variable"), "{name}: {sent}");
    }
    for code in [
        "x = 1",
        "redis = 1",
        "_G.x = 1",
        "redis.call = 1",
        "setmetatable(_G, {})",
        "getmetatable(_G).__index = {}",
        "cjson.encode = 1",
    ] {
        let sent = sent(code, Protocol::Resp2);
        assert!(sent.contains("Attempt to modify a readonly table"), "{code}: {sent}");
    }
    assert_eq!(
        sent("local n = 0 for _ in pairs(os) do n = n + 1 end return n", Protocol::Resp2),
        ":1"
    );
}

/// From Redis 7.2.
#[test]
fn libraries_do_what_they_do_in_redis() {
    for (code, expected) in [
        ("return cjson.encode({a = {}})", r#"$8 {"a":{}}"#),
        (
            r#"return cjson.encode({1, 1.5, 1e20, 'a/"\\\1', true, cjson.null})"#,
            r#"$39 [1,1.5,1e+20,"a\/\"\\\u0001",true,null]"#,
        ),
        (r"return cjson.encode({[1] = 1, [3] = 2})", "$10 [1,null,2]"),
        (r#"return cjson.encode(cjson.decode('[1,null,{"b":[]}]'))"#, r#"$17 [1,null,{"b":{}}]"#),
        ("return cjson.decode('{\"a\":[1,2]}').a", "*2 :1 :2"),
        (
            "return {cmsgpack.unpack(cmsgpack.pack(1, -5, 'a', {1, {b = 2}}))}",
            "*4 :1 :-5 $1 a *2 :1 *0",
        ),
        ("return {cmsgpack.unpack_limit(cmsgpack.pack(1, 2, 3), 2, 0)}", "*3 :2 :1 :2"),
        (
            "return {bit.band(1.5), bit.lshift(1, 33), bit.arshift(-8, 1), bit.tobit(2^33 + 5), bit.bnot(0)}",
            "*5 :2 :2 :-4 :5 :-1",
        ),
        ("return bit.tohex(65535, -2147483648)", "$8 0000FFFF"),
        (
            "return {struct.unpack('>I2hbs', struct.pack('>I2hbs', 258, -2, 7, 'abc'))}",
            "*5 :258 :-2 :7 $3 abc :10",
        ),
        ("return {struct.unpack('Bc0H', struct.pack('Bc0H', 3, 'abc', 9))}", "*3 $3 abc :9 :7"),
        ("return redis.sha1hex('')", "$40 da39a3ee5e6b4b0d3255bfef95601890afd80709"),
    ] {
        let sent = sent(code, Protocol::Resp2);
        assert!(sent.starts_with(expected), "{code}: {sent}");
    }
}

proptest! {
    #[test]
    fn searches_find_what_those_of_lua_find(
        text in "[ab1 ()]{0,8}",
        pattern in r"(\^?)([ab.]|%[adsw1b]|\[\^?[ab%d-]{0,3}\]|%f\[a\]|%b\(\)|\(|\)|\(\)|[*+?-]){0,6}\$?",
        replacement in "([xy]|%[0-2%]){0,3}",
        first in -9..9_i64,
    ) {
        let results = |is_own: bool| {
            let lua = Lua::new();
            if is_own {
                let string = lua.globals().get("string").expect("a table");
                let limits = Rc::new(Limits::new(SCRIPT_TIME_MAX));
                strings::replace(&lua, &string, &limits).expect("memory");
            }
            let code = "local s, p, r, i = ...
                local all = {}
                for _, name in ipairs {'find', 'match'} do
                    local ok, a, b, c, d = pcall(string[name], s, p, i)
                    for _, it in ipairs {ok, a, b, c, d} do
                        all[#all + 1] = ok and tostring(it) or 'error'
                    end
                end
                all[#all + 1] = tostring(pcall(function()
                    for a, b in s:gmatch(p) do all[#all + 1] = tostring(a) .. tostring(b) end
                end))
                local ok, text, count = pcall(string.gsub, s, p, r)
                return table.concat(all, ','), ok and text, ok and count";
            let function: Function = lua.load(code).into_function().expect("valid");
            let arguments = (text.as_str(), pattern.as_str(), replacement.as_str(), first);
            let results: MultiValue = function.call(arguments).expect("no error");
            format!("{:?}", results.iter().map(mlua::Value::to_string).collect::<Vec<_>>())
        };
        prop_assert_eq!(results(true), results(false));
    }
}
