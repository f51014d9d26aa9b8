//! Tests the limit on the bytes of a quota.

use std::time::Duration;

use dist_agent::requests::MaxBytes;
use dist_agent::{Agent, AgentError, AgentId, Agents, Effect, Outcome, QuotaLimits, messages};
use dist_agent_api::Code;
use serde_json::json;

use crate::decided::lead;
use crate::in_process::{Site, eventually, registry, set_shards, stop_all, wait_for_shards};
use crate::support::{Cluster, ctl, until};

const TIMEOUT: Duration = Duration::from_secs(30);

messages! {
    pub struct File { content: Vec<u8> }
    pub enum FileCommand { Resize(u32), SendTo(String, u32) }
}

impl Agent for File {
    const MODULE: &'static str = "file";
    type Command = FileCommand;
    type Reply = ();
    type Query = ();
    type Answer = u32;

    fn handle_command(_: &AgentId, _: Option<&Self>, command: FileCommand) -> Outcome<Self, ()> {
        match command {
            FileCommand::Resize(bytes) => Outcome::set(Self { content: vec![7; bytes as usize] }, ()),
            FileCommand::SendTo(quota, bytes) => {
                let effect = Effect::command::<Self>(&quota, "sent", &FileCommand::Resize(bytes));
                Outcome::set(Self { content: Vec::new() }, ()).effect(effect)
            }
        }
    }

    fn handle_query(&self, _: &AgentId, (): ()) -> u32 {
        self.content.len() as u32
    }
}

async fn resize(agents: &Agents, quota: &str, key: &str, bytes: u32) -> Result<(), AgentError> {
    agents.agent::<File>(quota, key).unwrap().command(FileCommand::Resize(bytes)).timeout(TIMEOUT).await
}

async fn used(agents: &Agents) -> u64 {
    agents.quotas().get("acme", TIMEOUT).await.unwrap().bytes
}

#[tokio::test(start_paused = true)]
async fn a_full_quota_refuses_only_growth_across_an_upgrade_moves_elections_and_a_restart() {
    let site = Site::new(3, 1).upgraded().on_disk();
    let mut nodes = site.start_all(|_| registry::<File>()).await;
    let agents = &site.client("app").await;
    let limit = async |max_bytes| agents.quotas().put("acme", QuotaLimits { max_bytes, ..None.into() }, TIMEOUT).await;
    limit(MaxBytes::Unlimited).await.unwrap();
    for key in 0..8 {
        resize(agents, "acme", &key.to_string(), 10_000).await.unwrap();
    }
    eventually("the count", 8, async || agents.quotas().get("acme", TIMEOUT).await.unwrap().count).await;
    nodes[0].kv.fleet().release_upgrade(TIMEOUT).await.unwrap();
    eventually("the bytes of idle agents", 8, async || used(agents).await / 10_000).await;
    limit(MaxBytes::Limit(50_000)).await.unwrap();
    limit(MaxBytes::Unchanged).await.unwrap();
    assert_eq!(agents.quotas().get("acme", TIMEOUT).await.unwrap().max_bytes, Some(50_000));
    // Advance virtual time by the delay that the manual states.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let mut expected = used(agents).await;
    let refused = resize(agents, "acme", "new", 0).await.unwrap_err().to_string();
    assert!(["acme", &expected.to_string(), "50000", "--max-bytes"].iter().all(|part| refused.contains(part)));

    for (round, shards) in [3, 1, 2].into_iter().enumerate() {
        set_shards(&nodes[0].kv, shards, TIMEOUT).await.unwrap();
        wait_for_shards(&nodes[0].kv, shards).await;
        lead(&nodes, round).await;
        if round == 2 {
            stop_all(nodes).await;
            nodes = site.start_all(|_| registry::<File>()).await;
        }
        let (agents, key) = (&nodes[round].agents, &round.to_string());
        assert_eq!(resize(agents, "acme", key, 11_000).await.unwrap_err().code(), Code::QuotaLimitReached);
        resize(agents, "default", key, 11_000).await.unwrap();
        resize(agents, "acme", key, 9_000).await.unwrap();
        expected -= 1_000;
        eventually("the bytes", expected, async || used(agents).await).await;
    }

    let agents = &nodes[0].agents;
    let file = |quota, key| agents.agent::<File>(quota, key).unwrap();
    file("default", "0").command(FileCommand::SendTo("acme".into(), 500)).await.unwrap();
    eventually("the effect arrives", Ok(500), async || file("acme", "sent").query(()).await).await;
    for key in ["4", "5", "6", "7"] {
        file("acme", key).end().await.unwrap();
    }
    eventually("the quota has room", Ok(()), async || resize(agents, "acme", "new", 100).await).await;
    stop_all(nodes).await;
}

#[test]
fn the_limit_is_set_shown_and_restored_over_http() {
    let cluster = Cluster::start(1, true, &[]);
    let (client, backup) = (cluster.client(0), cluster.directory().join("backup"));
    let run = |line: &str| {
        let (code, output) = ctl(client, line);
        assert_eq!(code, 0, "{line}: {output}");
        output
    };
    let max_bytes = |quota: &str| client.get(&format!("/v1/quotas/{quota}")).json()["max_bytes"].as_u64();
    run("quota put acme unlimited --max-bytes 1MiB");
    client.put_quota("acme", "1000");
    assert!(run("quota get acme").contains("1048576"), "a request without the field keeps the limit");
    let mut keys = 0..;
    let mut add = || {
        let path = format!("/v1/agents/acme/register/{}/command", keys.next().unwrap());
        client.post(&path, json!({"set": "x".repeat(200_000)}).to_string())
    };
    let refused = until(TIMEOUT, "the quota is full", || Some(add()).filter(|answer| answer.status != 200));
    refused.expect_error(429, "quota_limit_reached");
    assert!(client.get("/v1/quotas/acme").json()["bytes"].as_u64() >= Some(1 << 20));

    run(&format!("backup {}", backup.display()));
    run("quota put acme 1000 --max-bytes unlimited");
    run("quota put default unlimited --max-bytes 5");
    until(TIMEOUT, "the limit is gone", || (add().status == 200).then_some(()));
    run(&format!("restore --keep-existing {}", backup.display()));
    assert_eq!([max_bytes("acme"), max_bytes("default")], [None, Some(5)]);
    run(&format!("restore --replace {}", backup.display()));
    assert_eq!([max_bytes("acme"), max_bytes("default")], [Some(1 << 20), None]);
}
