//! The clients of a port: `CLIENT LIST` shows them, and `CLIENT KILL` disconnects them.

use std::collections::BTreeMap;
use std::fmt;
use std::mem::discriminant;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Weak};
use std::time::Instant;

use bytes::Bytes;
use keyspace::encoding::number::integer;
use keyspace::redis::error::CommandError;
use keyspace::redis::reply::{Protocol, Reply};
use parking_lot::Mutex;
use sagedb_types::host;
use sagedb_users::{DEFAULT_USER, Login};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::backend::RedisKv;
use crate::resp::advertising::ClientEndpoint;
use crate::resp::call::LocalCall;
use crate::resp::commands::Client;
use crate::resp::pubsub::{Invalidations, Subscriber};
use crate::resp::session::Change;

/// The longest name of a client, in bytes.
const NAME_BYTES_MAX: usize = 256;
/// The subcommands with a fixed number of arguments, which includes both names.
const ARITIES: [(&str, usize); 11] = [
    ("caching", 3),
    ("getname", 2),
    ("getredir", 2),
    ("id", 2),
    ("info", 2),
    ("no-evict", 3),
    ("no-touch", 3),
    ("setinfo", 4),
    ("setname", 3),
    ("trackinginfo", 2),
    ("unpause", 2),
];

/// All clients by id.
pub(in crate::resp) type ClientTable = Mutex<BTreeMap<u64, ClientInfo>>;

/// The metadata of a client that `CLIENT LIST` shows.
#[derive(Clone, Debug)]
pub(in crate::resp) struct ClientInfo {
    pub(in crate::resp) id: u64,
    pub(in crate::resp) endpoint: ClientEndpoint,
    pub(super) name: Bytes,
    /// The name and the version of the client's library.
    pub(super) library: [Bytes; 2],
    pub(super) login: Option<Login>,
    pub(super) subscriber: Weak<Subscriber>,
    pub(super) is_monitor: bool,
    pub(super) database: u8,
    pub(super) protocol: Protocol,
    pub(in crate::resp) is_subscribed: bool,
    pub(in crate::resp) is_tracking: bool,
    /// Set while the client is blocked. Unblocks it with a reply.
    pub(in crate::resp) unblock: Option<mpsc::Sender<Reply>>,
    /// The invalidations for this client's cache, or for clients that redirect to this one.
    pub(super) invalidations: Arc<Invalidations>,
    /// The last command, and when it came.
    pub(super) command: &'static str,
    pub(super) active: Instant,
    pub(super) connected: Instant,
    /// Closes the connection.
    pub(in crate::resp) closing: CancellationToken,
    /// Whether the server expects no commands from the client.
    pub(super) may_be_silent: Arc<AtomicBool>,
}

impl ClientInfo {
    pub(super) fn new(id: u64, endpoint: ClientEndpoint, may_be_silent: Arc<AtomicBool>) -> Self {
        let now = host::now();
        Self {
            id,
            endpoint,
            name: Bytes::new(),
            library: <[Bytes; 2]>::default(),
            login: None,
            subscriber: Weak::new(),
            is_monitor: false,
            database: 0,
            protocol: Protocol::default(),
            is_subscribed: false,
            is_tracking: false,
            unblock: None,
            invalidations: Arc::default(),
            command: "NULL",
            active: now,
            connected: now,
            closing: CancellationToken::new(),
            may_be_silent,
        }
    }

    pub(super) fn user_name(&self) -> &str {
        self.login.as_ref().map_or(DEFAULT_USER, |login| &login.account.user.name)
    }
}

impl fmt::Display for ClientInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { id, name, library, database, command, .. } = self;
        let ClientEndpoint { remote: address, local, .. } = self.endpoint;
        let age = self.connected.elapsed().as_secs();
        let idle = self.active.elapsed().as_secs();
        let flags = if self.unblock.is_some() {
            'b'
        } else if self.is_subscribed {
            'P'
        } else if self.is_tracking {
            't'
        } else {
            'N'
        };

        let name = String::from_utf8_lossy(name);
        let version = String::from_utf8_lossy(&library[1]);
        let library = String::from_utf8_lossy(&library[0]);
        let user = self.user_name();
        let resp = if self.protocol == Protocol::Resp3 { 3 } else { 2 };

        writeln!(
            f,
            "id={id} addr={address} laddr={local} name={name} age={age} idle={idle} flags={flags} db={database} cmd={command} user={user} lib-name={library} lib-ver={version} resp={resp}"
        )
    }
}

impl<K: RedisKv> Client<K> {
    /// `CLIENT`
    pub(super) fn client(&mut self, call: &LocalCall<'_>) -> Result<Reply, CommandError> {
        let lowercase =
            |at: usize| call.args.get(at).map(|arg| arg.to_ascii_lowercase()).unwrap_or_default();

        for (name, arity) in ARITIES {
            if call.is(1, name) && call.args.len() != arity {
                return Err(CommandError::arity(&format!("client|{name}")));
            }
        }

        match &lowercase(1)[..] {
            b"id" => Ok(Reply::count(self.about.id)),
            b"getname" => {
                let name = self.about.name.clone();
                Ok(if name.is_empty() { Reply::Nil } else { Reply::Bulk(name) })
            }
            b"setname" => {
                self.about.name = plain(call.arg(2)?, "Client names")?;
                Ok(Reply::OK)
            }
            b"setinfo" => {
                let field = match &lowercase(2)[..] {
                    b"lib-name" => 0,
                    b"lib-ver" => 1,
                    _ => {
                        let option = call.arg(2)?.escape_ascii();
                        return Err(CommandError::error(format!("Unrecognized option '{option}'")));
                    }
                };
                self.about.library[field] =
                    plain(call.arg(3)?, &String::from_utf8_lossy(call.arg(2)?))?;
                Ok(Reply::OK)
            }
            b"info" => Ok(Reply::bulk(self.about().to_string())),
            b"list" => self.list_clients(call),
            b"kill" => self.kill(call),
            b"unblock" => self.unblock(call),
            b"caching" => self.set_caching(call),
            b"unpause" => Ok(self.server.pause.end()),
            b"getredir" => Ok(self.redirection()),
            b"trackinginfo" => Ok(self.tracking_info()),
            b"capa" => Ok(Reply::OK),
            b"no-evict" | b"no-touch" => {
                let is_valid = call.is(2, "on") || call.is(2, "off");
                if is_valid { Ok(Reply::OK) } else { Err(CommandError::syntax()) }
            }
            _ => Err(call.unknown_subcommand()),
        }
    }

    /// `CLIENT LIST [filter value]...`
    fn list_clients(&self, call: &LocalCall<'_>) -> Result<Reply, CommandError> {
        let skips_own = false;
        let shown = self.matching_clients(&ClientFilter::parse(call, self.about.id, skips_own)?);
        Ok(Reply::bulk(shown.iter().map(ToString::to_string).collect::<String>()))
    }

    /// `CLIENT UNBLOCK id [TIMEOUT | ERROR]`
    fn unblock(&self, call: &LocalCall<'_>) -> Result<Reply, CommandError> {
        let reply = match call.args.len() {
            3 => Reply::NilArray,
            4 if call.is(3, "timeout") => Reply::NilArray,
            4 if call.is(3, "error") => {
                Reply::Error("UNBLOCKED client unblocked via CLIENT UNBLOCK".into())
            }
            4 => {
                return Err(CommandError::error(
                    "CLIENT UNBLOCK reason should be TIMEOUT or ERROR",
                ));
            }
            _ => return Err(CommandError::arity("client|unblock")),
        };

        let id = call.integer(2)?.cast_unsigned();
        let unblock = self.visible_client(id).and_then(|client| client.unblock);
        let was_unblocked = unblock.is_some_and(|unblock| unblock.try_send(reply).is_ok());
        Ok(Reply::count(was_unblocked))
    }

    /// The client with an id, if this one may see it.
    pub(super) fn visible_client(&self, id: u64) -> Option<ClientInfo> {
        self.matching_clients(&[ClientFilter::Ids(vec![id])]).pop()
    }

    /// The connected clients that all filters include. Only a user who may call `CLIENT KILL` sees
    /// the clients of other users.
    fn matching_clients(&self, filters: &[ClientFilter]) -> Vec<ClientInfo> {
        let sees_all = self.may_call("client|kill");
        let own = self.about();
        let is_shown = |client: &&ClientInfo| {
            !client.closing.is_cancelled()
                && (sees_all || client.user_name() == own.user_name())
                && filters.iter().all(|filter| filter.includes(client))
        };
        self.server.clients.lock().values().filter(is_shown).cloned().collect()
    }

    /// `CLIENT KILL address`, or with filters.
    fn kill(&mut self, call: &LocalCall<'_>) -> Result<Reply, CommandError> {
        let skips_own = true;
        let filters = match call.args {
            [_, _] => return Err(CommandError::arity("client|kill")),
            [_, _, address] => vec![ClientFilter::Address(address.clone())],
            _ => ClientFilter::parse(call, self.about.id, skips_own)?,
        };

        let killed = self.matching_clients(&filters);
        for client in &killed {
            if client.id == self.about.id {
                // A client that kills itself still gets the reply.
                self.changes.push(Change::Quit);
            } else {
                client.closing.cancel();
            }
        }

        // The form with only an address returns no count.
        match (call.args.len(), killed.len()) {
            (3, 0) => Err(CommandError::error("No such client")),
            (3, _) => Ok(Reply::OK),
            (_, count) => Ok(Reply::count(count)),
        }
    }
}

/// A filter of `CLIENT LIST` or `CLIENT KILL`.
enum ClientFilter {
    Ids(Vec<u64>),
    OtherThan(u64),
    Address(Bytes),
    LocalAddress(Bytes),
    User(Bytes),
    Name(Bytes),
    /// With or without subscriptions. `None` for replicas: to a client, SageDB has none.
    Subscribed(Option<bool>),
    /// Connected for at least this time, in seconds.
    Age(u64),
}

impl ClientFilter {
    /// Parses the arguments after the subcommand. `skips_own` is the default of `SKIPME`.
    fn parse(
        call: &LocalCall<'_>,
        own: u64,
        mut skips_own: bool,
    ) -> Result<Vec<Self>, CommandError> {
        let mut args = call.options(2);
        let mut filters = Vec::new();
        let is_kill = call.is(1, "kill");
        let positive = |value: &Bytes, name: &str| {
            let number = integer(value).and_then(|number| u64::try_from(number).ok());
            let number = number.filter(|number| *number > 0);
            number.ok_or_else(|| CommandError::error(format!("{name} should be greater than 0")))
        };

        while !args.is_empty() {
            let name = args.bytes()?.to_ascii_lowercase();
            let value = args.bytes()?;
            let filter = match (&name[..], &value.to_ascii_lowercase()[..]) {
                (b"skipme", choice @ (b"yes" | b"no")) => {
                    skips_own = choice == b"yes";
                    continue;
                }
                (b"id", _) => {
                    let more = args.rest().iter().take_while(|id| integer(id).is_some()).count();
                    let ids = [value].into_iter().chain(args.take(more)?);
                    // As in Redis, only `KILL` refuses an id that no client can have.
                    let ids = ids.filter(|id| is_kill || integer(id).is_none_or(|id| id > 0));
                    Self::Ids(ids.map(|id| positive(id, "client-id")).collect::<Result<_, _>>()?)
                }
                (b"addr", _) => Self::Address(value.clone()),
                (b"laddr", _) => Self::LocalAddress(value.clone()),
                (b"user", _) => Self::User(value.clone()),
                (b"name", _) => Self::Name(value.clone()),
                (b"maxage", _) => {
                    integer(value).ok_or_else(CommandError::not_an_integer)?;
                    Self::Age(positive(value, "maxage")?)
                }
                (b"type", b"normal") => Self::Subscribed(Some(false)),
                (b"type", b"pubsub") => Self::Subscribed(Some(true)),
                (b"type", b"master" | b"primary" | b"replica" | b"slave") => Self::Subscribed(None),
                (b"type", _) => {
                    let kind = LocalCall::show(value);
                    return Err(CommandError::error(format!("Unknown client type '{kind}'")));
                }
                _ => return Err(CommandError::syntax()),
            };

            // As in Redis, the last one of a kind counts.
            filters.retain(|earlier| discriminant(earlier) != discriminant(&filter));
            filters.push(filter);
        }

        if skips_own {
            filters.push(Self::OtherThan(own));
        }
        Ok(filters)
    }

    fn includes(&self, client: &ClientInfo) -> bool {
        match self {
            Self::Ids(ids) => ids.contains(&client.id),
            Self::OtherThan(id) => client.id != *id,
            Self::Address(address) => client.endpoint.remote.to_string().as_bytes() == address,
            Self::LocalAddress(address) => client.endpoint.local.to_string().as_bytes() == address,
            Self::Name(name) => client.name == name,
            Self::User(name) => client.user_name().as_bytes() == name,
            Self::Subscribed(is_subscribed) => Some(client.is_subscribed) == *is_subscribed,
            Self::Age(seconds) => client.connected.elapsed().as_secs() >= *seconds,
        }
    }
}

/// Checks a name. Spaces or control characters would break the format of `CLIENT LIST`.
pub(super) fn plain(word: &Bytes, what: &str) -> Result<Bytes, CommandError> {
    if word.len() > NAME_BYTES_MAX {
        return Err(CommandError::error(format!("{what} can have at most {NAME_BYTES_MAX} bytes")));
    }
    if word.iter().all(u8::is_ascii_graphic) {
        return Ok(word.clone());
    }
    Err(CommandError::error(format!(
        "{what} cannot contain spaces, newlines or special characters."
    )))
}
