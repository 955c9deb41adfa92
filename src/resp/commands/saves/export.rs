//! Converts a backup of all keys into an RDB file.

use std::io::{self, Write};

use sagedb_migrate::backup::{BackupOutput, Download};
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::kv::scan::Span;
use sagedb_users::User;
use tokio::sync::mpsc;

use crate::backend::download::{BACKUPS, BackupDownload, header_of, start};
use crate::resp::RespServer;
use crate::store::threads::on_thread;

/// The file is passed on in chunks of at most this many bytes.
pub(super) const CHUNK_BYTES: usize = 256 * 1024;

/// The state of all groups at one point in time, before it is converted.
pub(in crate::resp) struct Export(BackupDownload);

impl Export {
    /// Freezes the state. The caller has checked the rights of `user`.
    pub(in crate::resp) async fn start(
        server: &RespServer,
        user: Option<&User>,
        deadline: Deadline,
    ) -> Result<Self, Error> {
        let permit = BACKUPS.take_for(user, 1)?;
        let (groups, _) = start(&*server.kv, None, &Span::default(), deadline).await?;
        let header = header_of(&groups);
        Ok(Self(BackupDownload::new(groups, header, server.options.stopping.clone(), permit)))
    }

    /// Writes the file, on threads that may block. After an error, the file lacks its end.
    pub(super) async fn write_to(self, writer: impl Write + Send + 'static) -> anyhow::Result<()> {
        let mut lines = self.0;
        let mut file = Download::new(BackupOutput::rdb(Box::new(writer), CHUNK_BYTES));

        let interrupted = loop {
            match lines.next().await {
                Ok(Some((chunk, rest))) => {
                    file = on_thread(move || file.write(&chunk).map(|()| file)).await??;
                    lines = rest;
                }
                Ok(None) => break Ok(()),
                Err(error) => break Err(error),
            }
        };

        // Dropping the file flushes its buffer, which may block, too.
        on_thread(move || {
            interrupted?;
            file.finish().map(drop)
        })
        .await?
    }

    /// Passes the file to a channel. Fails if that is closed.
    pub(in crate::resp) async fn send_to(self, chunks: mpsc::Sender<Vec<u8>>) -> io::Result<()> {
        self.write_to(ChannelWriter(chunks)).await.map_err(io::Error::other)
    }
}

struct ChannelWriter(mpsc::Sender<Vec<u8>>);

impl Write for ChannelWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let chunk = &bytes[..bytes.len().min(CHUNK_BYTES)];
        self.0.blocking_send(chunk.to_vec()).map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(chunk.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
