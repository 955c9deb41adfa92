//! Commands that wait until a key has changed, such as `BLPOP` and `XREAD`.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use std::{io, slice};

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use crate::api::{Kv, Permit};
use crate::resp::Server;
use crate::resp::connection::Connection;
use crate::resp::fault::Fault;
use crate::resp::line::Place;
use crate::resp::reply::Reply;
use crate::resp::run::{Ready, Runner, join};
use crate::resp::session::Session;
use crate::resp::step::{Await, First, Follow, Step};
use crate::types::deadline::Deadline;
use crate::types::elements::Kind;
use crate::types::key::Key;
use crate::types::limits::{REQUEST_TIMEOUT_DEFAULT, WATCH_FILTERS_MAX};
use crate::types::watch::{Change, Filter, Watch};
use crate::watch::{Notification, Watcher};

/// A client that waits for longer may wait for ever.
const PATIENCE_MAX: Duration = Duration::from_secs(100 * 365 * 24 * 60 * 60);

impl<K: Kv> Session<K> {
    /// Carries out a step that may have to wait until a key has changed.
    ///
    /// # Errors
    /// If the client has left, or must be disconnected. Nothing was taken for it then.
    pub(super) async fn wait_for<S: AsyncRead + AsyncWrite + Unpin>(
        &mut self,
        ready: &Ready,
        connection: &mut Connection<S>,
    ) -> io::Result<Result<Reply, Fault>> {
        let step = &ready.step;
        let patience = step.patience();
        let keys = match step {
            Step::First(first) => first.steps.len(),
            Step::Follow(follow) => follow.streams.len(),
            _ => ready.keys.len(),
        };
        if !patience.is_zero() && keys > WATCH_FILTERS_MAX {
            let most = format!("a client can wait for at most {WATCH_FILTERS_MAX} keys");
            return Ok(Err(Fault::error(most)));
        }
        self.about.is_blocked = !patience.is_zero();
        self.show();
        let until = Instant::now() + patience.min(PATIENCE_MAX);
        let reply = match step {
            Step::First(first) => self.find_first((first, ready), until, connection).await,
            Step::Follow(follow) => self.follow(follow.clone(), until, connection).await,
            Step::Await(wait) => self.repeat((wait, ready), until, connection).await,
            _ => Ok(Err(Fault::syntax())),
        };
        self.about.is_blocked = false;
        self.show();
        // Commands that arrived with this one have not waited yet.
        self.deadline = Deadline::after(REQUEST_TIMEOUT_DEFAULT);
        reply
    }

    /// Carries out the first step that finds something. Of the clients of this node, the one that
    /// has waited longest for a key is served first.
    async fn find_first<S: AsyncRead + AsyncWrite + Unpin>(
        &mut self,
        (first, ready): (&First, &Ready),
        until: Instant,
        connection: &mut Connection<S>,
    ) -> io::Result<Result<Reply, Fault>> {
        let server = Arc::clone(&self.server);
        let keys: BTreeSet<Key> = first.steps.iter().map(|(key, _)| key.clone()).collect();
        let (mut place, mut followed) = (None::<Place<'_>>, None);
        loop {
            if place.is_some() && !first.patience.is_zero() && Instant::now() >= until {
                return Ok(Ok(Reply::NilArray));
            }
            self.deadline = Deadline::after(REQUEST_TIMEOUT_DEFAULT);
            let runner = self.runner();
            let look = runner.find(first, place.as_ref());
            let found = if first.patience.is_zero() {
                look.await
            } else {
                self.unless_left(look, connection).await?
            };
            match found {
                // Nothing interrupts this, so no element is taken for a client that has left.
                Ok(Some(step)) => {
                    let take = [Ready { step: step.clone(), ..ready.clone() }];
                    let replies = self.patient_runner().exec(&take, None).await;
                    match replies.map(|replies| replies.into_iter().flatten().next()) {
                        // Another client was faster.
                        Ok(None | Some(Reply::Nil)) => continue,
                        Ok(Some(reply)) => return Ok(Ok(reply)),
                        Err(fault) => return Ok(Err(fault)),
                    }
                }
                Ok(None) if first.patience.is_zero() => return Ok(Ok(first.nothing())),
                Ok(None) => {}
                Err(fault) => return Ok(Err(fault)),
            }
            let Some(place) = &place else {
                let line = &server.lines[usize::from(first.kind == Kind::List)];
                place = Some(line.join(keys.clone()));
                // There may be an element since the first look.
                continue;
            };
            match self.in_line(place, (&keys, &mut followed), until, connection).await? {
                Ok(true) => {}
                Ok(false) => return Ok(Ok(Reply::NilArray)),
                Err(fault) => return Ok(Err(fault)),
            }
        }
    }

    /// Runs a draft until it has found something.
    async fn repeat<S: AsyncRead + AsyncWrite + Unpin>(
        &mut self,
        (wait, ready): (&Await, &Ready),
        until: Instant,
        connection: &mut Connection<S>,
    ) -> io::Result<Result<Reply, Fault>> {
        let (server, mut followed) = (Arc::clone(&self.server), None);
        let keys: BTreeSet<Key> = ready.keys.iter().cloned().collect();
        let lines = keys.iter().map(|key| (key.clone(), wait.line.clone()));
        let place = server.readers.join(lines.collect());
        loop {
            self.deadline = Deadline::after(REQUEST_TIMEOUT_DEFAULT);
            let replies = self.runner().exec(slice::from_ref(ready), None).await;
            match replies.map(|replies| replies.into_iter().flatten().next()) {
                Ok(None | Some(Reply::NilArray)) if Instant::now() < until => {}
                Ok(reply) => return Ok(Ok(reply.unwrap_or(Reply::NilArray))),
                Err(fault) => return Ok(Err(fault)),
            }
            match self.in_line(&place, (&keys, &mut followed), until, connection).await? {
                Ok(true) => {}
                Ok(false) => return Ok(Ok(Reply::NilArray)),
                Err(fault) => return Ok(Err(fault)),
            }
        }
    }

    /// Waits until the client should look again: the first one in the line when a key has changed,
    /// and the others when it is their turn. Returns whether that was before `until`.
    async fn in_line<S: AsyncRead + AsyncWrite + Unpin, T: Ord + Clone>(
        &self,
        place: &Place<'_, T>,
        (keys, followed): (&BTreeSet<Key>, &mut Option<(Watcher, Permit)>),
        until: Instant,
        connection: &mut Connection<S>,
    ) -> io::Result<Result<bool, Fault>> {
        if place.is_first_of_any() {
            return self.until_changed(keys, followed, (until, &place.moved), connection).await;
        }
        let moved = timeout_at(until, place.moved.notified());
        Ok(Ok(self.unless_left(moved, connection).await?.is_ok()))
    }

    /// A runner for a command that begins now, however long the client has waited.
    fn patient_runner(&self) -> Runner<'_, K> {
        Runner { deadline: Deadline::after(REQUEST_TIMEOUT_DEFAULT), ..self.runner() }
    }

    /// Returns the next entries of streams.
    async fn follow<S: AsyncRead + AsyncWrite + Unpin>(
        &mut self,
        mut follow: Follow,
        until: Instant,
        connection: &mut Connection<S>,
    ) -> io::Result<Result<Reply, Fault>> {
        let keys: BTreeSet<Key> = follow.streams.iter().map(|(key, ..)| key.clone()).collect();
        let mut followed = None;
        loop {
            self.deadline = Deadline::after(REQUEST_TIMEOUT_DEFAULT);
            let read = self.runner().operate(follow.reads()).await;
            let results = match join(read) {
                Ok(results) => results,
                Err(fault) => return Ok(Err(fault)),
            };
            if follow.streams.iter().all(|(.., after)| after.is_some()) {
                match follow.show(results) {
                    Ok(Reply::NilArray) if Instant::now() < until => {}
                    // The stream may come back.
                    Err(fault) if followed.is_some() && fault == Fault::wrong_type() => {}
                    reply => return Ok(reply),
                }
            } else if let Err(fault) = follow.know(results) {
                return Ok(Err(fault));
            } else if follow.patience.is_zero() {
                // The other streams may have entries.
                continue;
            }
            let wait = (until, &Notify::new());
            match self.until_changed(&keys, &mut followed, wait, connection).await? {
                Ok(true) => {}
                Ok(false) => return Ok(Ok(Reply::NilArray)),
                Err(fault) => return Ok(Err(fault)),
            }
        }
    }

    /// Waits until one of the keys may have changed, or `moved` is notified. Returns whether that
    /// was before `until`.
    async fn until_changed<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        keys: &BTreeSet<Key>,
        followed: &mut Option<(Watcher, Permit)>,
        (until, moved): (Instant, &Notify),
        connection: &mut Connection<S>,
    ) -> io::Result<Result<bool, Fault>> {
        let Some((watcher, _permit)) = followed else {
            let Server { kv, options, .. } = &*self.server;
            let permit = match options.watches.take_for(self.user(), keys.len()) {
                Ok(permit) => permit,
                Err(error) => return Ok(Err(error.into())),
            };
            let watch =
                Watch { filters: keys.iter().cloned().map(Filter::Key).collect(), since: None };
            // A key may have changed before the watch began.
            return Ok(match kv.watch(watch, self.deadline).await {
                Ok(watcher) => {
                    *followed = Some((watcher, permit));
                    Ok(true)
                }
                Err(error) => Err(error.into()),
            });
        };
        let event = async {
            loop {
                tokio::select! {
                    event = watcher.next() => match event {
                        // It only tells how far the watcher is.
                        Ok(Notification::Progress(..)) => {}
                        Ok(Notification::Change { event, .. })
                            if matches!(&event.change, Change::Edit { event, .. } if event.is_empty()) => {}
                        event => return event.is_ok(),
                    },
                    () = moved.notified() => return true,
                }
            }
        };
        match self.unless_left(timeout_at(until, event), connection).await? {
            Ok(true) => {}
            Ok(false) => *followed = None,
            Err(_) => return Ok(Ok(false)),
        }
        Ok(Ok(true))
    }

    /// Waits for an event. Meanwhile, a RESP3 subscriber gets its messages.
    ///
    /// # Errors
    /// If the client leaves first, or must be disconnected.
    async fn unless_left<S: AsyncRead + AsyncWrite + Unpin, T>(
        &self,
        event: impl Future<Output = T>,
        connection: &mut Connection<S>,
    ) -> io::Result<T> {
        let (closing, mut event) = (self.closing(), pin!(event));
        loop {
            let messages = tokio::select! {
                biased;
                left = connection.until_closed(self.user()) => {
                    left?;
                    return Err(io::ErrorKind::ConnectionAborted.into());
                }
                () = closing.cancelled() => return Err(io::ErrorKind::ConnectionAborted.into()),
                event = &mut event => return self.check_rights().map(|()| event),
                messages = self.messages() => messages?,
            };
            connection.replies.extend(messages);
            connection.flush(self.protocol, self.user()).await?;
        }
    }
}
