//! Reads responses and checks that a `SageDB` server sent them.
//!
//! Only an error in our JSON form counts as a refusal. The error page of a proxy says nothing about
//! whether a write was applied.

use std::fmt::Display;
use std::time::Duration;

use bytes::Bytes;
use reqwest::header::{CONTENT_TYPE, ETAG, HeaderMap, HeaderName};
use serde::de::DeserializeOwned;

use crate::error::ClientError;
use sagedb_types::http::{
    CONTENT_BYTES, CONTENT_JSON, GetBody, HEADER_EXPIRES, HEADER_INDEX, HEADER_TS, WriteBody,
    version_of_tag,
};
use sagedb_types::item::Item;
use sagedb_types::kv::consistency::GroupIndex;
use sagedb_types::limits::{ANSWER_BYTES_MAX, STALL_TIMEOUT};
use sagedb_types::value::{Value, ValueKind};

/// A complete response.
#[derive(Debug)]
pub(super) struct HttpResponse {
    url: String,
    is_write: bool,
    status: u16,
    headers: HeaderMap,
    body: Bytes,
    /// Whether an earlier attempt may have been applied. If so, a refusal says nothing about that
    /// one.
    pub(super) follows_unknown: bool,
}

impl HttpResponse {
    /// Reads the body, for as long as it makes progress.
    pub(super) async fn read(
        mut response: reqwest::Response,
        url: &str,
        is_write: bool,
        timeout: Duration,
    ) -> Result<Self, ClientError> {
        let status = response.status().as_u16();
        let headers = response.headers().clone();

        let mut body = Vec::new();
        let lost = |error| ClientError::lost(error, url, is_write, timeout);
        let stall = timeout.max(STALL_TIMEOUT);
        let late = |_| ClientError::late(url, is_write, stall);
        while let Some(chunk) =
            tokio::time::timeout(stall, response.chunk()).await.map_err(late)?.map_err(lost)?
        {
            if chunk.len() > ANSWER_BYTES_MAX - body.len() {
                let reason = format!("more than {ANSWER_BYTES_MAX} bytes");
                return Err(ClientError::protocol(url, is_write, reason));
            }
            body.extend_from_slice(&chunk);
        }

        let url = url.to_owned();
        let body = body.into();
        Ok(Self { url, is_write, status, headers, body, follows_unknown: false })
    }

    /// Returns the response if it is a result: a 2xx, or the 404 of a key without a value.
    pub(super) fn accepted(self) -> Result<Self, ClientError> {
        let is_not_found = || {
            let body = serde_json::from_slice::<GetBody>(&self.body);
            self.status == 404 && body.is_ok_and(|body| !body.found)
        };
        if matches!(self.status, 200..=299) || is_not_found() {
            return Ok(self);
        }
        Err(self.refusal("no JSON error in the body"))
    }

    /// Parses the JSON body of a result.
    pub(super) fn body<T: DeserializeOwned>(&self) -> Result<T, ClientError> {
        serde_json::from_slice(&self.body).map_err(|error| self.refusal(error))
    }

    /// The error in the body, or `reason` if there is none.
    fn refusal(&self, reason: impl Display) -> ClientError {
        match serde_json::from_slice(&self.body) {
            Ok(body) => ClientError::api(self.status, body, self.is_write),
            Err(_) => self.invalid(format!("status {}: {reason}", self.status)),
        }
    }

    /// The item that a `GET` with `raw=true` returned.
    pub(super) fn item(&self) -> Result<Option<Item>, ClientError> {
        if self.status == 404 {
            return Ok(None);
        }

        // Proxies may change the charset.
        let content_type = self.header(&CONTENT_TYPE).and_then(|text| text.split(';').next());
        let kind = match content_type {
            Some("text/plain") => ValueKind::Text,
            Some(CONTENT_JSON) => ValueKind::Json,
            Some(CONTENT_BYTES) => ValueKind::Bytes,
            _ => return Err(self.invalid("a value of an unknown type")),
        };

        let version = self.header(&ETAG).and_then(|tag| version_of_tag(tag.split('"').nth(1)?));
        let number = |name| self.header(name).map(str::parse).transpose();
        let (Some(version), Ok(Some(ts)), Ok(expires)) =
            (version, number(&HEADER_TS), number(&HEADER_EXPIRES))
        else {
            return Err(self.invalid("a value without a valid version or time"));
        };

        match Value::new(kind, self.body.clone()) {
            Ok(value) => Ok(Some(Item { value, ts, version, expires: expires.into() })),
            Err(error) => Err(self.invalid(error)),
        }
    }

    /// The result of a write.
    pub(super) fn written(&self) -> Result<WriteBody, ClientError> {
        let index = self.header(&HEADER_INDEX).map(str::to_owned);
        Ok(WriteBody { index, ..self.body()? })
    }

    /// The positions of the state that the response reflects.
    pub(super) fn positions(&self) -> impl Iterator<Item = GroupIndex> + '_ {
        let positions = self.header(&HEADER_INDEX).unwrap_or_default().split(',');
        positions.filter_map(|position| position.trim().parse().ok())
    }

    pub(super) fn header(&self, name: &HeaderName) -> Option<&str> {
        self.headers.get(name).and_then(|value| value.to_str().ok())
    }

    /// The error for a response that no `SageDB` server sends.
    pub(super) fn invalid(&self, reason: impl Display) -> ClientError {
        ClientError::protocol(&self.url, self.is_write, reason)
    }
}
