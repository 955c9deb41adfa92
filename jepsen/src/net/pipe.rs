//! One direction of one connection: forwards bytes after the link's delay.
//!
//! The number of chunks in flight is bounded. At the limit, the proxy stops reading, so the sender
//! sees backpressure as on a congested network.

use std::io;

use tokio::io::Interest;
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

use crate::net::link::{Link, Wire, Wires};

const PIECE_BYTES_MAX: usize = 64 * 1024;
/// The smallest piece on a link with a limited rate.
const PIECE_BYTES_MIN: usize = 512;
/// The most pieces in flight in one direction of a connection: up to 4 MiB.
const PIECES_MAX: usize = 64;

struct Piece {
    /// When the piece leaves the link.
    due: Instant,
    /// Empty at the end of the stream.
    bytes: Vec<u8>,
}

/// Carries `first` and then everything that `from` sends to `to`. Fails if the connection breaks.
pub(super) async fn pump(
    from: &TcpStream,
    to: &TcpStream,
    first: Vec<u8>,
    wires: &Wires,
    wire: &Wire,
) -> io::Result<()> {
    let (sender, receiver) = mpsc::channel(PIECES_MAX);
    if !first.is_empty() {
        let piece = Piece { due: wires.due(wire.state()), bytes: first };
        sender.try_send(piece).map_err(broken)?;
    }
    tokio::try_join!(read(from, sender, wires, wire), write(to, receiver, wire))?;
    Ok(())
}

async fn read(
    from: &TcpStream,
    pieces: mpsc::Sender<Piece>,
    wires: &Wires,
    wire: &Wire,
) -> io::Result<()> {
    let mut buffer = vec![0; PIECE_BYTES_MAX];
    loop {
        from.ready(Interest::READABLE).await?;
        wire.until_passable().await;

        let link = wire.state();
        let length = match from.try_read(&mut buffer[..piece_length(link)]) {
            Ok(length) => length,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => continue,
            Err(error) => return Err(error),
        };

        let piece = Piece { due: wires.due(link), bytes: buffer[..length].to_vec() };
        pieces.send(piece).await.map_err(broken)?;
        if length == 0 {
            return Ok(());
        }
    }
}

async fn write(to: &TcpStream, mut pieces: mpsc::Receiver<Piece>, wire: &Wire) -> io::Result<()> {
    while let Some(Piece { due, bytes }) = pieces.recv().await {
        if due > Instant::now() {
            wire.count_delay();
            sleep_until(due).await;
        }

        wire.until_passable().await;
        if bytes.is_empty() {
            return socket2::SockRef::from(to).shutdown(std::net::Shutdown::Write);
        }
        wire.until_fits(bytes.len()).await;
        wire.until_passed(bytes.len()).await;

        let mut rest = &bytes[..];
        while !rest.is_empty() {
            to.writable().await?;
            match to.try_write(rest) {
                Ok(written) => rest = &rest[written..],
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Err(error),
            }
        }
    }
    Ok(())
}

/// The maximum bytes per read: as many as pass a slow link in 100 ms.
fn piece_length(link: Link) -> usize {
    let tenth = link.bytes_per_second.and_then(|rate| usize::try_from(rate / 10).ok());
    tenth.unwrap_or(PIECE_BYTES_MAX).clamp(PIECE_BYTES_MIN, PIECE_BYTES_MAX)
}

fn broken<E>(_: E) -> io::Error {
    io::ErrorKind::BrokenPipe.into()
}
