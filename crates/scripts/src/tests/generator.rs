//! Generates hostile Lua from a seed.
//!
//! Random bytes would hardly get past the parser. So scripts follow a grammar, call every function
//! that the sandbox offers, and pass extreme numbers, long strings, odd tables and metamethods.
//! Most statements are in a `pcall`, so that an error doesn't end the script. Some scripts are
//! mutated afterwards, for the parser.

use std::sync::LazyLock;

use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use crate::tests::{TIME_MAX, try_run};
use keyspace::redis::reply::Reply;

/// Each rule is a letter and its alternatives. In these, `$` and a letter stand for that rule.
/// Deep in a script, only the first alternative is chosen, which must end the recursion.
#[rustfmt::skip]
const GRAMMAR: &[(char, &[&str])] = &[
    ('B', &["$S", "$S $S", "pcall(function(...) $S end, $A) $B"]),
    ('S', &[
        "$V = $L", "$V = $E", "$V, $V = $C", "$V = $C", "$V = {$C}", "$V = $C", "$V[$E] = $E",
        "for i = $N, $N do $V[i] = $E end", "for i = 1, $N do $B end",
        "for k, v in pairs($V) do $V = k $B end", "for k in string.gmatch($T, $P) do $B end",
        "while $E do $B if $E then break end end", "if $E then $B else $B end",
        "local function f(...) $B return f($A) end $V = f", "$V = setmetatable($U, {$M = $G, $M = $E})",
        "table.sort($V, $G)", "table.insert($V, $N, $E)", "$V = redis.call($R)",
    ]),
    ('E', &[
        "$L", "$V", "$V", "$T", "$U", "$G", "$C", "$C", "($E $O $E)", "#$V", "- $E", "$V[$E]", "...",
    ]),
    ('C', &[
        "$F($V)", "$F($A)", "$F($A)", "$F($T, $N)", "$F($T, $P, $E)", "$F($U, $N, $N)", "$F($N, $N)",
        "$F($T)", "$F($U)", "$V($A)", "string.find($T, $P, $N, $L)", "string.match($T, $P)",
        "string.gsub($T, $P, $P)", "string.gsub($T, $P, $G)", "string.format($P, $A)",
        "struct.pack($K, $A)", "struct.unpack($K, $T, $N)", "cjson.decode($J)",
        "cjson.decode(cjson.encode($E))", "cmsgpack.unpack(cmsgpack.pack($A))", "cmsgpack.unpack($Y)",
        "cmsgpack.unpack_limit($Y, $N, $N)", "loadstring($T)", "loadstring([==[$B]==])()",
        "xpcall($G, $G)", "redis.pcall($R)", "unpack($U, $N, $N)", "table.concat($U, $T, $N, $N)",
    ]),
    ('A', &["$L", "$E", "$E, $E", "$E, $A", "$N, $N", "unpack($U)", "string.byte($T, 1, -1)"]),
    ('V', &["a", "b", "c", "d"]),
    ('L', &["1", "$N", "$N", "nil", "true", "false", "'x'", "cjson.null", "KEYS", "_G"]),
    ('N', &[
        "1", "0", "2", "3", "-1", "-2", "7", "100", "255", "1000", "8000", "65536", "1e6", "0.5",
        "2^31 - 1", "2^31", "-2^31", "2^32", "2^53", "-2^63", "1e308", "0/0", "1/0", "'2147483648'",
    ]),
    ('T', &[
        "'abc'", "''", "$V", "$P", "$J", "$Y", "'0'", "'%1'", "string.rep($T, $N)", "($T .. $T)",
        "string.rep($P, 1000)", "('0'):rep(1e5)", "('a'):rep(4e6)",
    ]),
    ('U', &[
        "{}", "$V", "{$A}", "{[$N] = $E, [$E] = $E}", "{$V, $V}", "fill($N, $E)", "fill(300, $T)",
        "{err = $E}", "{ok = $E}", "{map = $U}", "{set = $U}", "{double = $E}", "{[1]=1,[2]=1,[4]=1}",
    ]),
    ('G', &["$F", "function(...) return $E end", "function(...) $B return $A end", "$V"]),
    ('M', &[
        "__index", "__newindex", "__call", "__concat", "__add", "__lt", "__le", "__eq", "__len",
        "__unm", "__tostring", "__iter", "__mode", "__metatable", "__gc", "__namecall", "__type",
    ]),
    ('O', &["..", "+", "-", "*", "/", "%", "^", "<", "<=", "==", "and", "or"]),
    ('P', &["'$p'", "'$p$p'", "'$p$p$p$p'", "('$p$p'):rep($N)", "('[' .. $T .. ']*')"]),
    ('p', &[
        "a", ".", ".-", ".*", "a?", "%d+", "(", ")", "()", "(.*)", "%1", "%0", "%b()", "%f[a]", "[^",
        "[a-z]*", "^", "%", "%%", "%s", "%d", "%q", "%99.99f", "%c", "%*", "\\0",
    ]),
    ('K', &["'$k'", "'$k$k$k'", "('$k$k'):rep($N)"]),
    ('k', &["b", "x", "s", "c0", "c9", "i0", "i32", "I99", "d", "f", ">", "!", "!65536", "c99999999999"]),
    ('J', &["'$j'", "'$j$j$j'", "'[$j,$j]'", "('$j$j'):rep($N)"]),
    ('j', &[
        "1", "[", "]", "{", "}", ",", r#"{"a":"#, r#""x""#, "\"", r#""\\u"#, r#""\\ud83d\\ude00""#,
        r#""\255""#, "null", "-1e999", "0x", "[1]",
    ]),
    ('Y', &["'$y'", "'$y$y$y$y'", "('$y$y'):rep($N)"]),
    ('y', &[r"\1", r"\129", r"\145", r"\161", r"\192", r"\193", r"\203", r"\219", r"\221", r"\223", r"\255"]),
    ('R', &[
        "'get', 'n'", "'set', 'n', $E", "'append', 'text', $T", "'rpush', 'l', $A", "'hset', 'h', $A",
        "'lrange', 'l', 0, -1", "'hgetall', 'h'", "'mget', $A", "'zadd', 'z', $N, $E", "$A",
    ]),
];

/// The depth at which the recursion of the grammar ends.
const DEPTH_MAX: usize = 9;

/// The names of all functions that scripts can call, from the sandbox itself.
static FUNCTIONS: LazyLock<Vec<String>> = LazyLock::new(|| {
    let code = "local names = {}
        for name, value in pairs(_G) do
            if type(value) == 'function' then names[#names + 1] = name end
            for field, inner in pairs(type(value) == 'table' and value ~= _G and value or {}) do
                if type(inner) == 'function' then names[#names + 1] = name .. '.' .. field end
            end
        end
        table.sort(names)
        return table.concat(names, ' ')";
    let Ok(Reply::Bulk(names)) = try_run(code, TIME_MAX) else { panic!("no names") };
    String::from_utf8_lossy(&names).split(' ').map(str::to_owned).collect()
});

pub(super) fn script(seed: u64) -> String {
    let mut rng = SmallRng::seed_from_u64(seed);
    let mut code = String::from(
        "local a, b, c, d = {1, 2}, 'text', 3, {}
        local function fill(n, x) local t = {} for i = 1, math.min(n, 1e5) do t[i] = x end return t end\n",
    );
    for _ in 0..rng.random_range(1..20) {
        expand("pcall(function(...) $S end, a, b)\n", 0, &mut rng, &mut code);
    }
    expand("return $E", 0, &mut rng, &mut code);
    if rng.random_ratio(1, 10) {
        let [from, to] = [(); 2].map(|()| rng.random_range(0..code.len()));
        let piece = code[from..code.len().min(from + rng.random_range(1..20))].to_owned();
        code.insert_str(to, &piece.repeat(*[1, 2, 300, 5000].choose(&mut rng).unwrap_or(&1)));
    }
    code
}

fn expand(template: &str, depth: usize, rng: &mut SmallRng, code: &mut String) {
    let mut characters = template.chars();
    while let Some(character) = characters.next() {
        match (character == '$').then(|| characters.next()).flatten() {
            None => code.push(character),
            Some('F') => code.push_str(FUNCTIONS.choose(rng).expect("there are functions")),
            Some(letter) => {
                let (_, rule) = GRAMMAR.iter().find(|rule| rule.0 == letter).expect("a rule");
                let chosen = if depth < DEPTH_MAX { rng.random_range(0..rule.len()) } else { 0 };
                expand(rule[chosen], depth + 1, rng, code);
            }
        }
    }
}
