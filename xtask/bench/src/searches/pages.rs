//! Reads pages of orders from the nodes or from PostgreSQL, and verifies each. The requests and the expected answers
//! are encoded in advance, so that the callers leave the CPU to the servers.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use dist_agent_dev::random::{self, Random};
use serde_json::Value;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

use super::orders::{Order, Orders, PAGE_ROWS};
use crate::child::{Round, WARM_UP, foreign_share, number};
use crate::cluster::Cluster;
use crate::disk::api::array;
use crate::disk::servers::{OTHERS, Servers};
use crate::load::percentiles;
use crate::machine::{busy_time, cpu_time_with_children, own_cpu_time};
use crate::protocols::requests::{Http, PATIENT, Request};
use crate::protocols::selects::{Select, Selects};

const POSTGRES_CONNECTIONS: usize = 16;
/// The report omits this customer's orders.
const OMITTED: &str = "c0";

/// A search over HTTP.
pub struct Search {
    path: String,
    body: String,
    request: Request,
    expected: Expected,
}

enum Expected {
    /// The correct answer, up to the end of its rows.
    Rows(String),
    /// The count and the sum of the only group.
    Totals([u64; 2]),
}

impl Search {
    /// Returns, for each customer, the search for the newest orders.
    pub fn newest(orders: Orders) -> Vec<Search> {
        let search = |customer| {
            let rows = orders.newest(customer);
            let fields = format!(r#""prefix":["{}"],"reverse":true,"#, rows[0].customer);
            Search::new("by_customer", &fields, &rows, |order| format!(r#"["{}",{}]"#, order.customer, order.placed))
        };
        (0..orders.customers()).map(search).collect()
    }

    /// Returns the search for the oldest unpaid orders. These must be `first`, and then the orders from `second` on.
    pub fn unpaid(orders: Orders, first: u64, second: u64) -> Vec<Search> {
        let numbers = std::iter::once(first).chain(second..second + PAGE_ROWS - 1);
        let rows = Vec::from_iter(numbers.map(|number| orders.get(number)));
        vec![Search::new("unpaid", "", &rows, |order| order.placed.to_string())]
    }

    /// Returns a report that tests, groups and adds up all orders.
    pub fn report(orders: Orders) -> Vec<Search> {
        let path = format!("/v1/find/{OTHERS}/order/-/count");
        let body = format!(r#"{{"where":[["customer","!=","{OMITTED}"]],"by":["is_paid"],"of":["cents"]}}"#);
        let request = Request::new("POST", &path, &body, PATIENT);
        vec![Search { path, body, request, expected: Expected::Totals(orders.totals_without(OMITTED)) }]
    }

    fn new(index: &str, fields: &str, rows: &[Order], value: fn(&Order) -> String) -> Search {
        let path = format!("/v1/find/{OTHERS}/order/{index}");
        let body = format!(r#"{{{fields}"query":{{"summary":{{}}}}}}"#);
        let request = Request::new("POST", &format!("{path}?limit={PAGE_ROWS}"), &body, PATIENT);
        let row = |order: &Order| {
            format!(r#"{{"key":"{}","value":{},"answer":{}}}"#, order.key, value(order), order.summary())
        };
        let expected = format!(r#"{{"agents":[{}]"#, Vec::from_iter(rows.iter().map(row)).join(","));
        Search { path, body, request, expected: Expected::Rows(expected) }
    }

    async fn run(&self, http: &Http, caller: u64) -> Result<()> {
        let text = http.insist(caller, &self.request).await?;
        match &self.expected {
            Expected::Rows(expected) => self.check_rows(http, caller, text, expected).await,
            Expected::Totals(expected) => {
                let answer: Value = serde_json::from_str(&text)?;
                let group = &answer["groups"][0];
                let is_right = group["count"] == expected[0] && group["of"]["cents"]["sum"] == expected[1];
                ensure!(is_right, "the report is {answer}, but its count and sum must be {expected:?}");
                Ok(())
            }
        }
    }

    async fn check_rows(&self, http: &Http, caller: u64, mut text: String, expected: &str) -> Result<()> {
        if text.starts_with(expected) {
            return Ok(());
        }
        // A page may be short. The search then includes the requests for the remaining rows.
        let mut rows: Vec<Value> = Vec::new();
        loop {
            let page: Value = serde_json::from_str(&text)?;
            rows.extend_from_slice(array(&page, "agents")?);
            let left = PAGE_ROWS.saturating_sub(rows.len() as u64);
            let Some(cursor) = page["next"].as_str().filter(|_| left > 0) else { break };
            let path = format!("{}?limit={left}&cursor={cursor}", self.path);
            text = http.insist(caller, &Request::new("POST", &path, &self.body, PATIENT)).await?;
        }
        let expected: Value = serde_json::from_str(&format!("{expected}}}"))?;
        let found = Value::Array(rows);
        ensure!(found == expected["agents"], "{} has found {found} instead of {expected}", self.body);
        Ok(())
    }
}

/// A system, and the searches among which its callers choose at random.
pub enum Pages<'a> {
    Nodes(&'a Servers, Vec<SocketAddr>, Arc<[Search]>),
    Postgres(Box<Cluster>, Selects, Arc<[Select]>),
}

#[derive(Clone)]
enum Caller {
    Nodes(Http, Arc<[Search]>),
    Postgres(Selects, Arc<[Select]>),
}

impl<'a> Pages<'a> {
    /// With one shard, the requests go to its leader's node. Otherwise they go to all nodes.
    pub fn of_nodes(servers: &'a Servers, searches: Vec<Search>) -> Result<Self> {
        let mut nodes = servers.nodes.http();
        if servers.api.get("/v1/keyspaces/agents")?["shards"] == 1 {
            let agent = servers.api.get(&format!("/v1/agents/{OTHERS}/order/o1"))?;
            nodes.retain(|node| agent["leader"] == node.0.as_str());
            ensure!(!nodes.is_empty(), "the shard has no leader: {agent}");
        }
        Ok(Pages::Nodes(servers, nodes.iter().map(|node| node.1).collect(), searches.into()))
    }

    /// Stores the orders in a running PostgreSQL. Its callers search for the newest orders of a customer.
    pub fn of_postgres(runtime: &Runtime, cluster: Cluster, orders: Orders) -> Result<Self> {
        let select = format!(
            "SELECT id, customer, placed, cents FROM orders WHERE customer = $1 ORDER BY placed DESC LIMIT {PAGE_ROWS}"
        );
        let (address, fill) = (cluster.client_address()?, orders.sql());
        let pool = runtime.block_on(Selects::connect(address, POSTGRES_CONNECTIONS, &fill, &select))?;
        let columns = |order: Order| vec![order.key, order.customer, order.placed.to_string(), order.cents.to_string()];
        let page = |customer| {
            let rows = Vec::from_iter(orders.newest(customer).into_iter().map(columns));
            Select::new(&orders.get(customer).customer, &rows)
        };
        Ok(Pages::Postgres(Box::new(cluster), pool, (0..orders.customers()).map(page).collect()))
    }

    /// Stores the orders in a running PostgreSQL. Its callers ask for the report of [`Search::report`].
    pub fn of_postgres_report(runtime: &Runtime, cluster: Cluster, orders: Orders) -> Result<Self> {
        let select = "SELECT count(*), sum(cents) FROM orders WHERE customer <> $1 GROUP BY is_paid";
        let pool = runtime.block_on(Selects::connect(cluster.client_address()?, 1, &orders.sql(), select))?;
        let totals = orders.totals_without(OMITTED).map(|total| total.to_string());
        Ok(Pages::Postgres(Box::new(cluster), pool, Arc::new([Select::new(OMITTED, &[totals.to_vec()])])))
    }

    /// Returns the duration of a single search, in milliseconds.
    pub fn once(&self, runtime: &Runtime) -> Result<f64> {
        number(&percentiles(self.caller().run_many(runtime, 1, Duration::ZERO)?), "max_ms")
    }

    /// Runs one round, which lasts until its last search has ended. The CPU time is that of the servers alone.
    pub fn round(&self, runtime: &Runtime, callers: u64, time: Duration) -> Result<Round> {
        let caller = self.caller();
        caller.run_many(runtime, callers, WARM_UP)?;
        let (cpu, own, busy, start) = (self.cpu_seconds(), own_cpu_time(), busy_time(), Instant::now());
        let latencies = caller.run_many(runtime, callers, time)?;
        let (took, busy_end, cpu) = (start.elapsed(), busy_time(), self.cpu_seconds() - cpu);
        let own = own_cpu_time().saturating_sub(own).as_secs_f64();
        let (count, latencies) = (latencies.len() as f64, percentiles(latencies));
        Ok(Round {
            per_second: count / took.as_secs_f64(),
            cpu_us: cpu * 1e6 / count,
            p50_us: number(&latencies, "p50_ms")? * 1e3,
            p99_us: number(&latencies, "p99_ms")? * 1e3,
            foreign_share: foreign_share(busy, busy_end, took, cpu + own),
        })
    }

    fn caller(&self) -> Caller {
        match self {
            // Use new connections, because a node closes idle ones.
            Pages::Nodes(_, addresses, searches) => Caller::Nodes(Http::new(addresses), searches.clone()),
            Pages::Postgres(_, pool, selects) => Caller::Postgres(pool.clone(), selects.clone()),
        }
    }

    fn cpu_seconds(&self) -> f64 {
        match self {
            Pages::Nodes(servers, ..) => servers.cpu_seconds(),
            Pages::Postgres(cluster, ..) => {
                cluster.node_ids().into_iter().map(|id| cpu_time_with_children(id).as_secs_f64()).sum()
            }
        }
    }
}

impl Caller {
    /// Lets each caller search at least once, and until `time` has passed. Returns the latencies.
    fn run_many(&self, runtime: &Runtime, callers: u64, time: Duration) -> Result<Vec<Duration>> {
        runtime.block_on(async {
            let (end, mut tasks, mut latencies) = (Instant::now() + time, JoinSet::new(), Vec::<Duration>::new());
            for caller in 0..callers {
                tasks.spawn(self.clone().run_until(caller, end));
            }
            let ended = tokio::time::timeout(time + PATIENT, tasks.join_all()).await;
            for own in ended.with_context(|| format!("a search has not ended within {PATIENT:?}"))? {
                latencies.extend(own?);
            }
            anyhow::Ok(latencies)
        })
    }

    async fn run_until(self, caller: u64, end: Instant) -> Result<Vec<Duration>> {
        let (mut random, mut latencies) = (Random(random::number()), Vec::new());
        loop {
            let (start, choice) = (Instant::now(), random.below(u64::MAX) as usize);
            match &self {
                Caller::Nodes(http, searches) => searches[choice % searches.len()].run(http, caller).await?,
                Caller::Postgres(pool, selects) => pool.run(caller, &selects[choice % selects.len()]).await?,
            }
            latencies.push(start.elapsed());
            if Instant::now() >= end {
                return Ok(latencies);
            }
        }
    }
}
