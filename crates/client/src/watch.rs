//! Watches: a stream of key changes that resumes after a server failure.

use std::fmt;
use std::pin::Pin;
use std::time::Duration;

use bytes::BytesMut;
use futures::stream::{self, Stream, StreamExt};
use reqwest::header::{CONTENT_TYPE, HeaderValue};
use tokio::time::{sleep, timeout};
use tokio_util::codec::{Decoder, LinesCodec};

use crate::proxy::Server;
use crate::response::HttpResponse;
use crate::scan::parse_item;
use crate::{Client, ClientError, error, ms};
use sagedb_types::code::Code;
use sagedb_types::http::{CONTENT_EVENTS, HEADER_LAST_EVENT_ID, PATH_WATCH};
use sagedb_types::kv::scan::Listed;
use sagedb_types::limits::{EVENT_LINE_BYTES_MAX, WATCH_PROGRESS_INTERVAL};

/// The initial backoff before a lost watch is reopened. It doubles.
const WATCH_RETRY_MIN: Duration = Duration::from_millis(50);
/// The maximum backoff before a lost watch is reopened.
const WATCH_RETRY_MAX: Duration = Duration::from_secs(2);

/// Which keys to watch, and from when.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WatchOptions {
    /// Which keys to watch: those of any of these.
    pub keys: Vec<Watched>,
    /// Start after this position: the id of an event, or [`WriteBody::index`], one for each shard
    /// that is watched. By default the watch starts now.
    ///
    /// [`WriteBody::index`]: sagedb_types::http::WriteBody::index
    pub since: Option<String>,
}

/// Some keys to watch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Watched {
    /// One key.
    Key(String),
    /// All keys with a prefix, or all keys if it is empty.
    Prefix(String),
}

/// The kind of a change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum EventKind {
    /// The key was written, possibly with the same value.
    Put,
    /// The key was deleted.
    Delete,
    /// The value expired.
    Expire,
}

impl EventKind {
    const ALL: [Self; 3] = [Self::Put, Self::Delete, Self::Expire];

    /// The name in the event stream.
    pub fn name(self) -> &'static str {
        match self {
            Self::Put => "put",
            Self::Delete => "delete",
            Self::Expire => "expire",
        }
    }
}

/// A change of one key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WatchEvent {
    /// The kind of change.
    pub kind: EventKind,
    /// The key after the change, with its value only for [`EventKind::Put`]. Collections have none,
    /// nor do large strings that one commit changes many times. Stored JSON strings
    /// appear as text.
    pub item: Listed,
    /// The position after the change, for [`WatchOptions::since`].
    pub id: String,
}

/// An open watch. Dropping it ends the watch.
pub struct WatchStream {
    /// Owns the call of [`WatchConnection::next`] that is in progress. So its timeouts and its
    /// failover continue when the caller cancels [`WatchStream::next`].
    progress: Pin<Box<dyn Stream<Item = Result<Progress, ClientError>> + Send + Sync>>,
    since: Option<String>,
}

/// The connection of a watch, which is reopened when it is lost.
#[derive(Debug)]
struct WatchConnection {
    client: Client,
    options: WatchOptions,
    stream: Option<EventStream>,
}

/// The event stream of one server (server-sent events, HTML standard).
#[derive(Debug)]
struct EventStream {
    url: String,
    response: reqwest::Response,
    lines: LinesCodec,
    unread: BytesMut,
    /// The fields since the last empty line.
    kind: String,
    data: Option<String>,
    id: Option<String>,
}

/// A position, and the change before it if there is one that the client understands.
type Progress = (String, Option<WatchEvent>);

impl Client {
    /// Watches keys. The watch returns every change that is acknowledged from now on exactly once.
    /// The changes of one shard are in order.
    ///
    /// ```no_run
    /// # use sagedb_client::{Client, ClientError, WatchOptions, Watched};
    /// # async fn example() -> Result<(), ClientError> {
    /// let client = Client::new(["http://127.0.0.1:4000"])?;
    /// let keys = vec![Watched::Prefix("user:".into()), Watched::Key("config".into())];
    /// let mut watch = client.watch(WatchOptions { keys, since: None }).await?;
    /// loop {
    ///     let event = watch.next().await?;
    ///     println!("{} {}", event.kind.name(), event.item.key);
    /// }
    /// # }
    /// ```
    pub async fn watch(&self, options: WatchOptions) -> Result<WatchStream, ClientError> {
        let mut connection = WatchConnection { client: self.clone(), options, stream: None };
        let deadline = self.deadline();
        while let Err(error) = connection.reopen().await {
            if !error.may_try_another() || !self.pause_for_retry(deadline).await {
                return Err(error);
            }
        }

        let since = connection.options.since.clone();
        let progress = stream::unfold(connection, |mut connection| async move {
            Some((connection.next().await, connection))
        });
        Ok(WatchStream { progress: Box::pin(progress), since })
    }
}

impl fmt::Debug for WatchStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WatchStream").field("since", &self.since).finish_non_exhaustive()
    }
}

impl WatchStream {
    /// Waits for the next change. If the connection is lost, it tries all servers until one
    /// responds. Cancel safe: dropping the future loses no change, and restarts no timeout.
    ///
    /// # Errors
    /// The code `compacted` means that the servers no longer have all changes since the last one:
    /// read the keys again and start a new watch. Other errors are permanent, too.
    pub async fn next(&mut self) -> Result<WatchEvent, ClientError> {
        loop {
            let Some(progress) = self.progress.next().await else { unreachable!("it has no end") };
            let (id, event) = progress?;
            self.since = Some(id);
            if let Some(event) = event {
                return Ok(event);
            }
        }
    }

    /// The position after the last change, for [`WatchOptions::since`].
    pub fn since(&self) -> Option<&str> {
        self.since.as_deref()
    }
}

impl WatchConnection {
    /// Waits for the next position, from whichever server responds.
    async fn next(&mut self) -> Result<Progress, ClientError> {
        let mut pause = WATCH_RETRY_MIN;
        loop {
            let Some(stream) = &mut self.stream else {
                match self.reopen().await {
                    Ok(()) => {}
                    Err(error) if error.may_try_another() => {
                        sleep(pause).await;
                        pause = (pause * 2).min(WATCH_RETRY_MAX);
                    }
                    Err(error) => return Err(error),
                }
                continue;
            };

            let progress = stream.next().await;
            if !matches!(progress, Ok(Some(_))) {
                self.stream = None;
            }
            if let Some((id, event)) = progress? {
                self.options.since = Some(id.clone());
                return Ok((id, event));
            }
        }
    }

    /// Opens a stream at the first server that responds, and saves its position: a stream that is
    /// lost before its first change resumes from there.
    async fn reopen(&mut self) -> Result<(), ClientError> {
        let is_compacted = |error: &ClientError| error.has_code(Code::Compacted);

        let mut failure = ClientError::config("no URL was given");
        let client = self.client.clone();
        for server in client.servers_to_try() {
            match self.open(server).await {
                Ok((stream, id)) => {
                    self.stream = Some(stream);
                    self.options.since = Some(id);
                    return Ok(());
                }
                // Another server may have a longer history.
                Err(error) if error.may_try_another() || is_compacted(&error) => {
                    if !is_compacted(&failure) {
                        failure = error;
                    }
                }
                Err(error) => return Err(error),
            }
        }
        Err(failure)
    }

    /// Opens a stream and reads its first position.
    async fn open(&self, server: &Server) -> Result<(EventStream, String), ClientError> {
        let limit = self.client.timeout;
        let url = server.name.clone();
        let unreachable =
            |reason: &str| ClientError::Connect { url: server.name.clone(), reason: reason.into() };

        let keys = self.options.keys.iter().map(|keys| match keys {
            Watched::Key(key) => ("key", key),
            Watched::Prefix(prefix) => ("prefix", prefix),
        });
        let keys: Vec<_> = keys.collect();
        let mut request =
            self.client.request(reqwest::Method::GET, format!("{}{PATH_WATCH}", server.url));
        request = request.query(&keys);
        if self.client.has_deadline {
            request = request.query(&[("timeout", ms(limit))]);
        }
        if let Some(since) = &self.options.since {
            request = request.header(&HEADER_LAST_EVENT_ID, since);
        }

        let response = tokio::select! {
            biased;
            response = request.send() => response,
            () = sleep(limit), if self.client.has_deadline => {
                return Err(unreachable("no response in time"));
            }
            () = Box::pin(self.client.until_stalled(server, 0, limit)) => {
                return Err(unreachable("no response in time"));
            }
        };
        let response = response.map_err(|error| ClientError::lost(error, &url, false, limit))?;

        let kind = response.headers().get(CONTENT_TYPE).map_or(&b""[..], HeaderValue::as_bytes);
        if response.status() != 200 || !kind.starts_with(CONTENT_EVENTS.as_bytes()) {
            let response = timeout(limit, HttpResponse::read(response, &url, false, limit)).await;
            let response = response.map_err(|_| unreachable("no response in time"))??.accepted()?;
            return Err(response.invalid("not an event stream"));
        }

        let mut stream = EventStream {
            url,
            response,
            lines: LinesCodec::new_with_max_length(EVENT_LINE_BYTES_MAX),
            unread: BytesMut::new(),
            kind: String::new(),
            data: None,
            id: None,
        };
        let (id, _) = stream.next().await?.ok_or_else(|| unreachable("the stream ended"))?;
        Ok((stream, id))
    }
}

impl EventStream {
    /// Reads the next event with an id. Returns `None` if the stream has ended, was lost, or has
    /// been silent for too long.
    async fn next(&mut self) -> Result<Option<Progress>, ClientError> {
        loop {
            let line = self.lines.decode(&mut self.unread);
            match line.map_err(|error| self.invalid(error))? {
                Some(line) if line.is_empty() => {
                    if let Some(progress) = self.take_event()? {
                        return Ok(Some(progress));
                    }
                }
                Some(line) => self.add_field(&line),
                None => match timeout(WATCH_PROGRESS_INTERVAL * 3, self.response.chunk()).await {
                    Ok(Ok(Some(chunk))) => self.unread.extend_from_slice(&chunk),
                    Ok(Err(error)) => {
                        let reason = error::reason(error);
                        tracing::debug!(%reason, url = %self.url, "lost a watch");
                        return Ok(None);
                    }
                    Ok(Ok(None)) | Err(_) => return Ok(None),
                },
            }
        }
    }

    /// Adds a field to the event. Unknown fields and comments are ignored.
    fn add_field(&mut self, line: &str) {
        let (name, value) = line.split_once(':').unwrap_or((line, ""));
        let value = value.strip_prefix(' ').unwrap_or(value).to_owned();
        match name {
            "id" => self.id = Some(value),
            "event" => self.kind = value,
            "data" => self.data = Some(value),
            _ => {}
        }
    }

    /// Parses the fields since the last event.
    fn take_event(&mut self) -> Result<Option<Progress>, ClientError> {
        let kind = std::mem::take(&mut self.kind);
        let data = self.data.take();
        let Some(id) = self.id.take() else { return Ok(None) };

        // A newer server may send other kinds.
        let kind = EventKind::ALL.into_iter().find(|known| known.name() == kind);
        let (Some(kind), Some(data)) = (kind, data) else { return Ok(Some((id, None))) };

        let item = serde_json::from_str(&data).map_err(|error| self.invalid(error))?;
        let item = parse_item(item).map_err(|reason| self.invalid(reason))?;
        let event = WatchEvent { kind, item, id: id.clone() };
        Ok(Some((id, Some(event))))
    }

    fn invalid(&self, reason: impl fmt::Display) -> ClientError {
        ClientError::protocol(&self.url, false, reason)
    }
}
