//! What scripts compute: conversions, libraries, errors and isolation.

mod generator;
mod hostile;

use std::time::{Duration, Instant};

use bytes::Bytes;
use keyspace::command::Run;
use keyspace::dates::DateConversion;
use keyspace::redis::budget::Budget;
use keyspace::redis::error::{Abort, CommandError};
use keyspace::redis::reply::{Protocol, Reply};
use keyspace::{Base, Context, Keyspace, Permission, TimestampMs, WriteSet};
use sagedb_protocol::redis::Invocation;
use sagedb_types::item::{Expiry, Item, Version};
use sagedb_types::key::Key;
use sagedb_types::kv::scan::Span;
use sagedb_types::value::Value;

use crate::{Script, ScriptContext, run, script};

/// Enough for any script that ends, even on a busy machine.
const TIME_MAX: Duration = Duration::from_secs(600);

/// The keys below the write set of a script.
struct Items([(Key, Item); 2]);

impl Base for Items {
    fn check(&self, _: Permission<'_>) -> Result<(), CommandError> {
        Ok(())
    }

    fn item(&self, key: &Key) -> Option<Item> {
        self.0.iter().find(|(held, _)| held == key).map(|(_, item)| item.clone())
    }

    fn keys(&self, span: Span, _: TimestampMs) -> Box<dyn Iterator<Item = (Key, bool)> + '_> {
        Box::new(
            self.0
                .iter()
                .filter(move |(key, _)| span.holds(key))
                .map(|(key, _)| (key.clone(), false)),
        )
    }

    fn version_floor(&self) -> Version {
        0
    }

    fn floor_of(&self, _: &Key) -> Version {
        0
    }
}

/// Runs a script on the keys `n` (10) and `text` (abc).
fn try_run(code: &str, time: Duration) -> Result<Reply, Abort> {
    let script = match Script::new(code.as_bytes()) {
        Ok(script) => script,
        Err(error) => return error.into_reply(),
    };
    let args = ["eval", &script.sha, "1", "n", "1.5"].map(|arg| Bytes::from(arg.to_owned()));
    let items = Items([("n", "10"), ("text", "abc")].map(|(name, text)| {
        let item = Item { value: Value::text(text), ts: 1, version: 1, expires: Expiry::NEVER };
        (Key::new(name).expect("a key"), item)
    }));
    let deadline = Some(Instant::now() + time);
    let context = Context {
        now_us: 5_000_000,
        dates: DateConversion::default(),
        ts: 1,
        seed: 0,
        value_bytes_max: 8 << 20,
        is_importing: false,
    };
    let mut db = Keyspace::new(&items, WriteSet::default(), context, Budget::until(deadline));
    let environment =
        ScriptContext { user: None, seed: 0, deadline, memory_max: crate::MEMORY_MAX };
    run(
        &script,
        &Invocation::new(0, args.into_iter().collect()),
        &environment,
        &mut |command, call, _| {
            let Run::Function(function) = command.run else { panic!("{command:?} is no function") };
            db.budget.set_reserved(0);
            db.call(function, call.cursor())
        },
    )
}

/// What a client gets.
fn sent(code: &str, version: Protocol) -> String {
    let mut out = keyspace::redis::encoded::Encoded::default();
    try_run(code, TIME_MAX).expect(code).write(version, &mut out);
    let out = out.share().concat();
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
        assert_eq!(try_run(&code, TIME_MAX), Ok(Reply::Integer(count)), "{command}");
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
            "-ERR This Redis command is not allowed from script",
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
        (
            "unpack({}, 1, 2 ^ 40)",
            "ERR user_script:1: number has no 32-bit representation script: SHA, on @user_script:1.",
        ),
        (
            "string.match(('x'):rep(2e6), ('[a]'):rep(200))",
            "ERR user_script:1: pattern too complex script: SHA, on @user_script:1.",
        ),
        ("error({err = 'MY error'})", "MY error script: SHA, on @user_script:1."),
        (
            "cjson.decode('[')",
            "ERR Expected value but found T_END at character 2 script: SHA, on @user_script:1.",
        ),
        (
            "return nil .. 'a'",
            "ERR user_script:1: attempt to concatenate nil with string script: SHA, on @user_script:1.",
        ),
        (
            "syntax error",
            "ERR Error compiling script (new function): user_script:1: Incomplete statement: expected assignment or a function call",
        ),
        (
            "#!lua flags=no-writes\nredis.call('set', 'n', 1)",
            "ERR Write commands are not allowed from read-only scripts. script: SHA, on @user_script:2.",
        ),
        ("#!js\n", "ERR Unexpected engine in script shebang: js"),
        ("#!lua flags=fast\n", "ERR Unexpected flag in script shebang: fast"),
    ] {
        let sha = script::sha1(code.as_bytes());
        let reply = try_run(code, TIME_MAX).expect(code);
        assert_eq!(reply, Reply::Error(expected.replace("SHA", &sha)), "{code}");
    }
}

#[test]
fn a_script_can_not_reach_outside() {
    let names =
        "io debug package require dofile loadfile load getfenv setfenv newproxy print buffer";
    for name in names.split(' ') {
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
        "cjson.decode_array_with_array_mt(true) getmetatable(cjson.decode('[]')).x = 1",
        "string.rep = 1",
        "rawset(_G, 'x', 1)",
        "rawset(math, 'pi', 3)",
        "table.insert(table, 1)",
        "getmetatable('').__index = {}",
        "getmetatable('').__index.len = 1",
        "setmetatable(string, {})",
        "loadstring('x = 1')()",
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
        ("return cjson.encode({1e14 - 1, -1e14})", "$23 [99999999999999,-1e+14]"),
        (r"return cjson.encode({[1] = 1, [3] = 2})", "$10 [1,null,2]"),
        (r#"return cjson.encode(cjson.decode('[1,null,{"b":[]}]'))"#, r#"$17 [1,null,{"b":{}}]"#),
        (
            "cjson.decode_array_with_array_mt(true)
            return cjson.encode(cjson.decode('[[],{},[1]]'))",
            "$11 [[],{},[1]]",
        ),
        ("return cjson.encode(cjson.decode('[]'))", "$2 {}"),
        ("return cjson.encode(setmetatable({}, {__is_cjson_array = true}))", "$2 []"),
        ("return cjson.decode('{\"a\":[1,2]}').a", "*2 :1 :2"),
        (
            "return {cmsgpack.unpack(cmsgpack.pack(1, -5, 'a', {1, {b = 2}}))}",
            "*4 :1 :-5 $1 a *2 :1 *0",
        ),
        ("return {cmsgpack.unpack_limit(cmsgpack.pack(1, 2, 3), 2, 0)}", "*3 :2 :1 :2"),
        ("return #cmsgpack.unpack(cmsgpack.pack({nil, 1, 1, 1}))", ":4"),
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

/// The expected values are those of Redis 8.
#[test]
fn scripts_for_lua_5_1_compute_what_they_do_in_redis() {
    for (code, expected) in [
        (r"return cjson.decode(cjson.encode('caf\233')) == 'caf\233'", ":1"),
        (r"return cjson.decode(cjson.encode({['\255\0'] = '\1\254'}))['\255\0']:byte(2)", ":254"),
        (r"return cjson.decode('\34a\9b\34')", "$3 a\tb"),
        (r#"return cjson.decode([["\u00e9\ud83d\ude00\/"]])"#, "$7 é😀/"),
        (r#"return (pcall(cjson.decode, [["\ud83d"]]))"#, "$-1"),
        ("return cjson.decode(' [0x1f, -2e1, +3] ')", "*3 :31 :-20 :3"),
        ("cjson.encode_number_precision(3) return cjson.encode({1/3, 1e3})", "$13 [0.333,1e+03]"),
        ("return cjson.decode('1e999') == math.huge", ":1"),
        ("return {(pcall(cjson.decode, '[1,]')), (pcall(cjson.decode, '1 2'))}", "*2 $-1 $-1"),
        (
            "return cjson.encode({0.1 + 0.2, 1e15, 1e-5, -0.5, 2^53})",
            "$41 [0.3,1e+15,1e-05,-0.5,9.007199254741e+15]",
        ),
        (
            "return {tostring(0.1 + 0.2), tostring(1e15), tostring(3), tostring(nil)}",
            "*4 $3 0.3 $5 1e+15 $1 3 $3 nil",
        ),
        ("return 'job:' .. 1700000000000 .. ':' .. 1.5", "$21 job:1700000000000:1.5"),
        ("return {('a.b'):gsub('%.', '%-%%')}", "*2 $4 a-%b :1"),
        ("return {('x' .. ('ab'):rep(20)):find(('ab'):rep(10), -25, true)}", "*2 :18 :37"),
        ("return {(('ab'):rep(20)):find(('ba'):rep(10))}", "*2 :2 :21"),
        ("return {('a+b'):find('+', 1, true), ('k:12'):match('(%a):(%d+)')}", "*3 :2 $1 k $2 12"),
        ("local t = {3, 1, 2} table.sort(t) return t", "*3 :1 :2 :3"),
        (
            "local t = {3, 1, 2} table.sort(t, function(a, b) return a > b end) return t",
            "*3 :3 :2 :1",
        ),
        (
            "return {table.getn({1, 2}), table.foreachi({5}, math.max), math.mod(7, 4)}",
            "*3 :2 :5 :3",
        ),
        ("return string.format('%d %5.2f %s', 3.7, 1, 'x')", "$9 3  1.00 x"),
        ("return loadstring('return ARGV[1]')()", "$3 1.5"),
        ("return {xpcall(function() redis.call('incr', 'text') end, type)}", "*2 $-1 $5 table"),
        ("redis.call('set', 'n', 1e300) return redis.call('get', 'n')", "$6 1e+300"),
        ("local function f(...) return arg.n end return f(1, 2)", ":2"),
        ("local t = {1, 2, 3} t[#t], t[3] = nil, t[#t] return t", "*2 :1 :2"),
        ("local t, i = {}, 1 i, t[i], t[1] = 2, 'a' .. i, 1 == 1 return {i, t[1]}", "*2 :2 $2 a1"),
        ("local t = {} t.a, t['a'] = unpack {1, 2} t.b, t.b = t.a or 0; return t.b", ":1"),
        ("return (function(t) (t)[1], t[1] = 1, 2 return t[1] end)({})", ":1"),
        ("local t = {} local function f(...)t[1],t[2]=arg[1],2 end f(1) return t", "*2 :1 :2"),
        ("local t, n = {}, 0 t[n], t.x = (function() n = 1 return 7 end)() return t[1]", ":7"),
        ("local t = {1} return {t[1], t[1], a = 2, t[1], t[1] == 1}", "*4 :1 :1 :1 :1"),
        ("local text = 'a' .. 1 (type)(1) return #text", ":2"),
        (
            "local function f(a, ...) return (function() return arg[1] end)() end return f(1, 7)",
            ":7",
        ),
        ("local arg = 1 local function f(...) return type(arg), ... end return (f())", "$3 nil"),
        ("return redis.call('incrby', 'n', -tonumber('0'))", ":10"),
        ("return '' .. 0.1 + 0.2", "$3 0.3"),
        ("return string.sub('hello', 1, 2^31)", "$5 hello"),
        ("local continue, type, export = 1, 2, 3 return continue + type + export", ":6"),
    ] {
        assert_eq!(sent(code, Protocol::Resp2), expected, "{code}");
    }
}

#[test]
fn a_script_leaves_nothing_to_the_next_one() {
    let observe = "return {math.random(1e9), #KEYS, KEYS[1], #ARGV, cjson.encode({{1}}),
        pcall(cjson.encode, {[100] = 1}) or 0, type(redis.call('get', 'none'))}";
    let before = sent(observe, Protocol::Resp2);
    let change = "math.randomseed(5) KEYS[1] = 'x' ARGV[2] = 'y' redis.setresp(3)
        cjson.encode_max_depth(1) cjson.encode_sparse_array(true) return 1";
    // Other tests may take the VM between the two.
    for _ in 0..20 {
        assert_eq!(sent(change, Protocol::Resp2), ":1");
        assert_eq!(sent(observe, Protocol::Resp2), before);
    }
    let writable = "local seen, count = {}, 0
        local function visit(value)
            if getmetatable(value) then visit(getmetatable(value)) end
            if type(value) ~= 'table' or seen[value] or value == KEYS or value == ARGV then return end
            seen[value] = true
            count = count + (pcall(rawset, value, 'x', 1) and 1 or 0)
            for _, field in pairs(value) do visit(field) end
        end
        visit(_G) return {count, seen[getmetatable('')]}";
    assert_eq!(sent(writable, Protocol::Resp2), "*2 :0 :1");
}
