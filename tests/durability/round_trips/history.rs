//! Builds a state from random calls of every command that writes keys.
//!
//! The state has *families* of three keys. Key `a` starts with a size near one at which an encoding
//! or the number of pages changes, `b` starts small, and `new` is absent. Then each family gets a
//! history of calls, whose arguments are often extreme.

use std::collections::BTreeSet;

use keyspace::command::Access;
use keyspace::limits::{CHUNK_BYTES, PAGE_BYTES};
use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use redis::{Connection, Value, cmd, pipe};
use sagedb_types::clock::{Clock, SystemClock};
use serde_json::json;

use super::syntax::{self, Syntax, Term};

/// The groups of commands that have a type of their own. The others are tried on each type.
const TYPES: [&str; 10] = [
    "string",
    "bitmap",
    "hyperloglog",
    "hash",
    "list",
    "set",
    "sorted-set",
    "geo",
    "stream",
    "json",
];
/// The sizes of key `a`, in bytes, give or take two elements.
const SIZES: [usize; 6] =
    [2 * PAGE_BYTES, 1024, PAGE_BYTES, PAGE_BYTES * 5 / 4, CHUNK_BYTES, 2 * PAGE_BYTES];
/// The lengths of its elements, in bytes.
const WIDTHS: [usize; 6] = [60, 60, 60, 500, PAGE_BYTES / 4, PAGE_BYTES];
/// What an element counts for in a page besides its bytes.
const ELEMENT_BYTES: usize = keyspace::collections::ELEMENT_OVERHEAD_BYTES;
/// The most accepted calls of a family, and the most that are tried for each.
const CALLS_MAX: usize = 40;
const TRIES_MAX: usize = 200;
/// Many deadlines are in this time after their command, in milliseconds.
const SOON_MS: u64 = 25_000;
const EXTREMES: [&str; 12] = [
    "0",
    "-1",
    "2147483648",
    "4294967296",
    "281474976710655",
    "9007199254740991",
    "9007199254740993",
    "9223372036854775",
    "9223372036854775807",
    "-9223372036854775808",
    "18446744073709551615",
    "-0",
];
const FLOATS: [&str; 7] = ["inf", "-inf", "5e-324", "1.7976931348623157e308", "0.1", "-0", "1e17"];
const ODD_STRINGS: [&[u8]; 9] = [
    b"",
    b"\0",
    b"\xff\xc3",
    b"\"\\\n",
    b"007",
    b"null",
    "\u{10FF00}".as_bytes(),
    "\u{10FFFF}é".as_bytes(),
    b"9223372036854775808",
];

/// Three keys, and what was done to them.
pub(super) struct Family {
    pub(super) database: u8,
    /// All its keys begin with this.
    pub(super) prefix: String,
    /// Follows the prefix in each key.
    infix: Vec<u8>,
    kind: &'static str,
    len: usize,
    width: usize,
    /// The first state, and the calls that were accepted, for people.
    pub(super) history: Vec<String>,
}

/// Fills a database through this connection.
pub(super) fn build(client: &mut Connection, random: &mut SmallRng) -> Vec<Family> {
    let mut writers = syntax::all();
    writers.retain(|syntax| syntax.command.access != Access::Read && has_key(&syntax.arguments));
    let mut families = Vec::new();
    for kind in TYPES {
        // A type with more commands has more states.
        let commands = writers.iter().filter(|syntax| syntax.group == kind).count();
        for size in SIZES.into_iter().cycle().take(commands) {
            families.push(Family::create(client, random, families.len(), kind, size));
        }
    }
    let mut unused: BTreeSet<&str> = writers.iter().map(|syntax| syntax.name).collect();
    // Many commands replace or shrink a value, so some families get few calls, and most no generic
    // ones (swarm testing).
    let mixes = [(5, 0.0), (CALLS_MAX, 0.0), (CALLS_MAX, 0.0), (10, 0.4)];
    let mixes: Vec<_> = families.iter().map(|_| pick(random, &mixes)).collect();
    // All histories end together, so that each has deadlines that are still to come.
    for left in (0..CALLS_MAX).rev() {
        for (family, &(calls, generic_share)) in families.iter_mut().zip(&mixes) {
            if left >= calls {
                continue;
            }
            cmd("SELECT").arg(family.database).exec(client).expect("selected");
            let is_generic = random.random_bool(generic_share);
            let fits = |syntax: &&Syntax| {
                if is_generic {
                    !TYPES.contains(&syntax.group)
                } else {
                    syntax.group == family.kind
                }
            };
            let choices: Vec<_> = writers.iter().filter(fits).collect();
            let fresh = choices.iter().find(|syntax| unused.contains(syntax.name));
            let syntax = fresh.or(choices.choose(random)).expect("a command");
            if (0..TRIES_MAX).any(|_| family.try_call(client, random, syntax)) {
                unused.remove(syntax.name);
            }
        }
    }
    assert!(unused.is_empty(), "no generated call of {unused:?} was accepted");
    families
}

fn has_key(term: &Term) -> bool {
    match term {
        Term::Token(token) => ["key", "source"].contains(&token.as_str()),
        Term::Choice(alternatives) => alternatives.iter().flatten().any(has_key),
        Term::Repeated(term) => has_key(term),
    }
}

impl Family {
    fn create(
        client: &mut Connection,
        random: &mut SmallRng,
        number: usize,
        kind: &'static str,
        size: usize,
    ) -> Self {
        let width = pick(random, &WIDTHS).min(size);
        let len = (size / (width + ELEMENT_BYTES) + random.random_range(0..5)).max(3) - 2;
        let long = [0xff; 4000];
        let family = Self {
            database: pick(random, &[0, 0, 0, 1, 15]),
            prefix: format!("{number}:"),
            infix: pick(random, &[&b""[..], b"", b"", b"{tag}", b"\xff\0\"\n", &long]).into(),
            kind,
            len,
            width,
            history: vec![format!("a {kind} of {len} x {width} bytes")],
        };
        let mut fill = pipe();
        fill.cmd("SELECT").arg(family.database);
        for (key, len) in [(family.key("a"), len), (family.key("b"), 2)] {
            let elements: Vec<_> = (0..len).map(|number| family.element(number)).collect();
            match kind {
                "string" | "bitmap" => _ = fill.set(&key, elements.concat()),
                "hyperloglog" => _ = fill.pfadd(&key, &elements),
                "hash" => {
                    let fields: Vec<_> = elements.iter().map(|field| (field, "")).collect();
                    fill.hset_multiple(&key, &fields);
                }
                "json" => {
                    let document = json!({"a": elements, "n": 1, "s": "x", "t": true});
                    fill.cmd("JSON.SET").arg((&key, "$", document.to_string()));
                }
                "list" => _ = fill.rpush(&key, &elements),
                "set" => _ = fill.sadd(&key, &elements),
                "sorted-set" | "geo" => {
                    let members: Vec<_> = elements.iter().map(|member| (1, member)).collect();
                    fill.zadd_multiple(&key, &members);
                }
                _ => {
                    for (id, element) in (1..).zip(&elements) {
                        fill.cmd("XADD").arg((&key, id, "", element));
                    }
                    fill.cmd("XGROUP").arg(("CREATE", &key, "first", 0));
                    fill.cmd("XREADGROUP").arg(("GROUP", "first", "first", "COUNT", len / 2 + 1));
                    fill.arg(("STREAMS", &key, ">"));
                }
            }
        }
        fill.exec(client).expect("filled");
        family
    }

    fn key(&self, name: &str) -> Vec<u8> {
        [self.prefix.as_bytes(), &self.infix, name.as_bytes()].concat()
    }

    fn element(&self, number: usize) -> String {
        let digits = number.to_string();
        "0".repeat(self.width.saturating_sub(digits.len())) + &digits
    }

    /// Returns whether the server has accepted a random call.
    fn try_call(&mut self, client: &mut Connection, random: &mut SmallRng, of: &Syntax) -> bool {
        let has_one_key = of.command.keys == keyspace::command::Keys::FIRST;
        let repetitions = if has_one_key { pick(random, &[1, 1, 2, self.len / 8 + 1]) } else { 1 };
        let mut tokens = Vec::new();
        expand(&of.arguments, random, repetitions, &mut tokens);
        let mut args: Vec<Vec<u8>> = of.name.split('|').map(Vec::from).collect();
        for token in tokens {
            let previous = String::from_utf8_lossy(&args[args.len() - 1]).into_owned();
            args.push(match token {
                _ if !token.starts_with(char::is_lowercase) => token.into(),
                _ if previous == "FIELDS" || token.starts_with("num") => {
                    repetitions.to_string().into()
                }
                "payload" => {
                    let dump = cmd("DUMP").arg(self.key(pick(random, &["a", "b"]))).query(client);
                    dump.unwrap_or_default()
                }
                "ttl" | "time" | "seconds" | "milliseconds" | "unix-seconds"
                | "unix-milliseconds" => deadline(random, of.name, &previous, token).into(),
                _ => self.argument(random, token),
            });
        }
        // In a transaction, no command blocks.
        let mut call = redis::Cmd::new();
        call.arg(&args);
        let is_accepted = pipe().atomic().add_command(call).query::<Value>(client).is_ok();
        if is_accepted {
            let shown = args.iter().take(12).map(|arg| &arg[arg.len().saturating_sub(20)..]);
            let shown: Vec<_> = shown.map(|arg| arg.escape_ascii().to_string()).collect();
            self.history.push(shown.join(" "));
        }
        is_accepted
    }

    fn argument(&self, random: &mut SmallRng, token: &str) -> Vec<u8> {
        let is_extreme = random.random_ratio(1, 3);
        let some = random.random_range(0..self.len + 2);
        let text = match token {
            "key" | "source" => return self.key(pick(random, &["a", "a", "a", "a", "b", "new"])),
            "target" => return self.key(pick(random, &["b", "new", "new"])),
            "field" | "member" | "element" | "pivot" | "value" | "group" | "consumer" | "pid"
            | "iid"
                if is_extreme =>
            {
                return pick(random, &ODD_STRINGS).into();
            }
            "field" | "member" | "element" | "pivot" => return self.element(some).into(),
            "id" | "last-id" | "threshold" if is_extreme => {
                let [ms, sequence] = [(); 2].map(|()| pick(random, &EXTREMES));
                return format!("{ms}-{sequence}").into();
            }
            "id" | "last-id" | "threshold" => {
                let beyond = (self.len + some).to_string();
                return pick(random, &[&*some.to_string(), &some.to_string(), &beyond, ">"]).into();
            }
            "path" => pick(random, &["$.*", "$.*", ".a", ".a", "$.a[1]", "$.new", "$"]),
            "json" => pick(random, &["null", "-0", "5e-324", r#"{"n":null,"\n":[1e17]}"#]),
            "json-string" => r#""\u0000\"é""#,
            "score" | "increment" | "weight" | "operand"
                if is_extreme && random.random_bool(0.5) =>
            {
                pick(random, &FLOATS)
            }
            _ if is_extreme => pick(random, &EXTREMES),
            "group" | "consumer" | "pid" | "iid" => pick(random, &["first", "first", "second"]),
            "database" => pick(random, &["0", "1", "15"]),
            "min" => pick(random, &["0", "2", "[1"]),
            "max" => pick(random, &["0", "3", "[2"]),
            "offset" => pick(random, &["0", "9", "1023", "1024", "65535", "262144"]),
            "encoding" => pick(random, &["u8", "i64"]),
            "pattern" => pick(random, &["*", "#"]),
            "stop" => pick(random, &["-1", "-2", "50"]),
            _ => pick(random, &["0", "1", "1", "2", "50"]),
        };
        text.into()
    }
}

/// A time to live or a deadline, in the unit that its command expects.
fn deadline(random: &mut SmallRng, command: &str, option: &str, token: &str) -> String {
    if random.random_ratio(1, 4) {
        return pick(random, &EXTREMES).into();
    }
    let is_ms = ["p", "hp", "restore", "xclaim"].iter().any(|start| command.starts_with(start))
        || option.starts_with("PX");
    let base = if token == "time" || token.starts_with("unix") { SystemClock.now_ms() } else { 0 };
    let ms = base + if random.random_bool(0.7) { random.random_range(0..SOON_MS) } else { 1 << 30 };
    if is_ms { ms } else { ms / 1000 }.to_string()
}

fn expand<'a>(term: &'a Term, random: &mut SmallRng, repetitions: usize, out: &mut Vec<&'a str>) {
    match term {
        Term::Token(token) => out.push(token),
        Term::Choice(alternatives) => {
            for term in alternatives.choose(random).expect("an alternative") {
                expand(term, random, repetitions, out);
            }
        }
        Term::Repeated(term) => (0..repetitions).for_each(|_| expand(term, random, 1, out)),
    }
}

pub(super) fn pick<T: Copy>(random: &mut SmallRng, choices: &[T]) -> T {
    *choices.choose(random).expect("a choice")
}
