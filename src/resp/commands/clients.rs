//! The clients of a port: `CLIENT LIST` shows them, and `CLIENT KILL` disconnects them.
//! At a main port, these commands also [ask the other nodes](crate::resp::other_nodes).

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
use sagedb_protocol::peer::clients::{ClientFilter, ClientsRequest};
use sagedb_types::host;
use sagedb_users::{DEFAULT_USER, Login};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::resp::RespServer;
use crate::resp::advertising::ClientEndpoint;
use crate::resp::call::LocalCall;
use crate::resp::commands::Client;
use crate::resp::pubsub::{Invalidations, Subscriber};
use crate::resp::session::{Change, TransactionSize};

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

/// All clients by id. They are boxed, because each HTTP request with commands adds and removes one.
pub(in crate::resp) type ClientTable = Mutex<BTreeMap<u64, Box<ClientInfo>>>;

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
    /// The client that gets this one's invalidations, if it is another one.
    pub(super) redirect: Option<u64>,
    /// Set while the client is blocked. Unblocks it with a reply.
    pub(in crate::resp) unblock: Option<mpsc::Sender<Reply>>,
    /// The invalidations for this client's cache, or for clients that redirect to this one.
    pub(super) invalidations: Arc<Invalidations>,
    /// The last command, and when it came. Clones share it, so that a command locks no table.
    pub(super) last_command: Arc<Mutex<Option<(&'static str, Instant)>>>,
    /// Clones share this, too.
    pub(super) transaction: Arc<Mutex<TransactionSize>>,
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
            redirect: None,
            unblock: None,
            invalidations: Arc::default(),
            last_command: Arc::default(),
            transaction: Arc::default(),
            connected: now,
            closing: CancellationToken::new(),
            may_be_silent,
        }
    }

    pub(super) fn user_name(&self) -> &str {
        self.login.as_ref().map_or(DEFAULT_USER, |login| &login.account.user.name)
    }

    fn matches(&self, filter: &ClientFilter) -> bool {
        match filter {
            ClientFilter::Ids(ids) => ids.contains(&self.id),
            ClientFilter::OtherThan(id) => self.id != *id,
            ClientFilter::Address(address) => {
                self.endpoint.remote.to_string().as_bytes() == address
            }
            ClientFilter::LocalAddress(address) => {
                self.endpoint.local.to_string().as_bytes() == address
            }
            ClientFilter::Name(name) => self.name == name,
            ClientFilter::User(name) => self.user_name().as_bytes() == name,
            ClientFilter::Subscribed(is_subscribed) => Some(self.is_subscribed) == *is_subscribed,
            ClientFilter::Age(seconds) => self.connected.elapsed().as_secs() >= *seconds,
        }
    }
}

/// The fields of Redis 7.4, in its order. Parsers require them, so the sizes of buffers are listed
/// although they are not measured for each client.
impl fmt::Display for ClientInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { id, database, .. } = self;
        let ClientEndpoint { remote, local, .. } = self.endpoint;
        let fd = self.endpoint.probe.descriptor().unwrap_or(-1);
        let name = String::from_utf8_lossy(&self.name);
        write!(f, "id={id} addr={remote} laddr={local} fd={fd} name={name} ")?;

        let (command, active) = self.last_command.lock().unwrap_or(("NULL", self.connected));
        let age = self.connected.elapsed().as_secs();
        let idle = active.elapsed().as_secs();
        let TransactionSize { commands, bytes, watched_keys } = *self.transaction.lock();
        let flags = [
            (self.is_monitor, 'O'),
            (self.is_subscribed, 'P'),
            (commands.is_some(), 'x'),
            (self.unblock.is_some(), 'b'),
            (self.is_tracking, 't'),
        ];
        let flags: String =
            flags.iter().filter(|(is_set, _)| *is_set).map(|(_, flag)| flag).collect();
        let flags = if flags.is_empty() { "N" } else { &flags };
        write!(f, "age={age} idle={idle} flags={flags} db={database} ")?;

        let counts = self.subscriber.upgrade().map(|subscriber| subscriber.counts());
        let [channels, patterns, sharded] = counts.unwrap_or_default();
        let queued = commands.map_or(-1, usize::cast_signed);
        write!(f, "sub={channels} psub={patterns} ssub={sharded} ")?;
        write!(f, "multi={queued} watch={watched_keys} qbuf=0 qbuf-free=0 argv-mem=0 ")?;
        write!(f, "multi-mem={bytes} rbs=0 rbp=0 obl=0 oll=0 omem=0 tot-mem=0 events=r ")?;

        let user = self.user_name();
        let redirect = if self.is_tracking { self.redirect.unwrap_or(0).cast_signed() } else { -1 };
        let resp = if self.protocol == Protocol::Resp3 { 3 } else { 2 };
        let [library, version] = self.library.each_ref().map(|text| String::from_utf8_lossy(text));
        write!(f, "cmd={command} user={user} redir={redirect} resp={resp} ")?;
        writeln!(f, "lib-name={library} lib-ver={version}")
    }
}

impl Client {
    /// `CLIENT`
    pub(super) async fn client(&mut self, call: &LocalCall<'_>) -> Result<Reply, CommandError> {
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
            b"list" => self.list_clients(call).await,
            b"kill" => self.kill(call).await,
            b"unblock" => self.unblock(call).await,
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
    async fn list_clients(&self, call: &LocalCall<'_>) -> Result<Reply, CommandError> {
        let skips_own = false;
        let filters = self.restrict(parse_filters(call, self.about.id, skips_own)?);
        let mut lines = self.server.list_clients(&filters);

        if !has_found_all(&filters, lines.len()) {
            for reply in self.ask_others(ClientsRequest::List(filters)).await?.replies {
                lines.extend_from_slice(reply.listed());
            }
        }
        Ok(Reply::Bulk(lines.concat().into()))
    }

    /// `CLIENT UNBLOCK id [TIMEOUT | ERROR]`
    async fn unblock(&self, call: &LocalCall<'_>) -> Result<Reply, CommandError> {
        let with_error = match call.args.len() {
            3 => false,
            4 if call.is(3, "timeout") => false,
            4 if call.is(3, "error") => true,
            4 => {
                return Err(CommandError::error(
                    "CLIENT UNBLOCK reason should be TIMEOUT or ERROR",
                ));
            }
            _ => return Err(CommandError::arity("client|unblock")),
        };

        let id = call.integer(2)?.cast_unsigned();
        let filters = self.filters_for(id);
        if self.visible_client(id).is_some() {
            return Ok(Reply::count(self.server.unblock_client(&filters, with_error)));
        }
        let gathered = self.ask_others(ClientsRequest::Unblock { filters, with_error }).await?;
        Ok(Reply::count(gathered.affected()))
    }

    /// `CLIENT KILL address`, or with filters.
    async fn kill(&mut self, call: &LocalCall<'_>) -> Result<Reply, CommandError> {
        let skips_own = true;
        let mut filters = self.restrict(match call.args {
            [_, _] => return Err(CommandError::arity("client|kill")),
            [_, _, address] => vec![ClientFilter::Address(address.clone())],
            _ => parse_filters(call, self.about.id, skips_own)?,
        });

        // A client that kills itself still gets the reply.
        let kills_itself = filters.iter().all(|filter| self.about().matches(filter));
        if kills_itself {
            self.changes.push(Change::Quit);
            filters.push(ClientFilter::OtherThan(self.about.id));
        }
        let mut killed = self.server.kill_clients(&filters) + usize::from(kills_itself);

        if !has_found_all(&filters, killed) {
            let gathered = self.ask_others(ClientsRequest::Kill(filters.clone())).await?;
            killed = killed.saturating_add(gathered.affected());

            // A count would tell the operator that no such client is left.
            if let Some(node) = gathered.silent
                && !has_found_all(&filters, killed)
            {
                return Err(CommandError::error(format!(
                    "{node} does not respond, and may still have such clients; {killed} were killed"
                )));
            }
        }

        // The form with only an address returns no count.
        match (call.args.len(), killed) {
            (3, 0) => Err(CommandError::error("No such client")),
            (3, _) => Ok(Reply::OK),
            (_, count) => Ok(Reply::count(count)),
        }
    }

    /// The client of a tracking `REDIRECT`. Invalidations don't travel between nodes.
    pub(super) async fn redirect_target(&self, id: u64) -> Result<ClientInfo, CommandError> {
        if let Some(client) = self.visible_client(id) {
            return Ok(client);
        }

        let replies = self.ask_others(ClientsRequest::List(self.filters_for(id))).await?.replies;
        let text = if replies.iter().all(|reply| reply.listed().is_empty()) {
            "The client ID you want redirect to does not exist"
        } else {
            "The client ID you want redirect to is at another node; connect both clients to one node, or use RESP3 without REDIRECT"
        };
        Err(CommandError::error(text))
    }

    /// The client of this port with an id, if this one may see it.
    pub(super) fn visible_client(&self, id: u64) -> Option<ClientInfo> {
        self.server.matching_clients(&self.filters_for(id)).pop()
    }

    fn filters_for(&self, id: u64) -> Vec<ClientFilter> {
        self.restrict(vec![ClientFilter::Ids([id].into())])
    }

    /// Adds the user's rights to filters. Only a user who may call `CLIENT KILL` sees the clients
    /// of other users.
    fn restrict(&self, mut filters: Vec<ClientFilter>) -> Vec<ClientFilter> {
        if self.user().is_some_and(|user| !user.sees_all_clients()) {
            filters.push(ClientFilter::User(self.about().user_name().to_owned().into()));
        }
        filters
    }
}

impl RespServer {
    /// The lines of `CLIENT LIST` for this port.
    pub(in crate::resp) fn list_clients(&self, filters: &[ClientFilter]) -> Vec<Bytes> {
        self.matching_clients(filters).iter().map(|client| client.to_string().into()).collect()
    }

    /// Disconnects clients of this port, and returns their number.
    pub(in crate::resp) fn kill_clients(&self, filters: &[ClientFilter]) -> usize {
        let clients = self.matching_clients(filters);
        for client in &clients {
            client.closing.cancel();
        }
        clients.len()
    }

    /// Ends the wait of a client of this port. Returns whether it was blocked.
    pub(in crate::resp) fn unblock_client(
        &self,
        filters: &[ClientFilter],
        with_error: bool,
    ) -> bool {
        let reply = if with_error {
            Reply::Error("UNBLOCKED client unblocked via CLIENT UNBLOCK".into())
        } else {
            Reply::NilArray
        };
        let unblock = self.matching_clients(filters).pop().and_then(|client| client.unblock);
        unblock.is_some_and(|unblock| unblock.try_send(reply).is_ok())
    }

    /// The connected clients that match all filters.
    fn matching_clients(&self, filters: &[ClientFilter]) -> Vec<ClientInfo> {
        let matches = |client: &&ClientInfo| {
            !client.closing.is_cancelled() && filters.iter().all(|filter| client.matches(filter))
        };
        self.clients.lock().values().map(Box::as_ref).filter(matches).cloned().collect()
    }
}

/// Whether no further client can match, because the filters name individual clients. An address
/// doesn't: a proxy can use one source port towards several nodes.
fn has_found_all(filters: &[ClientFilter], found: usize) -> bool {
    filters.iter().any(|filter| match filter {
        ClientFilter::Ids(ids) => found >= ids.len(),
        _ => false,
    })
}

/// Parses the arguments after the subcommand. `skips_own` is the default of `SKIPME`.
fn parse_filters(
    call: &LocalCall<'_>,
    own: u64,
    mut skips_own: bool,
) -> Result<Vec<ClientFilter>, CommandError> {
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
                ClientFilter::Ids(
                    ids.map(|id| positive(id, "client-id")).collect::<Result<_, _>>()?,
                )
            }
            (b"addr", _) => ClientFilter::Address(value.clone()),
            (b"laddr", _) => ClientFilter::LocalAddress(value.clone()),
            (b"user", _) => ClientFilter::User(value.clone()),
            (b"name", _) => ClientFilter::Name(value.clone()),
            (b"maxage", _) => {
                integer(value).ok_or_else(CommandError::not_an_integer)?;
                ClientFilter::Age(positive(value, "maxage")?)
            }
            (b"type", b"normal") => ClientFilter::Subscribed(Some(false)),
            (b"type", b"pubsub") => ClientFilter::Subscribed(Some(true)),
            (b"type", b"master" | b"primary" | b"replica" | b"slave") => {
                ClientFilter::Subscribed(None)
            }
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
        filters.push(ClientFilter::OtherThan(own));
    }
    Ok(filters)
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
