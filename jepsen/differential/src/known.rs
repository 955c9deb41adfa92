//! Everything that is not compared, each with its reason.
//!
//! Only behaviour that is unspecified, depends on time or exceeds a limit belongs here.
//! Some keys are reserved, so that their contents are known when a command is generated:
//! `pop` is a set of unique members, `auto` a stream with generated ids, `lex` a sorted set with
//! equal scores, `seq` a list, `real` a short number, and `none` does not exist.

use crate::resp::{Command, Reply};

/// Relative expiry times are multiples of this many seconds or milliseconds.
pub(crate) const TTL_STEP: i64 = 100_000;
const TTL_TOLERANCE_S: u64 = 10;
/// How the absolute expiry times in the templates begin. These are compared exactly.
const ABSOLUTE_EXPIRY: &str = "41024448";
/// The length of the current time in milliseconds.
const TIME_DIGITS: usize = 13;

/// The name of a command in upper case, with its subcommand.
pub(crate) fn name(command: &Command) -> String {
    let container = matches!(&*command[0].to_uppercase(), "XINFO" | "XGROUP");
    command[..command.len().min(1 + usize::from(container))].join(" ").to_uppercase()
}

/// Whether a command must not be sent.
pub(crate) fn excluded(command: &Command) -> bool {
    let args: Vec<_> = command.iter().map(|arg| arg.to_uppercase()).collect();
    let arg = |at: usize| args.get(at).map_or("", String::as_str);
    let has = |word: &str| args.iter().any(|arg| arg == word);
    let after = |word| args.windows(2).filter(move |pair| pair[0] == word).map(|pair| &*pair[1]);
    let within = |arg: &str, low, high| arg.parse().is_ok_and(|n: i64| (low..=high).contains(&n));
    let short =
        |arg: &str| arg.parse().is_ok_and(|n: i64| n > 0 && n < i64::MAX && n % TTL_STEP > 0);
    let blocks = |arg: &str| arg.parse().is_ok_and(|seconds: f64| seconds == 0.0 || seconds > 0.01);
    let large = |arg: &str| within(arg, 100_000, (1 << 32) - 1);
    let recent = |arg: &str| within(arg, 1, 100_000);
    let mixed_scores = |at| !matches!(arg(at), "LEX" | "SEQ" | "NONE");

    match arg(0) {
        // The command would block for long.
        "BLPOP" | "BRPOP" | "BLMOVE" | "BRPOPLPUSH" | "BZPOPMIN" | "BZPOPMAX" => {
            blocks(arg(args.len() - 1))
        }
        "BLMPOP" | "BZMPOP" => blocks(arg(1)),
        // The same; and the order of recently delivered entries depends on time.
        "XREAD" | "XREADGROUP" => {
            after("CLAIM").any(|ms| within(ms, 0, 100_000))
                || after("BLOCK").any(|ms| ms != "1" && within(ms, 0, i64::MAX))
        }
        // Values are limited to 64 MiB, and Redis would allocate up to 512 MiB.
        "SETRANGE" | "SETBIT" => large(arg(2)),
        // Valkey has these forms, and Redis refuses them.
        "BITCOUNT" => args.len() == 3,
        "HSETEX" | "HGETEX" => has("NX") || has("XX"),
        // Redis's overflow check itself overflows, and then saturates upwards.
        "BITFIELD" if has("SAT") && args.iter().any(|arg| within(arg, i64::MIN, -(1 << 62))) => {
            true
        }
        "BITFIELD" => {
            args.windows(2).any(|pair| pair[0].starts_with(['I', 'U']) && large(&pair[1]))
        }
        // Numbers are doubles, and Redis's numbers have a wider range.
        "INCRBYFLOAT" | "HINCRBYFLOAT" => has("1E400"),
        // A change of a consumer group counts as a change of its stream.
        "WATCH" => args[1..].iter().any(|key| key.starts_with('X') || key == "AUTO"),
        // Redis emits `expire` before `set` here, unlike for `SET`.
        "MSETEX" => has("EXAT") || has("PXAT"),
        // An idempotent id must not expire during the episode. That of an old entry does at once.
        "XCFGSET" => after("IDMP-DURATION").any(|seconds| within(seconds, 1, 99)),
        "XIDMPRECORD" => !matches!(arg(4), "0-0" | "X"),
        // The counter would overflow in Redis.
        "XSETID" => after("ENTRIESADDED").any(|count| within(count, 1 << 62, i64::MAX)),
        // Redis 8.8 truncates such an index, and replaces some element.
        "LSET" => arg(2).parse().is_ok_and(|index: i64| i32::try_from(index).is_err()),
        // Redis would build a reply with that many elements.
        "SRANDMEMBER" | "HRANDFIELD" | "ZRANDMEMBER" => within(arg(2), -i64::MAX, -1000),
        // A key must not expire during the episode, and `GT` or `LT` must not see a near tie.
        "EXPIRE" | "PEXPIRE" | "SETEX" | "PSETEX" => short(arg(2)),
        "SET" | "GETEX" | "INCREX" if after("EX").chain(after("PX")).any(short) => true,
        // The reply has doubles, which have fewer digits than Redis's numbers.
        "INCREX" if has("BYFLOAT") => arg(1) != "REAL" || args.iter().any(|arg| arg.len() > 10),
        // Redis 8.8 accepts these after a comparison, but not before one.
        "SET" => args.iter().any(|arg| arg.starts_with("IF")) && (has("NX") || has("XX")),
        // `CLAIM` would return such entries, and orders those of one millisecond in another way.
        "XCLAIM" if after("TIME").any(|ms| within(ms, 0, 100_000)) => true,
        // Whether an entry has been idle for a few milliseconds depends on time.
        "XCLAIM" | "XAUTOCLAIM" => recent(arg(4)),
        "XPENDING" => after("IDLE").any(recent),
        // Generated ids depend on time. How much `~` trims is unspecified, unless it is nothing.
        "XADD" | "XTRIM" => {
            let loose =
                |w: &[String]| w[1] == "~" && !["MAXLEN~1000", "MINID~0-0"].contains(&&*w.concat());
            (has("*") && arg(1) != "AUTO") || args.windows(3).any(loose)
        }
        // The members that remain are random, so only their number may matter afterwards.
        "SPOP" => arg(1) != "POP" && (args.len() == 2 || within(arg(2), 1, 99)),
        "SADD" => arg(1) == "POP" && args[2..].iter().any(|member| !member.starts_with('U')),
        // A key must not expire during the episode.
        "RESTORE" => !has("ABSTTL") && short(arg(2)),
        // Redis caches the count in the string, whose bytes are compared at other keys.
        "PFCOUNT" => args.len() == 2 && !matches!(arg(1), "P1" | "P2"),
        // Cursors are opaque.
        "SCAN" => arg(1).parse().is_ok_and(|cursor: i128| cursor != 0),
        "HSCAN" | "SSCAN" | "ZSCAN" => arg(2).parse().is_ok_and(|cursor: i128| cursor != 0),
        // The order of an unsorted set, and of ties between `ALPHA` weights, is unspecified.
        "SORT" | "SORT_RO" => {
            after("BY").any(|by| if by.contains('*') { has("ALPHA") } else { mixed_scores(1) })
        }
        // Lexicographical ranges are unspecified unless all scores are equal.
        "ZADD" => arg(1) == "LEX" && args.iter().skip(2).step_by(2).any(|score| score != "0"),
        "ZRANGESTORE" => has("BYLEX") && mixed_scores(2),
        name => {
            (name.contains("LEX") && !name.ends_with("DELEX") || has("BYLEX")) && mixed_scores(1)
        }
    }
}

/// Whether only Redis refuses a command in a read-only script. Its `PFCOUNT` writes a cache.
pub(crate) fn is_read_only_here(command: &Command) -> bool {
    name(command) == "PFCOUNT"
}

/// Whether a script with this call may compile in only one Lua: their limits of registers differ.
pub(crate) fn is_near_register_limit(command: &Command) -> bool {
    (240..=256).contains(&command.len())
}

/// Whether a command is only sent alone. In a transaction it runs last, unlike in Redis, and in a
/// script it is refused before its arguments are checked.
pub(crate) fn is_sent_alone(command: &Command) -> bool {
    name(command) == "FUNCTION"
}

/// The outcome of comparing two replies.
#[derive(PartialEq)]
pub(crate) enum Verdict {
    Same,
    Different,
    /// Both are correct, but the states now differ. The episode ends.
    Diverged,
}

/// Whether [`compare`] can return [`Verdict::Diverged`] for a command.
pub(crate) fn may_diverge(command: &Command) -> bool {
    name(command).ends_with("INCRBYFLOAT")
}

pub(crate) fn compare(command: &Command, expected: &Reply, actual: &Reply) -> Verdict {
    if expected == actual {
        return Verdict::Same;
    }

    let name = name(command);
    let same = match (&*name, expected, actual) {
        // Redis computes with the platform's long double, and stores all of its digits.
        (_, Reply::Scalar('$', a), Reply::Scalar('$', b)) if may_diverge(command) => {
            let close =
                |x: f64, y: f64| x.is_infinite() || (x - y).abs() <= 1e-12 * x.abs().max(1.0);
            let close = matches!((a.parse(), b.parse()), (Ok(x), Ok(y)) if close(x, y));
            let long = a.len().max(b.len()) > 15;
            return if close && long { Verdict::Diverged } else { Verdict::Different };
        }
        // The servers execute a command at slightly different times.
        (
            "TTL" | "PTTL" | "EXPIRETIME" | "PEXPIRETIME",
            Reply::Scalar(':', a),
            Reply::Scalar(':', b),
        ) => {
            let tolerance = TTL_TOLERANCE_S * if name.starts_with('P') { 1000 } else { 1 };
            let exact = name.ends_with("TIME") && a.starts_with(ABSOLUTE_EXPIRY);
            let near = |a: u64, b| a.abs_diff(b) <= tolerance;
            !exact && matches!((a.parse(), b.parse()), (Ok(a), Ok(b)) if near(a, b))
        }
        // How much one call of an unfinished scan returns is unspecified.
        ("SCAN" | "HSCAN" | "SSCAN" | "ZSCAN", Reply::Aggregate(_, a), Reply::Aggregate(_, b))
            if [a, b].iter().any(|page| page.len() == 2 && page[0].text() != "0") =>
        {
            true
        }
        _ => normalize(command, expected.clone()) == normalize(command, actual.clone()),
    };
    if same { Verdict::Same } else { Verdict::Different }
}

fn normalize(command: &Command, mut reply: Reply) -> Reply {
    let arg = |at: usize| command.get(at).map_or("", String::as_str);
    let everything = arg(2).parse().is_ok_and(|count: i64| count >= 100);
    let name = name(command);

    if name.starts_with('Z') || name.starts_with("BZ") {
        normalize_scores(&mut reply, name == "ZSCAN");
    }
    if name == "XREADGROUP" {
        normalize_times(&mut reply);
    }
    normalize_error(&mut reply);

    match (&*name, &mut reply) {
        // The reply is random or depends on time, so only its shape is compared.
        // The bytes of a dump depend on the encoding of the value.
        ("RANDOMKEY" | "DUMP", reply) => blank(reply),
        ("SPOP" | "XADD", reply) if matches!(arg(1), "pop" | "auto") => blank(reply),
        ("SRANDMEMBER" | "HRANDFIELD" | "ZRANDMEMBER", reply) if !everything => blank(reply),
        // The order of sets, hashes, keys and RESP3 maps is unspecified.
        (
            "SMEMBERS"
            | "SINTER"
            | "SUNION"
            | "SDIFF"
            | "SPOP"
            | "SRANDMEMBER"
            | "KEYS"
            | "HKEYS"
            | "HVALS"
            | "GEOSEARCH"
            | "GEORADIUS"
            | "GEORADIUSBYMEMBER_RO",
            reply,
        ) => sort(reply, 1),
        ("HRANDFIELD" | "ZRANDMEMBER", reply) => {
            let flat = reply.items().iter().all(|item| item.items().is_empty());
            sort(reply, if flat && command.len() > 3 { 2 } else { 1 });
        }
        ("SCAN" | "SSCAN", reply) => reply.items_mut().iter_mut().for_each(|page| sort(page, 1)),
        ("HSCAN" | "ZSCAN", reply) => reply.items_mut().iter_mut().for_each(|page| sort(page, 2)),
        ("HGETALL", reply) | ("XREAD" | "XREADGROUP", reply @ Reply::Aggregate('%', _)) => {
            sort(reply, 2);
        }
        ("FCALL" | "FCALL_RO", reply) => normalize_script_result(reply),
        // The order of libraries and of their functions is unspecified.
        ("FUNCTION", reply @ Reply::Aggregate(..)) => {
            for library in reply.items_mut() {
                library.items_mut().iter_mut().for_each(|functions| sort(functions, 1));
            }
            sort(reply, 1);
        }
        ("XINFO GROUPS", reply) => reply.items_mut().iter_mut().for_each(sort_map),
        // Two fields describe Redis's data structure.
        ("XINFO STREAM", Reply::Aggregate(_, fields)) => {
            let known = |pair: &&[Reply]| !pair[0].text().starts_with("radix-tree");
            *fields = fields.chunks(2).filter(known).flatten().cloned().collect();
            normalize_times(&mut reply);
            sort_map(&mut reply);
        }
        // Idle times depend on time. -1 means never.
        ("XINFO CONSUMERS", reply) => {
            for consumer in reply.items_mut() {
                sort_map(consumer);
                for pair in consumer.items_mut().chunks_exact_mut(2) {
                    if matches!(pair[0].text(), "idle" | "inactive") && pair[1].text() != "-1" {
                        blank(&mut pair[1]);
                    }
                }
            }
        }
        ("XPENDING", reply) if command.len() > 3 => {
            reply.items_mut().iter_mut().filter_map(|e| e.items_mut().get_mut(2)).for_each(blank);
        }
        _ => {}
    }
    reply
}

/// `XINFO STREAM FULL` has times, and so has `XREADGROUP` for released entries.
fn normalize_times(reply: &mut Reply) {
    match reply {
        Reply::Scalar(':', number) if number.len() == TIME_DIGITS => number.clear(),
        Reply::Scalar(..) => {}
        Reply::Aggregate(_, items) => {
            items.iter_mut().for_each(normalize_times);
            sort_map(reply);
        }
    }
}

fn normalize_error(reply: &mut Reply) {
    let Reply::Scalar('-', text) = reply else { return };
    // The error names the server's own setting for the limit.
    *text = text.replace("--max-value-size", "proto-max-bulk-len");
    // The option is quoted in another way.
    if text.starts_with("ERR Unknown option given") {
        text.truncate("ERR Unknown option".len());
    }
    // Luau has its own messages for syntax errors.
    if let Some(at) = text.find("(new function)") {
        text.truncate(at);
    }
}

/// Lua rounds integers near `i64::MAX` to 2^63, and converting that back is undefined in C.
pub(crate) fn normalize_script_result(reply: &mut Reply) {
    normalize_error(reply);
    match reply {
        Reply::Scalar(':', text) if text.parse() == Ok(i64::MIN) => *text = i64::MAX.to_string(),
        _ => reply.items_mut().iter_mut().for_each(normalize_script_result),
    }
}

/// The command that reads as much of the value of `KEY` as is deterministic.
pub(crate) fn read_value(key: &str, key_type: &str) -> &'static str {
    match (key, key_type) {
        ("pop", _) => "SCARD KEY",
        ("auto", _) => "XLEN KEY",
        // A sketch has two encodings.
        ("p1" | "p2", "string") => "PFCOUNT KEY",
        (_, "hash") => "HGETALL KEY",
        (_, "list") => "LRANGE KEY 0 -1",
        (_, "set") => "SMEMBERS KEY",
        (_, "zset") => "ZRANGE KEY 0 -1 WITHSCORES",
        (_, "stream") => "XRANGE KEY - +",
        _ => "GET KEY",
    }
}

/// The sign of a zero score, and the digits of `ZSCAN`, depend on Redis's encoding of the key.
fn normalize_scores(reply: &mut Reply, scan: bool) {
    match reply {
        Reply::Scalar(_, text) if text == "-0" => *text = "0".into(),
        Reply::Aggregate(_, items) => {
            for (at, item) in items.iter_mut().enumerate() {
                normalize_scores(item, scan);
                if let (Ok(score), Reply::Scalar(_, text)) = (item.text().parse::<f64>(), item)
                    && scan
                    && at % 2 == 1
                {
                    *text = score.to_string();
                }
            }
        }
        Reply::Scalar(..) => {}
    }
}

fn blank(reply: &mut Reply) {
    match reply {
        Reply::Scalar('$' | ',' | ':', text) => text.clear(),
        _ => reply.items_mut().iter_mut().for_each(blank),
    }
}

fn sort_map(reply: &mut Reply) {
    if matches!(reply, Reply::Aggregate('%', _)) {
        sort(reply, 2);
    }
}

/// Sorts the items of an aggregate in chunks of `width`.
fn sort(reply: &mut Reply, width: usize) {
    if let Reply::Aggregate(_, items) = reply {
        let mut chunks: Vec<_> = items.chunks(width).collect();
        chunks.sort();
        *items = chunks.concat();
    }
}
