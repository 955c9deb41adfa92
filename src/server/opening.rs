//! Opens a connection: TLS, and the protocol that its client speaks.

use std::io;

use bytes::{Bytes, BytesMut};
use sagedb_base::limits::SLOW_READER_MAX;
use sagedb_base::socket::{MovableSocket, SocketProbe};
use sagedb_base::tls::Tls;
use sagedb_rpc::Transport;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_io_timeout::TimeoutStream;

use crate::resp::{INLINE_BYTES_MAX, is_http_request};

/// The head of the response to a client that speaks HTTP to a port with TLS.
const PLAIN_REFUSAL: &str =
    "HTTP/1.1 400 Bad Request\r\ncontent-type: application/json\r\nconnection: close\r\n";
/// The first byte of a TLS connection (RFC 8446 §5.1).
const TLS_HANDSHAKE: u8 = 22;
/// The free space in the buffer for each read of the first line, in bytes.
const READ_BYTES: usize = 1024;

/// A connection that has shown its protocol.
pub(super) struct OpenedSocket {
    pub(super) socket: Box<dyn Transport>,
    pub(super) probe: SocketProbe,
    /// The bytes that were read from the socket already.
    pub(super) first: Bytes,
    /// Whether a process of the cluster may have opened it: with TLS, these show a certificate.
    pub(super) is_member: bool,
    pub(super) protocol: WireProtocol,
}

/// What a client speaks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum WireProtocol {
    Http,
    Redis,
}

/// The protocol of a client that sends these bytes first, or `None` until more of them arrive. A
/// Redis client sends an array, which begins with `*`, or a line of text that does not begin an
/// HTTP request. The HTTP server rejects anything else.
fn protocol(first: &[u8]) -> Option<WireProtocol> {
    // A client may send empty lines before a request.
    let line = first.trim_ascii_start().split_inclusive(|byte| *byte == b'\n').next();
    let line = line.unwrap_or_default();

    if line.starts_with(b"*") {
        Some(WireProtocol::Redis)
    } else if line.first().is_some_and(u8::is_ascii_control) {
        // Binary data, such as a TLS handshake, may never end its line.
        Some(WireProtocol::Http)
    } else if line.ends_with(b"\n") || first.len() >= INLINE_BYTES_MAX {
        Some(if is_http_request(line) { WireProtocol::Http } else { WireProtocol::Redis })
    } else {
        None
    }
}

/// Reads until the protocol is known, and returns it with the bytes so far.
async fn detect(socket: &mut (impl AsyncRead + Unpin)) -> io::Result<(WireProtocol, Bytes)> {
    let mut first = BytesMut::new();
    loop {
        first.reserve(READ_BYTES);
        if socket.read_buf(&mut first).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if let Some(protocol) = protocol(&first) {
            return Ok((protocol, first.freeze()));
        }
    }
}

/// Opens TLS if the port has it, and waits until the client has shown its protocol.
pub(super) async fn open(mut socket: TcpStream, tls: Option<Tls>) -> io::Result<OpenedSocket> {
    let Some(tls) = tls else {
        let socket = MovableSocket::new(socket);
        let is_member = true;
        return finish_opening(socket.probe(), socket, is_member).await;
    };

    // A client without TLS gets an error in its own protocol, instead of a failed handshake.
    let mut first = [0];
    socket.peek(&mut first).await?;
    if first != [TLS_HANDSHAKE] {
        let refusal = match detect(&mut socket).await?.0 {
            WireProtocol::Redis => b"-ERR this port speaks TLS; use rediss://\r\n".to_vec(),
            WireProtocol::Http => {
                let body = r#"{"error":"this port speaks TLS; use https://","code":"bad_request"}"#;
                let length = body.len();
                format!("{PLAIN_REFUSAL}content-length: {length}\r\n\r\n{body}").into()
            }
        };
        socket.write_all(&refusal).await?;
        return Err(io::Error::other("the client sent no TLS"));
    }

    let socket = tls.accept(MovableSocket::new(socket)).await?;
    let is_member = socket.get_ref().1.peer_certificates().is_some();
    finish_opening(socket.get_ref().0.probe(), socket, is_member).await
}

/// Detects the protocol on a socket whose TLS handshake, if any, is complete.
async fn finish_opening(
    probe: SocketProbe,
    mut socket: impl Transport,
    is_member: bool,
) -> io::Result<OpenedSocket> {
    let (protocol, first) = detect(&mut socket).await?;
    let socket: Box<dyn Transport> = match protocol {
        WireProtocol::Http => {
            let mut socket = TimeoutStream::new(socket);
            socket.set_write_timeout(Some(SLOW_READER_MAX));
            Box::new(Box::pin(socket))
        }
        // Redis connections have their own write timeout: a client doesn't read while it sends a
        // pipeline.
        WireProtocol::Redis => Box::new(socket),
    };
    Ok(OpenedSocket { socket, probe, first, is_member, protocol })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_line_tells_the_protocol_wherever_it_is_split() {
        let long = "x".repeat(INLINE_BYTES_MAX);
        for (expected, sent) in [
            (WireProtocol::Redis, "*1\r\n$4\r\nPING\r\n"),
            (WireProtocol::Redis, "\r\nPING\r\n"),
            (WireProtocol::Redis, "GET\t/k\n"),
            (WireProtocol::Redis, "SET k HTTP/1.1\r\n"),
            (WireProtocol::Redis, "SET k \"GET / HTTP/1.1\"\r\n"),
            (WireProtocol::Redis, &format!("GET /{}\r\n", &long[..1000])),
            (WireProtocol::Redis, &format!("SET k {long}")),
            (WireProtocol::Http, "\u{16}\u{3}\u{1}\n\0"),
            (WireProtocol::Http, "\r\n\r\n\0\r\nQUIT\n"),
            (WireProtocol::Http, "GET / HTTP/1.1\r\n"),
            (WireProtocol::Http, "\r\nPROPFIND /a b HTTP/1.0\n"),
            (WireProtocol::Http, "OPTIONS * HTTP/1.1\r\n"),
            (WireProtocol::Http, &format!("GET /kv?key={long}")),
        ] {
            let sent = sent.as_bytes();
            let mut ends = (0..sent.len().min(2000)).chain([sent.len()]);
            let detected = ends.find_map(|end| protocol(&sent[..end]));
            assert_eq!(detected, Some(expected), "{:.40}", sent.escape_ascii().to_string());
        }
    }
}
