//! The Rust client of `SageDB`, over its HTTP API.
//!
//! ```no_run
//! use sagedb_client::{Client, ClientError};
//! use sagedb_client::types::error::WriteOutcome;
//! use sagedb_client::types::value::Value;
//!
//! # async fn example() -> Result<(), ClientError> {
//! let client = Client::new(["http://127.0.0.1:4000"])?;
//! match client.put("user:1", Value::text("Ada")).await {
//!     Ok(written) => println!("version {}", written.version),
//!     Err(error) if error.outcome() == WriteOutcome::NotApplied => println!("safe to retry"),
//!     Err(error) => println!("may or may not be stored: {error}"),
//! }
//! println!("{} users", client.count("user:").await?);
//! if let Some(item) = client.get("user:1").await? {
//!     println!("{:?}, written at {} ms", item.value, item.ts);
//! }
//! # Ok(())
//! # }
//! ```
//!
//! A call fails once it makes no progress, or at the limit of [`Client::with_timeout`].
//!
//! [`ClientError::outcome`] reports a write as not applied only if that is certain.
//! The client never retries a write that may have been applied, unless it has
//! an idempotency key ([`WriteOptions`]). With several URLs, it fails over to the next server as
//! long as that is safe, and starts with the one that responded last.
//!
//! The client follows no redirects. It uses the proxies of the usual environment variables, except
//! for loopback addresses.

mod backup;
mod error;
mod members;
mod proxy;
mod read;
mod response;
mod scan;
mod settings;
pub mod tls;
mod token;
mod txn;
mod users;
mod waiting;
mod watch;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use reqwest::Method;
use reqwest::header::{CONTENT_TYPE, IF_MATCH, IF_NONE_MATCH};
use serde::de::DeserializeOwned;

use sagedb_types::deadline::Deadline;
use sagedb_types::error::WriteOutcome;
use sagedb_types::http::{
    ALL_SHARDS, CONTENT_BYTES, CONTENT_JSON, CONTENT_TEXT, ClusterBody, HEADER_IDEMPOTENCY_KEY,
    HEADER_MIN_INDEX, HEADER_SHARD, HealthBody, PATH_CLUSTER, PATH_HEALTH, PATH_INCR, PATH_KV,
    PATH_MEMBERS, PATH_READY, PATH_RESTORE, PATH_RING, PATH_ROUTE, PATH_STATUS, PATH_STEP_TIME,
    PATH_TOUCH, ReadyBody, ReplicaStatus, RouteBody, WriteBody,
};
use sagedb_types::ids::Index;
use sagedb_types::kv::consistency::{Consistency, GroupIndex};
use sagedb_types::kv::write::Condition;
use sagedb_types::kv::write_id::IdempotencyKey;
use sagedb_types::limits::{
    CONNECT_TIMEOUT, REQUEST_TIMEOUT_DEFAULT, REQUEST_TIMEOUT_MAX, RESTORE_TIMEOUT_DEFAULT,
    STALL_TIMEOUT,
};
use sagedb_types::timeouts::progress::LARGE_BYTES;
use sagedb_types::url::base_url;
use sagedb_types::value::{Value, ValueKind};

pub use backup::Backup;
pub use error::ClientError;
use proxy::Server;
use response::HttpResponse;
pub use sagedb_types as types;
pub use scan::{Page, ScanOptions};
pub use token::AuthToken;
pub use txn::{OpAnswer, TxnAnswer};
pub use watch::{EventKind, WatchEvent, WatchOptions, WatchStream, Watched};

/// The maximum number of idle connections to one server.
const CLIENT_IDLE_CONNECTIONS_MAX: usize = 1024;
/// The client waits this much longer than the timeout that it sends to the server, so that the
/// server's response arrives in time.
const CLIENT_MARGIN: Duration = Duration::from_millis(200);
/// The pause before all servers are tried again.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// A client of one cluster or one shard. Clones share its connections.
#[derive(Clone, Debug)]
pub struct Client {
    http: reqwest::Client,
    servers: Arc<[Server]>,
    /// The index of the server that responded last.
    preferred: Arc<AtomicUsize>,
    timeout: Duration,
    /// Whether the caller has stated `timeout`, so that it applies whatever the progress.
    has_deadline: bool,
    /// Whether a call tries all servers again until `timeout` has passed.
    retries: bool,
    /// The newest position of each shard that this session has seen.
    session: Option<Arc<Positions>>,
    token: Option<AuthToken>,
    /// The value of [`HEADER_SHARD`].
    shard: Arc<str>,
}

type Positions = Mutex<BTreeMap<Arc<str>, Index>>;

/// Options of a write.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct WriteOptions {
    /// The write only happens if this condition holds.
    pub condition: Option<Condition>,
    /// A unique id that makes this write idempotent. A retry with the same id within ten minutes is
    /// deduplicated and gets the same response, so the client can fail over after a lost
    /// connection.
    pub idempotency_key: Option<IdempotencyKey>,
    /// When the value of a put or a new counter expires, from 1 ms to 365 days. By default never.
    pub ttl: Option<Duration>,
}

/// Options of a read. By default it sees every write that was acknowledged before.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ReadOptions {
    /// The consistency level.
    pub consistency: Consistency,
    /// Positions that the replica must have applied, from [`WriteBody::index`]; at most one for
    /// each shard. Those of other shards are ignored.
    pub at_least: Vec<GroupIndex>,
}

/// A request that may be sent to several servers, one after the other.
#[derive(Debug, Default)]
struct HttpRequest {
    method: Method,
    path: &'static str,
    query: Vec<(&'static str, String)>,
    body: Option<Value>,
    options: WriteOptions,
    at_least: Vec<GroupIndex>,
}

impl HttpRequest {
    fn get<const N: usize>(path: &'static str, query: [(&'static str, &str); N]) -> Self {
        let query = query.map(|(name, value)| (name, value.to_owned())).into();
        Self { path, query, ..Self::default() }
    }

    fn write(method: Method, path: &'static str, key: &str, options: &WriteOptions) -> Self {
        Self { method, options: options.clone(), ..Self::get(path, [("key", key)]) }
    }

    /// Whether the request can be retried although it may have been applied.
    fn is_repeatable(&self) -> bool {
        let is_named = self.options.idempotency_key.is_some();
        self.method.is_safe()
            || is_named
            || [PATH_MEMBERS, PATH_RING, PATH_RESTORE, PATH_STEP_TIME].contains(&self.path)
    }
}

impl Client {
    /// A client of the servers at `urls`, each `http://host:port`: coordinators, or replicas of one
    /// shard. It connects when it is first used.
    pub fn new<I>(urls: I) -> Result<Self, ClientError>
    where
        I: IntoIterator<Item: AsRef<str>>,
    {
        Self::build(urls, None)
    }

    /// As [`Client::new`], for servers at `https://host:port`. `authority` is a file with the
    /// certificates of the authorities that the client trusts, in PEM.
    pub fn trusting<I>(urls: I, authority: &Path) -> Result<Self, ClientError>
    where
        I: IntoIterator<Item: AsRef<str>>,
    {
        Self::build(urls, Some(authority))
    }

    fn build<I>(urls: I, authority: Option<&Path>) -> Result<Self, ClientError>
    where
        I: IntoIterator<Item: AsRef<str>>,
    {
        let urls = urls.into_iter().map(|url| base_url(url.as_ref()));
        let urls: Vec<String> = urls.collect::<Result<_, _>>().map_err(ClientError::config)?;
        if urls.is_empty() {
            return Err(ClientError::config("no URL was given; name at least one server"));
        }
        if let (None, Some(url)) = (authority, urls.iter().find(|url| url.starts_with("https:"))) {
            let reason = format!("{url} needs the certificate of its authority (--tls-ca)");
            return Err(ClientError::config(reason));
        }

        let (servers, builder) = proxy::servers(urls, http(authority)?);
        let http = builder
            .user_agent(concat!("sage/", env!("CARGO_PKG_VERSION")))
            .connect_timeout(CONNECT_TIMEOUT)
            .pool_max_idle_per_host(CLIENT_IDLE_CONNECTIONS_MAX)
            // Both could resend a write that was already applied.
            .redirect(reqwest::redirect::Policy::none())
            .retry(reqwest::retry::never())
            .build()
            .map_err(|error| ClientError::config(error::reason(error)))?;

        Ok(Self {
            http,
            servers: servers.into(),
            preferred: Arc::default(),
            timeout: REQUEST_TIMEOUT_DEFAULT,
            has_deadline: false,
            retries: false,
            session: None,
            token: None,
            shard: ALL_SHARDS.into(),
        })
    }

    /// Starts a session with read-your-writes and monotonic reads: stale reads of this client and
    /// its later clones see at least what they have written and read before, whichever replica
    /// responds.
    ///
    /// ```no_run
    /// # use sagedb_client::{Client, ClientError, ReadOptions};
    /// # use sagedb_client::types::kv::consistency::Consistency;
    /// # use sagedb_client::types::value::Value;
    /// # async fn example() -> Result<(), ClientError> {
    /// let client = Client::new(["http://127.0.0.1:4000"])?.with_session();
    /// client.put("cart", Value::text("3 apples")).await?;
    /// let stale = ReadOptions { consistency: Consistency::Stale, ..ReadOptions::default() };
    /// let cart = client.get_with("cart", &stale).await?; // from any replica, with 3 apples
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn with_session(mut self) -> Self {
        self.session = Some(Arc::default());
        self
    }

    /// Sets the timeout of each call, from 1 ms to 60 s. It includes all transfers and all
    /// servers. By default, each server gets 4 s, and more while a transfer makes progress.
    #[must_use]
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout.clamp(Duration::from_millis(1), REQUEST_TIMEOUT_MAX);
        self.has_deadline = true;
        self
    }

    /// Makes each call wait for a cluster that is unreachable or unavailable, up to the limit of
    /// [`Client::with_timeout`]. A write is retried only if it certainly was not applied, or with
    /// its idempotency key.
    #[must_use]
    pub fn with_retries(mut self) -> Self {
        self.retries = true;
        self
    }

    /// Whether [`Client::with_retries`] is set.
    pub fn retries(&self) -> bool {
        self.retries
    }

    /// Sends the token of a user with each request.
    #[must_use]
    pub fn with_token(mut self, token: &str) -> Self {
        self.token = Some(AuthToken(token.into()));
        self
    }

    /// Limits scans, counts, backups, and watches and deletions of a prefix to one shard. The
    /// servers must be its replicas. By default these calls cover all shards, so a replica refuses
    /// them if its ring has other shards.
    #[must_use]
    pub fn with_shard(mut self, name: &str) -> Self {
        self.shard = name.into();
        self
    }

    /// A request to one server, with the token and the expected shard.
    fn request(&self, method: Method, url: String) -> reqwest::RequestBuilder {
        let request = self.http.request(method, url).header(&HEADER_SHARD, &*self.shard);
        match &self.token {
            Some(AuthToken(token)) => request.bearer_auth(token),
            None => request,
        }
    }

    /// Sets the value of a key.
    pub async fn put(&self, key: &str, value: Value) -> Result<WriteBody, ClientError> {
        self.put_with(key, value, &WriteOptions::default()).await
    }

    /// Sets the value of a key, with options. If the condition does not hold, nothing changes, and
    /// the error has the code `version_mismatch`.
    pub async fn put_with(
        &self,
        key: &str,
        value: Value,
        options: &WriteOptions,
    ) -> Result<WriteBody, ClientError> {
        let mut request = HttpRequest::write(Method::PUT, PATH_KV, key, options);
        request.body = Some(value);
        request.query.extend(options.ttl.map(|ttl| ("ttl", ms(ttl))));
        self.send(request).await?.written()
    }

    /// Sets a value to expire `ttl` from now, or never. The value and its version stay the same. If
    /// the key has no value, the error has the code `key_not_found`.
    pub async fn touch(
        &self,
        key: &str,
        ttl: Option<Duration>,
        options: &WriteOptions,
    ) -> Result<WriteBody, ClientError> {
        let mut request = HttpRequest::write(Method::POST, PATH_TOUCH, key, options);
        request.query.push(("ttl", ttl.map_or_else(|| "none".into(), ms)));
        self.send(request).await?.written()
    }

    /// Adds `by` to a JSON integer and returns the sum in [`WriteBody::value`]. A key without a
    /// value counts as 0. If the value is not an integer, the error has the code `not_an_integer`.
    pub async fn incr(
        &self,
        key: &str,
        by: i64,
        options: &WriteOptions,
    ) -> Result<WriteBody, ClientError> {
        let mut request = HttpRequest::write(Method::POST, PATH_INCR, key, options);
        request.query.push(("by", by.to_string()));
        request.query.extend(options.ttl.map(|ttl| ("ttl", ms(ttl))));
        self.send(request).await?.written()
    }

    /// Deletes a key. [`WriteBody::existed`] reports whether it had a value.
    pub async fn delete(&self, key: &str) -> Result<WriteBody, ClientError> {
        self.delete_with(key, &WriteOptions::default()).await
    }

    /// Deletes a key, with options as in [`Client::put_with`].
    pub async fn delete_with(
        &self,
        key: &str,
        options: &WriteOptions,
    ) -> Result<WriteBody, ClientError> {
        self.send(HttpRequest::write(Method::DELETE, PATH_KV, key, options)).await?.written()
    }

    /// Adds the positions that this session has seen.
    fn add_positions(&self, at_least: &mut Vec<GroupIndex>) {
        let Some(session) = &self.session else { return };
        for (group, index) in &*session.lock().unwrap_or_else(PoisonError::into_inner) {
            match at_least.iter_mut().find(|at| at.group == *group) {
                Some(at) => at.index = at.index.max(*index),
                None => at_least.push(GroupIndex { group: Arc::clone(group), index: *index }),
            }
        }
    }

    /// Remembers the positions of a response for this session.
    fn note_positions(&self, response: &HttpResponse) {
        let Some(session) = &self.session else { return };
        let mut session = session.lock().unwrap_or_else(PoisonError::into_inner);
        for GroupIndex { group, index } in response.positions() {
            let newest = session.entry(group).or_default();
            *newest = index.max(*newest);
        }
    }

    /// Returns the shard of a key. Needs a coordinator.
    pub async fn route(&self, key: &str) -> Result<RouteBody, ClientError> {
        self.send(HttpRequest::get(PATH_ROUTE, [("key", key)])).await?.body()
    }

    /// Returns the state of all shards and replicas. Needs a coordinator.
    pub async fn cluster(&self) -> Result<ClusterBody, ClientError> {
        self.read(PATH_CLUSTER).await
    }

    /// Returns the state of a replica and its shard. Needs a replica.
    pub async fn status(&self) -> Result<ReplicaStatus, ClientError> {
        self.read(PATH_STATUS).await
    }

    /// Succeeds if a server is running.
    pub async fn health(&self) -> Result<HealthBody, ClientError> {
        self.read(PATH_HEALTH).await
    }

    /// Returns whether a server can process requests, and why not. Queries only one server.
    pub async fn ready(&self) -> Result<ReadyBody, ClientError> {
        let server = &self.servers[self.preferred.load(Ordering::Relaxed)];
        let request = HttpRequest::get(PATH_READY, []);
        self.attempt(server, &request, self.deadline(), 1).await?.body()
    }

    /// The deadline of a call that begins now, if the caller has stated one.
    fn deadline(&self) -> Option<Deadline> {
        self.has_deadline.then(|| Deadline::after(self.timeout))
    }

    /// Pauses after all servers have failed. Returns `false` at once if the call must end instead.
    async fn pause_for_retry(&self, deadline: Option<Deadline>) -> bool {
        // An attempt without time for its response would only make the outcome unknown.
        let needed = RETRY_PAUSE + 2 * CLIENT_MARGIN;
        if !self.retries || deadline.is_none_or(|deadline| deadline.left() < needed) {
            return false;
        }
        tokio::time::sleep(RETRY_PAUSE).await;
        true
    }

    /// All servers, beginning with the one that responded last.
    fn servers_to_try(&self) -> impl Iterator<Item = &Server> {
        let (before, after) = self.servers.split_at(self.preferred.load(Ordering::Relaxed));
        after.iter().chain(before)
    }

    async fn read<T: DeserializeOwned>(&self, path: &'static str) -> Result<T, ClientError> {
        self.send(HttpRequest::get(path, [])).await?.body()
    }

    /// Sends a request to one server after the other, until one responds or it is not safe to try
    /// another.
    async fn send(&self, request: HttpRequest) -> Result<HttpResponse, ClientError> {
        let deadline = self.deadline();
        let first = self.preferred.load(Ordering::Relaxed);
        let count = self.servers.len();
        let is_repeatable = request.is_repeatable();
        let is_unknown = |failure: &Option<ClientError>| {
            failure.as_ref().is_some_and(|failure| failure.outcome() == WriteOutcome::Unknown)
        };

        let mut failure = None;
        for tried in (0..count).cycle() {
            let at = (first + tried) % count;
            // Other writes can't be retried, so each attempt may take all the time that is left.
            let attempts = if is_repeatable { count - tried } else { 1 };
            let response = self.attempt(&self.servers[at], &request, deadline, attempts).await;
            if let Ok(response) = &response {
                self.note_positions(response);
            }

            let error = match response.and_then(HttpResponse::accepted) {
                Ok(mut response) => {
                    self.preferred.store(at, Ordering::Relaxed);
                    response.follows_unknown = is_unknown(&failure);
                    return Ok(response);
                }
                Err(error) => error,
            };
            if error.is_final() {
                return Err(error);
            }

            let is_safe = error.may_try_another();
            let is_transient = error.is_transient();
            // A later error says nothing about an attempt that may have been applied, and a server
            // that can't be reached says less than one that has responded.
            let says_less = failure.is_some() && matches!(error, ClientError::Connect { .. });
            if !is_unknown(&failure) && !says_less {
                failure = Some(error);
            }

            let may_continue = is_safe || is_repeatable && is_unknown(&failure);
            if !may_continue || deadline.is_some_and(Deadline::has_passed) {
                break;
            }

            let has_tried_all = tried + 1 == count;
            if has_tried_all && !(is_transient && self.pause_for_retry(deadline).await) {
                break;
            }
        }
        Err(failure.unwrap_or_else(|| ClientError::config("no URL was given")))
    }

    /// Sends a request to one server. Unless it makes progress, it leaves time for the others of
    /// these `attempts`.
    async fn attempt(
        &self,
        server: &Server,
        request: &HttpRequest,
        deadline: Option<Deadline>,
        attempts: usize,
    ) -> Result<HttpResponse, ClientError> {
        let is_write = !request.method.is_safe();
        let bytes = request.body.as_ref().map_or(0, |value| value.data.len());
        let is_large = bytes >= LARGE_BYTES;
        let stall = match deadline {
            Some(deadline) => deadline.left() / u32::try_from(attempts).unwrap_or(u32::MAX),
            None if request.path == PATH_RESTORE => RESTORE_TIMEOUT_DEFAULT + CLIENT_MARGIN,
            None if is_large => STALL_TIMEOUT,
            None => self.timeout + CLIENT_MARGIN,
        };

        let mut builder = self.prepare(server, request);
        if let Some(deadline) = deadline {
            // A small write is cheap to repeat, and only its server can say that it had no effect.
            let own = if is_write && !is_large { deadline.at_most(stall) } else { deadline };
            // The server times out a little earlier, so that its response arrives in time.
            let timeout = own.earlier_by(CLIENT_MARGIN).left().max(Duration::from_millis(1));
            builder = builder.query(&[("timeout", ms(timeout))]).timeout(own.left());
        }

        let lost = |error| ClientError::lost(error, &server.name, is_write, self.timeout);
        let response = tokio::select! {
            biased;
            response = builder.send() => response.map_err(lost)?,
            () = Box::pin(self.until_stalled(server, bytes, stall)) => {
                return Err(ClientError::late(&server.name, is_write, self.timeout));
            }
        };
        HttpResponse::read(response, &server.name, is_write, self.timeout).await
    }

    /// The request for one server, without a timeout.
    fn prepare(&self, server: &Server, request: &HttpRequest) -> reqwest::RequestBuilder {
        let HttpRequest { method, path, query, body, options, at_least } = request;
        let mut builder =
            self.request(method.clone(), format!("{}{path}", server.url)).query(query);
        if let Some(value) = body {
            let content_type = match value.kind {
                ValueKind::Text => CONTENT_TEXT,
                ValueKind::Json | ValueKind::Collection => CONTENT_JSON,
                ValueKind::Bytes => CONTENT_BYTES,
            };
            builder = builder.header(CONTENT_TYPE, content_type).body(value.content());
        }

        if let Some(key) = &options.idempotency_key {
            builder = builder.header(&HEADER_IDEMPOTENCY_KEY, key.as_str());
        }
        if !at_least.is_empty() {
            let at_least: Vec<_> = at_least.iter().map(GroupIndex::to_string).collect();
            builder = builder.header(&HEADER_MIN_INDEX, at_least.join(", "));
        }

        match &options.condition {
            None => builder,
            Some(Condition::Absent) => builder.header(IF_NONE_MATCH, "*"),
            Some(Condition::Present) => builder.header(IF_MATCH, "*"),
            Some(Condition::Version(versions)) => {
                let tags: Vec<_> =
                    versions.iter().map(|version| format!("\"{version}\"")).collect();
                builder.header(IF_MATCH, tags.join(", "))
            }
        }
    }
}

/// The builder of an HTTP client that trusts the authorities in a file, in PEM.
///
/// Programs that use `reqwest` beside this crate need it: without a cryptography provider,
/// `reqwest::Client::builder().build()` panics.
///
/// # Errors
/// The file is missing or invalid.
pub fn http(authority: Option<&Path>) -> Result<reqwest::ClientBuilder, ClientError> {
    let tls = tls::trusting(authority).map_err(ClientError::config)?;
    Ok(reqwest::Client::builder().tls_backend_preconfigured(tls))
}

/// A duration as servers parse it.
fn ms(duration: Duration) -> String {
    format!("{}ms", duration.as_millis())
}
