//! Listens to topics over HTTP. The listeners of a process begin at its first node, and continue at its second node.

use std::net::SocketAddr;

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

use super::requests::{Http, PATIENT, add_one, command};
use super::{Nodes, request};
use crate::protocols::PeerOptions;
use crate::protocols::agents::{QUOTA, key};
use crate::protocols::listeners::Topics;

/// The size of a listener's buffer. It is small, because a process has thousands of listeners.
const BUFFER_BYTES: usize = 512;

#[derive(Clone)]
pub struct HttpTopics {
    http: Http,
    first: SocketAddr,
    second: SocketAddr,
}

/// Waits until all nodes are ready for requests.
pub async fn connect(options: &PeerOptions) -> Result<HttpTopics> {
    let nodes = Nodes::ready(options).await?;
    let [first, second, ..] = nodes.inner.addresses[..] else { bail!("listeners need at least two nodes") };
    Ok(HttpTopics { http: Http::new(&[first]), first, second })
}

impl Topics for HttpTopics {
    type Stream = BufReader<TcpStream>;

    async fn listen(&self, topic: u64, after: Option<String>) -> Result<(Self::Stream, String)> {
        let node = if after.is_some() { self.second } else { self.first };
        // Without `connection: close`, the connection would stay open after the end of the stream or a refusal.
        let position = after.map_or(String::new(), |after| format!("last-event-id: {after}\r\n"));
        let headers = format!("connection: close\r\n{position}");
        let mut stream = BufReader::with_capacity(BUFFER_BYTES, TcpStream::connect(node).await?);
        let path = format!("/v1/agents/{QUOTA}/topic/{}/listen", key(topic));
        stream.write_all(&request("GET", &path, &headers, &[])).await?;
        let mut answer = String::new();
        stream.read_line(&mut answer).await?;
        if !answer.starts_with("HTTP/1.1 200") {
            stream.read_to_string(&mut answer).await?;
            bail!("a listener was refused: {}", answer.lines().next_back().unwrap_or("the connection was closed"));
        }
        // The first event is `ready`.
        let (_, position) = Self::next(&mut stream).await?;
        Ok((stream, position))
    }

    /// Skips all lines except the `id` and the `data` of an event. These include the headers and the sizes of chunks.
    async fn next(stream: &mut Self::Stream) -> Result<(Option<u64>, String)> {
        let (mut line, mut position) = (String::new(), None);
        loop {
            line.clear();
            ensure!(stream.read_line(&mut line).await? > 0, "the node has ended a listener's stream");
            if let Some(id) = line.strip_prefix("id: ") {
                position = Some(id.trim_end().to_owned());
            } else if let Some(data) = line.strip_prefix("data: ") {
                let index = serde_json::from_str::<Value>(data)?["index"].as_u64();
                return Ok((index, position.context("an event has no id")?));
            }
        }
    }

    async fn publish(&self, topic: u64) -> Result<()> {
        let publish = command(&format!("{QUOTA}/topic/{}", key(topic)), r#"{"publish":null}"#, PATIENT);
        self.http.insist(0, &publish).await.map(drop)
    }

    async fn write_elsewhere(&self) -> Result<()> {
        self.http.insist(0, &add_one(&key(0), PATIENT)).await.map(drop)
    }
}
