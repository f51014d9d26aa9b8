//! Tests backlogs and batches with the program `test_node/box_office.rs`.

use std::collections::BTreeSet;

use super::*;
use crate::ending_over_http::metric;
use crate::indexing::parcels::{PATIENT, expect_ctl, resize};
use crate::support::{Client, NodeProcess, Response, example, until_count};

const BATCH_ITEMS: usize = 200;
const SEATS_PER_SALE: usize = 100;

/// Chooses the status with which a store answers a batch.
type Behaviour = fn(&[Value]) -> u16;
const UP: Behaviour = |_| 204;
const DOWN: Behaviour = |_| 503;

/// A sink that gets batches, and skips the items whose ids it knows.
struct Store {
    address: SocketAddr,
    state: Arc<Mutex<Stored>>,
}

#[derive(Default)]
struct Stored {
    /// `None` stops the store.
    behaviour: Option<Behaviour>,
    ids: BTreeSet<String>,
    items: Vec<Value>,
    largest_batch: usize,
}

impl Store {
    fn start(behaviour: Behaviour) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let store = Self { address: listener.local_addr().unwrap(), state: Arc::default() };
        store.set(behaviour);
        let state = store.state.clone();
        thread::spawn(move || {
            for stream in listener.incoming().flatten().take_while(|_| state.lock().behaviour.is_some()) {
                let state = state.clone();
                thread::spawn(move || Self::serve(BufReader::new(stream), &state));
            }
        });
        store
    }

    fn serve(mut stream: BufReader<TcpStream>, state: &Mutex<Stored>) -> Option<()> {
        loop {
            let (head, body) = read_request(&mut stream)?;
            assert_eq!(head["Content-Type"], "application/json");
            let mut items: Vec<Value> = serde_json::from_slice(&body).unwrap();
            let mut state = state.lock();
            let status = (state.behaviour?)(&items);
            if status == 204 {
                state.largest_batch = state.largest_batch.max(items.len());
                items.retain(|item| state.ids.insert(item["id"].to_string()));
                state.items.extend(items);
            }
            let answer = format!("HTTP/1.1 {status} X\r\nContent-Length: 0\r\n\r\n");
            stream.get_mut().write_all(answer.as_bytes()).ok()?;
        }
    }

    fn set(&self, behaviour: Behaviour) {
        self.state.lock().behaviour = Some(behaviour);
    }

    fn wait_for(&self, items: usize) {
        assert_eq!(until_count(START, "the items arrive", items, || self.state.lock().items.len()), items);
    }

    /// The items of one event, in the order of their arrival.
    fn items(&self, key: &str) -> Vec<Value> {
        let agent = format!("q/event/{key}");
        self.state.lock().items.iter().filter(|item| item["agent"] == agent).cloned().collect()
    }

    fn numbers(&self, key: &str) -> Vec<usize> {
        self.items(key).iter().map(number).collect()
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        self.state.lock().behaviour = None;
        let _ = TcpStream::connect(self.address);
    }
}

fn number(item: &Value) -> usize {
    item["payload"]["number"].as_u64().unwrap() as usize
}

/// Starts a cluster with one shard. Also returns the sinks `analytics` and `mail`.
fn open(nodes: usize, analytics: Behaviour, more: &[&str]) -> (Cluster, Store, Store) {
    let (analytics, mail) = (Store::start(analytics), Store::start(UP));
    let sinks = format!("analytics=http://{},mail=http://{}", analytics.address, mail.address);
    let batches = format!("analytics={BATCH_ITEMS},mail={BATCH_ITEMS}");
    let flags = ["--tick-interval", "50ms", "--sink", &sinks, "--sink-batch", &batches, "--sink-patience", "5s"];
    let cluster = Cluster::of(&example("box_office"), nodes, false, &[&flags[..], more].concat());
    cluster.client(0).put_quota("q", "null");
    resize(cluster.client(0), 1, &|| ());
    cluster.client(0).send("POST", "/v1/upgrade/release", &[PATIENT], Some(b"")).expect(200);
    (cluster, analytics, mail)
}

/// Sends a command, and retries it while the cluster is unavailable. Equal commands to one event run only once.
fn command(client: &Client, key: &str, command: &Value) -> Response {
    let (path, body) = (format!("/v1/agents/q/event/{key}/command"), command.to_string());
    let once = format!("{key}{body}").replace(|character: char| !character.is_alphanumeric(), "");
    until(START, "the command has a result", || {
        let response = client.send("POST", &path, &[PATIENT, ("Idempotency-Key", &once)], Some(body.as_bytes()));
        if response.status < 500 { Ok(response) } else { Err(response.json().to_string()) }
    })
}

fn sale(first: usize) -> Value {
    json!({"sell": {"first": first, "count": SEATS_PER_SALE}})
}

fn sell(client: &Client, key: &str, seats: std::ops::Range<usize>) {
    for first in seats.step_by(SEATS_PER_SALE) {
        command(client, key, &sale(first)).expect(200);
    }
}

fn effects(client: &Client, key: &str) -> Value {
    client.get(&format!("/v1/agents/q/event/{key}/effects")).json()
}

/// Returns the id of the backlog in one of the two lists of [`effects`].
fn backlog(client: &Client, key: &str, list: &str) -> String {
    let effects = effects(client, key);
    let found = effects[list].as_array().unwrap().iter().find(|row| row["deliveries"].is_u64());
    found.and_then(|row| row["id"].as_str()).unwrap_or_else(|| panic!("no backlog in {effects}")).to_owned()
}

/// Waits for a problem with this code, and returns its message.
fn problem(client: &Client, code: &str) -> String {
    until(START, code, || {
        let health = client.get("/v1/health").json();
        let found = health["problems"].as_array()?.iter().find(|problem| problem["code"] == code)?;
        found["message"].as_str().map(str::to_owned)
    })
}

fn sell_during_an_outage(nodes: usize, seats: usize) {
    let (mut cluster, analytics, mail) = open(nodes, DOWN, &[]);
    let client = cluster.client(0);
    let log_bytes = || metric(client, "rafted_value_log_bytes_total").unwrap();
    let costs = [0, 1, 2, 3].map(|quarter| {
        let before = log_bytes();
        sell(client, "gig", quarter * seats / 4..(quarter + 1) * seats / 4);
        log_bytes() - before
    });
    assert!(costs[3] < 2 * costs[0], "log bytes for each quarter of the seats: {costs:?}");
    mail.wait_for(seats / SEATS_PER_SALE);

    // The timer of a hold exports a change, too.
    command(client, "gig", &json!({"hold": {"seat": seats}})).expect(200);
    let status = json!({"status_of": {"seat": seats}}).to_string();
    until(START, "the hold expires", || client.query("event/gig", &status).json()["answer"] == "free");
    let changes = seats + 2;
    let gauge = |node: &NodeProcess| metric(&node.client, r#"dist_agent_sink_backlog_effects{sink="analytics"}"#);
    until(START, "the leader reports the backlog", || {
        cluster.nodes.iter().any(|node| gauge(node) == Some(changes as u64))
    });
    let listed = expect_ctl(client, "effects q event gig");
    assert!(listed.contains("a backlog of "), "{listed}");
    until(START, "all waiting effects are counted", || {
        client.get("/v1/agents/q?effects_waiting=true").json()["agents"][0]["waiting"] == changes
    });

    command(client, "gig", &json!("close")).expect(200);
    resize(client, 4, &|| ());
    cluster.nodes.iter_mut().for_each(NodeProcess::kill);
    cluster.nodes.iter_mut().for_each(NodeProcess::start);
    cluster.nodes.iter().for_each(NodeProcess::wait_until_ready);
    analytics.set(UP);
    analytics.wait_for(changes);
    assert!(analytics.numbers("gig").into_iter().eq(0..changes), "the changes are out of order");
    assert_eq!(analytics.items("gig")[seats + 1]["payload"]["status"], "free");
    assert_eq!(analytics.state.lock().largest_batch, BATCH_ITEMS);
    until(START, "the ended agent is gone", || cluster.client(0).get("/v1/agents/q").json()["agents"] == json!([]));
    until(START, "no node reports a backlog", || cluster.nodes.iter().all(|node| gauge(node) == Some(0)));
}

#[test]
#[ignore = "long"]
fn an_outage_of_one_sink_stops_no_sale_and_loses_no_change() {
    sell_during_an_outage(1, 2_400);
}

#[test]
#[ignore = "long"]
fn heavy_an_event_sells_100_000_seats_during_an_outage() {
    sell_during_an_outage(3, 100_000);
}

#[test]
fn only_the_rejected_item_of_a_batch_becomes_a_dead_letter() {
    let picky: Behaviour = |items| match items.iter().any(|item| number(item) == 7) {
        _ if items.len() > 60 => 413,
        true => 422,
        false => 204,
    };
    let (cluster, analytics, _mail) = open(1, picky, &[]);
    sell(cluster.client(0), "gig", 0..100);
    analytics.wait_for(99);
    assert_eq!(analytics.numbers("gig"), Vec::from_iter((0..7).chain(8..100)));
    let letters = effects(cluster.client(0), "gig")["dead_letters"].take();
    assert!(letters[0]["reason"].as_str().unwrap().contains("422") && letters[1].is_null(), "{letters}");
}

#[test]
fn a_status_for_a_known_item_does_not_finish_the_rest_of_its_batch() {
    let mut options = NamedTempFile::new().unwrap();
    writeln!(options, "analytics.done-statuses = [409]").unwrap();
    let knows_first: Behaviour = |items| if number(&items[0]) == 0 { 409 } else { 204 };
    let (cluster, analytics, _mail) = open(1, knows_first, &["--sink-options", options.path().to_str().unwrap()]);
    sell(cluster.client(0), "gig", 0..100);
    analytics.wait_for(99);
    assert_eq!(effects(cluster.client(0), "gig")["dead_letters"], json!([]));
}

#[test]
fn a_full_backlog_is_reported_and_refuses_commands_until_the_sink_is_back() {
    let (cluster, analytics, _mail) = open(1, DOWN, &["--sink-backlog", "analytics=0.05MiB"]);
    let client = cluster.client(0);
    let is_refused = |first: &usize| command(client, "gig", &sale(*first)).status == 429;
    let sold = (0..2_000).step_by(SEATS_PER_SALE).find(is_refused).expect("the backlog has a limit");
    sell(client, "other", 0..SEATS_PER_SALE);
    let message = problem(client, "backlog_near_limit");
    assert!(message.contains("--sink-backlog analytics="), "{message}");
    analytics.set(UP);
    analytics.wait_for(sold + SEATS_PER_SALE);
    until(START, "the backlog is empty", || effects(client, "gig")["waiting"] == json!([]));
    command(client, "gig", &sale(2_000)).expect(200);
    analytics.wait_for(sold + 2 * SEATS_PER_SALE);
}

#[test]
#[ignore = "long"]
fn the_operator_sees_sends_and_drops_restored_backlogs() {
    const SEATS: usize = 1_500;
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("all.bak");
    let (cluster, original, mail) = open(1, DOWN, &[]);
    mail.set(DOWN);
    for key in ["kept", "dropped"] {
        sell(cluster.client(0), key, 0..SEATS);
    }
    expect_ctl(cluster.client(0), &format!("backup {}", file.display()));
    original.set(UP);
    original.wait_for(2 * SEATS);
    drop(cluster);

    let (cluster, analytics, mail) = open(1, UP, &[]);
    let client = cluster.client(0);
    expect_ctl(client, &format!("restore --go-live {}", file.display()));
    problem(client, "dead_letters");
    let agents = expect_ctl(client, "dead-letters q");
    assert!(agents.contains(" kept ") && agents.contains(" dropped "), "{agents}");
    let letters = expect_ctl(client, "dead-letters q event kept");
    assert!(letters.contains(&format!("a backlog of {SEATS} deliveries")), "{letters}");
    assert_eq!(analytics.state.lock().items.len(), 0);

    expect_ctl(client, "dead-letters q event dropped --drop");
    assert_eq!(effects(client, "dropped"), json!({"waiting": [], "dead_letters": []}));
    expect_ctl(client, &format!("dead-letters q event kept --send --id {}", backlog(client, "kept", "dead_letters")));
    analytics.wait_for(SEATS);
    assert!(analytics.items("kept") == original.items("kept"), "the ids or the order have changed");
    assert_eq!(mail.state.lock().items.len(), 0, "the receipts still wait for the operator");
    sell(client, "dropped", SEATS..SEATS + SEATS_PER_SALE);
    analytics.wait_for(SEATS + SEATS_PER_SALE);
    assert_eq!(analytics.numbers("dropped"), Vec::from_iter(SEATS..SEATS + SEATS_PER_SALE));
}
