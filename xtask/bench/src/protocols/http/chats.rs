//! Keeps chat histories in agents of the module `list`.

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::{JSON, Nodes, request};
use crate::protocols::PeerOptions;
use crate::protocols::agents::{QUOTA, key};
use crate::protocols::chat_load::{Chats, MESSAGE_BYTES, PAGE_MESSAGES};

#[derive(Clone)]
pub struct Lists(Nodes);

/// Waits until all nodes are ready for requests, and creates the quota of the lists.
pub async fn connect(options: &PeerOptions) -> Result<Lists> {
    let nodes = Nodes::ready(options).await?;
    nodes.create_quota().await?;
    Ok(Lists(nodes))
}

impl Lists {
    /// Posts `body` to a list's route `command` or `query`, and passes the answer to `read`.
    async fn post<T>(&self, chat: u64, route: &str, body: &str, read: fn(&[u8]) -> T) -> Result<T> {
        let post = request("POST", &format!("/v1/agents/{QUOTA}/list/{}/{route}", key(chat)), JSON, body.as_bytes());
        let mut connection = self.0.take().await?;
        let (status, answer) = connection.exchange(&post).await?;
        ensure!(status == 200, "{body} was answered with {status}: {}", String::from_utf8_lossy(answer));
        let result = read(answer);
        self.0.give_back(connection);
        Ok(result)
    }
}

impl Chats for Lists {
    async fn append(&self, _caller: u64, chat: u64, _number: Option<u64>, text: &str) -> Result<()> {
        self.post(chat, "command", &format!(r#"{{"append":{{"value":"{text}"}}}}"#), |_| ()).await
    }

    async fn page(&self, _caller: u64, chat: u64, before: u64) -> Result<()> {
        let query = format!(r#"{{"newest":{{"before":{before},"limit":{PAGE_MESSAGES}}}}}"#);
        // Only the size is checked, because PostgreSQL's client does not decode its rows either.
        let bytes = self.post(chat, "query", &query, <[u8]>::len).await?;
        let item_bytes = MESSAGE_BYTES + r#"{"number":0,"value":""},"#.len();
        ensure!((bytes / item_bytes) as u64 == PAGE_MESSAGES, "{query} was answered with {bytes} bytes");
        Ok(())
    }

    async fn count(&self, chat: u64) -> Result<u64> {
        let answer: Value = serde_json::from_slice(&self.post(chat, "query", r#""count""#, <[u8]>::to_vec).await?)?;
        answer["answer"].as_u64().with_context(|| format!("no count in {answer}"))
    }
}
