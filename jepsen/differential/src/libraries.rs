//! Compares each function of Lua's libraries on edge cases. `libraries.lua` has the calls.

use anyhow::{Result, ensure};

use crate::resp::Connection;

const SCRIPT: &str = include_str!("libraries.lua");

/// Calls that may differ: how they begin, and what else they contain.
const KNOWN: &[(&str, &str)] = &[
    // Lua 5.1 loses data at a zero byte.
    ("string.format(", r"\0"),
    ("string.format('%c'", "1=''"),
    ("redis.error_reply(", r"\0"),
    // C leaves the conversion undefined.
    ("string.format(", "'inf'"),
    // `string.dump` is missing.
    ("getmetatable('x')", ""),
    // Redis 7 has no space after the code.
    ("redis.error_reply('')", ""),
];
/// Calls with senseless arguments, which only one side may refuse.
const LENIENT: &[&str] = &[
    "bit.tohex(",
    "cjson.encode()",
    "cmsgpack.pack()",
    "cmsgpack.unpack_",
    "pcall()",
    "redis.sha1hex(",
    "string.format('%*'",
    "struct.size('i0')",
    "struct.unpack(",
    "table.foreach",
];

/// Returns the number of calls, and the first difference of each function.
pub(crate) fn compare(
    oracle: &mut Connection,
    subject: &mut Connection,
) -> Result<(usize, Vec<String>)> {
    let eval = |args: &[&str]| {
        [&["EVAL", SCRIPT, "0"], args].concat().into_iter().map(Into::into).collect()
    };
    let mut calls = 0;
    let mut differences = Vec::new();
    for function in oracle.call(eval(&[]))?.items() {
        let expected = oracle.call(eval(&[function.text()]))?;
        let actual = subject.call(eval(&[function.text()]))?;
        let count = expected.items().len();
        ensure!(
            count > 0 && actual.items().len() == count,
            "{function}: {}{}",
            expected.text(),
            actual.text()
        );
        calls += count;
        let mut pairs = expected.items().iter().zip(actual.items());
        let different = pairs.find(|(expected, actual)| !agree(expected.text(), actual.text()));
        differences.extend(different.map(|(a, b)| format!("Redis:  {a}\nSageDB: {b}")));
    }
    ensure!(calls > 0, "Redis has not listed the functions");
    Ok((calls, differences))
}

fn agree(expected: &str, actual: &str) -> bool {
    let one_fails = [expected, actual].iter().any(|line| line.ends_with("=> error"));
    expected == actual
        || KNOWN.iter().any(|(start, part)| expected.starts_with(start) && expected.contains(part))
        || one_fails && LENIENT.iter().any(|start| expected.starts_with(start))
}
