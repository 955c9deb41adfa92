//! Authentication and authorization. If `AUTH` or `HELLO` fails, the connection is as it was
//! before.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use keyspace::command::Command;

use crate::backend::RedisKv;
use crate::protocol::redis::Argv;
use crate::resp::RespServer;
use crate::resp::call::{LocalCall, map};
use crate::resp::pubsub::{ChannelKind, RelaySource, Subscriber, may_subscribe};
use crate::resp::session::RespSession;
use crate::resp::session::clients::{ClientInfo, plain};
use crate::scripts::REDIS_VERSION;
use crate::types::error::{Error, NotAllowed};
use crate::types::kv::consistency::Consistency;
use crate::users::commands::AclCommand;
use crate::users::denials::DenialReason;
use crate::users::user::UNRESTRICTED_COMMANDS;
use crate::users::{DEFAULT_USER, Denial, Login};
use keyspace::redis::error::CommandError;
use keyspace::redis::reply::{Protocol, Reply};

/// The commands that a node answers before it has read the users, and so without a quorum.
/// If it refused `MULTI` or `SELECT`, the rest of a pipeline could execute without them.
const PROVISIONAL: [&str; 7] = ["command", "discard", "exec", "info", "multi", "ping", "select"];
/// The same for the subcommands of `CLIENT`: those of a handshake.
const PROVISIONAL_CLIENT: [&str; 5] =
    ["getname", "id", "maint_notifications", "setinfo", "setname"];

impl<K: RedisKv> RespSession<K> {
    /// `AUTH [name] token`
    pub(super) async fn auth(&mut self, call: &LocalCall<'_>) -> Result<Reply, CommandError> {
        if self.server.options.users.table().anonymous().is_some() {
            let loaded = self.server.options.users.load(Consistency::Linearizable, self.deadline);
            // See `log_in`.
            loaded.await.inspect_err(|_| self.has_quit = true)?;
        }
        match call.args {
            [_, token] if self.server.options.users.table().is_superfluous(token) => {
                let text = "AUTH <password> called without any password configured for the default user. Are you sure your configuration is correct?";
                return Err(CommandError::error(text));
            }
            [_, token] => self.log_in(DEFAULT_USER.as_bytes(), token).await?,
            [_, name, token] => self.log_in(name, token).await?,
            _ => return Err(CommandError::syntax()),
        }
        Ok(Reply::OK)
    }

    /// `HELLO [version [AUTH name token] [SETNAME name]]`
    pub(super) async fn hello(&mut self, call: &LocalCall<'_>) -> Result<Reply, CommandError> {
        let protocol = match call.args.get(1).map(|_| call.integer(1)) {
            None => self.protocol,
            Some(Ok(2)) => Protocol::Resp2,
            Some(Ok(3)) => Protocol::Resp3,
            Some(Ok(_)) => {
                return Err(CommandError::Refused("NOPROTO unsupported protocol version".into()));
            }
            Some(Err(_)) => {
                return Err(CommandError::error(
                    "Protocol version is not an integer or out of range",
                ));
            }
        };
        let is = |option: &Bytes, name: &str| option.eq_ignore_ascii_case(name.as_bytes());
        let mut login = None;
        let mut client_name = None;
        let mut options = call.args.get(2..).unwrap_or_default();
        loop {
            options = match options {
                [] => break,
                [option, name, token, rest @ ..] if is(option, "auth") => {
                    login = Some((name, token));
                    rest
                }
                [option, name, rest @ ..] if is(option, "setname") => {
                    client_name = Some(plain(name, "Client names")?);
                    rest
                }
                [option, ..] => {
                    let option = option[..option.len().min(128)].escape_ascii();
                    return Err(CommandError::error(format!(
                        "Syntax error in HELLO option '{option}'"
                    )));
                }
            };
        }
        if let Some((name, token)) = login {
            self.log_in(name, token).await?;
        }
        if !self.is_known() {
            return Err(CommandError::Refused("NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO <proto> AUTH <user> <pass> option can be used to authenticate the client and select the RESP protocol version at the same time".into()));
        }
        if let Some(name) = client_name {
            self.about.name = name;
        }
        self.protocol = protocol;
        let number = if protocol == Protocol::Resp3 { 3 } else { 2 };
        let primary = self.server.discovery.primary_of(&*self.server.kv, &self.about.endpoint);
        let fields = [
            ("server", Reply::bulk("redis")),
            ("version", Reply::bulk(REDIS_VERSION)),
            ("proto", Reply::Integer(number)),
            ("id", Reply::count(self.about.id)),
            ("mode", Reply::bulk(self.about.endpoint.mode())),
            ("role", Reply::bulk(if primary.is_some() { "replica" } else { "master" })),
            ("modules", Reply::Array(Vec::new())),
        ];
        let zone = self.server.discovery.options.zone.as_ref();
        Ok(map(fields.into_iter().chain(zone.map(|zone| ("availability_zone", Reply::bulk(zone))))))
    }

    async fn log_in(&mut self, name: &[u8], password: &[u8]) -> Result<(), CommandError> {
        let name = String::from_utf8_lossy(name);
        let version = self.server.options.users.version();
        let login = self.server.options.users.log_in(&name, password).await;
        // If the password can't be checked, later commands must not execute as another user.
        let Some(login) = login.inspect_err(|_| self.has_quit = true)? else {
            self.deny(Denial::new(&name, DenialReason::Auth, b"AUTH"));
            return Err(Error::NotAllowed(NotAllowed::Login).into());
        };
        self.users_version = version;
        self.switch_to(Some(login));
        Ok(())
    }

    /// Changes the login. Ends the connection if there is none, or if it lacks the right for what
    /// the client is listening to.
    pub(super) fn switch_to(&mut self, login: Option<Login>) {
        let login = login.filter(|login| self.about().can_become(login));
        let Some(login) = login else {
            self.has_quit = true;
            return;
        };
        self.is_importing &= login.user().map(Arc::as_ref) == self.user();
        self.login = Some(login);
        self.show();
    }

    /// Applies changes of the client's user.
    ///
    /// # Errors
    /// If the client must be disconnected.
    pub(super) fn renew_login(&mut self) -> io::Result<()> {
        let version = self.server.options.users.version();
        if let Some(login) = self.login.as_ref().filter(|_| version != self.users_version) {
            self.switch_to(self.server.options.users.table().renew(login));
            if self.has_quit {
                return Err(io::Error::other("the user was revoked"));
            }
            self.users_version = version;
        }
        Ok(())
    }

    /// Fails if the rights have changed since the pending commands were authorized.
    pub(super) fn check_login_unchanged(&self) -> io::Result<()> {
        let users = &self.server.options.users;
        if users.version() == self.users_version {
            return Ok(());
        }
        users.table().check_unchanged(self.login.as_ref()).map_err(io::Error::other)
    }

    /// Waits until this node knows the users, and logs a client in if that needs no password.
    pub(super) async fn load_login(
        &mut self,
        command: &Command,
        args: &Argv,
    ) -> Result<(), CommandError> {
        let users = Arc::clone(&self.server.options.users);
        let is_unrestricted = UNRESTRICTED_COMMANDS.contains(&command.name);
        let is_provisional = match (command.name, args.get(1)) {
            ("client", Some(name)) => {
                PROVISIONAL_CLIENT.iter().any(|it| name.eq_ignore_ascii_case(it.as_bytes()))
            }
            (name, _) => PROVISIONAL.contains(&name),
        };
        if !is_unrestricted && !is_provisional {
            users.load(Consistency::Linearizable, self.deadline).await?;
        }
        let is_loaded = users.is_loaded();
        if self.login.is_none() {
            self.users_version = users.version();
            self.login = users.table().anonymous();
            self.show();
        }
        let is_valid = self.renew_login().is_ok() && self.login.is_some();
        self.has_current_login = is_valid && is_loaded;
        if is_valid || is_unrestricted {
            return Ok(());
        }
        Err(CommandError::Refused("NOAUTH Authentication required.".into()))
    }

    /// Checks a call against the rules of the client's user.
    pub(super) fn authorize(&self, args: &Argv) -> Result<(), CommandError> {
        let (Some(user), Some(command)) = (self.user(), args.command()) else { return Ok(()) };
        user.check_call(command, args).map_err(|denial| {
            // Clients try newer subcommands when they connect. That is not worth an entry of the
            // log.
            if AclCommand::is_unknown_subcommand(command, args) {
                denial.into()
            } else {
                self.deny(denial)
            }
        })
    }

    /// Protects the later commands of a pipeline from the denial of this one.
    pub(super) fn after_denial(&mut self, command: &Command) {
        match command.name {
            "exec" => drop(self.discard()),
            // The users of the cluster may allow what the provisional ones deny.
            "multi" | "select" if !self.has_current_login => self.has_quit = true,
            _ => {}
        }
    }

    /// Logs a denial, and returns its error.
    pub(super) fn deny(&self, denial: Denial) -> CommandError {
        let context = if self.queue.is_some() { "multi" } else { "toplevel" };
        denial.log(context, self.about().to_string().trim_end().into());
        denial.into()
    }
}

impl ClientInfo {
    /// Whether the connection can go on with other rights.
    fn can_become(&self, login: &Login) -> bool {
        let old = self.login.as_ref().and_then(Login::user);
        let Some(user) = login.user().filter(|user| old != Some(user)) else { return true };
        let keeps = |subscriber: Arc<Subscriber>| {
            let kinds = [ChannelKind::Channel, ChannelKind::Pattern, ChannelKind::Sharded];
            let keeps =
                |kind| subscriber.names(kind).iter().all(|it| may_subscribe(user, kind, it));
            !subscriber.needs(RelaySource::Keys) && kinds.into_iter().all(keeps)
        };
        // Monitors, invalidations and keyspace events depend on the rights that they began with.
        !self.is_monitor && !self.is_tracking && self.subscriber.upgrade().is_none_or(keeps)
    }
}

impl<K> RespServer<K> {
    /// Ends connections whenever their users are revoked. Never returns.
    pub(in crate::resp) async fn follow_users(&self) {
        let mut changes = self.options.users.changes();
        while changes.changed().await.is_ok() {
            self.disconnect_revoked();
        }
    }

    pub(super) fn disconnect_revoked(&self) {
        let clients = self.clients.lock();
        let table = self.options.users.table();
        for client in clients.values() {
            let goes_on = |login| table.renew(login).is_some_and(|new| client.can_become(&new));
            if !client.login.as_ref().is_none_or(goes_on) {
                client.closing.cancel();
            }
        }
    }
}
