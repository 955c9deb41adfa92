//! Compares each function of Lua's libraries, and the compiler, on edge cases and on random
//! numbers, bytes and types. `libraries.lua` has the calls.

use anyhow::{Result, ensure};

use crate::resp::Connection;

const SCRIPT: &str = include_str!("libraries.lua");

/// Scripts whose replies are compared.
const REPLIES: &[&str] = &[
    "return {math.huge, -math.huge, 0/0, 2^63, -2^63, 2^63 - 1024, 1e19, -0.9}",
    "return {collectgarbage(), collectgarbage('count') > 0, collectgarbage('setpause', 200)}",
    "return {redis.sha1hex(redis.call('get', 'none')), #'\0'}",
];

/// Calls that may differ: how they begin, and what else they contain.
const KNOWN: &[(&str, &str)] = &[
    // C leaves the conversion undefined.
    ("string.format(", "'inf'"),
    // And that of integers with more than 8 bytes.
    ("struct.", "i9"),
    ("struct.", "I9"),
    // Redis can't read MessagePack's binary strings.
    ("cmsgpack.unpack(", "\\196"),
    ("cmsgpack.unpack(", "\\197"),
    // `string.dump` is missing.
    ("getmetatable(", "'dump'="),
    // Redis 7 has no space after the code.
    ("redis.error_reply(", "'ERR '"),
];
/// Calls with senseless arguments, which only one side may refuse.
const LENIENT: &[&str] = &[
    "bit.tohex(",
    "cjson.decode(",
    "cjson.encode(",
    "cmsgpack.pack()",
    "cmsgpack.unpack_",
    "pcall()",
    "string.format('%*'",
    "struct.size(",
    "struct.unpack(",
    "table.foreach",
    "unpack(",
];

/// Returns the number of calls, and the first difference of each function.
pub(crate) fn compare(
    oracle: &mut Connection,
    subject: &mut Connection,
    seed: u64,
) -> Result<(usize, Vec<String>)> {
    let eval = |script: &str, args: &[&str]| {
        [&["EVAL", script, "0"], args].concat().into_iter().map(Into::into).collect()
    };

    let mut calls = 0;
    let mut differences = Vec::new();
    for script in REPLIES {
        let [expected, actual] =
            [oracle.call(eval(script, &[]))?, subject.call(eval(script, &[]))?];
        if expected != actual {
            differences.push(format!("{script}\nRedis:  {expected}\nSageDB: {actual}"));
        }
    }

    let seed = (seed % 1_000_000 * 1999 + 1).to_string();
    for function in oracle.call(eval(SCRIPT, &[]))?.items() {
        for args in [&[function.text()][..], &[function.text(), &seed]] {
            let expected = oracle.call(eval(SCRIPT, args))?;
            let actual = subject.call(eval(SCRIPT, args))?;
            let count = expected.items().len();
            ensure!(
                count > 0 && actual.items().len() == count,
                "{function}: {}{}",
                expected.text(),
                actual.text()
            );
            calls += count;

            let is_random = args.len() > 1;
            let mut pairs = expected.items().iter().zip(actual.items());
            let different = pairs.find(|(a, b)| !agree(a.text(), b.text(), is_random));
            differences.extend(different.map(|(a, b)| format!("Redis:  {a}\nSageDB: {b}")));
        }
    }

    ensure!(calls > 0, "Redis has not listed the functions");
    Ok((calls, differences))
}

/// SageDB may refuse a random call, but must never give another result.
fn agree(expected: &str, actual: &str, is_random: bool) -> bool {
    let fails = |line: &str| line.ends_with("=> error");
    let is_lenient = LENIENT.iter().any(|start| expected.starts_with(start));
    expected == actual
        || is_random && fails(actual)
        || KNOWN.iter().any(|(start, part)| expected.starts_with(start) && expected.contains(part))
        || is_lenient && (fails(expected) || fails(actual))
}
