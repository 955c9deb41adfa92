//! A plain RESP connection, for clients that must control when their socket closes.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::timeout;

use crate::client::Server;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(crate) struct Connection(BufReader<TcpStream>);

impl Connection {
    pub(crate) async fn open(server: &Server, source: Ipv4Addr) -> Result<Self> {
        let address: SocketAddr = server.url.trim_start_matches("http://").parse()?;
        let socket = TcpSocket::new_v4()?;
        socket.bind((source, 0).into())?;
        let stream = timeout(CONNECT_TIMEOUT, socket.connect(address)).await??;
        stream.set_nodelay(true)?;
        Ok(Self(BufReader::new(stream)))
    }

    /// Sends inline commands, one a line, and returns the reply to the last.
    pub(crate) async fn call(&mut self, commands: &str) -> Result<Vec<String>> {
        self.exchange(format!("{commands}\r\n").as_bytes(), commands.lines().count()).await
    }

    /// Sends `count` encoded commands, and returns the reply to the last.
    pub(crate) async fn exchange(&mut self, input: &[u8], count: usize) -> Result<Vec<String>> {
        self.0.write_all(input).await?;
        for _ in 1..count {
            self.reply().await?;
        }
        self.reply().await
    }

    /// Returns the socket once the kernel has transmitted all of `input`. After an earlier close,
    /// the first reply would make the kernel discard the rest.
    pub(crate) async fn transmit(self, input: &[u8]) -> Result<TcpStream> {
        let mut stream = self.0.into_inner();
        stream.write_all(input).await?;

        // Now the socket is writable only without unsent bytes. Registering it again makes tokio
        // forget that it was writable before.
        #[cfg(target_os = "linux")]
        socket2::SockRef::from(&stream).set_tcp_notsent_lowat(1)?;
        let stream = TcpStream::from_std(stream.into_std()?)?;
        stream.writable().await?;
        Ok(stream)
    }

    /// The strings and numbers of the next reply. They must not contain line breaks.
    pub(super) async fn reply(&mut self) -> Result<Vec<String>> {
        let mut items = Vec::new();
        let mut missing = 1;
        while missing > 0 {
            missing -= 1;
            let line = self.line().await?;
            match line.split_at_checked(1) {
                Some(("*" | "$", "-1")) => {}
                Some(("*", count)) => missing += count.parse::<usize>()?,
                Some(("$", _)) => items.push(self.line().await?),
                Some(("+" | ":", item)) => items.push(item.into()),
                _ => bail!("{line}"),
            }
        }
        Ok(items)
    }

    async fn line(&mut self) -> Result<String> {
        let mut line = String::new();
        self.0.read_line(&mut line).await?;
        ensure!(line.ends_with("\r\n"), "the connection was closed");
        Ok(line.trim_end().into())
    }
}
