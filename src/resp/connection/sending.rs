//! Sends replies, and reads further commands while the client takes none.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use keyspace::redis::encoded::Encoded;
use keyspace::redis::reply::{Protocol, Reply};
use sagedb_base::limits::SLOW_READER_MAX;
use sagedb_users::User;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{Instant, timeout, timeout_at};

use crate::backend::ReplyReader;
use crate::resp::IDLE_COMMANDS_MAX;
use crate::resp::connection::RespSocket;

/// Replies are sent once they have this many bytes.
const SEND_BYTES: usize = 64 * 1024;
/// The most buffers in one write.
const BUFFERS_MAX: usize = 16;
/// A client with a full backlog that reads nothing for this long is taken to be deadlocked. Some
/// clients time out after 5 s.
const DEADLOCK_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a client may send without reading a reply.
const SEND_ONLY_MAX: Duration = Duration::from_secs(5 * 60);

/// The result of one I/O step while replies are sent.
enum IoProgress {
    Wrote(usize),
    Read(usize),
    Flushed,
}

impl<S: AsyncRead + AsyncWrite + Unpin> RespSocket<S> {
    /// Buffers a reply. Returns whether the buffer must be flushed before the next command.
    #[inline]
    pub(in crate::resp) fn push(&mut self, reply: Reply) -> bool {
        self.pushed_bytes += reply.held_bytes();
        self.replies.push(reply);
        self.pushed_bytes >= SEND_BYTES
    }

    /// Sends the buffered replies. If the client has [reset](Self::is_reset) the connection, they
    /// are discarded. That is no error, because the commands that have arrived must still execute.
    pub(in crate::resp) async fn flush(
        &mut self,
        protocol: Protocol,
        user: Option<&User>,
    ) -> io::Result<()> {
        let reserved = std::mem::take(&mut self.reserved);
        if self.replies.is_empty() {
            return Ok(());
        }
        if self.is_reset {
            self.replies.clear();
            self.pushed_bytes = 0;
            return Ok(());
        }

        if !self.has_input() {
            // What arrives before the replies leave belongs to the same pipeline.
            poll_fn(|cx| Poll::Ready(self.try_read(cx))).await;
        }

        let mut out = Encoded::with_capacity(std::mem::take(&mut self.pushed_bytes));
        for reply in self.replies.drain(..) {
            reply.write(protocol, &mut out);
        }
        if self.replies.capacity() > IDLE_COMMANDS_MAX {
            self.replies = Vec::new();
        }

        // Most replies fit into the socket at once.
        let may_read = false;
        while let Poll::Ready(progress) =
            poll_fn(|cx| Poll::Ready(self.poll_progress(cx, &out, may_read))).await
        {
            match progress {
                Ok(IoProgress::Wrote(bytes @ 1..)) => out.advance(bytes),
                Ok(IoProgress::Flushed) => return Ok(()),
                Ok(IoProgress::Wrote(0) | IoProgress::Read(_)) => break,
                Err(error) => return self.tolerate_reset(error),
            }
        }

        // The socket is full. The rest counts against the output budget while the client reads.
        let reader = Arc::<ReplyReader>::default();
        let _counted = self.unsent.hold(out.share(), &reader);
        drop(reserved);
        let sending = Box::pin(reader.too_slow.run_until_cancelled(self.send(out, &reader, user)));
        let sent = sending.await.ok_or_else(|| io::Error::other("the client reads too slowly"))?;
        sent.or_else(|error| self.tolerate_reset(error))
    }

    /// Sends bytes that are not a reply, after the buffer was flushed.
    pub(in crate::resp) async fn send_raw(
        &mut self,
        bytes: &[u8],
        user: Option<&User>,
    ) -> io::Result<()> {
        let mut out = Encoded::with_capacity(bytes.len());
        out.raw(bytes);
        self.send(out, &ReplyReader::default(), user).await
    }

    /// Sends the bytes of replies. While the client doesn't read them, its commands are read.
    async fn send(
        &mut self,
        mut out: Encoded,
        reader: &ReplyReader,
        user: Option<&User>,
    ) -> io::Result<()> {
        let mut wrote_at = Instant::now();
        let mut is_open = true;
        loop {
            let active_at = wrote_at.max(self.read_at);
            let deadline = (active_at + SLOW_READER_MAX).min(wrote_at + SEND_ONLY_MAX);
            match timeout_at(deadline, self.until_progress(&out, is_open, user)).await?? {
                IoProgress::Wrote(0) => return Err(io::ErrorKind::WriteZero.into()),
                IoProgress::Wrote(bytes) => {
                    out.advance(bytes);
                    wrote_at = Instant::now();
                    reader.progress(wrote_at);
                }
                IoProgress::Read(bytes) => is_open = bytes > 0,
                IoProgress::Flushed => return Ok(()),
            }
        }
    }

    /// Waits until the client has read or sent something. `is_open` says whether it can still send.
    async fn until_progress(
        &mut self,
        out: &Encoded,
        is_open: bool,
        user: Option<&User>,
    ) -> io::Result<IoProgress> {
        // With a full backlog, reading more means shedding. So the client first gets time to read.
        let is_full = !self.has_capacity(user) && !self.is_shedding();
        if is_full {
            let may_read = false;
            let write = poll_fn(|cx| self.poll_progress(cx, out, may_read));
            if let Ok(progress) = timeout(DEADLOCK_TIMEOUT, write).await {
                return progress;
            }
        }

        let may_read = is_open && self.limits.is_authenticated;
        let progress = poll_fn(|cx| self.poll_progress(cx, out, may_read)).await?;
        if matches!(progress, IoProgress::Read(1..)) && (is_full || self.is_shedding()) {
            self.shed_backlog().await?;
        }
        Ok(progress)
    }

    /// Writes some of `out`. If the socket is full and `may_read` is set, reads instead.
    #[inline]
    fn poll_progress(
        &mut self,
        cx: &mut Context<'_>,
        out: &Encoded,
        may_read: bool,
    ) -> Poll<io::Result<IoProgress>> {
        let socket = Pin::new(&mut self.socket);
        let progress = match out.contiguous() {
            Some([]) => socket.poll_flush(cx).map_ok(|()| IoProgress::Flushed),
            Some(only) => socket.poll_write(cx, only).map_ok(IoProgress::Wrote),
            None => {
                let slices: Vec<_> = out.unsent().take(BUFFERS_MAX).map(IoSlice::new).collect();
                socket.poll_write_vectored(cx, &slices).map_ok(IoProgress::Wrote)
            }
        };

        if progress.is_pending() && may_read {
            return self.poll_read(cx).map_ok(IoProgress::Read);
        }
        progress
    }
}
