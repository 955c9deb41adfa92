//! A Redis client that sends a pipeline of commands as one packet, and only skips the replies. The
//! crate `redis` would take more CPU time for a pipeline than the servers do.

use std::io::{self, Write};
use std::sync::Arc;

use sagedb_bench::{BenchFailure, BenchOperation, BenchOutcome, Connect, Connection};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

/// In an argument, this stands for the operation's random number, in as many digits.
const NUMBER: &str = "########";
/// The distance between the numbers of consecutive operations of a packet: a large prime.
const STRIDE: u64 = 2_654_435_761;

/// What each client sends.
#[derive(Debug, Default)]
pub(crate) struct Packet {
    /// The encoded commands.
    bytes: Vec<u8>,
    commands: usize,
    /// Where each [`NUMBER`] begins, and the operation that it belongs to.
    numbers: Vec<(usize, u64)>,
    /// The numbers are below this.
    keys: u64,
}

impl Packet {
    pub(crate) fn new(keys: u64) -> Self {
        Self { keys, ..Self::default() }
    }

    /// Adds a command of the operation with this index. `|` separates its arguments.
    pub(crate) fn push(&mut self, operation: u64, command: &str) {
        self.commands += 1;
        self.bytes.extend(format!("*{}\r\n", command.split('|').count()).bytes());
        for argument in command.split('|') {
            self.bytes.extend(format!("${}\r\n", argument.len()).bytes());
            self.numbers.extend(argument.find(NUMBER).map(|at| (self.bytes.len() + at, operation)));
            self.bytes.extend(argument.bytes().chain(*b"\r\n"));
        }
    }
}

/// Opens connections, spread over the servers.
pub(crate) struct Packets {
    pub(crate) addresses: Vec<String>,
    pub(crate) packet: Arc<Packet>,
}

/// A connection of one client.
pub(crate) struct PacketConnection {
    stream: BufReader<TcpStream>,
    packet: Arc<Packet>,
    buffer: Vec<u8>,
}

impl Connect for Packets {
    type Connection = PacketConnection;

    async fn connect(&self, client: usize) -> Result<PacketConnection, BenchFailure> {
        let broken = |error: io::Error| BenchFailure::Broken(error.to_string());
        let address = &self.addresses[client % self.addresses.len()];
        let stream = TcpStream::connect(address).await.map_err(broken)?;
        stream.set_nodelay(true).map_err(broken)?;
        let stream = BufReader::new(stream);
        let packet = Arc::clone(&self.packet);
        Ok(PacketConnection { stream, packet, buffer: Vec::new() })
    }
}

impl Connection for PacketConnection {
    /// The key of the operation must be a number.
    async fn run(&mut self, operation: &BenchOperation) -> Result<BenchOutcome, BenchFailure> {
        let (BenchOperation::Read(key) | BenchOperation::Update(key, _)) = operation;
        match self.exchange(key.parse().expect("keys have no prefix")).await {
            Ok(None) => Ok(BenchOutcome::Done),
            Ok(Some(text)) => Err(BenchFailure::Refused { status: 0, text }),
            Err(error) => Err(BenchFailure::Broken(error.to_string())),
        }
    }
}

impl PacketConnection {
    /// Sends the packet, reads all replies, and returns the first error among them.
    pub(crate) async fn exchange(&mut self, first: u64) -> io::Result<Option<String>> {
        let Self { stream, packet, buffer } = self;
        buffer.clone_from(&packet.bytes);
        for &(at, operation) in &packet.numbers {
            write!(&mut buffer[at..], "{:08}", (first + operation * STRIDE) % packet.keys)?;
        }
        stream.write_all(buffer).await?;
        let mut left = packet.commands;
        let mut error = None;
        while left > 0 {
            left -= 1;
            buffer.clear();
            stream.read_until(b'\n', buffer).await?;
            let (kind, text) = buffer.split_first().ok_or(io::ErrorKind::UnexpectedEof)?;
            let text = String::from_utf8_lossy(text.trim_ascii_end());
            // Nil has the length -1.
            match (*kind, text.parse::<usize>()) {
                (b'-', _) => error = error.or(Some(text.into_owned())),
                (b'*', Ok(elements)) => left += elements,
                (b'$', Ok(bytes)) => {
                    buffer.resize(bytes + 2, 0);
                    stream.read_exact(buffer).await?;
                }
                _ => {}
            }
        }
        Ok(error)
    }
}
