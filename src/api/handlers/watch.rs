//! `GET /watch`: sends the changes of keys to a client as server-sent events (HTML standard §9.2).
//!
//! Each change is an event whose `id:` is the position after it. Events named `position` report
//! progress while nothing changes. They have data, because some clients ignore the `id:` of an
//! event without it. A stream that ends gives the reason in a comment; the client reconnects with
//! the last `id:` that it has seen.

use std::convert::Infallible;
use std::future::ready;
use std::sync::Arc;

use axum::body::Body;
use axum::http::header::CACHE_CONTROL;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode};
use axum::response::Response;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{StreamExt, stream};
use keyspace::redis::names;
use sagedb_base::limits::GROUPS_MAX;
use sagedb_protocol::watch::{Change, Event, Filter, Resume, Since};
use sagedb_types::error::Error;
use sagedb_types::http::{CONTENT_EVENTS, HEADER_LAST_EVENT_ID, ItemBody};
use sagedb_types::kv::scan::Listed;
use tokio_util::sync::CancellationToken;

use crate::api::error::invalid;
use crate::api::headers::positions;
use crate::api::query::{ApiCall, QueryParams};
use crate::api::response::{no_body, plain, set_index};
use crate::api::sender::{acquire, current_login};
use crate::api::state::{Api, ask};
use crate::backend::Permit;
use crate::backend::rights;
use crate::watch::{Interest, Notification, Watch, Watcher};

const STOPPING: &str = "the server is stopping";
const CANT_START: &str = ": this watch can't start now\n\n";
/// A change of at least this many bytes is serialized once for all its watchers.
const WATCH_SHARED_BYTES_MIN: usize = 4 * 1024;

pub(crate) async fn watch(api: Arc<Api>, call: ApiCall) -> Result<Response, Error> {
    let headers = call.request.headers();
    let reconnects = headers.contains_key(&HEADER_LAST_EVENT_ID) && !call.query.has("timeout");
    match open(api, call).await {
        // An `EventSource` never retries after an error status, but reconnects after a stream ends.
        Err(error) if reconnects && error.status() >= 500 => Ok(stream(CANT_START.into())),
        opened => opened,
    }
}

async fn open(api: Arc<Api>, call: ApiCall) -> Result<Response, Error> {
    let ApiCall { query, request } = call;
    if query.has("prefix") {
        api.check_scope(request.headers())?;
    }

    let watch = Watch {
        filters: query.filters()?,
        interest: Interest::Values,
        since: since(&query, request.headers())?,
    };

    let kv = api.allow(|user| {
        watch.filters.iter().try_for_each(|filter| match filter {
            Filter::Key(key) => rights::WATCH.on_key(user, key),
            Filter::Prefix(_) => rights::WATCH.on_span(user, &filter.span()),
        })
    })?;

    // The limit of the process counts each filter. The router's pool only counts watchers.
    let permits = [acquire(&api.options.watches, watch.filters.len())?, acquire(&api.watches, 1)?];
    let watcher = tokio::select! {
        biased;
        () = api.options.stopping.cancelled() => Err(Error::unavailable(STOPPING)),
        watcher = ask(query.deadline, |deadline| kv.watch(watch, deadline)) => watcher,
    }?;

    let at = watcher.positions();
    let body = if request.method() == Method::HEAD {
        no_body()
    } else {
        let revoked = Box::pin(api.options.users.until_changed(current_login()));
        events(watcher, api.options.stopping.clone(), revoked, permits)
    };

    let mut response = stream(body);
    set_index(response.headers_mut(), &at);
    Ok(response)
}

fn stream(body: Body) -> Response {
    let mut response = plain(StatusCode::OK, CONTENT_EVENTS, body);
    let headers = response.headers_mut();
    // Without these, proxies hold events back: nginx to fill a buffer, others to compress them.
    headers.insert("x-accel-buffering", HeaderValue::from_static("no"));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store, no-transform"));
    response
}

/// Where the watch starts. A browser that reconnects repeats its query, so `Last-Event-ID` wins.
fn since(query: &QueryParams, headers: &HeaderMap) -> Result<Option<Since>, Error> {
    let (name, text) = match headers.get(&HEADER_LAST_EVENT_ID) {
        Some(id) => (HEADER_LAST_EVENT_ID.as_str(), id.to_str().unwrap_or("?")),
        None => ("since", query.text("since").unwrap_or_default()),
    };
    if text.is_empty() {
        return Ok(None);
    }

    if let Some(resume) = Resume::parse(text.as_bytes()) {
        return Ok(Some(Since::Resume(resume)));
    }
    let expected = "expected the id of an event, or <shard>:<index> as in x-sage-index";
    let indexes = positions(name, text, GROUPS_MAX).map_err(|_| invalid(name, expected))?;
    Ok(Some(Since::Indexes(indexes)))
}

/// The body of a watch: its starting position, then its notifications until the watch ends.
fn events(
    watcher: Watcher,
    stopping: CancellationToken,
    revoked: BoxFuture<'static, ()>,
    permits: [Permit; 2],
) -> Body {
    let start = vec![position(&watcher.resume())];

    // The state becomes `None` after the last frame, which says why the watch has ended.
    let events = stream::unfold(Some((watcher, stopping, revoked, permits)), async |state| {
        let (mut watcher, stopping, mut revoked, permits) = state?;
        let next = tokio::select! {
            biased;
            () = stopping.cancelled() => Err(STOPPING.to_owned()),
            () = &mut revoked => Err("the rights of the user have changed".to_owned()),
            next = watcher.next() => next,
        };
        Some(match next {
            Ok(notification) => {
                (render(&notification), Some((watcher, stopping, revoked, permits)))
            }
            // If changes are missing, only the final position is refused when the client resumes.
            Err(reason) => {
                (vec![position(&watcher.resume()), format!(": {reason}\n\n").into()], None)
            }
        })
    });

    let frames = stream::once(ready(start)).chain(events).flat_map(stream::iter);
    Body::from_stream(frames.map(Ok::<_, Infallible>))
}

fn position(resume: &Resume) -> Bytes {
    format!("id: {}\nevent: position\ndata: {{}}\n\n", resume.text()).into()
}

/// One event. Large events are encoded once and shared by all connections.
fn render(notification: &Notification) -> Vec<Bytes> {
    match notification {
        Notification::Progress(resume) => vec![position(resume)],
        // Only Redis clients get messages. Internal keys, such as stored scripts, are hidden.
        Notification::Change { event, .. }
            if event.change.channel().is_some()
                || event.change == Change::Notice
                || names::is_internal(&event.key) =>
        {
            Vec::new()
        }
        Notification::Change { event, resume, .. } => {
            let head = format!("id: {}\nevent: {}\n", resume.text(), event.change.name());
            if event.bytes() >= WATCH_SHARED_BYTES_MIN {
                return vec![head.into(), event.encoded(data)];
            }
            vec![[head.as_bytes(), &data(event)].concat().into()]
        }
    }
}

/// The `data:` line of an event, and the empty line that ends it.
fn data(event: &Event) -> Bytes {
    let (value, expires) = match &event.change {
        Change::Put { value, expires } => (Some(value.clone()), *expires),
        Change::Collection { expires } | Change::Written { expires } => (None, *expires),
        Change::Delete
        | Change::Expire
        | Change::Message(_)
        | Change::Notice
        | Change::DroppedValue { .. }
        | Change::Flush { .. }
        | Change::DroppedMessage(_) => (None, None),
    };

    let Event { ts, version, .. } = *event;
    let item = Listed { key: event.key.clone(), value, ts, version, expires, page: None };
    let mut text = b"data: ".to_vec();
    ItemBody::render_line(&item, &mut text);

    // Name the cause, unless the type of the event implies it.
    if let Some(notice) = event.notice
        && !matches!(notice.name(), "set" | "del" | "expired")
    {
        // Remove the closing brace, to add a field.
        text.pop();
        text.extend(format!(r#","cause":"{}"}}"#, notice.name()).bytes());
    }

    text.extend_from_slice(b"\n\n");
    text.into()
}
