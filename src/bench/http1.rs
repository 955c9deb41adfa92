//! A small HTTP/1.1 client (RFC 9112) that keeps its connection.
//!
//! hyper's client needs a third more CPU time for each request (`docs/decisions/testing.md`), which
//! the measured servers on the same machine would then lack.

use std::io::{self, Write};
use std::sync::Arc;

use bytes::{Buf, BytesMut};
use httparse::{EMPTY_HEADER, Status};
use hyper::StatusCode;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_util::either::Either;

use crate::bench::connection::BenchFailure;
use crate::client::AuthToken;
use crate::tls::{self, ClientConfig, TlsStream};

/// The longest head of a response, in bytes; the same for its trailers.
const HEAD_BYTES_MAX: usize = 64 * 1024;
/// The most headers of a response.
const HEADERS_MAX: usize = 64;
/// How much of a response's body is kept, in bytes. The rest is read and dropped.
const BODY_BYTES_KEPT: usize = 1024 * 1024;
/// The least free buffer space for each read, in bytes.
const READ_BYTES: usize = 4096;

/// A response.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Http1Response {
    /// Its status.
    pub(super) status: StatusCode,
    /// Its body; only the first MiB of a longer one.
    pub(super) body: Vec<u8>,
}

/// An open connection to one server.
#[derive(Debug)]
pub(super) struct Http1 {
    /// `host:port`.
    address: String,
    /// The path before that of each request; often empty.
    base: String,
    stream: Either<TcpStream, Box<TlsStream<TcpStream>>>,
    tls: Option<Arc<ClientConfig>>,
    /// The header with the token of a user, or nothing.
    authorization: AuthToken,
    /// The head of the last request, kept to reuse its buffer.
    output: Vec<u8>,
    /// Bytes that were read but not parsed yet.
    input: BytesMut,
    /// Whether the next request needs a new connection.
    is_used_up: bool,
}

/// The head of a response.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Head {
    status: StatusCode,
    /// The length of the body; `None` if it comes in chunks.
    length: Option<u64>,
    /// Whether the server closes the connection after this response.
    closes: bool,
}

impl Http1 {
    /// Connects to `place`, which is `host:port` or has a path, with TLS if there are settings for
    /// it.
    pub(super) async fn connect(
        place: &str,
        tls: Option<Arc<ClientConfig>>,
    ) -> Result<Self, BenchFailure> {
        let (address, base) = place.split_at(place.find('/').unwrap_or(place.len()));
        let stream = connect(address, tls.as_deref()).await;
        let stream = stream.map_err(|error| broken(address, &error))?;
        let (output, input) = (Vec::new(), BytesMut::new());
        let (address, base, authorization) = (address.into(), base.into(), AuthToken("".into()));
        Ok(Self { address, base, stream, tls, authorization, output, input, is_used_up: false })
    }

    /// Sends the token of a user with each request.
    pub(super) fn set_token(&mut self, token: Option<&AuthToken>) {
        let header = |AuthToken(token): &AuthToken| format!("authorization: Bearer {token}\r\n");
        self.authorization = AuthToken(token.map(header).unwrap_or_default().into());
    }

    /// Sends a request and reads the response. `body` is a content type and the bytes to send.
    ///
    /// Reconnects first if the server has closed the connection since the last response. The
    /// connection can't be used again after an error, or if the future is dropped early.
    pub(super) async fn send(
        &mut self,
        method: &str,
        path: &str,
        body: Option<(&str, &[u8])>,
    ) -> Result<Http1Response, BenchFailure> {
        let response = self.exchange(method, path, body).await;
        response.map_err(|error| broken(&self.address, &error))
    }

    fn socket(&self) -> &TcpStream {
        match &self.stream {
            Either::Left(socket) => socket,
            Either::Right(stream) => stream.get_ref().0,
        }
    }

    async fn exchange(
        &mut self,
        method: &str,
        path: &str,
        body: Option<(&str, &[u8])>,
    ) -> io::Result<Http1Response> {
        // An open connection has nothing to read now.
        let idle = self.socket().try_read(&mut [0]);
        let is_open = idle.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock);
        if self.is_used_up || !is_open {
            self.stream = connect(&self.address, self.tls.as_deref()).await?;
            self.input.clear();
        }
        self.output.clear();
        write!(self.output, "{method} {}{path} HTTP/1.1\r\nhost: {}\r\n", self.base, self.address)?;
        self.output.extend_from_slice(self.authorization.0.as_bytes());
        if let Some((kind, bytes)) = body {
            write!(self.output, "content-type: {kind}\r\ncontent-length: {}\r\n", bytes.len())?;
        }
        self.output.extend_from_slice(b"\r\n");
        let body = body.map_or(&[][..], |(_, bytes)| bytes);
        self.stream.write_all_buf(&mut Buf::chain(&self.output[..], body)).await?;

        let mut head = self.read_part(parse_head).await?;
        while head.status.is_informational() {
            head = self.read_part(parse_head).await?;
        }
        let mut body = Vec::new();
        match head.length {
            Some(length) => self.read_body(length, &mut body).await?,
            None => self.read_chunks(&mut body).await?,
        }
        self.is_used_up = head.closes || !self.input.is_empty();
        Ok(Http1Response { status: head.status, body })
    }

    /// Reads until `parse` finds a complete part at the start of the input, and takes it.
    async fn read_part<T>(
        &mut self,
        parse: impl Fn(&[u8]) -> io::Result<Status<(usize, T)>>,
    ) -> io::Result<T> {
        loop {
            if let Status::Complete((bytes, part)) = parse(&self.input)? {
                self.input.advance(bytes);
                return Ok(part);
            }
            if self.input.len() >= HEAD_BYTES_MAX {
                return Err(invalid("the response has too long a head"));
            }
            self.read().await?;
        }
    }

    async fn read_body(&mut self, mut length: u64, body: &mut Vec<u8>) -> io::Result<()> {
        while length > 0 {
            if self.input.is_empty() {
                self.read().await?;
            }
            let bytes = usize::try_from(length).unwrap_or(usize::MAX).min(self.input.len());
            let kept = bytes.min(BODY_BYTES_KEPT - body.len());
            body.extend_from_slice(&self.input[..kept]);
            self.input.advance(bytes);
            length -= bytes as u64;
        }
        Ok(())
    }

    /// Reads a body in chunks (RFC 9112 §7.1).
    async fn read_chunks(&mut self, body: &mut Vec<u8>) -> io::Result<()> {
        let parse_size = |input: &[u8]| {
            httparse::parse_chunk_size(input).map_err(|_| invalid("a chunk without a valid size"))
        };
        loop {
            let size = self.read_part(parse_size).await?;
            if size == 0 {
                return self.read_part(parse_trailers).await;
            }
            self.read_body(size, body).await?;
            let line_end = 2;
            self.read_body(line_end, &mut Vec::new()).await?;
        }
    }

    async fn read(&mut self) -> io::Result<()> {
        self.input.reserve(READ_BYTES);
        match self.stream.read_buf(&mut self.input).await? {
            0 => Err(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                "the server closed the connection",
            )),
            _ => Ok(()),
        }
    }
}

async fn connect(
    address: &str,
    tls: Option<&ClientConfig>,
) -> io::Result<Either<TcpStream, Box<TlsStream<TcpStream>>>> {
    let socket = TcpStream::connect(address).await?;
    socket.set_nodelay(true)?;
    let Some(tls) = tls else { return Ok(Either::Left(socket)) };
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    Ok(Either::Right(Box::new(tls::connect(tls, host, socket).await?)))
}

fn parse_head(input: &[u8]) -> io::Result<Status<(usize, Head)>> {
    let mut headers = [EMPTY_HEADER; HEADERS_MAX];
    let mut response = httparse::Response::new(&mut headers);
    let Status::Complete(bytes) = response.parse(input).map_err(invalid)? else {
        return Ok(Status::Partial);
    };
    let status = StatusCode::from_u16(response.code.unwrap_or_default()).map_err(invalid)?;
    let value = |name: &str| {
        let header = response.headers.iter().find(|it| it.name.eq_ignore_ascii_case(name));
        header.map(|header| String::from_utf8_lossy(header.value))
    };
    let closes = value("connection").is_some_and(|value| value.eq_ignore_ascii_case("close"));
    let has_no_body = matches!(status.as_u16(), 100..200 | 204 | 304);
    let length = match (value("transfer-encoding"), value("content-length")) {
        _ if has_no_body => Some(0),
        (Some(encoding), None) if encoding.eq_ignore_ascii_case("chunked") => None,
        (None, Some(length)) => Some(length.parse().map_err(invalid)?),
        (_, _) => return Err(invalid("the response does not say how long it is")),
    };
    Ok(Status::Complete((bytes, Head { status, length, closes })))
}

fn parse_trailers(input: &[u8]) -> io::Result<Status<(usize, ())>> {
    let mut headers = [EMPTY_HEADER; HEADERS_MAX];
    let trailers = httparse::parse_headers(input, &mut headers).map_err(invalid)?;
    Ok(match trailers {
        Status::Complete((bytes, _)) => Status::Complete((bytes, ())),
        Status::Partial => Status::Partial,
    })
}

fn invalid(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

fn broken(address: &str, error: &io::Error) -> BenchFailure {
    BenchFailure::Broken(format!("http://{address}: {error}"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use tokio::net::TcpListener;

    use super::*;

    /// Sends one request for each list of pieces. The server sends the pieces one by one and then
    /// closes the connection.
    async fn responses(served: &[&[&[u8]]]) -> Vec<Result<(u16, Vec<u8>), String>> {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("an address").to_string();
        let serve = async {
            for pieces in served {
                let (mut stream, _) = listener.accept().await.expect("a client");
                stream.set_nodelay(true).expect("an open socket");
                let read = stream.read(&mut [0; 1024]).await;
                assert!(read.is_ok_and(|bytes| bytes > 0), "a request");
                for piece in *pieces {
                    // The client may have closed the connection already.
                    drop(stream.write_all(piece).await);
                }
            }
        };
        let request = async {
            let mut http = Http1::connect(&address, None).await.expect("a connection");
            let mut responses = Vec::new();
            for _ in served {
                let response = http.send("GET", "/a", None).await;
                let response = response.map(|it| (it.status.as_u16(), it.body));
                responses.push(response.map_err(|failure| failure.to_string()));
                // The end of the connection arrives after the response.
                http.socket().readable().await.expect("an open socket");
            }
            responses
        };
        tokio::join!(request, serve).0
    }

    #[tokio::test]
    async fn a_response_ends_where_it_says() {
        for (text, status, body) in [
            ("200 OK\r\ncontent-length: 5\r\n\r\nhello", 200, "hello"),
            ("404 Not Found\r\nContent-Length: 0\r\n\r\n", 404, ""),
            ("204 No Content\r\n\r\n", 204, ""),
            ("102 Wait\r\n\r\nHTTP/1.1 200 OK\r\ncontent-length: 1\r\n\r\na", 200, "a"),
            ("200 OK\r\nTransfer-Encoding: Chunked\r\n\r\n0\r\n\r\n", 200, ""),
            (
                "500 No\r\ntransfer-encoding: chunked\r\n\r\n3\r\nabc\r\n1;x=y\r\nd\r\n0\r\nend: now\r\n\r\n",
                500,
                "abcd",
            ),
        ] {
            let response = responses(&[&[format!("HTTP/1.1 {text}").as_bytes()]]).await;
            assert_eq!(response, [Ok((status, body.into()))], "{text}");
        }
    }

    #[tokio::test]
    async fn an_invalid_response_is_an_error_and_never_endless() {
        let endless = format!("200 OK\r\nx: {}", "a".repeat(2 * HEAD_BYTES_MAX));
        for (text, reason) in [
            ("200 OK\r\ncontent-le", "closed the connection"),
            ("200 OK\r\ncontent-length: 5\r\n\r\nhell", "closed the connection"),
            ("200 OK\r\n\r\nhello", "how long it is"),
            ("200 OK\r\ntransfer-encoding: gzip\r\n\r\n", "how long it is"),
            ("200 OK\r\ncontent-length: x\r\n\r\n", "invalid digit"),
            ("200 OK\r\ntransfer-encoding: chunked\r\n\r\nx\r\n", "valid size"),
            ("007 Bond\r\ncontent-length: 1\r\n\r\na", "status"),
            (&endless, "too long a head"),
        ] {
            let response = responses(&[&[format!("HTTP/1.1 {text}").as_bytes()]]).await;
            let [Err(error)] = &response[..] else { panic!("{text}: {response:?}") };
            assert!(error.contains(reason), "{text}: {error}");
        }
    }

    #[tokio::test]
    async fn a_closed_connection_is_replaced() {
        let response: &[&[u8]] = &[b"HTTP/1.1 200 OK\r\ncontent-length: 1\r\n\r\na"];
        let expected = vec![Ok((200, b"a".to_vec())); 3];
        assert_eq!(responses(&[response, response, response]).await, expected);
    }

    proptest! {
        #[test]
        fn a_response_may_arrive_in_any_pieces(mut cuts in prop::collection::vec(0_usize..104, 0..5)) {
            let text = b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n\
                3\r\nabc\r\n2;x\r\nde\r\n0\r\nend: now\r\n\r\n";
            cuts.extend([0, text.len()]);
            cuts.sort_unstable();
            let pieces: Vec<&[u8]> = cuts.windows(2).map(|pair| &text[pair[0]..pair[1]]).collect();
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let response = runtime.expect("a runtime").block_on(responses(&[&pieces]));
            prop_assert_eq!(response, [Ok((200, b"abcde".to_vec()))]);
        }
    }
}
