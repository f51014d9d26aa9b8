//! Tests the checkpoints from which a repository of backups reads its points.

use dist_agent_backup::format::Block;
use dist_agent_core::agents::saved_rows::all_missing_rows;

use super::*;

fn take(client: &Client, body: &str) -> Value {
    until(START, "the shards pause together", || {
        let response = client.post("/v1/backup/checkpoint", body);
        (response.status == 200).then(|| response.json())
    })
}

fn delete(client: &Client, taken: &Value) {
    let body = json!({"checkpoint": taken["checkpoint"], "keep": false});
    client.post("/v1/backup/checkpoint/keep", body.to_string()).expect(204);
}

/// Reads blocks on demand. `path` ends with `?` or `&`.
fn blocks(client: &Client, path: String, cursor: Option<&str>) -> impl Iterator<Item = Block> {
    let mut next = Some(cursor.map_or(path[..path.len() - 1].to_owned(), |cursor| format!("{path}cursor={cursor}")));
    std::iter::from_fn(move || {
        let response = client.get(&next.take()?).expect(200);
        next = response.header("next-cursor").map(|cursor| format!("{path}cursor={cursor}"));
        Some(Block::from_bytes(&response.body).unwrap())
    })
}

#[test]
fn a_checkpoint_sends_its_rows_only_on_request() {
    let cluster = start(&[]);
    let client = cluster.client(0);
    let append = || drop(reply(client, "list/l", &json!({"append": {"value": "x".repeat(50_000)}})));
    (0..13).for_each(|_| append());
    let has_rows = |block: &Block| matches!(block, Block::Rows { .. });
    let expected = Vec::from_iter(blocks(client, "/v1/backup?".into(), None).filter(has_rows));
    let (taken, mut pages) = (take(client, "{}"), Vec::new());
    append();
    let checkpoint = taken["checkpoint"].as_str().unwrap();
    let path = |stamp: u64| format!("/v1/backup/rows?checkpoint={checkpoint}&agent=q%2Flist%2Fl&stamp={stamp}");
    client.get(&path(0)).expect(400);
    for block in blocks(client, "/v1/backup?".into(), taken["cursor"].as_str()) {
        assert!(!has_rows(&block));
        let Block::Agents { agents, .. } = block else { continue };
        for (stamp, _) in agents.iter().flat_map(|(_, cell)| all_missing_rows(cell)) {
            pages.extend(blocks(client, path(stamp) + "&", None));
        }
    }
    assert!(pages.len() > 1 && pages == expected);
    client.get(&path(0)).expect_error(409, "wrong_state");

    let restores = || take(client, "{}")["epochs"]["(restores)"].take();
    assert_eq!(restores(), 0);
    client.post("/v1/restore/begin", r#"{"name":"a","partial":true}"#).expect(200);
    client.post("/v1/restore/end", "{}").expect(200);
    assert_eq!(restores(), 2);
}

fn split_between_checkpoints(is_abandoned: bool) {
    let cluster = start(&[]);
    let client = cluster.client(0);
    let set_shards = |shards: u32| {
        let policy = json!({"min_shards": shards, "max_shards": shards}).to_string();
        let put = client.send("PUT", "/v1/keyspaces/demo", &[("X-Timeout-Ms", "30000")], Some(policy.as_bytes()));
        assert!(matches!(put.status, 201 | 204), "{put:?}");
    };
    let next = || Some(take(client, "{}")).filter(|taken| taken["checkpoint"] != "");
    set_shards(1);
    let mut held = until(START, "a checkpoint is taken", next);
    set_shards(2);
    // The checkpoints overlap, so the split never finds a gap between them.
    until(START, "the split gets its turn", || {
        let Some(taken) = next() else { return Some(()) };
        delete(client, &std::mem::replace(&mut held, taken));
        None
    });
    let forced = take(client, r#"{"before_moves":true}"#);
    delete(client, &held);
    assert_eq!(take(client, "{}")["moving"], json!(["demo"]));
    if !is_abandoned {
        delete(client, &forced);
    }
    until(START + dist_agent_api::bodies::CHECKPOINT_LEASE, "the next checkpoint is taken", next);
    assert_eq!(client.get("/v1/keyspaces/demo").json()["shards"], 2);
}

#[test]
fn a_waiting_split_goes_before_the_next_checkpoint() {
    split_between_checkpoints(false);
}

#[test]
#[ignore = "long"]
fn the_checkpoint_of_a_killed_client_expires() {
    split_between_checkpoints(true);
}
