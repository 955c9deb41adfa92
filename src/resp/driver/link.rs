//! Attends to a connection while it waits: sends its messages, and notices when it must end.
//!
//! A connection spends most of its time waiting. Meanwhile, a Pub/Sub message may arrive, the
//! client may leave or be killed, or the server may stop. [`Link`] has a method for each kind of
//! wait, which reacts to the events that matter there:
//!
//! - [`Link::idle`] waits for the next command.
//! - [`Link::until_done`] waits for a request, and aborts it only late, if the client has left.
//! - [`Link::with_messages`] sends messages to a RESP3 subscriber during a slow request.
//! - [`Link::while_blocked`] waits for a command like `BLPOP`, and cancels it if the client leaves.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};

use futures::future::try_join;
use futures::poll;
use keyspace::redis::reply::{Protocol, Reply};
use sagedb_base::limits::REQUEST_TIMEOUT_MAX;
use sagedb_base::presence::Presence;
use sagedb_base::runtime::when_woken;
use sagedb_protocol::redis::UnitResult;
use sagedb_types::host;
use sagedb_users::{Login, User};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Notify;
use tokio::sync::mpsc;
use tokio::task::yield_now;
use tokio::time::{Sleep, sleep, timeout};

use crate::resp::RespServer;
use crate::resp::commands::{BlockSignals, Client, Export, Feeds};
use crate::resp::connection::RespSocket;

/// How long a pipeline may continue once its connection should be closed. If it is cut off, its
/// client may resend what was executed.
const PIPELINE_DRAIN_MAX: Duration = Duration::from_secs(3);
/// How long messages wait for the reply of a command that doesn't block. As in Redis, a client
/// then gets the reply to its own `PUBLISH` before the message, unless that is very slow.
const PUSH_DELAY_MAX: Duration = Duration::from_millis(500);

/// The part of a connection that stays in use while a request is in flight.
pub(super) struct Link<S> {
    pub(super) server: Arc<RespServer>,
    pub(super) socket: RespSocket<S>,
    pub(super) feeds: Feeds,
    pub(super) presence: Arc<Presence>,
    /// See [`Link::classify_close`].
    pub(super) is_close_classified: bool,
    /// This field and the next two are copies from the session's context.
    pub(super) protocol: Protocol,
    login: Option<Login>,
    pub(super) user: Option<Arc<User>>,
    /// The version of the users against which the client's right to its messages was last checked.
    users_version: u64,
    /// Resolves after `CLIENT KILL`, or if the user is revoked.
    killed: Signal,
    /// Resolves when the server stops, or becomes isolated.
    stopped: Signal,
    /// Set once the connection should be closed after its current pipeline.
    pub(super) close_by: Option<Instant>,
    /// The timer of the last request that has waited. Postponing it is cheaper than a new one.
    timer: Option<Pin<Box<Sleep>>>,
}

type Signal = Pin<Box<dyn Future<Output = ()> + Send>>;

impl<S: AsyncRead + AsyncWrite + Unpin> Link<S> {
    pub(super) fn new(
        client: &Client,
        socket: RespSocket<S>,
        users_version: u64,
        stopped: impl Future<Output = ()> + Send + 'static,
    ) -> Self {
        Self {
            server: Arc::clone(&client.server),
            socket,
            feeds: Feeds::of(client),
            presence: Arc::clone(&client.about.endpoint.presence),
            is_close_classified: false,
            protocol: Protocol::default(),
            login: None,
            user: None,
            users_version,
            killed: Box::pin(when_woken(client.about.closing.clone().cancelled_owned())),
            stopped: Box::pin(when_woken(stopped)),
            close_by: None,
            timer: None,
        }
    }

    /// Waits until the client has read the replies so far.
    pub(super) async fn flush(&mut self) -> io::Result<()> {
        self.socket.flush(self.protocol, self.user.as_deref()).await?;
        if self.socket.is_reset() {
            self.presence.record_reset(host::now());
        }
        Ok(())
    }

    /// Sends an RDB file as Redis's diskless replication does: between two copies of a random
    /// mark. After an error, the second one is missing, so the client knows.
    pub(super) async fn send_file(&mut self, export: Export) -> io::Result<()> {
        let mark = sagedb_scripts::sha1(&host::random().to_le_bytes());
        let Self { socket, user, killed, .. } = self;
        let user = user.as_deref();
        socket.send_raw(format!("$EOF:{mark}\r\n").as_bytes(), user).await?;

        let (sender, mut chunks) = mpsc::channel::<Vec<u8>>(1);
        let forward = async {
            while let Some(chunk) = chunks.recv().await {
                socket.send_raw(&chunk, user).await?;
            }
            Ok(())
        };
        tokio::select! {
            sent = try_join(export.send_to(sender), forward) => sent?,
            () = killed => return Err(io::ErrorKind::ConnectionAborted.into()),
        };
        socket.send_raw(mark.as_bytes(), user).await
    }

    pub(super) fn log_in(&mut self, login: Option<Login>) {
        self.user = login.as_ref().and_then(Login::user).cloned();
        self.login = login;
    }

    /// Buffers messages.
    ///
    /// # Errors
    /// If the client has lost the right to get them.
    pub(super) fn buffer_messages(&mut self, messages: Vec<Reply>) -> io::Result<()> {
        let version = self.server.options.users.version();
        let users_have_changed = version != self.users_version;
        self.users_version = version;

        // The session learns of new rights only with the next command, which may never come.
        if users_have_changed && let Some(login) = &self.login {
            let renewed = self.server.options.users.table().renew(login);
            if renewed.is_none() || self.server.is_revoked(self.feeds.client) {
                return Err(io::Error::other("the user was revoked"));
            }
            self.log_in(renewed);
        }

        self.socket.replies.extend(messages);
        if self.feeds.has_ended {
            self.close_by = Some(host::now());
        }
        Ok(())
    }

    /// Sends the messages that are in the client's inbox now.
    pub(super) async fn send_backlog(&mut self) -> io::Result<()> {
        let backlog = self.feeds.subscriber.backlog();
        loop {
            let messages = self.feeds.subscriber.take(backlog, self.user.as_deref()).await?;
            if messages.is_empty() {
                return Ok(());
            }
            self.buffer_messages(messages)?;
            self.flush().await?;
            yield_now().await;
        }
    }

    /// Whether the client was killed. Also sets `close_by` if the server has stopped. Never waits.
    pub(super) async fn is_killed(&mut self) -> bool {
        if self.close_by.is_none() && poll!(&mut self.stopped).is_ready() {
            self.close_by = Some(host::now() + PIPELINE_DRAIN_MAX);
        }
        poll!(&mut self.killed).is_ready()
    }

    /// Waits for input, messages or a signal. Returns whether the connection is still open.
    pub(super) async fn idle(&mut self) -> io::Result<bool> {
        let user = self.user.as_deref();
        tokio::select! {
            biased;
            is_open = self.socket.read() => return is_open,
            messages = self.feeds.next(self.protocol, user) => {
                self.buffer_messages(messages?)?;
                self.flush().await?;
            }
            () = &mut self.killed => return Ok(false),
            () = &mut self.stopped => self.close_by = Some(host::now() + PIPELINE_DRAIN_MAX),
        }
        Ok(true)
    }

    /// Waits for a request. After [`REQUEST_TIMEOUT_MAX`], the request is abandoned if its client
    /// has waited and then disconnected. Not sooner: a client may close its sending side after its
    /// last command.
    pub(super) async fn until_done<T>(
        &mut self,
        mut request: Pin<&mut impl Future<Output = T>>,
        sends_messages: bool,
    ) -> io::Result<T> {
        let mut timer = self.timer.take();
        loop {
            let waited = {
                let waiting = pin!(with_timer(request.as_mut(), &mut timer));
                self.with_messages(waiting, sends_messages).await?
            };
            if let Some(output) = waited {
                self.timer = timer;
                return Ok(output);
            }

            if self.socket.has_closed() && !self.presence.has_closed_early() {
                return Err(io::ErrorKind::ConnectionAborted.into());
            }
        }
    }

    /// Runs a request to its end. If it takes long, a RESP3 subscriber gets its messages meanwhile.
    /// A slow reader doesn't stall the request, which may hold locks.
    pub(super) async fn with_messages<T>(
        &mut self,
        request: Pin<&mut impl Future<Output = T>>,
        sends_messages: bool,
    ) -> io::Result<T> {
        if !sends_messages || self.protocol == Protocol::Resp2 {
            return Ok(request.await);
        }

        let done = Notify::new();
        let sending = Box::pin(async {
            let mut done = pin!(done.notified());
            if timeout(PUSH_DELAY_MAX, &mut done).await.is_ok() {
                return Ok(());
            }

            loop {
                let messages = tokio::select! {
                    biased;
                    () = &mut done => return Ok(()),
                    messages = self.feeds.subscriber.next(self.user.as_deref()) => messages?,
                };
                self.buffer_messages(messages)?;
                self.flush().await?;
            }
        });

        let (output, sent): (T, io::Result<()>) = tokio::join!(notifying(request, &done), sending);
        sent.map(|()| output)
    }

    /// Runs a blocking command, and sends messages meanwhile. Cancels the command if the client
    /// leaves or must be disconnected. A cancelled command may still return a reply.
    pub(super) async fn while_blocked(
        &mut self,
        command: Pin<&mut impl Future<Output = Option<UnitResult>>>,
        signals: &BlockSignals,
    ) -> io::Result<UnitResult> {
        let done = Notify::new();
        let attending = async {
            // Each exit from this block cancels the command. An early return also signals that the
            // client is gone.
            let _cancel_guard = signals.cancel.drop_guard_ref();
            let client_left_guard = signals.client_left.drop_guard_ref();
            let mut done = pin!(done.notified());

            while self.close_by.is_none() {
                let user = self.user.as_deref();
                tokio::select! {
                    biased;
                    () = &mut done => break,
                    closed = self.socket.until_closed(user) => return closed,
                    () = &mut self.killed => return Err(io::ErrorKind::ConnectionAborted.into()),
                    () = &mut self.stopped => self.close_by = Some(host::now() + PIPELINE_DRAIN_MAX),
                    messages = self.feeds.next(self.protocol, user) => {
                        self.buffer_messages(messages?)?;
                        self.flush().await?;
                    }
                }
            }
            client_left_guard.disarm();
            Ok(())
        };

        let (attended, result) = tokio::join!(biased; attending, notifying(command, &done));
        attended?;
        result.ok_or_else(|| io::ErrorKind::ConnectionAborted.into())
    }
}

/// Waits for `request`, for at most [`REQUEST_TIMEOUT_MAX`]. A request that is ready at once
/// doesn't touch the timer.
fn with_timer<T>(
    mut request: Pin<&mut impl Future<Output = T>>,
    timer: &mut Option<Pin<Box<Sleep>>>,
) -> impl Future<Output = Option<T>> {
    let mut is_set = false;
    poll_fn(move |cx| {
        if let Poll::Ready(output) = request.as_mut().poll(cx) {
            return Poll::Ready(Some(output));
        }

        let timer = timer.get_or_insert_with(|| Box::pin(sleep(REQUEST_TIMEOUT_MAX)));
        if !is_set {
            is_set = true;
            timer.as_mut().reset(tokio::time::Instant::now() + REQUEST_TIMEOUT_MAX);
        }
        timer.as_mut().poll(cx).map(|()| None)
    })
}

/// Runs a future, and notifies `done` when the future has finished.
async fn notifying<T>(future: impl Future<Output = T>, done: &Notify) -> T {
    let output = future.await;
    done.notify_one();
    output
}
