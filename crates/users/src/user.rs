//! A user's permissions. They travel to the leader with each Redis request, because a script
//! reveals its commands only while it executes.

use std::fmt;

use bytes::Bytes;
use keyspace::command::{Command, Flag};
use keyspace::redis::names;
use sagedb_types::key::Key;
use sagedb_types::kv::scan::Span;
use sagedb_types::kv::write_id::IdempotencyKey;
use sagedb_types::ring::hash::Checksum;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use crate::commands::{AclCommand, Right};
use crate::denials::{Denial, DenialReason};
use crate::selector::Selector;

/// The longest text of one user's rules, in bytes.
pub(super) const RULES_BYTES_MAX: usize = 16 * 1024;
/// A user who may call this can get any right, and so is an administrator.
pub const ADMIN_COMMAND: &str = "acl|setuser";

/// A user's name and permissions, without passwords.
#[derive(Clone)]
pub struct User {
    /// The name.
    pub name: String,
    /// The root selector comes first.
    pub selectors: Vec<Selector>,
    /// The rules of each selector, in a line each.
    rules: String,
}

impl User {
    pub(super) fn new(name: String, selectors: Vec<Selector>) -> Self {
        let rules = selectors.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n");
        Self { name, selectors, rules }
    }

    /// Scopes an idempotency key to this user. Otherwise, another user could consume a key by
    /// guessing it.
    pub fn own(&self, key: &IdempotencyKey) -> Option<IdempotencyKey> {
        IdempotencyKey::new(&sha256(format!("{}\0{key}", self.name).as_bytes())).ok()
    }

    pub(super) fn is_unrestricted(&self) -> bool {
        self.selectors.iter().any(Selector::is_unrestricted)
    }

    /// Whether the user can neither change keys nor publish.
    pub fn only_reads(&self) -> bool {
        self.selectors.iter().all(Selector::only_reads)
    }

    /// Checks a call's command, and the keys and channels that it names.
    pub fn check_call(&self, command: &Command, args: &[Bytes]) -> Result<(), Denial> {
        if self.is_unrestricted() || command.has(Flag::NoAuth) {
            return Ok(());
        }
        let Some(called) = AclCommand::of(command, args) else {
            return Err(self.denial(DenialReason::Command, command.name.as_bytes()));
        };

        // The error names the argument at which the selector that got furthest has failed.
        let mut denied = (0, DenialReason::Command, called.name.as_bytes());
        let first_argument = args.get(1).map_or(&[][..], |arg| arg);
        for selector in &self.selectors {
            if !selector.has_command(called, first_argument) {
                continue;
            }

            let keys = called.keys(command, args);
            let keys = keys.map(|(key, right)| (selector.has_key(right, key), &key[..]));
            let reads_all = called.name == "monitor" || called.has_lookups(args);
            let all = reads_all.then(|| (selector.has_all_keys(Right::Read), &b"*"[..]));
            let channels = called.channels(args).iter().map(|name| {
                let is_allowed = match called.name {
                    "psubscribe" => selector.has_pattern(name),
                    _ => selector.has_channel(name),
                };
                (is_allowed, &name[..])
            });

            let mut checks = keys.chain(all).chain(channels).enumerate();
            let Some((at, (_, name))) = checks.find(|(_, (is_allowed, _))| !is_allowed) else {
                return Ok(());
            };
            if at >= denied.0 {
                let is_key = called.channels(args).is_empty();
                denied = (at, if is_key { DenialReason::Key } else { DenialReason::Channel }, name);
            }
        }
        Err(self.denial(denied.1, denied.2))
    }

    /// Checks a command or subcommand without keys.
    pub fn check_command(&self, command: &str) -> Result<(), Denial> {
        self.check(&[command], b"", |_| true)
    }

    /// Checks that one selector has these commands, and a right on a key.
    pub fn check_key(&self, commands: &[&str], right: Right, key: &Key) -> Result<(), Denial> {
        if names::is_internal(key) {
            // Functions run with the rights of their callers, and a migration can suspend expiry.
            if right.includes(Right::Write) {
                self.check_command(ADMIN_COMMAND)?;
            }
            return self.check(commands, b"*", |selector| selector.has_all_keys(right));
        }
        let name = names::split(key).1;
        self.check(commands, &name, |selector| selector.has_key(right, &name))
    }

    /// The same for all keys of a span.
    pub fn check_span(&self, commands: &[&str], right: Right, span: &Span) -> Result<(), Denial> {
        self.check(commands, b"*", |selector| selector.has_span(right, span))
    }

    /// Checks the keys of `FLUSHDB` or `FLUSHALL`.
    pub fn check_flush(&self, span: &Span) -> Result<(), Denial> {
        let check = |command| self.check_span(&[command], Right::Write, span);
        check("flushall").or_else(|_| check("flushdb"))
    }

    /// Checks that the user could get to a database. Connections start in database 0.
    pub fn check_database(&self, database: u8) -> Result<(), Denial> {
        let may_select =
            |selector: &Selector| selector.may_call("select", database.to_string().as_bytes());
        if database == 0 || self.selectors.iter().any(may_select) {
            return Ok(());
        }
        Err(self.denial(DenialReason::Command, b"select"))
    }

    /// Whether no key is hidden from the user.
    pub fn reads_all_keys(&self) -> bool {
        self.selectors.iter().any(|selector| selector.has_all_keys(Right::Read))
    }

    /// Whether the user may see the commands of other users, which needs the rights for `MONITOR`.
    pub fn sees_all_commands(&self) -> bool {
        self.reads_all_keys() && self.check_command("monitor").is_ok()
    }

    /// Whether the user may see the clients of other users, which needs the right to kill them.
    pub fn sees_all_clients(&self) -> bool {
        self.check_command("client|kill").is_ok()
    }

    /// Whether the user may publish and subscribe to a channel.
    pub fn has_channel(&self, name: &[u8]) -> bool {
        self.selectors.iter().any(|selector| selector.has_channel(name))
    }

    /// Whether the user may `PSUBSCRIBE` to a pattern.
    pub fn has_pattern(&self, pattern: &[u8]) -> bool {
        self.selectors.iter().any(|selector| selector.has_pattern(pattern))
    }

    fn check(
        &self,
        commands: &[&str],
        name: &[u8],
        has_keys: impl Fn(&Selector) -> bool,
    ) -> Result<(), Denial> {
        let mut denied = None;
        for selector in &self.selectors {
            match commands.iter().find(|command| !selector.may_call(command, b"")) {
                Some(command) => {
                    denied = denied.or(Some((DenialReason::Command, command.as_bytes())));
                }
                None if has_keys(selector) => return Ok(()),
                None => denied = Some((DenialReason::Key, name)),
            }
        }

        let (reason, object) = denied.unwrap_or((DenialReason::Key, name));
        Err(self.denial(reason, object))
    }

    fn denial(&self, reason: DenialReason, object: &[u8]) -> Denial {
        Denial::new(&self.name, reason, object)
    }
}

impl PartialEq for User {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name && self.rules == other.rules
    }
}

impl Eq for User {}

impl fmt::Debug for User {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("User").field(&self.name).field(&self.rules).finish()
    }
}

impl Serialize for User {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        (&self.name, &self.rules).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for User {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let (name, rules) = <(String, String)>::deserialize(deserializer)?;
        if rules.len() > RULES_BYTES_MAX {
            return Err(de::Error::custom("too many rules"));
        }
        let selectors = rules.lines().map(Selector::parse).collect::<Result<_, _>>();
        Ok(Self { name, selectors: selectors.map_err(de::Error::custom)?, rules })
    }
}

/// In hex digits.
pub fn sha256(bytes: &[u8]) -> String {
    let mut checksum = Checksum::default();
    checksum.update(bytes);
    checksum.hex()
}
