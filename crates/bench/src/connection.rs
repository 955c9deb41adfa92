//! The interface between the load generator and a server.
//!
//! A [`Connection`] runs one operation at a time. [`HttpConnect`](crate::HttpConnect) opens
//! connections to `SageDB`'s HTTP API; implement [`Connect`] for another protocol or another store
//! to put the same load on that. A connection stays on the thread that opened it, so it need not be
//! `Send`.

use bytes::Bytes;

/// An operation on one key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum BenchOperation {
    /// Reads the value of this key.
    Read(String),
    /// Sets this key to this value: printable ASCII without quotes and backslashes.
    Update(String, Bytes),
}

/// The result of an operation that succeeded.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BenchOutcome {
    /// The value was read or written.
    Done,
    /// The key to read has no value.
    NotFound,
}

/// Why an operation failed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum BenchFailure {
    /// The server refused the operation. The connection is still usable.
    #[error("{text}")]
    Refused {
        /// The protocol's status code.
        status: u16,
        /// The server's message.
        text: String,
    },
    /// The connection broke or could not be opened.
    #[error("{0}")]
    Broken(String),
    /// The server did not respond in time. The connection can't be used again.
    #[error("no response in time")]
    Timeout,
}

impl BenchFailure {
    /// The kind of failure, as reports count them.
    pub(super) fn kind(&self) -> String {
        match self {
            Self::Refused { status, .. } => format!("status {status}"),
            Self::Broken(_) => "connection".into(),
            Self::Timeout => "timeout".into(),
        }
    }
}

/// An open connection.
pub trait Connection: 'static {
    /// Runs one operation and reads the whole response. The connection is not used again after
    /// [`BenchFailure::Broken`], or if the future is dropped before it completes.
    fn run(
        &mut self,
        operation: &BenchOperation,
    ) -> impl Future<Output = Result<BenchOutcome, BenchFailure>>;

    /// Runs several operations, in as few requests as the protocol allows. Fails if any of them
    /// does; all of them may be sent again then.
    fn run_all(
        &mut self,
        operations: &[BenchOperation],
    ) -> impl Future<Output = Result<(), BenchFailure>> {
        async move {
            for operation in operations {
                self.run(operation).await?;
            }
            Ok(())
        }
    }
}

/// Opens connections.
pub trait Connect: Send + Sync + 'static {
    /// The connections that it opens.
    type Connection: Connection;

    /// Opens the connection of client number `client`, counted from 0. The number selects one of
    /// several servers.
    fn connect(
        &self,
        client: usize,
    ) -> impl Future<Output = Result<Self::Connection, BenchFailure>>;
}
