//! Sends one request to one server and decides what the response proves, by the rules of the HTTP
//! API: only a `504` and a broken connection leave the outcome of a write unknown.
//!
//! Whatever the API does not allow is [`Outcome::Invalid`], which is an anomaly in itself: another
//! status, a body that contradicts its status, or no response long after the deadline. This is why
//! the harness does not use the client library, which hides such details.

mod access;
mod connection;
mod once;
mod redis;
mod resending;
mod response;

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use reqwest::header::{CONTENT_TYPE, IF_MATCH, IF_NONE_MATCH};
use reqwest::{RequestBuilder, StatusCode};
use sagedb_client::types::http::{CONTENT_JSON, PATH_KV, PATH_TXN};
use sagedb_client::types::kv::consistency::Consistency;
use serde::Serialize;
use serde_json::Value as Json;

pub(crate) use crate::client::access::Access;
pub(crate) use crate::client::connection::Connection;
pub(crate) use crate::client::once::OnceClient;
pub(crate) use crate::client::redis::RedisClient;
pub(crate) use crate::client::resending::{Discovery, ResendingClient, Timing};
pub(crate) use crate::client::response::{OpResult, Outcome, Reply};

/// A server that takes this much longer than its deadline hangs.
const OVERDUE: Duration = Duration::from_secs(13);

#[derive(Clone, Debug)]
pub(crate) struct Server {
    pub(crate) name: Arc<str>,
    pub(crate) url: String,
}

impl Server {
    /// Another port of the same server.
    pub(crate) fn at_port(&self, port: u16) -> Self {
        let host = self.url.trim_end_matches(char::is_numeric);
        Self { name: Arc::clone(&self.name), url: format!("{host}{port}") }
    }
}

/// The servers that clients may send requests to.
#[derive(Clone, Debug)]
pub(crate) struct Servers {
    pub(crate) coordinators: Vec<Server>,
    pub(crate) replicas: Vec<Server>,
    /// Each has the name of its node's coordinator.
    pub(crate) cluster_ports: Vec<Server>,
    /// The Sentinel port of each coordinator, if the workload has Sentinel clients.
    pub(crate) sentinels: Vec<Server>,
    pub(crate) access: Access,
    /// The timeout that clients give them for each request.
    pub(crate) deadline: Duration,
}

#[derive(Clone, Debug)]
pub(crate) enum Request {
    Get {
        key: Arc<str>,
        consistency: Consistency,
    },
    Put {
        key: Arc<str>,
        value: Json,
        /// Writes only if the key has this version; 0 for no value.
        if_version: Option<u64>,
    },
    Delete {
        key: Arc<str>,
        if_version: Option<u64>,
    },
    Txn(Txn),
    /// Only for clients that speak the Redis protocol. It writes.
    Command(Vec<String>),
}

/// Executes `then` if every comparison holds, `otherwise` if not.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct Txn {
    #[serde(rename = "if")]
    pub(crate) compare: Vec<Compare>,
    pub(crate) then: Vec<Op>,
    #[serde(rename = "else")]
    pub(crate) otherwise: Vec<Op>,
}

#[derive(Clone, PartialEq, Debug, Serialize)]
#[serde(untagged)]
pub(crate) enum Compare {
    Version { key: String, version: u64 },
    Value { key: String, value: Json },
}

#[derive(Clone, Debug, Serialize)]
#[serde(tag = "op", rename_all = "lowercase")]
pub(crate) enum Op {
    Get { key: String },
    Put { key: String, value: Json },
}

impl Request {
    pub(crate) fn get(key: &Arc<str>, consistency: Consistency) -> Self {
        Self::Get { key: Arc::clone(key), consistency }
    }

    pub(crate) fn put(key: &Arc<str>, value: impl Into<Json>, if_version: Option<u64>) -> Self {
        Self::Put { key: Arc::clone(key), value: value.into(), if_version }
    }

    pub(crate) fn delete(key: &Arc<str>, if_version: Option<u64>) -> Self {
        Self::Delete { key: Arc::clone(key), if_version }
    }

    /// Whether it may change anything.
    fn writes(&self) -> bool {
        match self {
            Self::Get { .. } => false,
            Self::Put { .. } | Self::Delete { .. } | Self::Command(_) => true,
            Self::Txn(txn) => {
                txn.then.iter().chain(&txn.otherwise).any(|op| matches!(op, Op::Put { .. }))
            }
        }
    }
}

/// A client with connections of its own.
#[derive(Clone, Debug)]
pub(crate) struct Client {
    http: reqwest::Client,
    timeout: String,
}

impl Client {
    pub(crate) fn new(servers: &Servers) -> Result<Self> {
        let deadline = servers.deadline;
        let http = servers.access.http()?.timeout(deadline + OVERDUE).build()?;
        Ok(Self { http, timeout: format!("{}ms", deadline.as_millis()) })
    }

    pub(crate) async fn send(&self, server: &Server, request: &Request) -> Outcome {
        let broken = |error: &reqwest::Error| match format!("{error:?}") {
            reason if error.is_timeout() => Outcome::Invalid(reason),
            reason if error.is_connect() || !request.writes() => Outcome::Failed(reason),
            reason => Outcome::Unknown(reason),
        };

        let http = self.http_request(&server.url, request).query(&[("timeout", &self.timeout)]);
        let response = match http.send().await {
            Ok(response) => response,
            Err(error) => return broken(&error),
        };

        let status = response.status();
        let headers = response.headers().clone();
        match response.bytes().await {
            Ok(body) => response::interpret(request, status, &headers, &body),
            Err(error) if matches!(status, StatusCode::OK | StatusCode::GATEWAY_TIMEOUT) => {
                broken(&error)
            }
            Err(error) => Outcome::Failed(format!("{status} {error:?}")),
        }
    }

    fn http_request(&self, url: &str, request: &Request) -> RequestBuilder {
        let kv = format!("{url}{PATH_KV}");
        match request {
            Request::Get { key, consistency } => {
                self.http.get(kv).query(&[("key", &**key), ("consistency", consistency.name())])
            }
            Request::Put { key, value, if_version } => {
                let put = conditional(self.http.put(kv), *if_version).query(&[("key", key)]);
                match value {
                    Json::String(text) => put.body(text.clone()),
                    json => put.header(CONTENT_TYPE, CONTENT_JSON).body(json.to_string()),
                }
            }
            Request::Delete { key, if_version } => {
                conditional(self.http.delete(kv), *if_version).query(&[("key", key)])
            }
            Request::Txn(txn) => self.http.post(format!("{url}{PATH_TXN}")).json(txn),
            Request::Command(args) => unreachable!("{args:?} over HTTP"),
        }
    }
}

fn conditional(request: RequestBuilder, if_version: Option<u64>) -> RequestBuilder {
    match if_version {
        None => request,
        Some(0) => request.header(IF_NONE_MATCH, "*"),
        Some(version) => request.header(IF_MATCH, format!("\"{version}\"")),
    }
}
