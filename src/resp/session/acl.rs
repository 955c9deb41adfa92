//! The `ACL` commands that only read. `sage user` changes users.

use std::sync::Arc;

use bytes::Bytes;
use keyspace::command::Access;
use keyspace::commands;
use keyspace::redis::error::CommandError;
use keyspace::redis::names;
use keyspace::redis::reply::Reply;

use crate::backend::RedisKv;
use crate::resp::call::{LocalCall, map};
use crate::resp::reference;
use crate::resp::session::RespSession;
use crate::types::host;
use crate::types::ring::hash::hex;
use crate::users::{Grant, Right, User};

impl<K: RedisKv> RespSession<K> {
    /// `ACL`
    pub(super) fn acl(&self, call: &LocalCall<'_>) -> Result<Reply, CommandError> {
        let (users, list) = (self.visible_users(), |texts: Vec<String>| {
            Reply::Array(texts.into_iter().map(Reply::bulk).collect())
        });
        let named = |name: &Bytes| users.iter().find(|user| user.name.as_bytes() == name);
        Ok(match (&call.arg(1)?.to_ascii_lowercase()[..], &call.args[2..]) {
            (b"whoami", []) => Reply::bulk(self.about().user_name()),
            (b"users", []) => list(users.iter().map(|user| user.name.clone()).collect()),
            (b"list", []) => list(users.iter().map(|user| self.rules(user)).collect()),
            (b"getuser", [name]) => named(name).map_or(Reply::Nil, |user| {
                map([
                    ("flags", Reply::Set(self.flags().split(' ').map(Reply::bulk).collect())),
                    ("passwords", Reply::Array(Vec::new())),
                    ("commands", Reply::bulk(command_rules(user))),
                    ("keys", Reply::bulk(patterns(user, key_marker))),
                    ("channels", Reply::bulk(patterns(user, |_| "&"))),
                    ("selectors", Reply::Array(Vec::new())),
                ])
            }),
            (b"cat", []) => list(reference::categories().map(Into::into).collect()),
            (b"cat", [category]) => {
                let unknown = || {
                    CommandError::error(format!("Unknown category '{}'", LocalCall::show(category)))
                };
                list(
                    reference::commands_of(category).ok_or_else(unknown)?.map(Into::into).collect(),
                )
            }
            (b"genpass", [] | [_]) => generate_password(call)?,
            (b"dryrun", [name, args @ ..]) if !args.is_empty() => {
                let unknown =
                    || CommandError::error(format!("User '{}' not found", LocalCall::show(name)));
                self.dry_run(named(name).ok_or_else(unknown)?, args)?
            }
            _ => return Err(call.unknown_subcommand()),
        })
    }

    /// All users for an administrator, and otherwise only the client's own.
    fn visible_users(&self) -> Vec<Arc<User>> {
        match &self.server.options.users {
            Some(users) if self.check_admin().is_ok() => users.all(),
            Some(_) => self.user.iter().cloned().collect(),
            None => {
                let grants = vec![Grant { prefix: String::new(), right: Right::Admin }];
                vec![Arc::new(User { name: "default".into(), token_hashes: Vec::new(), grants })]
            }
        }
    }

    fn flags(&self) -> &'static str {
        if self.server.options.users.is_some() { "on" } else { "on nopass" }
    }

    /// A user's rights in Redis's notation. The hashes of tokens are never shown.
    fn rules(&self, user: &User) -> String {
        let rules =
            [patterns(user, key_marker), patterns(user, |_| "&"), command_rules(user).into()];
        let rules: Vec<_> = rules.into_iter().filter(|rule| !rule.is_empty()).collect();
        format!("user {} {} {}", user.name, self.flags(), rules.join(" "))
    }

    /// Whether a user has the rights on the keys that a command declares.
    fn dry_run(&self, user: &User, args: &[Bytes]) -> Result<Reply, CommandError> {
        let unknown =
            || CommandError::error(format!("Command '{}' not found", LocalCall::show(&args[0])));
        let command = commands::find(&args[0]).ok_or_else(unknown)?;
        command.check_arity(args)?;
        let right = if command.access_of(args) > Access::Read { Right::Write } else { Right::Read };
        for name in command.keys_of(args) {
            if let Err(refused) = user.check_key(right, &names::key(self.database, name)?) {
                return Ok(Reply::bulk(refused.to_string()));
            }
        }
        Ok(Reply::OK)
    }
}

fn key_marker(right: Right) -> &'static str {
    if right == Right::Read { "%R~" } else { "~" }
}

fn patterns(user: &User, marker: fn(Right) -> &'static str) -> String {
    let pattern = |Grant { prefix, right }: &Grant| {
        let escaped = prefix
            .chars()
            .flat_map(|it| "*?[]\\".contains(it).then_some('\\').into_iter().chain([it]));
        format!("{}{}*", marker(*right), escaped.collect::<String>())
    };
    user.grants.iter().map(pattern).collect::<Vec<_>>().join(" ")
}

fn command_rules(user: &User) -> &'static str {
    let is_admin = user.grants.iter().any(|it| it.right == Right::Admin && it.prefix.is_empty());
    if is_admin { "+@all" } else { "+@all -@admin" }
}

/// `ACL GENPASS [bits]`
fn generate_password(call: &LocalCall<'_>) -> Result<Reply, CommandError> {
    let bits = if call.args.len() > 2 { call.integer(2)? } else { 256 };
    let bits = usize::try_from(bits).ok().filter(|bits| (1..=4096).contains(bits));
    let text = "ACL GENPASS argument must be the number of bits for the output password, a positive number up to 4096";
    let digits = bits.ok_or_else(|| CommandError::error(text))?.div_ceil(4);
    let bytes: Vec<u8> =
        (0..digits.div_ceil(16)).flat_map(|_| host::random().to_le_bytes()).collect();
    Ok(Reply::bulk(&hex(&bytes)[..digits]))
}
