//! Backup and restore: streams a backup from a server, and writes its lines back.

use bytes::Bytes;
use reqwest::Method;
use tokio::time::{sleep, timeout};

use crate::response::HttpResponse;
use crate::{Client, ClientError, HttpRequest, ms};
use sagedb_types::http::{PATH_BACKUP, PATH_RESTORE, RestoredBody};
use sagedb_types::kv::write::Merge;
use sagedb_types::limits::STALL_TIMEOUT;
use sagedb_types::value::Value;

/// A backup that is being streamed from a server.
#[derive(Debug)]
pub struct Backup {
    url: String,
    response: reqwest::Response,
}

impl Client {
    /// Starts a backup of all keys with this prefix.
    pub async fn backup(&self, prefix: &str) -> Result<Backup, ClientError> {
        let deadline = self.deadline();
        loop {
            match self.backup_from_any(prefix).await {
                Err(error) if error.may_try_another() && self.pause_for_retry(deadline).await => {}
                started => return started,
            }
        }
    }

    /// Starts the backup at the first server that responds.
    async fn backup_from_any(&self, prefix: &str) -> Result<Backup, ClientError> {
        let mut failure = ClientError::config("no URL was given");
        for server in self.servers_to_try() {
            let url = server.name.clone();
            let limit = self.timeout;
            let request = self.request(Method::GET, format!("{}{PATH_BACKUP}", server.url));
            let mut request = request.query(&[("prefix", prefix)]);
            if self.has_deadline {
                request = request.query(&[("timeout", ms(limit))]);
            }

            let sent = tokio::select! {
                biased;
                sent = request.send() => Some(sent),
                () = sleep(limit), if self.has_deadline => None,
                () = Box::pin(self.until_stalled(server, 0, limit)) => None,
            };
            let response = match sent {
                Some(Ok(response)) if response.status() == 200 => {
                    return Ok(Backup { url, response });
                }
                Some(Ok(response)) => HttpResponse::read(response, &url, false, limit).await,
                Some(Err(error)) => Err(ClientError::lost(error, &url, false, limit)),
                None => Err(ClientError::late(&url, false, limit)),
            };

            failure = match response.and_then(HttpResponse::accepted) {
                Ok(response) => response.invalid("not a backup"),
                Err(error) => error,
            };
            if !failure.may_try_another() {
                break;
            }
        }
        Err(failure)
    }

    /// Writes up to 1000 lines of a backup. Safe to retry.
    pub async fn restore(&self, lines: Bytes, merge: Merge) -> Result<RestoredBody, ClientError> {
        self.restore_from(None, lines, merge).await
    }

    /// As [`Self::restore`]. The pages of a collection are joined only with those of the same
    /// `source`, which identifies the backup. A source needs protocol 7.
    pub async fn restore_from(
        &self,
        source: Option<u64>,
        lines: Bytes,
        merge: Merge,
    ) -> Result<RestoredBody, ClientError> {
        let (name, value) = match merge {
            Merge::Cluster => ("merge", "cluster".into()),
            Merge::File => ("merge", "file".into()),
            Merge::Newest => ("merge", "newest".into()),
            Merge::Lost(moving) => ("move", moving.to_string()),
        };
        let mut request = HttpRequest {
            method: Method::POST,
            body: Some(Value::bytes(lines)),
            ..HttpRequest::get(PATH_RESTORE, [(name, &*value)])
        };
        request.query.extend(source.map(|source| ("source", source.to_string())));
        self.send(request).await?.body()
    }
}

impl Backup {
    /// The next bytes; `None` at the end.
    ///
    /// # Errors
    /// The backup is incomplete, because a server has failed.
    pub async fn next(&mut self) -> Result<Option<Bytes>, ClientError> {
        // The server has the same timeout for an unresponsive group.
        let limit = STALL_TIMEOUT * 2;
        let chunk = timeout(limit, self.response.chunk()).await;
        let chunk = chunk.map_err(|_late| ClientError::late(&self.url, false, limit))?;
        chunk.map_err(|error| ClientError::lost(error, &self.url, false, limit))
    }
}
