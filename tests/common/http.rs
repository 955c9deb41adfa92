//! An HTTP client that returns every response whole, whatever its status is.

use std::fmt;
use std::time::Duration;

use reqwest::header::HeaderMap;
use reqwest::{Body, Client, Method, RequestBuilder};
use sagedb_client::http;
use serde_json::Value as Json;

/// Longer than every timeout of the servers: a request that takes longer hangs.
const HANG: Duration = Duration::from_secs(65);

/// A whole response.
pub(crate) struct Response {
    pub(crate) status: u16,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Vec<u8>,
}

impl fmt::Debug for Response {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {:?} {}", self.status, self.headers, self.text())
    }
}

impl Response {
    pub(crate) fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    #[track_caller]
    pub(crate) fn json(&self) -> Json {
        assert_eq!(self.header("content-type"), Some("application/json"), "{self:?}");
        serde_json::from_slice(&self.body).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    /// The group and the log index in `X-Sage-Index`.
    #[track_caller]
    pub(crate) fn position(&self) -> (&str, u64) {
        let position = self.header("x-sage-index").and_then(|text| text.rsplit_once(':'));
        let position = position.and_then(|(group, index)| Some((group, index.parse().ok()?)));
        let position = position.filter(|(group, _)| !group.is_empty());
        position.unwrap_or_else(|| panic!("no <group>:<index> in {self:?}"))
    }

    /// The response if it has this status, and its text otherwise: a condition for `until`.
    pub(crate) fn check(self, status: u16) -> Result<Self, String> {
        if self.status == status { Ok(self) } else { Err(format!("{self:?}")) }
    }

    /// The response. Fails unless it has this status.
    #[track_caller]
    pub(crate) fn expect(self, status: u16) -> Self {
        assert_eq!(self.status, status, "{self:?}");
        self
    }
}

/// Sends a request and reads the response. Fails only if no whole response arrives.
pub(crate) async fn fetch(request: RequestBuilder) -> Result<Response, reqwest::Error> {
    let response = request.send().await?;
    let status = response.status().as_u16();
    let headers = response.headers().clone();
    Ok(Response { status, headers, body: response.bytes().await?.to_vec() })
}

/// A client with its own connections. Parameters may follow a key: `k&timeout=1s`.
#[derive(Clone, Debug)]
pub(crate) struct Http {
    pub(crate) client: Client,
}

impl Http {
    pub(crate) fn new() -> Self {
        let builder = http(None).expect("no file").no_proxy().timeout(HANG);
        Self { client: builder.build().expect("the client can be built") }
    }

    /// Sends any request.
    pub(crate) async fn call(&self, method: &str, url: &str, body: impl Into<Body>) -> Response {
        let method = Method::from_bytes(method.as_bytes()).expect("a valid method");
        let response = fetch(self.client.request(method, url).body(body)).await;
        response.unwrap_or_else(|error| panic!("no response from {url}: {error:?}"))
    }

    pub(crate) async fn put(&self, url: &str, key: &str, value: &str) -> Response {
        self.call("PUT", &format!("{url}/kv?key={key}"), value.to_owned()).await
    }

    pub(crate) async fn get(&self, url: &str, key: &str) -> Response {
        self.call("GET", &format!("{url}/kv?key={key}"), "").await
    }

    pub(crate) async fn delete(&self, url: &str, key: &str) -> Response {
        self.call("DELETE", &format!("{url}/kv?key={key}"), "").await
    }

    /// Gets a JSON document.
    pub(crate) async fn json(&self, url: &str) -> Json {
        self.call("GET", url, "").await.expect(200).json()
    }

    /// Whether a server says that it is ready, and the reason if it is not.
    pub(crate) async fn ready(&self, url: &str) -> Result<(), String> {
        let response = fetch(self.client.get(format!("{url}/ready"))).await;
        response.map_err(|error| format!("{url}: {error:?}"))?.check(200).map(drop)
    }
}
