//! `ACL`. [`sagedb_users`] has the rules, and replicates the users.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use keyspace::commands;
use keyspace::redis::error::CommandError;
use keyspace::redis::reply::Reply;
use sagedb_types::clock::{Clock, SystemClock};
use sagedb_types::error::Error;
use sagedb_types::host;
use sagedb_types::kv::consistency::Consistency;
use sagedb_types::ring::hash::hex;
use sagedb_users::commands::CATEGORIES;
use sagedb_users::denials::{DenialEntry, LOG};
use sagedb_users::user::ADMIN_COMMAND;
use sagedb_users::{Account, DEFAULT_USER, Selector, User, UserTable};

use crate::resp::call::{LocalCall, map};
use crate::resp::commands::Client;
use crate::resp::commands::database::check_spans;
use crate::resp::reference;

impl Client {
    /// `ACL`
    pub(super) async fn acl(&mut self, call: &LocalCall<'_>) -> Result<Reply, CommandError> {
        let table = self.server.options.users.table();
        let find = |name: &Bytes| table.get(str::from_utf8(name).ok()?);

        Ok(match (&call.arg(1)?.to_ascii_lowercase()[..], &call.args[2..]) {
            (b"whoami", []) => Reply::bulk(self.about().user_name()),
            (b"users", []) => list(table.accounts().map(|account| &account.user.name)),
            (b"list", []) => {
                list(table.accounts().map(|account| self.visible(account).to_string()))
            }
            (b"getuser", [name]) => match find(name) {
                Some(account) => describe(&self.visible(account)),
                None => Reply::Nil,
            },
            (b"setuser", [name, rules @ ..]) => {
                let name = str::from_utf8(name)
                    .map_err(|_| CommandError::error("Usernames must be UTF-8"))?;
                self.change_users(|table| table.set(name, rules)).await?;
                Reply::OK
            }
            (b"deluser", names @ [_, ..]) => {
                let delete = |table: &mut UserTable| {
                    let names = names.iter().filter_map(|name| str::from_utf8(name).ok());
                    names.map(|name| table.delete(name).map(usize::from)).sum::<Result<usize, _>>()
                };

                // A cluster client sends the command to each port, and expects the same count from
                // all; see `broadcasts`.
                let mut at_port = 0;
                if self.about.endpoint.replica.is_some() {
                    let users = &self.server.options.users;
                    users.refresh(Consistency::Linearizable, self.deadline).await?;
                    let version = Some(users.version());
                    let existing = delete(&mut UserTable::clone(&users.table())).unwrap_or(0);
                    at_port = self.changes_at_port(call.args, existing, version).await;
                }

                Reply::count(self.change_users(delete).await?.max(at_port))
            }
            (b"save", []) => Reply::OK,
            (b"log", [_]) if call.is(2, "reset") => {
                LOG.lock().entries.clear();
                Reply::OK
            }
            (b"log", count @ ([] | [_])) => {
                let count =
                    if count.is_empty() { 10 } else { call.integer(2)?.try_into().unwrap_or(0) };
                Reply::Array(LOG.lock().entries.iter().take(count).map(describe_denial).collect())
            }
            (b"cat", []) => list(CATEGORIES.iter()),
            (b"cat", [category]) => {
                let unknown = || {
                    CommandError::error(format!("Unknown category '{}'", LocalCall::show(category)))
                };
                list(reference::commands_of(category).ok_or_else(unknown)?)
            }
            (b"genpass", [] | [_]) => generate_password(call)?,
            (b"dryrun", [name, args @ ..]) if !args.is_empty() => {
                let unknown =
                    || CommandError::error(format!("User '{}' not found", LocalCall::show(name)));
                dry_run(&find(name).ok_or_else(unknown)?.user, args)?
            }
            (b"cat" | b"genpass" | b"log", _) => {
                let text = "unknown subcommand or wrong number of arguments for";
                let name = LocalCall::show(&call.args[1]);
                return Err(CommandError::error(format!("{text} '{name}'. Try ACL HELP.")));
            }
            (name @ (b"help" | b"getuser" | b"setuser" | b"deluser" | b"dryrun"), _) => {
                return Err(CommandError::arity(&format!("acl|{}", name.escape_ascii())));
            }
            _ => return Err(call.unknown_subcommand()),
        })
    }

    /// Fails unless the user is an administrator.
    pub(super) fn check_admin(&self) -> Result<(), CommandError> {
        let Some(user) = self.user() else { return Ok(()) };
        user.check_command(ADMIN_COMMAND).map_err(|denial| self.deny(denial))
    }

    /// `CONFIG SET requirepass password`, of an administrator.
    pub(super) async fn require_password(&mut self, password: &[u8]) -> Result<(), CommandError> {
        let rule = if password.is_empty() { b"nopass".into() } else { [b">", password].concat() };
        self.change_users(|table| table.set(DEFAULT_USER, &[b"resetpass", &rule[..]])).await
    }

    /// Changes the users. As in Redis, this client stays logged in unless its user is deleted, and
    /// gets its reply in any case.
    async fn change_users<T>(
        &mut self,
        edit: impl Fn(&mut UserTable) -> Result<T, String>,
    ) -> Result<T, CommandError> {
        let server = Arc::clone(&self.server);
        let login = self.context.login.clone().ok_or_else(CommandError::syntax)?;

        // Hide this client from `disconnect_revoked`, so that it gets its reply.
        server.clients.lock().remove(&self.about.id);
        let changed = server.options.users.change(self.deadline, |table| {
            // Another node may just have revoked this administrator.
            table.check_unchanged(Some(&login))?;
            let output = edit(table)?;
            let own_account = table.get(&login.account.user.name);
            Ok((output, own_account.map(|account| login.with(account))))
        });
        let (output, new) = changed.await.map_err(|error| match error {
            Error::BadRequest(reason) => CommandError::error(reason),
            error => error.into(),
        })?;

        tracing::info!(user = login.account.user.name, from = %self.remote_ip(), "a change of users");
        server.disconnect_revoked();
        self.switch_to(new);
        Ok(output)
    }

    /// An account as this client may see it. Only administrators see the hashes of passwords.
    fn visible(&self, account: &Account) -> Account {
        let mut account = account.clone();
        if !self.may_call(ADMIN_COMMAND) {
            account.passwords.clear();
        }
        account
    }
}

fn list(texts: impl Iterator<Item = impl AsRef<str>>) -> Reply {
    Reply::Array(texts.map(|text| Reply::bulk(text.as_ref())).collect())
}

/// `ACL GETUSER`
fn describe(account: &Account) -> Reply {
    let rules = |selector: &Selector| {
        [
            ("commands", Reply::bulk(selector.command_rules())),
            ("keys", Reply::bulk(selector.key_rules())),
            ("channels", Reply::bulk(selector.channel_rules())),
        ]
    };

    // The first selector has the user's own rules, which Redis shows at the top level.
    let mut selectors = account.user.selectors.iter().map(rules);
    let mut fields = vec![
        ("flags", Reply::Set(account.flags().map(Reply::bulk).collect())),
        ("passwords", list(account.passwords.iter())),
    ];
    if let Some(own_rules) = selectors.next() {
        fields.extend(own_rules);
    }
    fields.push(("selectors", Reply::Array(selectors.map(map).collect())));
    map(fields)
}

fn describe_denial(entry: &DenialEntry) -> Reply {
    let age = Duration::from_millis(SystemClock.now_ms().saturating_sub(entry.updated));
    map([
        ("count", Reply::count(entry.count)),
        ("reason", Reply::bulk(entry.denial.reason.name())),
        ("context", Reply::bulk(entry.context)),
        ("object", Reply::bulk(&entry.denial.object)),
        ("username", Reply::bulk(&entry.denial.user)),
        ("age-seconds", Reply::Double(age.as_secs_f64())),
        ("client-info", Reply::bulk(&entry.client)),
        ("entry-id", Reply::count(entry.id)),
        ("timestamp-created", Reply::count(entry.created)),
        ("timestamp-last-updated", Reply::count(entry.updated)),
    ])
}

/// `ACL DRYRUN`
fn dry_run(user: &User, args: &[Bytes]) -> Result<Reply, CommandError> {
    let unknown =
        || CommandError::error(format!("Command '{}' not found", LocalCall::show(&args[0])));
    let command = commands::find(&args[0]).ok_or_else(unknown)?;
    command.check_arity(args)?;

    let checked =
        user.check_call(command, args).and_then(|()| check_spans(user, command.name, args));
    match checked {
        Ok(()) => Ok(Reply::OK),
        Err(denial) => Ok(Reply::bulk(denial.explain())),
    }
}

/// `ACL GENPASS [bits]`
fn generate_password(call: &LocalCall<'_>) -> Result<Reply, CommandError> {
    let bits = if call.args.len() > 2 { call.integer(2)? } else { 256 };
    let bits = usize::try_from(bits).ok().filter(|bits| (1..=4096).contains(bits));
    let text = "ACL GENPASS argument must be the number of bits for the output password, a positive number up to 4096";
    let digits = bits.ok_or_else(|| CommandError::error(text))?.div_ceil(4);

    // Each random number gives 16 hexadecimal digits.
    let bytes: Vec<u8> =
        (0..digits.div_ceil(16)).flat_map(|_| host::random().to_le_bytes()).collect();
    Ok(Reply::bulk(&hex(&bytes)[..digits]))
}
