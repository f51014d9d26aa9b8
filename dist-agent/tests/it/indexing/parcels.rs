//! Runs the programs in `test_node/parcels.rs`, and predicts their entries.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use serde_json::{Value, json};

use crate::ending_over_http::metric;
use crate::support::{Client, Cluster, Response, START, ctl, example, until};

/// `indexed` has the first two of these indexes, and `revised` has all.
pub const INDEXES: [&str; 3] = ["by_owner", "by_weight", "by_priority"];
/// The timeout of a request that should succeed.
pub const PATIENT: (&str, &str) = ("X-Timeout-Ms", "10000");
/// The timeout of a search in an index that may be incomplete.
pub const IMPATIENT: (&str, &str) = ("X-Timeout-Ms", "500");
const RESIZE: Duration = Duration::from_secs(120);
const FILLER_BYTES: usize = 300_000;

/// The weight of each parcel in the quota `q`. A key is the parcel's owner, `idle` or `busy`, followed by a number.
pub struct Parcels(pub BTreeMap<String, u64>);

impl Parcels {
    /// Creates idle parcels, and parks them. Each weight occurs twice.
    pub fn create(cluster: &Cluster, count: u64) -> Self {
        let parcels = Self((0..count).map(|number| (format!("idle{number:03}"), number % (count / 2))).collect());
        parcels.write(cluster.client(0));
        push_to_disk(cluster);
        parcels
    }

    /// Sends a command to each parcel.
    pub fn write(&self, client: &Client) {
        self.0.iter().for_each(|(key, weight)| label(client, &format!("q/parcel/{key}"), owner(key), *weight));
    }

    /// Returns the rows that a search for all entries must return.
    pub fn entries(&self, program: &str, index: &str) -> Vec<Value> {
        let mut sorted = Vec::from_iter(self.0.iter().map(|(key, weight)| (key.as_str(), *weight)));
        sorted.sort_by_key(|&(key, weight)| ((index == "by_owner").then_some(owner(key)), weight, key));
        let value = |key: &str, weight: u64| match (index, program) {
            ("by_owner", _) => json!([owner(key), weight]),
            ("by_priority", _) => json!([u8::from(weight > u64::from(u32::MAX)), weight]),
            (_, "edited" | "revised") => json!(weight + 1_000),
            _ => json!(weight),
        };
        sorted.into_iter().map(|(key, weight)| json!({"key": key, "value": value(key, weight)})).collect()
    }

    /// Waits until the indexes are built, and checks all of them through each node.
    pub fn check(&self, cluster: &Cluster, program: &str) {
        for index in &INDEXES[..if program == "revised" { 3 } else { 2 }] {
            until_built(cluster.client(0), index);
            for node in &cluster.nodes {
                assert_eq!(rows(&node.client, index, &json!({})), self.entries(program, index), "{index}");
            }
            assert_eq!(count(cluster.client(0), index), self.0.len());
        }
        let text = expect_ctl(cluster.client(0), "indexes check q parcel");
        assert!(text.contains("wrong 0\n") && !text.contains("checked 0 "), "{text}");
    }
}

fn owner(key: &str) -> &str {
    key.trim_end_matches(char::is_numeric)
}

/// Keeps only the rows of idle parcels.
pub fn idle(mut rows: Vec<Value>) -> Vec<Value> {
    rows.retain(|row| owner(row["key"].as_str().unwrap()) == "idle");
    rows
}

/// Starts a cluster with one shard and the quota `q`.
pub fn start(program: &str, nodes: usize) -> Cluster {
    let environment = [("PARCELS", program), ("DIST_AGENT_MAX_MEMORY", "1MiB")];
    let cluster = Cluster::with(&example("parcels"), &environment, nodes, false, &[]);
    cluster.client(0).put_quota("q", "null");
    resize(cluster.client(0), 1, &|| ());
    until(START, "the cluster writes the formats of indexes", || cluster.client(0).get("/v1/indexes").status == 200);
    cluster
}

/// Returns the path of the file that throttles the backfill on restarted nodes.
pub fn throttle(cluster: &Cluster) -> PathBuf {
    cluster.directory().join("throttle")
}

/// Kills a node if it is running, and starts a program on its data.
pub fn restart(cluster: &mut Cluster, at: usize, program: &str) {
    let throttle = throttle(cluster);
    let node = &mut cluster.nodes[at];
    node.kill();
    node.set("PARCELS", program);
    node.set("PARCELS_THROTTLE", throttle.to_str().unwrap());
    node.start();
    node.wait_until_ready();
}

/// Changes the number of shards, and keeps calling `meanwhile` until all moves have ended.
pub fn resize(client: &Client, shards: u64, meanwhile: &dyn Fn()) {
    let policy = json!({"min_shards": shards, "max_shards": shards}).to_string();
    client.send("PUT", "/v1/keyspaces/agents", &[PATIENT], Some(policy.as_bytes())).expect(204);
    until(RESIZE, "the keyspace is resized", || {
        meanwhile();
        let state = client.get("/v1/keyspaces/agents").json();
        if state["shards"] == shards && state["moves"] == 0 { Ok(()) } else { Err(state.to_string()) }
    });
}

/// Writes enough to push all earlier agents and entries into files.
pub fn push_to_disk(cluster: &Cluster) {
    for agent in ["q/register/a", "q/register/b"] {
        command(&[cluster.client(0)], agent, &json!({"set": "x".repeat(FILLER_BYTES)}));
    }
    for node in &cluster.nodes {
        until(START, "all data is in files", || {
            let bytes = |name| metric(&node.client, &format!("dist_agent_{name}_bytes"));
            (bytes("table_disk")? > FILLER_BYTES as u64 && bytes("active")? == 0).then_some(())
        });
    }
}

/// Returns the body of a successful response, or an error if a node is down or busy. Panics on any other error, which
/// includes `index_building`.
pub fn answered(response: Option<Response>) -> Result<Value, String> {
    let response = response.ok_or("the node does not answer")?;
    if [429, 503, 504].contains(&response.status) && response.error() != "index_building" {
        return Err(response.json().to_string());
    }
    Ok(response.expect(200).json())
}

/// Runs a command exactly once, through any of these nodes.
pub fn command(clients: &[&Client], agent: &str, body: &Value) {
    let (path, once) = (format!("/v1/agents/{agent}/command"), format!("k{}", rand::random::<u64>()));
    let (headers, body) = ([PATIENT, ("Idempotency-Key", once.as_str())], body.to_string());
    let mut clients = clients.iter().cycle();
    until(START, &path, || answered(clients.next().unwrap().try_send("POST", &path, &headers, Some(body.as_bytes()))));
}

pub fn label(client: &Client, agent: &str, owner: &str, weight: u64) {
    command(&[client], agent, &json!({"label": {"owner": owner, "weight": weight}}));
}

/// Sends one search. `target` is the URL's end, from the name of the index.
pub fn search(client: &Client, target: &str, body: &Value, timeout: (&str, &str)) -> Option<Response> {
    client.try_send("POST", &format!("/v1/find/q/parcel/{target}"), &[timeout], Some(body.to_string().as_bytes()))
}

fn found(client: &Client, target: &str, body: &Value) -> Value {
    until(START, target, || answered(search(client, target, body, PATIENT)))
}

/// Returns a page of one row, and the cursor of the next page.
pub fn page(client: &Client, index: &str, body: &Value, cursor: Option<&str>) -> (Vec<Value>, Option<String>) {
    let cursor = cursor.map(|cursor| format!("&cursor={cursor}")).unwrap_or_default();
    let page = found(client, &format!("{index}?limit=1{cursor}"), body);
    (page["agents"].as_array().unwrap().clone(), page["next"].as_str().map(str::to_owned))
}

/// Returns the rows of a search that fits into one page.
pub fn rows(client: &Client, index: &str, body: &Value) -> Vec<Value> {
    let page = found(client, &format!("{index}?limit=1000"), body);
    assert!(page["next"].is_null(), "{page}");
    page["agents"].as_array().unwrap().clone()
}

fn count(client: &Client, index: &str) -> Value {
    found(client, &format!("{index}/count"), &json!({}))["count"].take()
}

/// Returns the row of an index in `/v1/indexes`.
pub fn progress(client: &Client, index: &str) -> Value {
    let list = until(START, "the indexes are listed", || answered(client.try_get("/v1/indexes")));
    list["indexes"].as_array().unwrap().iter().find(|row| row["name"] == index).unwrap().clone()
}

pub fn until_built(client: &Client, index: &str) {
    until(START, "the index is built", || {
        let row = progress(client, index);
        if row["ready"] == true && row["on_all_nodes"] == true { Ok(()) } else { Err(row.to_string()) }
    });
}

/// Returns a parcel's history, the newest change first.
pub fn changes(client: &Client, key: &str) -> Value {
    client.get(&format!("/v1/agents/q/parcel/{key}/history")).expect(200).json()["changes"].take()
}

/// Runs `ctl`, which must succeed, and returns its output.
#[track_caller]
pub fn expect_ctl(client: &Client, line: &str) -> String {
    let (code, text) = ctl(client, line);
    assert_eq!(code, 0, "{line}: {text}");
    text
}
