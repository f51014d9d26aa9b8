//! Tests that an idempotency key belongs to its caller, and ends with its tenant.

use std::time::Duration;

use dist_agent::requests::IdempotencyKey;
use dist_agent::{AgentHandle, Agents, Caller};
use rafted_value::Gate;
use serde_json::{Value, json};
use tempfile::NamedTempFile;

use super::{Account, Command, TIMEOUT, key, keys, send};
use crate::in_process::{Site, cluster, registry, stop_all};
use crate::support::{Cluster, START, until};

const NEWEST_FORMS: Gate = Gate::new(7);

#[tokio::test(start_paused = true)]
async fn users_have_separate_keys_also_if_the_program_calls_for_them() {
    let nodes = cluster::<Account>(1, 1).await;
    nodes[0].agents.nodes().require(NEWEST_FORMS, "the test", TIMEOUT).await.unwrap();
    let account = nodes[0].agents.agent::<Account>("default", "shared").unwrap();
    let deposit = async |caller: &Caller, cents: u64, key: &IdempotencyKey| {
        let request = account.command(Command::Deposit(cents)).on_behalf_of(caller.clone()).run_once(key.clone());
        request.await.map_err(|error| error.code().name())
    };
    let user = |subject: &str| Caller::User { subject: subject.to_owned() };
    let (callers, mut balance) = ([user("bob"), Caller::Program, user("cy")], 0);
    for key in keys(1) {
        for _ in 0..2 {
            for (number, caller) in (1..).zip(&callers) {
                assert_eq!(deposit(caller, 1, &key).await, Ok((balance + number).to_string()), "{caller}, {key}");
                assert_eq!(deposit(caller, 2, &key).await, Err("idempotency_conflict"), "{caller}, {key}");
            }
        }
        balance += 3;
    }
    // A user cannot reach another one's record by its stored name.
    let stolen = key("own-1").of_user("bob").to_string();
    assert_eq!(deposit(&user("eve"), 1, &key(&stolen)).await, Ok("13".to_owned()));
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn a_retry_on_behalf_of_a_user_runs_once_across_finalizing() {
    let site = Site::new(1, 1).upgraded();
    let nodes = site.start_all(|_| registry::<Account>()).await;
    let deposit = async |agents: &Agents, subject: &str, key: &str| {
        let (account, user) =
            (agents.agent::<Account>("default", "a").unwrap(), Caller::User { subject: subject.into() });
        account.command(Command::Deposit(1)).on_behalf_of(user).run_once(key).timeout(TIMEOUT).await.unwrap()
    };
    let (node, keys) = (&nodes[0].agents, ["before", "payment:7", "_web:7", "node", "client", "later"]);
    for key in &keys[..3] {
        deposit(node, "ann", key).await;
    }
    nodes[0].kv.fleet().release_upgrade(TIMEOUT).await.unwrap();
    tokio::time::sleep(Duration::from_secs(5)).await;
    // The node keeps the former names for a while. A process that starts now does not.
    let client = &site.client("late").await;
    let repeat = async |keys: &[&str]| {
        for agents in [node, client] {
            for (number, key) in (1..).zip(keys) {
                assert_eq!(deposit(agents, "ann", key).await, number.to_string(), "{key}");
            }
        }
    };
    deposit(node, "ann", "node").await;
    assert_eq!(deposit(client, "bob", "node").await, "4", "a late attempt must find the former name");
    deposit(client, "ann", "client").await;
    repeat(&keys[..5]).await;
    tokio::time::sleep(Duration::from_secs(120)).await;
    deposit(node, "ann", "later").await;
    repeat(&keys).await;
    assert_eq!([deposit(node, "bob", "later").await, deposit(node, "bob", "client").await], ["7", "8"]);
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn the_keys_of_a_deleted_tenant_end_with_it() {
    async fn deposit_twice(account: &AgentHandle<Account>, life: u64) {
        for _ in 0..2 {
            for (number, key) in (1..).zip(keys(1)) {
                assert_eq!(send(account, &Command::Deposit(1), &key).await, Ok((100 * life + number).to_string()));
            }
        }
    }
    let nodes = cluster::<Account>(1, 1).await;
    let agents = &nodes[0].agents;
    agents.nodes().require(NEWEST_FORMS, "the test", TIMEOUT).await.unwrap();
    let [account, ended] = ["stays", "ends"].map(|name| agents.agent::<Account>("acme", name).unwrap());
    for life in 1..=3 {
        agents.quotas().put("acme", None, TIMEOUT).await.unwrap();
        for account in [&account, &ended] {
            account.command(Command::Deposit(100 * life)).await.unwrap();
            deposit_twice(account, life).await;
        }
        // This stands for the restore of another tenant with this Restorer::new(&name.agents).restore_key_scope("acme", 7, TIMEOUT).await.unwrap();
        deposit_twice(&account, life).await;
        for _ in 0..2 {
            ended.end().run_once("ending").await.unwrap();
            assert!(ended.query(()).await.is_err_and(|error| error.is_not_found()));
        }
        agents.quotas().delete("acme", TIMEOUT).await.unwrap();
        // The second life begins while the agents of the first may still exist, and the third long afterwards.
        tokio::time::sleep(Duration::from_secs(60 * (life - 1))).await;
    }
    stop_all(nodes).await;
}

#[test]
fn a_key_belongs_to_the_name_of_its_client_whatever_its_token() {
    let (file, token) = (NamedTempFile::new().unwrap(), |name: &str| format!("the-long-token-{name}"));
    let client = |(name, id): (&str, &str)| format!("[[client]]\nname='{name}'\ntoken='{}'\nrole='admin'\n", token(id));
    std::fs::write(&file, [("web", "old"), ("web", "new"), ("job", "other")].map(client).concat()).unwrap();
    let cluster = Cluster::start(1, true, &["--tokens", file.path().to_str().unwrap()]);
    let send = |id: &str, request: &str, key: &str, body: &str| {
        let ((method, path), bearer) = (request.split_once(' ').unwrap(), format!("Bearer {}", token(id)));
        let headers = [("authorization", bearer.as_str()), ("idempotency-key", key), ("x-timeout-ms", "30000")];
        let body = Some(body.as_bytes()).filter(|body| !body.is_empty());
        cluster.client(0).send(method, path, &headers[..if key.is_empty() { 1 } else { 3 }], body)
    };
    until(START, "the keyspace exists", || {
        (send("old", "PUT /v1/keyspaces/k", "", r#"{"max_shards": 1}"#).status < 300).then_some(())
    });
    let requests = [
        ("POST /v1/agents/default/counter/a/command", r#"{"add": 1}"#),
        ("POST /v1/agents/default/budget/a/command", r#"{"set": {"cents": {"units": 100}}}"#),
        ("POST /v1/agents/default/budget/a/command", r#"{"take": {"cents": 200}}"#),
        ("DELETE /v1/agents/default/counter/a/dead_letters", ""),
        ("DELETE /v1/agents/default/counter/a", ""),
        ("PUT /v1/kv/k/a", "value"),
        ("DELETE /v1/kv/k/a", ""),
    ];
    for (number, (request, body)) in requests.into_iter().enumerate() {
        let key = format!("request-{number}");
        let [first, other, retry] = ["old", "other", "new"].map(|id| send(id, request, &key, body));
        assert!(first.status < 300 && retry.status == first.status, "{request}: {}, {}", first.status, retry.status);
        assert_eq!((other.status, &other.json()["error"]), (409, &json!("idempotency_conflict")), "{request}");
    }
    let item = json!({"module": "counter", "key": "b", "command": {"add": 1}, "idempotency_key": "line-1"});
    let batch = json!({"commands": [item]}).to_string();
    let result = |id: &str| -> Value { send(id, "POST /v1/agents/default", "", &batch).json()["results"][0].clone() };
    let [first, other, retry] = ["old", "other", "new"].map(result);
    assert_eq!(
        [&first["reply"], &other["error"], &retry["reply"]],
        [&json!(1), &json!("idempotency_conflict"), &json!(1)]
    );
}
