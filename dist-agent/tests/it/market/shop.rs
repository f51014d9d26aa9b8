//! Starts the market's nodes, and calls them as an operator or as a customer.

use std::{path::Path, path::PathBuf, time::Duration};

use serde_json::{Value, json};
use tempfile::NamedTempFile;

use super::services::Services;
use crate::support::{Client, Cluster, Response, command_of, example, run_command, sink_options, until};

pub const TIMEOUT: Duration = Duration::from_secs(120);
pub const OPERATOR: &str = "the-token-of-the-operator";
pub const HOLD_SECONDS: u64 = 2;
/// The money that each new customer gets.
pub const VOUCHER_CENTS: u64 = 9_001;

pub struct Customer {
    pub id: String,
    pub token: String,
}

pub struct Shop {
    nodes: Vec<Client>,
    release: PathBuf,
    _files: [NamedTempFile; 2],
}

impl Shop {
    pub fn start(services: &Services, count: usize) -> (Self, Cluster) {
        Self::of(&example("market"), services, count, &[])
    }

    /// Like [`Self::start`], with another release of the market, and `more` flags.
    pub fn of(release: &Path, services: &Services, count: usize, more: &[&str]) -> (Self, Cluster) {
        let (tokens, text) = (NamedTempFile::new().unwrap(), include_str!("../../../examples/market/tokens.toml"));
        std::fs::write(&tokens, text.replace("OPERATOR", OPERATOR).replace("SECRET", &"secret".repeat(8))).unwrap();
        let sinks = format!("payments=http://{0}/payments,analytics=http://{0}/analytics", services.address);
        let (file, options) = sink_options(include_str!("../../../examples/market/sinks.toml"));
        let mut flags = vec!["--tokens", tokens.path().to_str().unwrap(), "--sink", &sinks, &options];
        // With a longer patience, a new leader would wait before it repeats a call.
        flags.extend(["--sink-batch=analytics=500", "--sink-patience=payments=5s", "--sink-patience=analytics=5s"]);
        flags.extend_from_slice(more);
        let cluster = Cluster::with(release, &[("NO_STAND_INS", "1")], count, false, &flags);
        let nodes = cluster.nodes.iter().map(|node| node.client.clone()).collect();
        (Self { nodes, release: release.to_owned(), _files: [tokens, file] }, cluster)
    }

    /// Sends a request, such as `GET /`, to a random node. An empty token or key, and a null body, are omitted.
    pub fn send_once(&self, token: &str, request: &str, key: &str, body: &Value) -> Option<Response> {
        let ((method, path), bearer) = (request.split_once(' ').unwrap(), format!("Bearer {token}"));
        let mut headers = vec![("Content-Type", "application/json")];
        headers.extend((!token.is_empty()).then_some(("Authorization", bearer.as_str())));
        headers.extend((!key.is_empty()).then_some(("Idempotency-Key", key)));
        let body = (!body.is_null()).then(|| body.to_string().into_bytes());
        self.nodes[rand::random_range(0..self.nodes.len())].try_send(method, path, &headers, body.as_deref())
    }

    /// Sends a request, and repeats it while nodes are down or busy.
    pub fn send(&self, token: &str, request: &str, body: &Value) -> Response {
        let key = if request.ends_with("/command") { format!("k{}", rand::random::<u64>()) } else { String::new() };
        until(TIMEOUT, request, || match self.send_once(token, request, &key, body) {
            Some(response) if ![429, 503, 504].contains(&response.status) => Ok(response),
            failed => Err(failed.map(|busy| String::from_utf8_lossy(&busy.body).into_owned()).unwrap_or_default()),
        })
    }

    /// Sends a command or a query. `target` is the URL's end, from the module.
    pub fn call(&self, token: &str, target: &str, body: Value) -> Response {
        self.send(token, &format!("POST /v1/agents/default/{target}"), &body)
    }

    pub fn get(&self, path: &str) -> Value {
        self.send(OPERATOR, &format!("GET {path}"), &Value::Null).expect(200).json()
    }

    /// Returns the items in `field` of all pages.
    pub fn pages(&self, token: &str, request: &str, body: &Value, field: &str) -> Vec<Value> {
        let (mut items, mut cursor) = (Vec::new(), String::new());
        loop {
            let mut page = self.send(token, &format!("{request}{cursor}"), body).expect(200).json();
            items.append(page[field].as_array_mut().unwrap());
            let Some(next) = page["next"].as_str() else { return items };
            cursor = format!("?cursor={}", dist_agent_dev::client::escaped(next));
        }
    }

    /// Runs `ctl`, and returns its output. The result is `Ok` if it has succeeded.
    pub fn ctl(&self, line: &str) -> Result<String, String> {
        let mut command = command_of(&self.release);
        command.env("DIST_AGENT_CTL_TOKEN", OPERATOR).args(["ctl", "--http", &self.nodes[0].address.to_string()]);
        let (code, text) = run_command(command.args(line.split(' ')));
        if code == 0 { Ok(text) } else { Err(text) }
    }

    pub fn metric(&self, name: &str) -> Option<f64> {
        let page = String::from_utf8(self.send(OPERATOR, "GET /metrics", &Value::Null).expect(200).body).unwrap();
        page.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok())
    }

    pub fn resize(&self, shards: u64) {
        let policy = json!({"min_shards": shards, "max_shards": shards});
        self.send(OPERATOR, "PUT /v1/keyspaces/agents", &policy).expect(204);
        until(TIMEOUT, "the keyspace is resized", || {
            let state = self.get("/v1/keyspaces/agents");
            if state["shards"] == shards && state["moves"] == 0 { Ok(()) } else { Err(state.to_string()) }
        });
    }

    /// Creates an event in Berlin. Its seats have several prices.
    pub fn create_event(&self, key: &str, seats: u64) {
        let run = |command| self.call(OPERATOR, &format!("event/{key}/command"), command).expect(200);
        run(json!({"create": {"title": key, "city": "Berlin", "starts": 1_000, "hold_seconds": HOLD_SECONDS}}));
        let block = seats.div_ceil(3).min(5_000);
        for added in (0..seats).step_by(block as usize) {
            run(json!({"add_seats": {"count": block.min(seats - added), "cents": 1_999 + added % 97}}));
        }
    }

    /// Signs a customer up, checks that the first request finds the wallet, and fills the wallet.
    pub fn sign_up(&self, name: &str) -> Customer {
        let login = json!({"email": format!("{name}@example.org"), "password": "a long password"});
        let session = self.send("", "POST /api/sign-up", &login).expect(200).json();
        let [id, token] = ["customer", "token"].map(|field| session[field].as_str().unwrap().to_owned());
        let customer = Customer { id, token };
        assert_eq!(self.balance(&customer), 0);
        let credit = json!({"credit": {"cents": VOUCHER_CENTS}});
        self.call(OPERATOR, &format!("customer/{}/command", customer.id), credit).expect(200);
        customer
    }

    pub fn balance(&self, Customer { id, token }: &Customer) -> u64 {
        number(&self.call(token, &format!("customer/{id}/query"), json!({"balance": {}})).expect(200).json()["answer"])
    }

    /// Places an order, and returns its final summary.
    pub fn buy(&self, customer: &Customer, id: u64, cart: &Value) -> Value {
        self.send(&customer.token, &format!("PUT /api/orders/{id}"), cart).expect(200).json()
    }

    /// Returns the summaries of all orders, without using an index.
    pub fn orders(&self) -> Vec<Value> {
        let rows = self.pages(OPERATOR, "POST /v1/query_all/default/order", &json!({"summary": {}}), "agents");
        rows.iter().map(|row| row.get("answer").unwrap_or_else(|| panic!("{row}")).clone()).collect()
    }
}

#[track_caller]
pub fn number(value: &Value) -> u64 {
    assert!(value.is_u64(), "{value} is not a number");
    value.as_u64().unwrap()
}
