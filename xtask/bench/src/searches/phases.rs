//! The phases of the suite `searches`. Orders are written with little memory, so that most of them are parked. The
//! searches for a customer get more memory, so that the nodes can cache their tables, as PostgreSQL does.

use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use dist_agent_dev::client::Request;
use dist_agent_dev::command::NodeSelection;
use dist_agent_dev::placement::wait;
use dist_agent_dev::signals;
use tempfile::TempDir;
use tokio::runtime::{Builder, Runtime};

use super::orders::{Orders, PAGE_ROWS};
use super::pages::{Pages, Search};
use super::program::{INDEXED, PLAIN, script};
use crate::cluster::{Cluster, Side, data_folder};
use crate::databases::has_postgres;
use crate::disk::api::{Api, array, command, in_chunks};
use crate::disk::rates::{below, neighbours, round};
use crate::disk::run::Run;
use crate::disk::servers::{MIB, Memory, NAMES, OTHERS, Servers};
use crate::options::Options;
use crate::protocols::requests::Http;
use crate::row::{Rounds, Row};
use crate::side::{Measured, at_least, at_most, describe};

const AGENTS: &str = "/v1/keyspaces/agents";
/// The orders of the baseline.
const FEW: Orders = Orders(10_000);
const AMONG_FEW: &str = "10,000 orders";
const POSTGRES: &str = "PostgreSQL, 16 connections";
const CALLERS: u64 = 256;
/// The queue has few callers, so that a round ends soon even if each search visits all deleted entries.
const QUEUE_CALLERS: u64 = 16;
/// The number of orders that one request creates or pays.
const BATCH: u64 = 250;
const PROGRESS_ORDERS: u64 = 100_000;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
const SLOW_COMMAND: &[u8] = br#"{"review":{"ms":300}}"#;
const SLOW_COMMAND_PAUSE: Duration = Duration::from_secs(3);
/// The nodes are quiet if they together use less than this share of a core during `QUIET_TIME`.
const QUIET_SHARE: f64 = 0.15;
const QUIET_TIME: Duration = Duration::from_millis(500);
const QUIET_LIMIT: Duration = Duration::from_secs(15);

/// The state that the phases share.
pub struct Phases<'a> {
    pub run: Run<'a>,
    orders: Orders,
    /// The script that the shared cluster runs.
    script: PathBuf,
    postgres: Option<Pages<'static>>,
    runtime: Runtime,
    scripts: TempDir,
}

impl<'a> Phases<'a> {
    pub fn new(options: &'a Options) -> Result<Self> {
        Ok(Phases {
            run: Run::new(options)?,
            orders: Orders(options.agents),
            script: PathBuf::new(),
            postgres: None,
            runtime: Builder::new_current_thread().enable_all().build()?,
            scripts: data_folder()?,
        })
    }

    /// Compares commands on two small clusters, of which one has the indexes.
    pub fn commands(&mut self) -> Result<()> {
        let clusters = [self.start_with_few(INDEXED)?, self.start_with_few(PLAIN)?];
        for (name, moves_entries) in [("index-same-cpu", false), ("index-changed-cpu", true)] {
            let change = |number: u64| {
                let mut order = FEW.get(number + 1);
                order.cents = below(1 << 30);
                order.placed += if moves_entries { order.cents } else { 0 };
                order.place()
            };
            let send = |api: &Api| api.batch(OTHERS, neighbours().map(change));
            let mut costs: [Rounds; 2] = Default::default();
            for _ in 0..self.run.options.rounds {
                for (servers, costs) in clusters.iter().zip(&mut costs) {
                    costs.add(round(servers, self.run.time(1.0), send)?.1, None);
                }
            }
            self.run.add(Row::against(name, "us", &costs[0], ("no indexes", &costs[1]), at_most(1.5)));
        }
        Ok(())
    }

    /// Starts the shared cluster.
    pub fn start(&mut self, module: &str) -> Result<Servers> {
        self.script = self.for_writes(module)?;
        self.run.start(&self.script, Memory::Unlimited)
    }

    pub fn load(&mut self, servers: &mut Servers, shards: u32) -> Result<()> {
        set_shards(servers, shards)?;
        let orders = self.orders;
        let seconds = command_each(&servers.api, orders.0, &|number| orders.get(number).place())?;
        self.run.figure("orders-load", "s", seconds, None);
        Ok(())
    }

    /// Restarts the nodes with indexes. The time includes the restart.
    pub fn backfill(&mut self, servers: &mut Servers) -> Result<()> {
        let start = Instant::now();
        self.switch(servers, self.for_writes(INDEXED)?)?;
        let (api, (running, ended)) = (servers.api.clone(), mpsc::channel::<()>());
        let slow_commands = thread::spawn(move || -> Result<Duration> {
            let mut longest = Duration::ZERO;
            loop {
                let start = Instant::now();
                api.send(Request::post(format!("/v1/agents/{OTHERS}/order/o1/command"), SLOW_COMMAND))?;
                longest = longest.max(start.elapsed());
                if ended.recv_timeout(SLOW_COMMAND_PAUSE) != Err(RecvTimeoutError::Timeout) {
                    return Ok(longest);
                }
            }
        });
        let built = wait_for_indexes(&servers.api, self.orders);
        drop(running);
        let seconds = if built.is_ok() { start.elapsed().as_secs_f64() } else { f64::NAN };
        self.run.figure("backfill", "s", seconds, at_most(300.0));
        let longest = slow_commands.join().map_err(|_| anyhow!("a client has panicked"))?;
        let ms = longest.as_ref().map_or(f64::NAN, |longest| longest.as_secs_f64() * 1e3);
        self.run.figure("backfill-handler", "ms", ms, at_most(5_000.0));
        built.and(longest.map(drop))
    }

    pub fn start_postgres(&mut self) -> Result<()> {
        if has_postgres(self.scripts.path())? {
            // The client for chats stays idle. The searches use the server's spare connections.
            let cluster = Cluster::start(Side::PostgresChats { connections: 1 }, Path::new(""))?;
            let pages = Pages::of_postgres(&self.runtime, cluster, self.orders)?;
            pages.once(&self.runtime)?;
            self.postgres = Some(pages);
        }
        Ok(())
    }

    /// Searches for the newest orders of customers, with this number of shards.
    pub fn newest(&mut self, servers: &mut Servers, shards: u32) -> Result<()> {
        self.switch(servers, self.for_searches(INDEXED)?)?;
        let start = Instant::now();
        set_shards(servers, shards)?;
        println!("  {shards} shards after {:.1?}", start.elapsed());
        wait_for_indexes(&servers.api, self.orders)?;
        let few = if shards == 1 { Some(self.start_with_few(INDEXED)?) } else { None };
        wait_until_quiet(servers)?;
        let ours = Pages::of_nodes(servers, Search::newest(self.orders))?;
        let among_few = few.as_ref().map(|few| Pages::of_nodes(few, Search::newest(FEW))).transpose()?;
        println!("  filling the caches: {}", describe(&ours.round(&self.runtime, CALLERS, self.run.time(2.0))?));
        let sides = [("HTTP", Some(&ours)), (POSTGRES, self.postgres.as_ref()), (AMONG_FEW, among_few.as_ref())];
        let measured = self.take_turns(&sides, CALLERS)?;
        let (name, rates): (&'static str, _) = (&*format!("find-{shards}").leak(), &measured[0].per_second);
        let row = if self.postgres.is_some() {
            Row::against(name, "1/s", rates, (POSTGRES, &measured[1].per_second), at_least(0.5).filter(|_| shards == 1))
        } else {
            Row::alone(name, "1/s", rates, None)
        };
        self.run.add(row);
        if few.is_some() {
            self.add_cost("find-size-cpu", &measured[0], &measured[2]);
        }
        Ok(())
    }

    /// Lets one caller ask for a report over all orders.
    pub fn report(&mut self, servers: &mut Servers) -> Result<()> {
        self.switch(servers, self.for_searches(INDEXED)?)?;
        let start_postgres = || {
            let cluster = Cluster::start(Side::PostgresChats { connections: 1 }, Path::new(""))?;
            Pages::of_postgres_report(&self.runtime, cluster, self.orders)
        };
        let postgres = has_postgres(self.scripts.path())?.then(start_postgres).transpose()?;
        wait_until_quiet(servers)?;
        let ours = Pages::of_nodes(servers, Search::report(self.orders))?;
        let measured = self.take_turns(&[("HTTP", Some(&ours)), ("PostgreSQL", postgres.as_ref())], 1)?;
        self.run.add(match postgres {
            Some(_) => Row::against("report-cpu", "us", measured[0].cpu(), ("PostgreSQL", measured[1].cpu()), None),
            None => Row::alone("report-cpu", "us", measured[0].cpu(), None),
        });
        Ok(())
    }

    /// Reads the head of the queue `unpaid`: when it is full, when only its last page is left, and when one entry
    /// precedes the deleted ones.
    pub fn deletions(&mut self, servers: &mut Servers) -> Result<()> {
        self.switch(servers, self.for_writes(INDEXED)?)?;
        let (orders, few) = (self.orders, self.start_with_few(INDEXED)?);
        let (paid, among_few) = (orders.0 - PAGE_ROWS, Pages::of_nodes(&few, Search::unpaid(FEW, 1, 2))?);
        wait_for_indexes(&servers.api, orders)?;
        self.queue("queue", servers, Search::unpaid(orders, 1, 2), &among_few);
        let pay = |number: u64| command("order", &orders.get(number).key, r#"{"pay":{}}"#);
        let seconds = command_each(&servers.api, paid, &pay)?;
        self.run.figure("orders-pay", "s", seconds, None);
        servers.api.begin_phase();
        self.queue("queue-deleted", servers, Search::unpaid(orders, paid + 1, paid + 2), &among_few);
        command_each(&servers.api, 1, &|_| orders.get(0).place())?;
        self.queue("queue-below", servers, Search::unpaid(orders, 0, paid + 1), &among_few);
        Ok(())
    }

    /// Measures one state of the queue. A failure does not end the phase.
    fn queue(&mut self, name: &str, servers: &Servers, searches: Vec<Search>, among_few: &Pages<'_>) {
        let measured = Pages::of_nodes(servers, searches).and_then(|ours| {
            let ms = ours.once(&self.runtime)?;
            self.run.figure(&format!("{name}-first"), "ms", ms, None);
            wait_until_quiet(servers)?;
            self.take_turns(&[(name, Some(&ours)), (AMONG_FEW, Some(among_few))], QUEUE_CALLERS)
        });
        match measured {
            Ok(measured) => self.add_cost(format!("{name}-cpu").leak(), &measured[0], &measured[1]),
            Err(error) => self.run.fail(name, &error),
        }
    }

    fn add_cost(&mut self, name: &'static str, ours: &Measured, among_few: &Measured) {
        self.run.add(Row::against(name, "us", ours.cpu(), (AMONG_FEW, among_few.cpu()), at_most(2.0)));
    }

    /// Returns the rounds of each side. A side that is `None` has no rounds.
    fn take_turns(&self, sides: &[(&str, Option<&Pages<'_>>)], callers: u64) -> Result<Vec<Measured>> {
        let mut all = Vec::from_iter(sides.iter().map(|_| Measured::default()));
        for _ in 0..self.run.options.rounds {
            for (&(name, pages), measured) in sides.iter().zip(&mut all) {
                let Some(pages) = pages else { continue };
                signals::check()?;
                let round = pages.round(&self.runtime, callers, self.run.time(1.0)).context(name.to_owned())?;
                println!("  {name}: {}", describe(&round));
                measured.add(&round);
            }
        }
        Ok(all)
    }

    /// Prints the cluster's size and problems, and the memory of the agents that are not parked.
    pub fn print_state(&self, servers: &Servers) {
        let http = Http::new(&Vec::from_iter(servers.nodes.http().iter().map(|node| node.1)));
        let active = self.runtime.block_on(http.metric("dist_agent_active_bytes")).unwrap_or(f64::NAN) / MIB;
        println!("  {}, {active:.0} MiB of active agents", servers.summary());
        servers.print_problems();
    }

    fn start_with_few(&self, module: &str) -> Result<Servers> {
        let mut servers = self.run.start(&self.for_searches(module)?, Memory::Unlimited)?;
        set_shards(&mut servers, 1)?;
        command_each(&servers.api, FEW.0, &|number| FEW.get(number).place())?;
        if module == INDEXED {
            wait_for_indexes(&servers.api, FEW)?;
        }
        Ok(servers)
    }

    fn for_writes(&self, module: &str) -> Result<PathBuf> {
        script(self.scripts.path(), module, &self.run.options.searches.write_memory)
    }

    fn for_searches(&self, module: &str) -> Result<PathBuf> {
        script(self.scripts.path(), module, &self.run.options.searches.search_memory)
    }

    /// Restarts all nodes with a script, unless they already run it.
    fn switch(&mut self, servers: &mut Servers, script: PathBuf) -> Result<()> {
        if script != self.script {
            let start = Instant::now();
            NAMES.iter().try_for_each(|name| servers.set_program(name, &script))?;
            servers.nodes.kill(&NodeSelection::All, &servers.api.client)?;
            self.script = script;
            servers.start_missing()?;
            // A query waits until the leader has applied its log.
            servers.api.send(Request::query(format!("/v1/agents/{OTHERS}/order/o1/query"), br#"{"summary":{}}"#))?;
            println!("  restarted in {:.1?}", start.elapsed());
        }
        Ok(())
    }
}

/// Sends a command for each number from 1 to `count`. Returns the duration in seconds.
fn command_each(api: &Api, count: u64, item: &(dyn Fn(u64) -> String + Sync)) -> Result<f64> {
    let start = Instant::now();
    in_chunks(count, BATCH, |numbers| {
        api.batch(OTHERS, (numbers.start + 1..=numbers.end).map(item))?;
        if numbers.end.is_multiple_of(PROGRESS_ORDERS) {
            println!("  {} orders after {:.0?}", numbers.end, start.elapsed());
        }
        Ok(())
    })?;
    Ok(start.elapsed().as_secs_f64())
}

fn set_shards(servers: &mut Servers, shards: u32) -> Result<()> {
    let mut keyspace = servers.api.get(AGENTS)?;
    keyspace["policy"]["min_shards"] = shards.into();
    keyspace["policy"]["max_shards"] = shards.into();
    servers.api.send(Request::put(AGENTS, keyspace["policy"].to_string().as_bytes()))?;
    servers.wait_for(AGENTS, |found| found["shards"] == shards && found["moves"] == 0)?;
    servers.wait_safe()
}

fn wait_for_indexes(api: &Api, orders: Orders) -> Result<()> {
    let (start, mut next_report) = (Instant::now(), PROGRESS_INTERVAL);
    api.wait_until("the indexes are ready", || {
        let answer = api.get("/v1/indexes")?;
        let indexes = array(&answer, "indexes")?;
        let counts = indexes.iter().filter_map(|index| index["indexed"].as_u64());
        let indexed = counts.min().context("the nodes have no index")?;
        if start.elapsed() >= next_report {
            println!("  {indexed} indexed, {} known as missing after {:.0?}", indexes[0]["missing"], start.elapsed());
            next_report += PROGRESS_INTERVAL;
        }
        let is_ready = indexes.iter().all(|index| index["ready"] == true);
        ensure!(!is_ready || indexed >= orders.0, "the indexes are ready, but lack orders: {answer}");
        Ok(is_ready)
    })
}

/// Waits for snapshots and compactions, whose CPU time would count toward the searches.
fn wait_until_quiet(servers: &Servers) -> Result<()> {
    let start = Instant::now();
    while start.elapsed() < QUIET_LIMIT {
        let before = servers.cpu_seconds();
        wait(QUIET_TIME)?;
        if servers.cpu_seconds() - before < QUIET_SHARE * QUIET_TIME.as_secs_f64() {
            return Ok(());
        }
    }
    println!("  the nodes are still busy after {QUIET_LIMIT:?}, so the next rounds include other work");
    Ok(())
}
