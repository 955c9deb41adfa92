//! Sends messages to a RESP3 subscriber while one of its commands runs.

use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Notify;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::backend::RedisKv;
use crate::resp::connection::RespSocket;
use crate::resp::pubsub::Subscriber;
use crate::resp::session::RespSession;
use crate::users::User;
use keyspace::redis::reply::Protocol;

/// How long messages wait for the reply of a command that doesn't block. As in Redis, a client
/// then gets the reply to its own `PUBLISH` before the message, unless that is very slow.
const PUSH_DELAY_MAX: Duration = Duration::from_millis(500);

/// The state needed to send messages without borrowing the session. Empty without subscriptions.
#[derive(Default)]
pub(super) struct Pushes(Option<Recipient>);

struct Recipient {
    subscriber: Arc<Subscriber>,
    user: Option<Arc<User>>,
    closing: CancellationToken,
}

impl<K: RedisKv> RespSession<K> {
    pub(super) fn pushes(&self) -> Pushes {
        Pushes((self.protocol == Protocol::Resp3 && self.is_subscribed()).then(|| Recipient {
            subscriber: Arc::clone(&self.subscriber),
            user: self.shared_user(),
            closing: self.closing(),
        }))
    }
}

impl Pushes {
    /// Runs a command to its end, and sends messages if it takes long. A slow reader doesn't stall
    /// the command, which may hold locks.
    ///
    /// # Errors
    /// If the client must be disconnected.
    pub(super) async fn during<S: AsyncRead + AsyncWrite + Unpin, T>(
        self,
        command: Pin<&mut impl Future<Output = T>>,
        connection: &mut RespSocket<S>,
    ) -> io::Result<T> {
        let Some(recipient) = self.0 else { return Ok(command.await) };
        let done = Notify::new();
        let command = async {
            let output = command.await;
            done.notify_one();
            output
        };
        let (output, sent) = tokio::join!(command, Box::pin(recipient.send(&done, connection)));
        sent.map(|()| output)
    }
}

impl Recipient {
    async fn send<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        done: &Notify,
        connection: &mut RespSocket<S>,
    ) -> io::Result<()> {
        let mut done = pin!(done.notified());
        let user = self.user.as_deref();
        if timeout(PUSH_DELAY_MAX, &mut done).await.is_ok() {
            return Ok(());
        }
        loop {
            let messages = tokio::select! {
                biased;
                () = &mut done => return Ok(()),
                () = self.closing.cancelled() => return Ok(()),
                messages = self.subscriber.next(user) => messages?,
            };
            connection.replies.extend(messages);
            connection.flush(Protocol::Resp3, user).await?;
        }
    }
}
