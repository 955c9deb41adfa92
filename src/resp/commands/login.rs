//! Authentication. If `AUTH` or `HELLO` fails, the connection is as it was before.

use bytes::Bytes;
use keyspace::redis::error::CommandError;
use keyspace::redis::reply::{Protocol, Reply};
use sagedb_scripts::REDIS_VERSION;
use sagedb_types::error::{Error, NotAllowed};
use sagedb_types::kv::consistency::Consistency;
use sagedb_users::denials::DenialReason;
use sagedb_users::{DEFAULT_USER, Denial, Login, UserTable};

use crate::resp::RespServer;
use crate::resp::call::{LocalCall, map};
use crate::resp::commands::Client;
use crate::resp::commands::clients::{ClientInfo, plain};
use crate::resp::pubsub::{ChannelKind, RelaySource, may_subscribe};
use crate::resp::reference::module_list;
use crate::resp::session::Change;

impl Client {
    /// `AUTH [name] token`
    pub(super) async fn auth(&mut self, call: &LocalCall<'_>) -> Result<Reply, CommandError> {
        // The provisional users may need no password, although the users of the cluster do.
        if self.server.options.users.table().anonymous().is_some() {
            self.load_users().await?;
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
            None => self.context.protocol,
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

        // Parse all options first, so that an invalid one changes nothing.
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
        if self.context.login.is_none() {
            return Err(CommandError::Refused("NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO <proto> AUTH <user> <pass> option can be used to authenticate the client and select the RESP protocol version at the same time".into()));
        }
        if let Some(name) = client_name {
            self.about.name = name;
        }
        self.changes.push(Change::Protocol(protocol));

        let number = if protocol == Protocol::Resp3 { 3 } else { 2 };
        let primary =
            self.server.node.advertising.primary_of(&self.server.kv, &self.about.endpoint);
        let is_sentinel = self.about.endpoint.is_sentinel;
        let modules = if is_sentinel { Reply::Array(Vec::new()) } else { module_list() };
        let fields = [
            ("server", Reply::bulk("redis")),
            ("version", Reply::bulk(REDIS_VERSION)),
            ("proto", Reply::Integer(number)),
            ("id", Reply::count(self.about.id)),
            ("mode", Reply::bulk(self.about.endpoint.mode())),
            ("role", Reply::bulk(if primary.is_some() { "replica" } else { "master" })),
            ("modules", modules),
        ];

        // A Sentinel reports no role.
        let fields = fields.into_iter().filter(|(name, _)| !is_sentinel || *name != "role");
        let zone = self.server.node.advertising.options.zone.as_ref();
        Ok(map(fields.chain(zone.map(|zone| ("availability_zone", Reply::bulk(zone))))))
    }

    async fn log_in(&mut self, name: &[u8], password: &[u8]) -> Result<(), CommandError> {
        let name = String::from_utf8_lossy(name);
        let login = self.server.options.users.log_in(&name, password).await;
        let Some(login) = login.map_err(unchecked)? else {
            self.deny(Denial::new(&name, DenialReason::Auth, b"AUTH"));
            return Err(Error::NotAllowed(NotAllowed::Login).into());
        };
        self.switch_to(Some(login));
        Ok(())
    }

    /// Changes the login. Ends the connection if there is no login, or if the new user lacks the
    /// right to something that the client listens to.
    pub(super) fn switch_to(&mut self, login: Option<Login>) {
        match login {
            Some(login) if self.about().can_become(&login) => {
                self.change_context(|context| context.log_in(login.clone()));
                self.changes.push(Change::Login(login));
            }
            _ => self.changes.push(Change::Quit),
        }
    }

    /// Waits until this node knows the users of the cluster.
    pub(in crate::resp) async fn load_users(&self) -> Result<(), CommandError> {
        let users = &self.server.options.users;
        users.load(Consistency::Linearizable, self.deadline).await.map_err(unchecked)
    }

    /// Logs a denial, and returns its error.
    pub(super) fn deny(&self, denial: Denial) -> CommandError {
        self.log_denial(&denial, "toplevel");
        denial.into()
    }

    pub(super) fn log_denial(&self, denial: &Denial, context: &'static str) {
        denial.log(context, self.about().to_string().trim_end().into());
    }
}

/// The error if the users can't be read. It must not look like a wrong password.
fn unchecked(error: Error) -> CommandError {
    match error.into() {
        CommandError::Refused(text) => CommandError::Unavailable(text),
        error => error,
    }
}

impl ClientInfo {
    fn is_revoked_by(&self, users: &UserTable) -> bool {
        let Some(login) = &self.login else { return false };
        match users.renew(login) {
            Some(new) => !self.can_become(&new),
            None => true,
        }
    }

    /// Whether the connection can go on with other rights.
    fn can_become(&self, login: &Login) -> bool {
        if self.endpoint.is_sentinel {
            // Every user may listen there.
            return true;
        }

        // An unrestricted or unchanged user loses no right.
        let old = self.login.as_ref().and_then(Login::user);
        let Some(user) = login.user() else { return true };
        if old == Some(user) {
            return true;
        }

        // Monitors, invalidations and keyspace events depend on the rights that they began with.
        if self.is_monitor || self.is_tracking {
            return false;
        }
        let Some(subscriber) = self.subscriber.upgrade() else { return true };
        if subscriber.needs(RelaySource::Keys) {
            return false;
        }

        for kind in [ChannelKind::Channel, ChannelKind::Pattern, ChannelKind::Sharded] {
            if !subscriber.names(kind).iter().all(|name| may_subscribe(user, kind, name)) {
                return false;
            }
        }
        true
    }
}

impl RespServer {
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
        for client in clients.values().filter(|client| client.is_revoked_by(&table)) {
            client.closing.cancel();
        }
    }

    /// Whether the current users end the connection of a client.
    pub(in crate::resp) fn is_revoked(&self, client: u64) -> bool {
        let table = self.options.users.table();
        self.clients.lock().get(&client).is_some_and(|client| client.is_revoked_by(&table))
    }
}
