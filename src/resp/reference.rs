//! Command introspection: `COMMAND`, and the `HELP` of those with subcommands. `reference.txt` has
//! the syntax and the summary of each.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::iter::Peekable;
use std::sync::LazyLock;

use bytes::Bytes;
use keyspace::command::{Access, Command, Keys};
use keyspace::commands;
use keyspace::redis::error::CommandError;
use keyspace::redis::glob::{Pattern, Steps};
use keyspace::redis::reply::Reply;
use sagedb_users::Right;
use sagedb_users::commands::{AclCommand, CATEGORIES};

use crate::resp::call::{LocalCall, map};
use crate::resp::unsupported::CommandSet;

/// Where cluster clients send a command, and how they combine the replies. These are Redis's
/// command tips, so clients treat cluster ports as they treat its instances.
const TIPS: &[(&str, &str, &str)] = &[
    ("all_nodes", "", "slowlog|get"),
    ("all_nodes", "agg_sum", "slowlog|len"),
    (
        "all_nodes",
        "all_succeeded",
        "acl|deluser acl|save acl|setuser client|setinfo client|setname",
    ),
    (
        "all_nodes",
        "all_succeeded",
        "config|resetstat config|set script|flush script|load slowlog|reset",
    ),
    ("all_shards", "", "keys"),
    ("all_shards", "agg_logical_and", "script|exists"),
    ("all_shards", "agg_min", "wait waitaof"),
    ("all_shards", "agg_sum", "dbsize"),
    ("all_shards", "all_succeeded", "flushall flushdb memory|purge ping"),
    (
        "all_shards",
        "all_succeeded",
        "function|delete function|flush function|load function|restore",
    ),
    ("all_shards", "one_succeeded", "function|kill script|kill"),
    ("all_shards", "special", "function|stats info memory|stats randomkey"),
    ("multi_shard", "", "mget"),
    ("multi_shard", "agg_sum", "del exists touch unlink"),
    ("multi_shard", "all_succeeded", "mset msetex"),
    ("special", "special", "scan"),
];

/// A Redis module whose commands are built in. Libraries check its name and version.
pub(super) struct Module {
    pub(super) name: &'static str,
    /// 20803 means 2.8.3.
    pub(super) version: i64,
    /// The ACL category of its commands.
    category: &'static str,
}

pub(super) const MODULES: &[Module] = &[
    Module { name: "ReJSON", version: 20803, category: "json" },
    Module { name: "search", version: 21020, category: "search" },
];

/// `MODULE LIST`
pub(super) fn module_list() -> Reply {
    let entries = MODULES.iter().map(|module| {
        map([
            ("name", Reply::bulk(module.name)),
            ("ver", Reply::Integer(module.version)),
            ("path", Reply::bulk("")),
            ("args", Reply::Array(Vec::new())),
        ])
    });
    Reply::Array(entries.collect())
}

/// One line of `reference.txt`.
struct CommandDoc {
    group: &'static str,
    /// Such as `get` or `client|list`.
    name: &'static str,
    syntax: &'static str,
    summary: &'static str,
}

static ENTRIES: LazyLock<Vec<CommandDoc>> = LazyLock::new(|| {
    let mut entries = Vec::new();
    let mut group = "";
    for line in include_str!("reference.txt").lines().filter(|line| !line.starts_with('#')) {
        let Some((call, summary)) = line.split_once(" -- ") else {
            group = line.trim_matches(['[', ']']);
            continue;
        };
        let (names, syntax) = call.split_once(' ').unwrap_or((call, ""));
        entries.extend(names.split(',').map(|name| CommandDoc { group, name, syntax, summary }));
    }
    entries
});

fn entry(name: &str) -> Option<&'static CommandDoc> {
    ENTRIES.iter().find(|entry| entry.name == name)
}

fn subcommands(name: &str) -> impl Iterator<Item = &'static CommandDoc> {
    ENTRIES
        .iter()
        .filter(move |entry| entry.name.split_once('|').is_some_and(|(first, _)| first == name))
}

/// The reply to `HELP`, if the command has subcommands.
pub(super) fn help(command: &Command) -> Option<Reply> {
    let lines =
        subcommands(command.name).flat_map(|CommandDoc { name, syntax, summary, .. }| {
            let name = name.split('|').next_back().unwrap_or(name).to_uppercase();
            [format!("{name} {syntax}").trim_end().to_owned(), format!("    {summary}.")]
        });

    let head = format!(
        "{} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
        command.name.to_uppercase()
    );
    let lines: Vec<_> =
        [head].into_iter().chain(lines).map(|line| Reply::Status(line.into())).collect();
    if lines.len() > 1 { Some(Reply::Array(lines)) } else { None }
}

/// The commands and subcommands of a category, if it exists.
pub(super) fn commands_of(category: &[u8]) -> Option<impl Iterator<Item = &'static str>> {
    let category = CATEGORIES.iter().find(|name| category.eq_ignore_ascii_case(name.as_bytes()))?;
    let names = ENTRIES.iter().map(|entry| entry.name);
    Some(names.filter(move |name| categories_of(name).contains(category)))
}

fn categories_of(name: &str) -> &'static [&'static str] {
    AclCommand::find(name).map_or(&[], |command| &command.categories)
}

/// `COMMAND`
pub(super) fn command(call: &LocalCall<'_>, port: CommandSet) -> Result<Reply, CommandError> {
    let all = || commands::all().filter(|command| port.has(command));
    let Some(subcommand) = call.args.get(1) else {
        return Ok(Reply::Array(all().map(describe).collect()));
    };

    let names = &call.args[2..];
    let mut known = BTreeSet::new();
    Ok(match (&subcommand.to_ascii_lowercase()[..], names) {
        (b"count", []) => Reply::count(all().count()),
        (b"list", _) => list(call, port)?,
        (b"info", []) => Reply::Array(all().map(describe).collect()),
        (b"info", _) if names.len() <= 4 * ENTRIES.len() => {
            let info = |name: &Bytes| match describe_named(name) {
                Some(info) if is_at(port, name) => info,
                _ => Reply::NilArray,
            };
            Reply::Array(names.iter().map(info).collect())
        }
        (b"docs", []) => map(all()
            .filter_map(|command| entry(command.name))
            .map(|entry| (entry.name, docs(entry)))),
        (b"docs", _) => {
            let found = names
                .iter()
                .filter_map(|name| commands::find(name))
                .filter(|command| port.has(command) && known.insert(command.name));
            map(found
                .filter_map(|command| entry(command.name))
                .map(|entry| (entry.name, docs(entry))))
        }
        (b"getkeys", [_, ..]) => {
            Reply::Array(keys(names)?.into_iter().map(|[key, _]| key).collect())
        }
        (b"getkeysandflags", [_, ..]) => {
            Reply::Array(keys(names)?.into_iter().map(|pair| Reply::Array(pair.into())).collect())
        }
        _ => return Err(call.unknown_subcommand()),
    })
}

/// `COMMAND LIST [FILTERBY PATTERN pattern | ACLCAT category | MODULE name]`
fn list(call: &LocalCall<'_>, port: CommandSet) -> Result<Reply, CommandError> {
    let all = ENTRIES.iter().map(|entry| entry.name);
    let mut steps = Steps::default();
    let names: Vec<_> = match &call.args[2..] {
        [] => all.collect(),
        [_, _, pattern] if call.is(2, "filterby") && call.is(3, "pattern") => {
            let pattern = Pattern::new(&pattern.to_ascii_lowercase(), &mut steps)?;
            all.filter(|name| pattern.matches(name.as_bytes(), &mut steps)).collect()
        }
        [_, _, category] if call.is(2, "filterby") && call.is(3, "aclcat") => {
            commands_of(category).into_iter().flatten().collect()
        }
        [_, _, _] if call.is(2, "filterby") && call.is(3, "module") => {
            let named = MODULES.iter().filter(|module| call.is(4, module.name));
            named.filter_map(|module| commands_of(module.category.as_bytes())).flatten().collect()
        }
        _ => return Err(CommandError::syntax()),
    };

    let names = names.into_iter().filter(|name| is_at(port, name.as_bytes()));
    Ok(Reply::Array(names.map(Reply::bulk).collect()))
}

/// Whether a port has a command, or the command of a subcommand.
fn is_at(port: CommandSet, name: &[u8]) -> bool {
    let command = name.split(|byte| *byte == b'|').next().and_then(commands::find);
    command.is_some_and(|command| port.has(command))
}

/// The keys of a call, each with its flags.
fn keys(args: &[Bytes]) -> Result<Vec<[Reply; 2]>, CommandError> {
    let command =
        commands::find(&args[0]).ok_or_else(|| CommandError::error("Invalid command specified"))?;
    command
        .check_arity(args)
        .map_err(|_| CommandError::error("Invalid number of arguments specified for command"))?;

    let overwrites = command.has_store_option()
        || command.name.ends_with("store")
        || ["set", "setex", "psetex", "mset", "msetex", "copy", "bitop"].contains(&command.name);
    let moves_elements = ["push", "pop", "move"].iter().any(|verb| command.name.contains(verb));
    let keys = AclCommand::of(command, args).into_iter().flat_map(|acl| acl.keys(command, args));
    let keys = keys.map(|(key, right)| {
        let flags = match right {
            Right::Any => "RO",
            Right::Read => "RO access",
            Right::Write if overwrites => "OW update",
            Right::Write if moves_elements => "RW insert",
            Right::Write => "RW update",
            Right::ReadWrite if moves_elements => "RW access delete",
            Right::ReadWrite => "RW access update",
        };
        [Reply::Bulk(key.clone()), statuses(flags.split(' '))]
    });
    let keys: Vec<_> = keys.collect();

    if keys.is_empty() && !command.keys.are_movable() {
        return Err(CommandError::error("The command has no key arguments"));
    }
    Ok(keys)
}

fn statuses(texts: impl IntoIterator<Item = impl Into<Cow<'static, str>>>) -> Reply {
    Reply::Set(texts.into_iter().map(|text| Reply::Status(text.into())).collect())
}

fn describe_named(name: &[u8]) -> Option<Reply> {
    let name = entry(&str::from_utf8(name).ok()?.to_ascii_lowercase())?.name;
    Some(describe_as(commands::find(name.split('|').next()?.as_bytes())?, name))
}

fn describe(command: &'static Command) -> Reply {
    describe_as(command, command.name)
}

/// A command or one of its subcommands, as `COMMAND INFO` shows it.
fn describe_as(command: &'static Command, name: &'static str) -> Reply {
    let subcommand = name.split_once('|').map(|(_, subcommand)| subcommand);
    let own = command.subcommands.iter().find(|(own, ..)| Some(*own) == subcommand);
    let (arity, access) = match (own, subcommand) {
        (Some((_, arity, access)), _) => (*arity, *access),
        (None, Some(_)) => (-2, command.access),
        (None, None) => (command.arity, command.access),
    };

    // Cluster clients route by these positions. A sharded channel has a slot, too.
    let keys = match name {
        "spublish" => Keys::FIRST,
        "ssubscribe" | "sunsubscribe" => Keys::ALL,
        _ if subcommand.is_some() && entry(name).is_some_and(|entry| entry.syntax.is_empty()) => {
            Keys::None
        }
        _ => command.keys,
    };
    let (first, last, step) = match keys {
        Keys::Range { first, last, step } => (first, last, step),
        Keys::Stored => (1, 1, 1),
        Keys::None | Keys::Counted { .. } | Keys::Streams => (0, 0, 0),
    };

    let is_in = |category| categories_of(name).contains(&category);
    let is_movable = keys.are_movable() || command.has_store_option() || name == "sort_ro";
    let flags = [
        ("write", is_in("write")),
        ("readonly", is_in("read") || name.ends_with("_ro")),
        ("pubsub", is_in("pubsub")),
        ("denyoom", access == Access::Grow),
        ("blocking", command.timeout.is_some()),
        ("movablekeys", is_movable),
    ];
    let flags = flags.into_iter().filter(|(_, is_set)| *is_set).map(|(flag, _)| flag);

    let mut tips = Vec::new();
    for (request, response, names) in TIPS {
        if names.split(' ').any(|other| other == name) {
            tips.push(Reply::bulk(format!("request_policy:{request}")));
            if !response.is_empty() {
                tips.push(Reply::bulk(format!("response_policy:{response}")));
            }
        }
    }

    Reply::Array(vec![
        Reply::bulk(name),
        Reply::Integer(arity),
        statuses(flags),
        Reply::Integer(first.into()),
        Reply::Integer(last.into()),
        Reply::Integer(step.into()),
        statuses(categories_of(name).iter().map(|category| format!("@{category}"))),
        Reply::Set(tips),
        Reply::Set(Vec::new()),
        Reply::Array(subcommands(name).map(|entry| describe_as(command, entry.name)).collect()),
    ])
}

/// A command as `COMMAND DOCS` shows it. `redis-cli` builds its help and hints from this.
fn docs(entry: &CommandDoc) -> Reply {
    // Put spaces around brackets and `...`, so that each becomes a token.
    let mut spaced = String::new();
    for character in entry.syntax.replace("...", " ... ").chars() {
        if "[]<>".contains(character) {
            spaced.extend([' ', character, ' ']);
        } else {
            spaced.push(character);
        }
    }
    let arguments = sequence(&mut spaced.split_whitespace().peekable());
    let nested: Vec<_> =
        subcommands(entry.name).map(|subcommand| (subcommand.name, docs(subcommand))).collect();

    let mut fields = vec![
        (Reply::bulk("summary"), Reply::bulk(format!("{}.", entry.summary))),
        (Reply::bulk("since"), Reply::bulk("0.1.0")),
        (Reply::bulk("group"), Reply::bulk(entry.group)),
    ];
    if !arguments.is_empty() {
        let arguments = arguments.iter().map(Argument::reply).collect();
        fields.push((Reply::bulk("arguments"), Reply::Array(arguments)));
    }
    if !nested.is_empty() {
        fields.push((Reply::bulk("subcommands"), map(nested)));
    }
    Reply::Map(fields)
}

/// A node in the syntax tree of a command. For example, `[NX | XX]` is an optional `oneof` with two
/// children.
#[derive(Default)]
struct Argument<'a> {
    name: &'a str,
    kind: &'static str,
    token: Option<&'a str>,
    flags: Vec<&'static str>,
    children: Vec<Self>,
}

/// Parses arguments up to the end of a bracket or an alternative.
fn sequence<'a>(tokens: &mut Peekable<impl Iterator<Item = &'a str>>) -> Vec<Argument<'a>> {
    let mut arguments = Vec::new();
    while let Some(word) = tokens.next_if(|word| !["]", ">", "|"].contains(word)) {
        let mut argument = match word {
            "[" | "<" => {
                let mut alternatives = vec![Argument::of(sequence(tokens), "block")];
                while tokens.next() == Some("|") {
                    alternatives.push(Argument::of(sequence(tokens), "block"));
                }
                Argument::of(alternatives, "oneof")
            }
            _ if word.contains(char::is_lowercase) => Argument {
                name: word,
                kind: if word == "key" { "key" } else { "string" },
                ..Argument::default()
            },
            _ => Argument {
                name: word,
                kind: "pure-token",
                token: Some(word),
                ..Argument::default()
            },
        };

        if word == "[" {
            argument.flags.push("optional");
        }
        if tokens.next_if_eq(&"...").is_some() {
            argument.flags.push("multiple");
        }
        arguments.push(argument);
    }
    arguments
}

impl Argument<'_> {
    /// The only child, or else a new argument of this kind that contains the children.
    fn of(mut children: Vec<Self>, kind: &'static str) -> Self {
        if children.len() == 1 {
            return children.remove(0);
        }
        Self {
            name: children.first().map_or("", |first| first.name),
            kind,
            children,
            ..Self::default()
        }
    }

    fn reply(&self) -> Reply {
        let mut fields = vec![
            (Reply::bulk("name"), Reply::bulk(self.name.to_lowercase())),
            (Reply::bulk("type"), Reply::bulk(self.kind)),
        ];
        if let Some(token) = self.token {
            fields.push((Reply::bulk("token"), Reply::bulk(token)));
        }
        if !self.flags.is_empty() {
            fields.push((Reply::bulk("flags"), statuses(self.flags.iter().copied())));
        }
        if !self.children.is_empty() {
            let children = self.children.iter().map(Self::reply).collect();
            fields.push((Reply::bulk("arguments"), Reply::Array(children)));
        }
        Reply::Map(fields)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reference_has_exactly_the_commands_of_the_table() {
        let listed: BTreeSet<_> =
            ENTRIES.iter().map(|entry| entry.name).filter(|name| !name.contains('|')).collect();
        let all: BTreeSet<_> = commands::all().map(|command| command.name).collect();
        assert_eq!(listed.symmetric_difference(&all).collect::<Vec<_>>(), Vec::<&&str>::new());
        for CommandDoc { name, syntax, .. } in &*ENTRIES {
            assert!(
                name.starts_with("sentinel|") || AclCommand::find(name).is_some(),
                "{name} is missing in crates/users/src/commands.txt"
            );
            assert_eq!(
                syntax.matches(['[', '<']).count(),
                syntax.matches([']', '>']).count(),
                "{name}"
            );
        }
    }
}
