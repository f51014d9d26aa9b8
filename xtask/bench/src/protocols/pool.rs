//! A fixed number of TCP connections to a database. Each connection has at most one request in flight.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{Mutex, MutexGuard};

use super::PeerOptions;

/// How long the database may take to start and to accept all connections.
const WAIT_LIMIT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The connections. Clones share them.
#[derive(Clone)]
pub struct Pool(Arc<[Mutex<Connection>]>);

impl Pool {
    /// Opens as many connections as `--connections` specifies. Opens them one at a time, with the closure `open`.
    /// Retries while the database is starting.
    pub async fn open<F>(options: &PeerOptions, open: impl Fn(SocketAddr) -> F) -> Result<Pool>
    where
        F: Future<Output = Result<Connection>>,
    {
        Pool::open_at(options.address, options.connections.get(), open).await
    }

    /// Like [`Self::open`], but opens `count` connections to `address`.
    pub async fn open_at<F>(address: SocketAddr, count: usize, open: impl Fn(SocketAddr) -> F) -> Result<Pool>
    where
        F: Future<Output = Result<Connection>>,
    {
        let (start, mut connections) = (Instant::now(), Vec::new());
        while connections.len() < count {
            let opened = tokio::time::timeout(WAIT_LIMIT, open(address)).await;
            match opened.unwrap_or_else(|late| Err(late.into())) {
                Ok(connection) => connections.push(Mutex::new(connection)),
                Err(_) if start.elapsed() < WAIT_LIMIT => tokio::time::sleep(POLL_INTERVAL).await,
                Err(error) => {
                    return Err(error).with_context(|| format!("the database does not serve after {WAIT_LIMIT:?}"));
                }
            }
        }
        Ok(Pool(connections.into()))
    }

    /// Waits until the connection that is assigned to `caller` is free. Callers that share a connection get it in the
    /// order of their arrival.
    pub async fn connection(&self, caller: u64) -> MutexGuard<'_, Connection> {
        self.0[caller as usize % self.0.len()].lock().await
    }
}

/// A connection, and a buffer with the bytes of its latest response.
pub struct Connection {
    stream: TcpStream,
    read: Vec<u8>,
}

impl Connection {
    pub async fn open(address: SocketAddr) -> Result<Connection> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        Ok(Connection { stream, read: Vec::with_capacity(1_024) })
    }

    /// Sends a request, and reads until `is_complete` returns `true` for the bytes received so far.
    pub async fn exchange(&mut self, request: &[u8], is_complete: fn(&[u8]) -> bool) -> Result<&[u8]> {
        self.stream.write_all(request).await?;
        self.read.clear();
        while !is_complete(&self.read) {
            let bytes = self.stream.read_buf(&mut self.read).await?;
            ensure!(bytes > 0, "the database closed the connection");
        }
        Ok(self.read.as_slice())
    }
}
