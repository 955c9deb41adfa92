//! Arguments that several commands share, and the checks of their values.

use std::env;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use clap::{Args, value_parser};
use keyspace::redis::names;
use percent_encoding::percent_decode_str;
use sagedb_base::limits::{REQUEST_TIMEOUT_DEFAULT, REQUEST_TIMEOUT_MAX};
use sagedb_base::{text, tls};
use sagedb_client::Client;
use sagedb_migrate::{Endpoint, MigrationTarget};
use sagedb_types::kv::consistency::Consistency;
use sagedb_types::kv::write_id::IdempotencyKey;
use sagedb_types::units::parse_duration;
use sagedb_types::url::host_and_port;
use sagedb_types::url::{base_url, is_loopback};
use sagedb_users::DEFAULT_USER;

use crate::output::Format;

/// The environment variable with the token of a user.
pub(crate) const TOKEN: &str = "SAGE_TOKEN";

/// The servers to contact, and the output format.
#[derive(Args, Debug)]
pub struct RemoteArgs {
    /// A node or coordinator: HOST:PORT, or a URL with http, https, redis or rediss. Separate
    /// several with commas; members of one shard work, too
    #[arg(
        long,
        env = "SAGE_URL",
        hide_env_values = true,
        value_name = "URL,URL",
        value_delimiter = ',',
        default_value = "http://127.0.0.1:4000"
    )]
    url: Vec<String>,
    /// The authority that signed the certificate of an https server, in PEM
    #[arg(long, env = "SAGE_TLS_CA", value_name = "FILE")]
    pub(crate) tls_ca: Option<PathBuf>,
    /// The file with the token of a user, or with NAME:PASSWORD. `SAGE_TOKEN` can have that itself
    #[arg(long, env = "SAGE_TOKEN_FILE", value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// How long each request may take, and wait for a cluster that is starting or unreachable. By
    /// default each server is tried once, for 4s, and more for slow disks and slow transfers
    #[arg(long, env = "SAGE_TIMEOUT", value_name = "TIME", value_parser = parse_duration)]
    pub(crate) timeout: Option<Duration>,
    /// The form of the result.
    #[command(flatten)]
    pub form: FormArgs,
}

/// The form of the result.
#[derive(Args, Debug)]
pub struct FormArgs {
    /// The form of the result
    #[arg(short, long, value_name = "FORM", value_enum, default_value = "text")]
    pub output: Format,
}

/// The Redis database of keys and prefixes.
#[derive(Args, Clone, Copy, Debug)]
pub struct DatabaseArgs {
    /// Only keys of this Redis database. By default 0, or all if there is no key or prefix
    #[arg(long, value_name = "NUMBER", value_parser = value_parser!(u8).range(..i64::from(names::DATABASES)))]
    db: Option<u8>,
}

impl DatabaseArgs {
    /// The database of a key.
    pub(crate) fn number(self) -> u8 {
        self.db.unwrap_or(0)
    }

    /// A key as HTTP names it. An empty one stays empty, and so invalid.
    pub(crate) fn key(self, key: &str) -> String {
        names::in_database(self.db.filter(|_| !key.is_empty()).unwrap_or(0), key)
    }

    /// A prefix as HTTP names it; empty for all databases.
    pub fn prefix(self, prefix: &str) -> anyhow::Result<String> {
        // The keys of database 0 have no common prefix.
        ensure!(
            self.db != Some(0) || !prefix.is_empty(),
            "--db 0 needs a key or a prefix; for the whole database, use redis-cli"
        );
        Ok(names::in_database(self.db.unwrap_or(0), prefix))
    }
}

/// The shards that a command on many keys covers.
#[derive(Args, Debug)]
pub struct ScopeArgs {
    /// Only the keys of this shard, whose replicas --url must name. By default those of all shards
    #[arg(long, value_name = "NAME")]
    shard: Option<String>,
}

impl ScopeArgs {
    /// A client of the servers that covers these shards.
    pub fn client(&self, remote: &RemoteArgs) -> anyhow::Result<Client> {
        let client = remote.client()?;
        Ok(match &self.shard {
            Some(name) => client.with_shard(name),
            None => client,
        })
    }
}

/// How fresh a read must be.
#[derive(Args, Clone, Copy, Debug)]
pub(crate) struct ConsistencyArgs {
    /// How fresh the result must be
    #[arg(long, value_name = "LEVEL", default_value = "linearizable", value_parser = one_of(&[
        ("linearizable", Consistency::Linearizable, "Includes every write acknowledged before"),
        ("stale", Consistency::Stale, "Whatever the replica that is asked has"),
    ]))]
    pub(crate) consistency: Consistency,
}

/// The idempotency key of a write.
#[derive(Args, Debug)]
pub(crate) struct OnceArgs {
    /// A unique name for this request. If it is sent again with the same name within ten minutes,
    /// it takes effect only once. By default a new one for each run with several URLs or --timeout
    #[arg(long, value_name = "NAME", value_parser = IdempotencyKey::new)]
    pub(crate) idempotency_key: Option<IdempotencyKey>,
}

impl RemoteArgs {
    /// The URLs of the servers; at least one.
    pub(crate) fn urls(&self) -> anyhow::Result<Vec<String>> {
        let scheme = if self.tls_ca.is_some() { "https://" } else { "http://" };
        let given = self.url.iter().map(|text| Ok(from_redis(&with_scheme(scheme, text))?.0));
        let given = given.collect::<anyhow::Result<Vec<_>>>()?;
        let urls = urls("--url", &given)?;
        ensure!(!urls.is_empty(), "--url must name a server");
        Ok(urls)
    }

    /// The URL of another server of the cluster, given in any form that `--url` accepts.
    pub fn peer(&self, given: &str) -> anyhow::Result<String> {
        let scheme = if self.urls()?[0].starts_with("https:") { "https://" } else { "http://" };
        url("URL", &from_redis(&with_scheme(scheme, given))?.0)
    }

    /// How long a command waits for a cluster change while no server responds.
    pub(crate) fn timeout(&self) -> Duration {
        6 * self.request_timeout()
    }

    /// `--timeout`, or its default.
    pub(crate) fn request_timeout(&self) -> Duration {
        self.timeout.unwrap_or(REQUEST_TIMEOUT_DEFAULT)
    }

    /// The idempotency key of a write. Each write that the client may retry gets one.
    pub(crate) fn write_id(&self, given: Option<IdempotencyKey>) -> Option<IdempotencyKey> {
        let may_retry = self.url.len() > 1 || self.timeout.is_some();
        given.or_else(|| may_retry.then(IdempotencyKey::random))
    }

    /// The token of a user. There is no flag for it, because others can see flags.
    pub(crate) fn token(&self) -> anyhow::Result<Option<String>> {
        let token = env::var(TOKEN).ok().filter(|token| !token.trim().is_empty());
        let login = self.url.iter().find_map(|url| from_redis(url).ok()?.1);
        ensure!(
            login.is_none() || token.is_none() && self.token_file.is_none(),
            "--url has a password, but {TOKEN} or --token-file also names a user; remove one"
        );

        let token = match &self.token_file {
            Some(_) if token.is_some() => {
                bail!("{TOKEN} and --token-file (SAGE_TOKEN_FILE) name two users; unset one")
            }
            Some(file) => {
                let token = text::read(file);
                Some(token.with_context(|| file.display().to_string())?)
            }
            None => token.or(login),
        };
        let token = token.map(|token| token.trim().to_owned()).filter(|token| !token.is_empty());

        // Without a scheme, the user may only have forgotten --tls-ca.
        let mut bare = self.url.iter().map(|url| url.trim()).filter(|url| !url.contains("://"));
        if token.is_some()
            && self.tls_ca.is_none()
            && let Some(address) = bare.find(|address| is_remote(address))
        {
            bail!(
                "{address} would get the token in the clear; use --tls-ca, or write \
                 http://{address} if the server has no TLS"
            );
        }

        // With --tls-ca, the cluster has TLS, so a plain URL is a mistake.
        let is_plain = |url: &String| url.strip_prefix("http://").is_some_and(is_remote);
        if token.is_some()
            && self.tls_ca.is_some()
            && let Some(url) = self.urls()?.into_iter().find(is_plain)
        {
            bail!("{url} would get the token in the clear; use https://, or remove --tls-ca");
        }
        Ok(token)
    }

    /// The cluster, for commands that also use the Redis protocol.
    pub(crate) fn target(&self) -> anyhow::Result<MigrationTarget> {
        let client = self.client()?;
        let token = self.token()?;
        let login =
            token.as_deref().map(|text| text.split_once(':').unwrap_or((DEFAULT_USER, text)));
        let (user, password) =
            login.map(|(name, password)| (name.to_owned(), password.to_owned())).unzip();

        let tls = tls::trusting(self.tls_ca.as_deref())?;
        let endpoints = self.urls()?.into_iter().map(|url| {
            let (host, port) = host_and_port(&url);
            let tls = url.starts_with("https:").then(|| tls.clone());
            Endpoint {
                host: host.to_owned(),
                port,
                user: user.clone(),
                password: password.clone(),
                tls,
            }
        });
        Ok(MigrationTarget { client, endpoints: endpoints.collect() })
    }

    /// A client of the servers, with the token and the timeout.
    pub fn client(&self) -> anyhow::Result<Client> {
        let client = self.client_of(self.urls()?)?;
        Ok(if self.timeout.is_some() { client.with_retries() } else { client })
    }

    /// A client of these servers instead of those of `--url`. It tries each of them once.
    pub(crate) fn client_of(&self, urls: Vec<String>) -> anyhow::Result<Client> {
        ensure!(
            self.timeout.is_none_or(|timeout| !timeout.is_zero() && timeout <= REQUEST_TIMEOUT_MAX),
            "--timeout must be more than 0 and at most {REQUEST_TIMEOUT_MAX:?}"
        );

        let client = match &self.tls_ca {
            Some(authority) => Client::trusting(urls, authority)?,
            None => Client::new(urls)?,
        };
        let client = match self.timeout {
            Some(timeout) => client.with_timeout(timeout),
            None => client,
        };
        Ok(match self.token()? {
            Some(token) => client.with_token(&token),
            None => client,
        })
    }
}

/// The HTTP URL of the port that a Redis URL names, and its `NAME:PASSWORD`. Other URLs stay.
fn from_redis(given: &str) -> anyhow::Result<(String, Option<String>)> {
    let scheme = match given.split_once("://") {
        Some(("redis", _)) => "http",
        Some(("rediss", _)) => "https",
        _ => return Ok((given.to_owned(), None)),
    };

    let url = url::Url::parse(given).context("--url")?;
    ensure!(matches!(url.path(), "" | "/" | "/0"), "--url: name the database with --db");
    ensure!(url.query().is_none(), "--url: options after `?` are not supported");

    let name = if url.username().is_empty() { DEFAULT_USER } else { url.username() };
    let login = url.password().map(|password| {
        percent_decode_str(&format!("{name}:{password}")).decode_utf8_lossy().into_owned()
    });
    let host = url.host_str().context("--url has no host")?;
    Ok((format!("{scheme}://{host}:{}", url.port().unwrap_or(6379)), login))
}

/// Whether an address, `host:port`, is on another machine.
fn is_remote(address: &str) -> bool {
    !address.rsplit_once(':').is_some_and(|(host, _)| is_loopback(host))
}

/// Parses one of some names, each with its value and a help text, which may be empty.
pub fn one_of<T: Copy + Send + Sync + 'static>(
    values: &'static [(&'static str, T, &'static str)],
) -> impl TypedValueParser<Value = T> {
    let possible = values.iter().map(|(name, _, help)| match *help {
        "" => PossibleValue::new(*name),
        help => PossibleValue::new(*name).help(help),
    });
    PossibleValuesParser::new(possible).try_map(move |given| {
        let found = values.iter().find(|(name, ..)| *name == given);
        found.map(|(_, value, _)| *value).ok_or("unknown name")
    })
}

/// The URLs of a list flag in their normal form. An empty environment variable gives an empty list.
pub fn urls(flag: &str, given: &[String]) -> anyhow::Result<Vec<String>> {
    if matches!(given, [only] if only.trim().is_empty()) {
        return Ok(Vec::new());
    }

    let mut urls = Vec::with_capacity(given.len());
    for text in given {
        let url = url(flag, text)?;
        ensure!(!urls.contains(&url), "{flag} lists {url} twice; list each URL once");
        urls.push(url);
    }
    Ok(urls)
}

/// A URL, or `host:port` with the scheme that it lacks.
pub fn with_scheme(scheme: &str, given: &str) -> String {
    let is_whole = given.contains("://") || given.trim().is_empty();
    if is_whole { given.to_owned() } else { format!("{scheme}{}", given.trim()) }
}

/// A URL in its normal form.
pub fn url(flag: &str, given: &str) -> anyhow::Result<String> {
    base_url(given).with_context(|| flag.to_owned())
}

/// How many CPUs this process may use.
pub fn cpus() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches;

    use super::*;

    #[test]
    fn a_redis_url_names_the_same_port() {
        let parse = |url| from_redis(url).ok();
        assert_eq!(parse("redis://h/0"), Some(("http://h:6379".into(), None)));
        let login = Some("default:p@ss".into());
        assert_eq!(
            parse("rediss://:p%40ss@[::1]:4000"),
            Some(("https://[::1]:4000".into(), login))
        );
        assert_eq!(parse("redis://h:4000/1"), None);
        assert_eq!(parse("redis://h:4000?db=1"), None);
    }

    #[test]
    fn a_peer_has_the_scheme_of_the_cluster() {
        let command = RemoteArgs::augment_args(clap::Command::new("sage"));
        let matches = command.get_matches_from(["sage", "--url", "rediss://a:1"]);
        let remote = RemoteArgs::from_arg_matches(&matches).expect("valid");
        for given in ["b:2", "rediss://b:2", "https://b:2/"] {
            assert_eq!(remote.peer(given).expect(given), "https://b:2");
        }
    }
}
