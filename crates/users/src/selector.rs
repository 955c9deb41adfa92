//! One set of rules for commands, keys and channels. A call must fit a single selector as a whole.

use std::fmt;
use std::sync::Arc;

use keyspace::redis::glob::{Pattern, Steps};
use keyspace::redis::names;
use sagedb_types::kv::scan::Span;

use crate::commands::{AclCommand, CATEGORIES, Right};

pub(super) const SYNTAX: &str = "Syntax error";
const UNKNOWN: &str = "Unknown command or category name in ACL";
const AFTER_ALL_KEYS: &str = "Adding a pattern after the * pattern (or the 'allkeys' flag) is not \
    valid and does not have any effect. Try 'resetkeys' to start with an empty list of patterns";
const AFTER_ALL_CHANNELS: &str = "Adding a pattern after the * pattern (or the 'allchannels' flag) \
    is not valid and does not have any effect. Try 'resetchannels' to start with an empty list of \
    channels";

/// By default, it allows nothing.
#[derive(Clone, Debug, Default)]
pub struct Selector {
    /// `+@all` or `-@all`, which the other rules refine.
    allows_all: bool,
    /// The last one that matches counts.
    commands: Vec<CommandRule>,
    keys: Vec<(Glob, Right)>,
    channels: Vec<Glob>,
}

#[derive(Clone, Debug)]
struct CommandRule {
    allows: bool,
    /// `@category`, `command`, `command|subcommand` or `command|first-argument`.
    name: String,
}

#[derive(Clone, Debug)]
struct Glob(Arc<Pattern>);

impl Selector {
    /// Parses rules that are separated by spaces.
    pub(super) fn parse(rules: &str) -> Result<Self, &'static str> {
        let mut selector = Self::default();
        rules.split_ascii_whitespace().try_for_each(|rule| selector.apply(rule))?;
        Ok(selector)
    }

    /// Applies a rule of `ACL SETUSER`.
    pub(super) fn apply(&mut self, rule: &str) -> Result<(), &'static str> {
        // Such a rule would be read back as another one.
        if rule.contains(|character: char| character.is_whitespace() || character == '\0') {
            return Err(SYNTAX);
        }

        match &*rule.to_ascii_lowercase() {
            "allkeys" | "~*" => self.keys = vec![(Glob::new("*")?, Right::ReadWrite)],
            "resetkeys" => self.keys.clear(),
            "allchannels" | "&*" => self.channels = vec![Glob::new("*")?],
            "resetchannels" => self.channels.clear(),
            // Valkey writes this into its ACL files. Here, every user has all databases.
            "alldbs" => {}
            "allcommands" | "+@all" => self.reset_commands(true),
            "nocommands" | "-@all" => self.reset_commands(false),
            lower => match rule.split_at_checked(1) {
                Some(("~", pattern)) => self.add_keys(pattern, Right::ReadWrite)?,
                Some(("%", rest)) => {
                    let (flags, pattern) = rest.split_once('~').unwrap_or((rest, ""));
                    let right = match &*flags.to_ascii_lowercase() {
                        "r" => Right::Read,
                        "w" => Right::Write,
                        "rw" | "wr" => Right::ReadWrite,
                        _ => return Err(SYNTAX),
                    };
                    self.add_keys(pattern, right)?;
                }
                Some(("&", _)) if self.has_all_channels() => return Err(AFTER_ALL_CHANNELS),
                Some(("&", pattern)) if self.has_pattern(pattern.as_bytes()) => {}
                Some(("&", pattern)) => self.channels.push(Glob::new(pattern)?),
                Some((sign @ ("+" | "-"), _)) => self.add_command(sign == "+", &lower[1..])?,
                _ => return Err(SYNTAX),
            },
        }
        Ok(())
    }

    fn reset_commands(&mut self, allows_all: bool) {
        self.allows_all = allows_all;
        self.commands.clear();
    }

    fn add_command(&mut self, allows: bool, name: &str) -> Result<(), &'static str> {
        let is_category = name.strip_prefix('@').is_some_and(|name| CATEGORIES.contains(name));
        if !is_category && AclCommand::find(name).is_none() {
            // The only other valid form is `+command|argument`, which allows one first argument.
            let (command, argument) = name.rsplit_once('|').ok_or(UNKNOWN)?;
            let command = AclCommand::find(command).ok_or(UNKNOWN)?;
            if !allows || !command.subcommands.is_empty() {
                return Err(UNKNOWN);
            }
            if command.name.contains('|') {
                return Err("Allowing first-arg of a subcommand is not supported");
            }
            if argument.is_empty() {
                return Err(SYNTAX);
            }
        }

        // The new rule supersedes the earlier ones that it covers.
        self.commands.retain(|old| !is_within(&old.name, name));
        self.commands.push(CommandRule { allows, name: name.into() });
        Ok(())
    }

    fn add_keys(&mut self, pattern: &str, right: Right) -> Result<(), &'static str> {
        if self.has_all_keys(Right::ReadWrite) {
            return Err(AFTER_ALL_KEYS);
        }

        match self.keys.iter_mut().find(|(known, _)| known.0.source() == pattern) {
            Some((_, known)) => *known = known.and(right),
            None => self.keys.push((Glob::new(pattern)?, right)),
        }
        if self.has_all_keys(Right::ReadWrite) {
            self.keys.retain(|(glob, _)| glob.is_all());
        }
        Ok(())
    }

    pub(super) fn is_unrestricted(&self) -> bool {
        self.allows_all
            && self.commands.is_empty()
            && self.has_all_keys(Right::ReadWrite)
            && self.has_all_channels()
    }

    pub(super) fn has_command(&self, command: &AclCommand, first_argument: &[u8]) -> bool {
        let matches = |rule: &&CommandRule| match rule.name.strip_prefix('@') {
            Some(category) => command.categories.contains(&category),
            None => {
                is_within(command.name, &rule.name)
                    || rule.name.split_once('|').is_some_and(|(name, argument)| {
                        name == command.name
                            && first_argument.eq_ignore_ascii_case(argument.as_bytes())
                    })
            }
        };
        self.commands.iter().rev().find(matches).map_or(self.allows_all, |rule| rule.allows)
    }

    /// As [`Self::has_command`], by name.
    pub(super) fn may_call(&self, command: &str, first_argument: &[u8]) -> bool {
        AclCommand::find(command).is_some_and(|known| self.has_command(known, first_argument))
    }

    fn patterns(&self, right: Right) -> impl Iterator<Item = &Glob> {
        self.keys.iter().filter(move |(_, given)| given.includes(right)).map(|(glob, _)| glob)
    }

    pub(super) fn has_key(&self, right: Right, name: &[u8]) -> bool {
        self.patterns(right).any(|glob| glob.matches(name))
    }

    pub(super) fn has_all_keys(&self, right: Right) -> bool {
        self.patterns(right).any(Glob::is_all)
    }

    pub(super) fn has_span(&self, right: Right, span: &Span) -> bool {
        self.patterns(right).any(|glob| glob.covers(span))
    }

    /// Whether it allows no effects.
    pub(super) fn only_reads(&self) -> bool {
        self.patterns(Right::Write).next().is_none()
            && (self.channels.is_empty()
                || !self.may_call("publish", b"") && !self.may_call("spublish", b""))
    }

    pub(super) fn has_channel(&self, name: &[u8]) -> bool {
        self.channels.iter().any(|glob| glob.matches(name))
    }

    /// As in Redis, the pattern of a subscription must equal that of a rule.
    pub(super) fn has_pattern(&self, pattern: &[u8]) -> bool {
        self.channels.iter().any(|glob| glob.is_all() || glob.0.source() == pattern)
    }

    fn has_all_channels(&self) -> bool {
        self.channels.iter().any(Glob::is_all)
    }

    /// Rules such as `-@all +get`, separated by spaces.
    pub fn command_rules(&self) -> String {
        let rule = |allows, name: &str| format!("{}{name}", if allows { '+' } else { '-' });
        let mut rules = vec![rule(self.allows_all, "@all")];
        rules.extend(self.commands.iter().map(|command| rule(command.allows, &command.name)));
        rules.join(" ")
    }

    /// Rules such as `%R~shop:*`, separated by spaces.
    pub fn key_rules(&self) -> String {
        let rule = |(glob, right): &(Glob, Right)| match right {
            Right::Read => format!("%R~{glob}"),
            Right::Write => format!("%W~{glob}"),
            Right::Any | Right::ReadWrite => format!("~{glob}"),
        };
        self.keys.iter().map(rule).collect::<Vec<_>>().join(" ")
    }

    /// Rules such as `&news`, separated by spaces.
    pub fn channel_rules(&self) -> String {
        self.channels.iter().map(|glob| format!("&{glob}")).collect::<Vec<_>>().join(" ")
    }
}

impl fmt::Display for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let reset = if self.has_all_channels() { "" } else { "resetchannels" };
        for rules in [&self.key_rules(), reset, &self.channel_rules()] {
            if !rules.is_empty() {
                write!(f, "{rules} ")?;
            }
        }
        f.write_str(&self.command_rules())
    }
}

/// Whether `name` is `command` or one of its subcommands.
fn is_within(name: &str, command: &str) -> bool {
    name.strip_prefix(command).is_some_and(|rest| rest.is_empty() || rest.starts_with('|'))
}

impl Glob {
    fn new(source: &str) -> Result<Self, &'static str> {
        let pattern = Pattern::new(source.as_bytes(), &mut Steps::default());
        Ok(Self(Arc::new(pattern.map_err(|_| "The pattern is too long")?)))
    }

    fn is_all(&self) -> bool {
        self.0.source() == "*"
    }

    fn matches(&self, name: &[u8]) -> bool {
        self.is_all() || self.0.matches(name, &mut Steps::default())
    }

    /// Whether all keys of a span match. Only patterns like `prefix*` can tell.
    fn covers(&self, span: &Span) -> bool {
        let mut own = (0..names::DATABASES).flat_map(|db| names::spans(db, self.0.prefix()));
        self.is_all() || self.0.is_prefix() && own.any(|own| span.clone().within(own) == *span)
    }
}

impl fmt::Display for Glob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&String::from_utf8_lossy(self.0.source()))
    }
}
