//! The handshake of a connection: one [`Hello`], one [`Welcome`].
//!
//! The client sends the versions that it supports, its identity, the node and group that it wants
//! to reach, and the purpose of the connection. The server chooses a version, or refuses with a
//! reason and closes the connection. An unknown client can occupy the memory of one small frame,
//! until the timeout.

use std::io;
use std::time::Duration;

use parking_lot::Mutex;
use sagedb_base::limits::HANDSHAKE_BYTES_MAX;
use sagedb_base::logs::Limit;
use sagedb_protocol::peer::{Hello, Versions, Welcome};
use sagedb_protocol::versions;
use sagedb_types::{codec, host};

use crate::connection::{FrameReader, FrameWriter};
use crate::frame::{Frame, FrameKind};

/// Sends the hello and returns the server's reply, or why there is none.
pub(super) async fn introduce(
    reader: &mut FrameReader,
    writer: &mut FrameWriter,
    hello: &Hello,
) -> Result<Welcome, String> {
    writer.push(FrameKind::Hello, 0, codec::encode(hello).into());
    writer.flush().await.map_err(|error| error.to_string())?;
    match reader.next().await {
        Ok(Some(frame)) => welcome_in(&frame),
        Ok(None) => Err("the connection was closed without a welcome".into()),
        Err(error) => Err(error.to_string()),
    }
}

/// Receives the hello and replies. The inner error is the reason of a refusal.
pub(super) async fn receive(
    reader: &mut FrameReader,
    writer: &mut FrameWriter,
    welcome: impl FnOnce(&Hello) -> Result<(), String>,
) -> io::Result<Result<Hello, String>> {
    let frame = reader.next().await?.ok_or(io::ErrorKind::UnexpectedEof)?;
    let hello = hello_in(&frame);
    let hello = hello.and_then(|(hello, version)| welcome(&hello).map(|()| (hello, version)));
    let answer: Welcome = match &hello {
        Ok((_, version)) => Ok(*version),
        Err(refusal) => Err(shortened(refusal)),
    };

    writer.push(FrameKind::Welcome, 0, codec::encode(&answer).into());
    writer.flush().await?;
    if hello.is_err() {
        writer.close().await?;
    }
    Ok(hello.map(|(hello, _)| hello))
}

/// The hello, and the newest version that both sides support.
pub(super) fn hello_in(frame: &Frame) -> Result<(Hello, u8), String> {
    if frame.kind != FrameKind::Hello {
        return Err(format!("expected a hello, not a {:?} frame", frame.kind));
    }

    let malformed = |error| format!("the hello is {error}");
    let mine = versions::versions();
    let theirs: Versions = codec::decode_first(&frame.payload).map_err(malformed)?;
    let Some(version) = mine.common(theirs) else {
        let reason = format!(
            "this process supports versions {} to {} of the protocol, and the other one {} to {}; \
             they can't run in one cluster: stop all nodes and start them with the newer binary, or \
             go back to the older one; see docs/upgrade.md",
            mine.oldest, mine.newest, theirs.oldest, theirs.newest
        );
        log_mixed_cluster(&reason);
        return Err(reason);
    };

    // Later versions may add fields.
    Ok((codec::decode_first(&frame.payload).map_err(malformed)?, version))
}

/// Otherwise, the operator would only see members that can't be reached.
fn log_mixed_cluster(reason: &str) {
    static LINES: Mutex<Limit> = Mutex::new(Limit::new(Duration::from_secs(60)));
    if let Some(left_out) = LINES.lock().admit(host::now()) {
        tracing::warn!(reason, left_out, "refused a process of another version");
    }
}

pub(super) fn welcome_in(frame: &Frame) -> Result<Welcome, String> {
    if frame.kind != FrameKind::Welcome {
        return Err(format!("expected a welcome, not a {:?} frame", frame.kind));
    }
    codec::decode(&frame.payload, HANDSHAKE_BYTES_MAX)
        .map_err(|error| format!("the welcome is {error}"))
}

/// Shortens the reason of a refusal, so that it fits into its frame.
pub(super) fn shortened(refusal: &str) -> String {
    refusal.chars().take(HANDSHAKE_BYTES_MAX / 8).collect()
}
