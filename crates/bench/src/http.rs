//! The load generator's connection to `SageDB`'s HTTP API.
//!
//! Proxies from the environment are ignored, because they would be measured, too.

use std::fmt::Write;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HOST};
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use sagedb_base::limits::{FRAME_BYTES_MAX, REQUEST_TIMEOUT_DEFAULT};
use sagedb_base::tls::{self, ClientConfig, TlsError, trusting};
use sagedb_client::AuthToken;
use sagedb_types::http::{CONTENT_JSON, CONTENT_TEXT, ErrorBody, PATH_BATCH, PATH_KV};
use sagedb_types::kv::consistency::Consistency;
use sagedb_types::url::{UrlError, base_url};
use serde::Deserialize;
use serde_json::{Value as Json, json};
use tokio::net::TcpStream;
use tokio_util::either::Either;

use crate::connection::{BenchFailure, BenchOperation, BenchOutcome, Connect, Connection};

/// How much of an unknown error response is shown, in characters.
const ERROR_CHARS_MAX: usize = 512;

/// Opens connections to the servers of a cluster, round-robin.
#[derive(Debug)]
pub struct HttpConnect {
    /// The URL of each server.
    urls: Vec<String>,
    queries: Queries,
    /// For `https`.
    tls: Option<Arc<ClientConfig>>,
    token: Option<AuthToken>,
}

/// The query parameters after `key`.
#[derive(Clone, Debug)]
struct Queries {
    read: String,
    update: String,
}

impl HttpConnect {
    /// Connects to coordinators or replicas at `urls`, each `http://host:port`. Each request tells
    /// the server to respond within `timeout`.
    pub fn new(
        urls: &[String],
        consistency: Consistency,
        timeout: Duration,
    ) -> Result<Self, UrlError> {
        let timeout = match timeout {
            REQUEST_TIMEOUT_DEFAULT => String::new(),
            timeout => format!("&timeout={}ms", timeout.as_millis()),
        };
        let read = format!("&raw=true&consistency={}{timeout}", consistency.name());
        let urls = urls.iter().map(|url| base_url(url)).collect::<Result<_, UrlError>>()?;
        Ok(Self { urls, queries: Queries { read, update: timeout }, tls: None, token: None })
    }

    /// Trusts the authorities in a file, in PEM, for servers at `https` URLs.
    ///
    /// # Errors
    /// The file is missing or invalid.
    pub fn trusting(mut self, authority: &Path) -> Result<Self, TlsError> {
        self.tls = Some(Arc::new(trusting(Some(authority))?));
        Ok(self)
    }
}

impl HttpConnect {
    /// Sends the token of a user with each request.
    #[must_use]
    pub fn with_token(mut self, token: Option<String>) -> Self {
        self.token = token.map(|token| AuthToken(token.into()));
        self
    }
}

impl Connect for HttpConnect {
    type Connection = HttpConnection;

    async fn connect(&self, client: usize) -> Result<HttpConnection, BenchFailure> {
        let url = self.urls.get(client % self.urls.len().max(1));
        let url = url.ok_or_else(|| BenchFailure::Broken("no URL was given".into()))?;
        let (scheme, address) = url.split_once("://").unwrap_or(("http", url));
        let tls = if scheme == "https" { self.tls.clone() } else { None };
        let (address, base) = address.split_at(address.find('/').unwrap_or(address.len()));
        Ok(HttpConnection {
            sender: open(address, tls.as_deref()).await.map_err(|error| broken(address, &error))?,
            address: address.into(),
            base: base.into(),
            tls,
            token: self.token.clone(),
            queries: self.queries.clone(),
        })
    }
}

async fn open(
    address: &str,
    tls: Option<&ClientConfig>,
) -> anyhow::Result<SendRequest<Full<Bytes>>> {
    let socket = TcpStream::connect(address).await?;
    socket.set_nodelay(true)?;
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let stream = match tls {
        Some(config) => Either::Right(tls::connect(config, host, socket).await?),
        None => Either::Left(socket),
    };

    let (sender, connection) = handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection);
    Ok(sender)
}

fn broken(address: &str, error: &anyhow::Error) -> BenchFailure {
    BenchFailure::Broken(format!("{address}: {error:#}"))
}

/// An open connection to one server.
#[derive(Debug)]
pub struct HttpConnection {
    sender: SendRequest<Full<Bytes>>,
    /// `host:port`.
    address: String,
    /// The path before that of each request; often empty.
    base: String,
    tls: Option<Arc<ClientConfig>>,
    token: Option<AuthToken>,
    queries: Queries,
}

impl HttpConnection {
    /// Posts JSON, and returns the body of the response.
    pub async fn post(&mut self, path: &str, body: &Json) -> Result<Vec<u8>, BenchFailure> {
        let response =
            self.send("POST", path, Some((CONTENT_JSON, body.to_string().into()))).await?;
        if response.status() == StatusCode::OK {
            Ok(response.into_body().into())
        } else {
            Err(refusal(&response))
        }
    }

    /// Sends a request with a content type and a body. Reconnects first if the server has closed
    /// the connection.
    async fn send(
        &mut self,
        method: &str,
        path: &str,
        body: Option<(&str, Bytes)>,
    ) -> Result<Response<Bytes>, BenchFailure> {
        let mut request = Request::builder()
            .method(method)
            .uri([&self.base, path].concat())
            .header(HOST, &self.address);
        if let Some(AuthToken(token)) = &self.token {
            request = request.header(AUTHORIZATION, format!("Bearer {token}"));
        }
        if let Some((kind, _)) = body {
            request = request.header(CONTENT_TYPE, kind);
        }
        let request = request.body(Full::new(body.unwrap_or_default().1));

        let exchange = async {
            if self.sender.ready().await.is_err() {
                self.sender = open(&self.address, self.tls.as_deref()).await?;
            }
            let (head, body) = self.sender.send_request(request?).await?.into_parts();
            let body = Limited::new(body, FRAME_BYTES_MAX)
                .collect()
                .await
                .map_err(anyhow::Error::from_boxed)?;
            Ok(Response::from_parts(head, body.to_bytes()))
        };
        exchange.await.map_err(|error| broken(&self.address, &error))
    }
}

impl Connection for HttpConnection {
    async fn run(&mut self, operation: &BenchOperation) -> Result<BenchOutcome, BenchFailure> {
        let (method, key, query, body) = match operation {
            BenchOperation::Read(key) => ("GET", key, &self.queries.read, None),
            BenchOperation::Update(key, value) => {
                ("PUT", key, &self.queries.update, Some((CONTENT_TEXT, value.clone())))
            }
        };

        let response = self.send(method, &path_of(key, query), body).await?;
        match (operation, response.status()) {
            (_, StatusCode::OK) => Ok(BenchOutcome::Done),
            (BenchOperation::Read(_), StatusCode::NOT_FOUND) => Ok(BenchOutcome::NotFound),
            (_, _) => Err(refusal(&response)),
        }
    }

    async fn run_all(&mut self, operations: &[BenchOperation]) -> Result<(), BenchFailure> {
        #[derive(Deserialize)]
        struct BatchResponse {
            results: Vec<OperationResult>,
        }

        #[derive(Deserialize)]
        struct OperationResult {
            status: u16,
            error: Option<String>,
        }

        // A value may be too large for a batch, but not for a request of its own.
        if let [operation] = operations {
            return self.run(operation).await.map(drop);
        }

        let ops = operations.iter().map(|operation| match operation {
            BenchOperation::Read(key) => json!({"op": "get", "key": key}),
            BenchOperation::Update(key, value) => {
                json!({"op": "put", "key": key, "value": String::from_utf8_lossy(value)})
            }
        });
        let body = self.post(PATH_BATCH, &json!({ "ops": ops.collect::<Vec<_>>() })).await?;

        let parsed: BatchResponse = serde_json::from_slice(&body).map_err(|error| {
            BenchFailure::Broken(format!("invalid response to a batch: {error}"))
        })?;
        match parsed.results.into_iter().find(|result| result.status != 200) {
            None => Ok(()),
            Some(OperationResult { status, error }) => {
                Err(BenchFailure::Refused { status, text: error.unwrap_or_default() })
            }
        }
    }
}

fn refusal(response: &Response<Bytes>) -> BenchFailure {
    let status = response.status().as_u16();
    let error = match serde_json::from_slice::<ErrorBody>(response.body()) {
        Ok(body) => body.error,
        Err(_) => String::from_utf8_lossy(response.body()).chars().take(ERROR_CHARS_MAX).collect(),
    };
    BenchFailure::Refused { status, text: format!("{status}: {error}") }
}

/// The path of a request for `key`, percent-encoded where a query needs that.
fn path_of(key: &str, query: &str) -> String {
    let mut path = format!("{PATH_KV}?key=");
    for byte in key.bytes() {
        if byte.is_ascii_alphanumeric() || b"-._~/:".contains(&byte) {
            path.push(char::from(byte));
        } else {
            write!(path, "%{byte:02X}").expect("a String accepts any text");
        }
    }
    path + query
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;
    use tokio::task::JoinHandle;

    use super::*;

    /// Serves one connection with these responses, and returns the requests.
    async fn server(responses: &'static [&'static str]) -> (String, JoinHandle<String>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let url = format!("http://{}", listener.local_addr().expect("an address"));
        let serving = tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.expect("a client");
            let mut requests = String::new();
            let mut buffer = [0; 4096];
            for response in responses {
                // Each request fits into one segment, and the next one waits for the response.
                let bytes = stream.read(&mut buffer).await.expect("a request");
                requests.push_str(&String::from_utf8_lossy(&buffer[..bytes]));
                stream.write_all(response.as_bytes()).await.expect("a client that reads");
            }
            requests
        });
        (url, serving)
    }

    fn connect_to(urls: &[String]) -> HttpConnect {
        HttpConnect::new(urls, Consistency::Stale, REQUEST_TIMEOUT_DEFAULT).expect("valid URLs")
    }

    fn read(key: &str) -> BenchOperation {
        BenchOperation::Read(key.into())
    }

    const FOUND: &str = "HTTP/1.1 200 OK\r\ncontent-length: 5\r\n\r\nvalue";
    const MISSING: &str = "HTTP/1.1 404 Not Found\r\ncontent-length: 3\r\n\r\nnot";
    const BUSY: &str = "HTTP/1.1 503 Busy\r\ncontent-length: 40\r\n\r\n\
        {\"error\":\"no leader\",\"code\":\"no_leader\"}";

    #[tokio::test]
    async fn the_status_decides_the_outcome_and_the_connection_is_kept() {
        let (url, serving) = server(&[FOUND, MISSING, BUSY, MISSING, FOUND]).await;
        let mut connection = connect_to(&[url]).connect(0).await.expect("a connection");
        assert_eq!(connection.run(&read("bench/1")).await, Ok(BenchOutcome::Done));
        assert_eq!(connection.run(&read("a b&\u{e9}")).await, Ok(BenchOutcome::NotFound));
        let refused = BenchFailure::Refused { status: 503, text: "503: no leader".into() };
        assert_eq!(connection.run(&read("k")).await, Err(refused));
        let update = BenchOperation::Update("k".into(), Bytes::from_static(b"new"));
        let missing = connection.run(&update).await;
        assert!(matches!(missing, Err(BenchFailure::Refused { status: 404, .. })), "{missing:?}");
        assert_eq!(connection.run(&update).await, Ok(BenchOutcome::Done));
        let requests = serving.await.expect("all requests");
        let first = "GET /kv?key=bench/1&raw=true&consistency=stale HTTP/1.1\r\nhost: 127.0.0.1:";
        assert!(requests.starts_with(first) && requests.ends_with("new"), "{requests}");
        for part in ["GET /kv?key=a%20b%26%C3%A9&raw", "PUT /kv?key=k HTTP/1.1", "text/plain"] {
            assert!(requests.contains(part), "{part}: {requests}");
        }
        let gone = connection.run(&read("k")).await;
        assert!(matches!(gone, Err(BenchFailure::Broken(_))), "{gone:?}");
    }

    #[tokio::test]
    async fn clients_are_spread_over_the_servers_round_robin() {
        let (first, at_first) = server(&[FOUND]).await;
        let (second, at_second) = server(&[MISSING]).await;
        let connect = connect_to(&[first, second]);
        for (client, outcome) in [(2, BenchOutcome::Done), (5, BenchOutcome::NotFound)] {
            let mut connection = connect.connect(client).await.expect("a connection");
            assert_eq!(connection.run(&read("k")).await, Ok(outcome));
        }
        for serving in [at_first, at_second] {
            assert!(serving.await.expect("a request").starts_with("GET "));
        }
    }
}
