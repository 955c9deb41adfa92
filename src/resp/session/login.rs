//! `AUTH` and `HELLO`. If one of them fails, the connection is as it was before.

use bytes::Bytes;

use crate::backend::RedisKv;
use crate::resp::call::{LocalCall, map};
use crate::resp::session::RespSession;
use crate::resp::session::clients::plain;
use crate::scripts::REDIS_VERSION;
use crate::types::error::{Error, NotAllowed};
use keyspace::redis::error::CommandError;
use keyspace::redis::reply::{Protocol, Reply};

/// The user of a server without users. Clients also send this name if they know none.
const DEFAULT_USER: &str = "default";

impl<K: RedisKv> RespSession<K> {
    /// `AUTH [name] token`
    pub(super) fn auth(&mut self, call: &LocalCall<'_>) -> Result<Reply, CommandError> {
        match call.args {
            [_, _] if self.server.options.users.is_none() => {
                let text = "AUTH <password> called without any password configured for the default user. Are you sure your configuration is correct?";
                return Err(CommandError::error(text));
            }
            [_, token] => self.log_in(DEFAULT_USER.as_bytes(), token)?,
            [_, name, token] => self.log_in(name, token)?,
            _ => return Err(CommandError::syntax()),
        }
        Ok(Reply::OK)
    }

    /// `HELLO [version [AUTH name token] [SETNAME name]]`
    pub(super) fn hello(&mut self, call: &LocalCall<'_>) -> Result<Reply, CommandError> {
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
        let (mut login, mut client_name) = (None, None);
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
            self.log_in(name, token)?;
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

    fn log_in(&mut self, name: &[u8], token: &[u8]) -> Result<(), CommandError> {
        let [name, token] = [name, token].map(String::from_utf8_lossy);
        let name = Some(&*name).filter(|name| *name != DEFAULT_USER);
        match (&self.server.options.users, name) {
            (Some(users), _) => {
                let user = Some(users.log_in(name, &token, Some(self.from()))?);
                // Monitors and invalidations depend on the rights that they began with.
                self.has_quit |=
                    self.user != user && (self.monitor.is_some() || self.caching.is_some());
                self.is_importing &= self.user == user;
                self.user = user;
            }
            // As in Redis, the default user has no password, and so accepts any.
            (None, None) => {}
            (None, Some(_)) => return Err(Error::NotAllowed(NotAllowed::Login).into()),
        }
        Ok(())
    }
}
