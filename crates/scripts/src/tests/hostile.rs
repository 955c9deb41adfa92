//! No script crashes the process, outlives its timeout for long, or exceeds its memory.

use std::ops::Range;
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use crate::compiler::{CODE_BYTES_MAX, TOKENS_MAX, compile};
use crate::limits::MEMORY_MAX;
use crate::tests::{generator, try_run};
use keyspace::redis::error::Abort;
use keyspace::redis::reply::Reply;

/// The timeout of each script.
const TIME: Duration = Duration::from_millis(200);
/// A script hangs if it is still running after this time, even on a busy machine.
const HANG: Duration = Duration::from_secs(30);
/// The stack of tokio's threads, in bytes.
const STACK_BYTES: usize = 2 * 1024 * 1024;
/// The script, its reply, and the spare capacity of vectors that are growing.
const HELD_BYTES_MAX: usize = MEMORY_MAX * 5 / 2;

/// Runs a script on a thread of its own.
///
/// # Panics
/// If the script hangs, takes too much memory, or causes a panic.
fn contained(code: &str, time: Duration) -> Result<Reply, Abort> {
    let (done, result) = sync_channel(1);
    let own = code.to_owned();
    let run = move || {
        let mut reply = None;
        let memory = allocation_counter::measure(|| reply = Some(try_run(&own, time)));
        done.send((reply.expect("it has run"), memory.bytes_max)).ok();
    };
    thread::Builder::new().stack_size(STACK_BYTES).spawn(run).expect("a thread");
    let code = code.get(..5000).unwrap_or(code);
    match result.recv_timeout(HANG) {
        Ok((reply, held)) if held <= HELD_BYTES_MAX as u64 => reply,
        Ok((_, held)) => panic!("{held} bytes of memory for: {code}"),
        Err(RecvTimeoutError::Timeout) => panic!("a hang: {code}"),
        Err(RecvTimeoutError::Disconnected) => panic!("a panic: {code}"),
    }
}

/// Defines `s`, a string of 30 million digits, and `t`, a table that has it 7,000 times.
const LARGE: &str = "local s, t = ('0'):rep(3e7), {} for i = 1, 7000 do t[i] = s end";

const HOSTILE: &[&str] = &[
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
    // CVE-2025-46817, with operands that change their values.
    "local function s(x) return setmetatable({},{__add=function() return x end}) end
        return unpack({},s'02147483648',s'2147483647')",
    "return #('x'):rep(1e6):gsub('.+',('%0'):rep(1000))",
    "return ('a'):rep(2e7):find(('a'):rep(1e7) .. 'b', 1, true)",
    "return ('a'):rep(2e7):find(('a'):rep(1e7) .. 'b')",
    "return ('a'):rep(1e7):match('[' .. ('b'):rep(1e6) .. 'a]*')",
    "return ('a'):rep(1e7):gsub('[' .. ('b'):rep(1e6) .. 'a]+', '')",
    "return ('a'):rep(1e7):gmatch('[' .. ('b'):rep(1e6) .. 'a]*')()",
    "return ('a'):rep(1e6):gsub('', ('%0'):rep(1e6))",
    "return ('('):rep(1e7):find('%b()')",
    "return cmsgpack.unpack(('\\1'):rep(3e7))",
    "return struct.unpack(('b'):rep(2e7), ('x'):rep(2e7))",
    "return struct.pack('b!67108864i32' .. ('!67108864i32'):rep(100), 1, 1, 1)",
    "return cjson.encode(('\\1'):rep(5e7))",
    "return cjson.decode('[' .. ('{},'):rep(1e7) .. '1]')",
    "error(('\\255'):rep(5e7))",
    "return redis.call('del', ('x'):rep(9e5):byte(1, -1))",
    "local e, t = {}, {} for i = 1, 5e5 do e[-i] = 1 end for i = 1, 5e5 do e[-i], t[i] = nil, e end
        return cjson.encode(t)",
    "error(setmetatable({}, {__tostring = function() while true do end end}))",
];

/// These follow [`LARGE`].
const WITH_LARGE: &[&str] = &[
    "redis.call('del', unpack(t))",
    "for i = 1, 9 do redis.pcall('zadd', 'z', 1, s) end",
    "s = s:sub(1, 1.6e7) for i = 1, 9 do redis.pcall('zadd', 'z', i, s) end",
    "redis.log(1, unpack(t))",
    "return math.max(unpack(t))",
    "return string.char(unpack(t))",
    "return string.format(('%d'):rep(7000), unpack(t))",
    "return bit.bor(unpack(t))",
    "return struct.pack(('b'):rep(7000), unpack(t))",
    "return cmsgpack.pack(t)",
    "table.foreach(t, math.randomseed)",
    "table.sort(t, math.fmod)",
    "local u = s .. '1' for i = 1, 7000, 2 do t[i] = u end table.sort(t)",
    "local e = {err = s} for i = 1, 7000 do t[i] = e end return t",
    "local e = {ok = s} for i = 1, 7000 do t[i] = e end return t",
    "return loadstring(s)",
    "for i = 1, 7000 do t[i] = loadstring('', s) end",
];

#[test]
#[ignore = "slow"]
fn hostile_scripts_end() {
    let sparse: Vec<String> = (0..30).map(|power| format!("[{}]=1", 1 << power)).collect();
    let sparse = ["table.remove(t, 1)", "table.insert(t, 1, 1)", "return unpack(t)", "return t"]
        .map(|call| format!("local t = {{{}}} {call}", sparse.join(",")));
    // No call and no loop, at which Luau would interrupt them.
    let straight = ["x = s < u ", "x = s + 1 ", "x = s .. '' "].map(|step| {
        format!("local s = ('0'):rep(2e7) local u, x = s .. 1 {}", step.repeat(15_000))
    });
    let large = WITH_LARGE.iter().map(|code| format!("{LARGE} {code}"));
    let plain = HOSTILE.iter().map(|code| (*code).to_owned());
    for code in plain.chain(large).chain(sparse).chain(straight) {
        drop(contained(&code, 5 * TIME));
    }
}

#[test]
fn the_compiler_survives_the_deepest_and_longest_scripts() {
    let nested =
        [("(", ")"), ("{", "}"), ("f(", ")"), ("function() return ", " end"), ("not ", "")];
    let chained = ["+a", "..a", ".a", "()", " or a", ":a()", "[a]"].map(|link| ("", link));
    for (open, close) in nested.into_iter().chain(chained) {
        for depth in [330, 990, 20_000] {
            drop(contained(
                &format!("return {}a{}", open.repeat(depth), close.repeat(depth)),
                TIME,
            ));
        }
    }
    // The parser limits the nesting and the length of a chain, but not their product.
    for link in [".a", "()", "+a", " or a", "''"] {
        let chain = format!("{})", link.repeat(400));
        let code = format!("return {}a{}", "(".repeat(120), chain.repeat(120));
        let refusal = compile(code.as_bytes()).err();
        assert!(
            refusal.as_ref().is_none_or(|why| why.contains("registers")),
            "{link}: {refusal:?}"
        );
    }
    // The optimizer would write a constant of 4,000 bytes for each item.
    let items: Vec<String> = (0..5000).map(|number| format!("a..a..'{number}'")).collect();
    let folded = format!("local a = '{}' return {{{}}}", "x".repeat(2000), items.join(","));
    for head in ["", "--!optimize 2\n", "--!native\n", "@native function f() end "] {
        let bytecode = compile(format!("{head}{folded}").as_bytes()).unwrap_or_default();
        assert!(bytecode.len() < CODE_BYTES_MAX, "{head}");
    }
    for code in [" ".repeat(CODE_BYTES_MAX + 1), "f()".repeat(TOKENS_MAX)] {
        assert!(compile(code.as_bytes()).is_err_and(|why| why.contains("at most")));
    }
}

#[test]
fn a_script_can_not_catch_the_end_of_its_time_or_memory() {
    for (code, time, why) in [
        ("while true do end", TIME, "took too long"),
        ("local s = 'x' while true do s = s .. s end", HANG, "MiB of memory"),
        ("cjson.encode({('x'):rep(3e7), ('y'):rep(2e7)})", HANG, "MiB of memory"),
    ] {
        for catch in ["f()", "pcall(f)", "xpcall(f, type)", "pcall(pcall, f)"] {
            let ended = contained(&format!("local function f() {code} end {catch} return 1"), time);
            let is_aborted = ended.as_ref().is_err_and(|abort| abort.to_string().contains(why));
            assert!(is_aborted, "{code}, {catch}: {ended:?}");
        }
    }
}

#[test]
fn a_timeout_keeps_the_vm_and_leaves_nothing_in_it() {
    let code = "cjson.encode_number_precision(1) ARGV[1] = 7 while true do pcall(string.rep) end";
    let allocated = (0..20).map(|_| {
        let timeout = || assert_eq!(try_run(code, Duration::from_millis(2)), Err(Abort::Timeout));
        let quiet = || assert!(try_run("while true do end", Duration::ZERO).is_err());
        timeout();
        let next = try_run("return cjson.encode(tonumber(ARGV[1]))", HANG);
        assert_eq!(next, Ok(Reply::bulk("1.5")));
        quiet();
        allocation_counter::measure(quiet).bytes_total
    });
    // Other tests take idle VMs, too. A new one allocates about 1 MB.
    let least = allocated.min();
    assert!(least < Some(100_000), "{least:?}");
}

/// Runs the scripts of these seeds for at most `time`. Returns how many returned a value, raised an
/// error, and were aborted.
fn run_generated(seeds: Range<u64>, time: Duration) -> [u32; 3] {
    // After a crash, this file remains.
    let current = tempfile::Builder::new().prefix("sage-script-").tempfile().expect("a file");
    println!("the current script is in {}", current.path().display());
    let begun = Instant::now();
    let mut counts = [0; 3];
    for seed in seeds.take_while(|_| begun.elapsed() < time) {
        let code = generator::script(seed);
        fs::write(&current, &code).expect("the file is writable");
        counts[match contained(&code, TIME) {
            Ok(Reply::Error(_)) => 1,
            Ok(_) => 0,
            Err(_) => 2,
        }] += 1;
    }
    println!("returned, raised an error, aborted: {counts:?}");
    counts
}

#[test]
#[ignore = "slow"]
fn generated_scripts_end() {
    let [returned, raised, _] = run_generated(0..300, Duration::MAX);
    assert!(returned > 0 && raised > 0, "the generator writes no valid Lua");
}

#[test]
#[ignore = "runs for SAGE_SCRIPT_MINUTES, 5 by default"]
fn long_run_generated_scripts_end() {
    let minutes = env::var("SAGE_SCRIPT_MINUTES").map_or(5, |it| it.parse().expect("a number"));
    let first = u64::from(rand::random::<u32>()) << 32;
    run_generated(first..u64::MAX, Duration::from_secs(minutes * 60));
}
