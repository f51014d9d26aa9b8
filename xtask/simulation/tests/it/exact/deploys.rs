//! The workload for the versions of an app. An operator deploys its releases node by node, while the faults continue.
//!
//! ```text
//!   Euros --> Both, on hold or on some nodes --> Euros --> Both --> convert --> old data returns --> convert --> Cents
//! ```
//!
//! The *busy* till gets a write after each restart, and has a timer, calls and pending tasks. The *idle* till keeps its
//! old version until a conversion, and is rewound or restored.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;

use dist_agent::agent::indexes::Index;
use dist_agent::agents::finding::Selection;
use dist_agent::agents::{Conversions, Searches};
use dist_agent::selecting::{Select, Source};
use dist_agent::{AgentId, Agents, LogTime};
use dist_agent_api::Code;
use dist_agent_api::conversion::{Conversion, Convert};
use dist_agent_app::keys;
use serde_json::{Value, json};
use testkit::Random;
use testkit::faults::Nodes as _;

use super::app::till::{Release, TILL};
use super::app::{App, query_view, search, send};
use super::backlogs::moving_id;
use super::backups::Backup;
use super::cards::hold_upgrade;
use super::requests::{Requests, TIMEOUT};
use crate::cluster::{Cluster, PATIENT, explained};
use crate::plan::Feature;

const BUSY: usize = 0;
const IDLE: usize = 1;

/// The model of a till, in cents.
#[derive(Clone)]
struct Till {
    id: AgentId,
    total: u64,
    entries: BTreeMap<String, u64>,
}

pub struct Deploys<'a> {
    requests: Requests<'a>,
    app: &'a App,
    tills: [Till; 2],
    /// The entries that the busy till's pending tasks must add.
    tasks: BTreeMap<String, u64>,
    serial: u64,
    /// The busy till's last write, with its serial number.
    last_write: (Value, u64),
    /// The idle till after its first write, and the ways back to it.
    first: Till,
    first_time: Option<LogTime>,
    first_backup: Option<Backup>,
}

impl<'a> Deploys<'a> {
    /// Stores data of the first release. Call this before the faults begin, because they can stop the log's time.
    pub async fn begin(cluster: &'a Cluster<'a>, app: &'a App, random: Random) -> Self {
        let ids = [moving_id(TILL), AgentId::of("default", TILL, "idle").unwrap()];
        let tills = ids.map(|id| Till { id, total: 0, entries: BTreeMap::new() });
        let (requests, first) = (Requests { cluster, random }, tills[IDLE].clone());
        let (tasks, serial, last_write, first_time, first_backup) = Default::default();
        let mut this = Self { requests, app, tills, tasks, serial, last_write, first, first_time, first_backup };
        this.write(BUSY, ("euros", 3), Some("timer")).await;
        this.write(IDLE, ("euros", 5), None).await;
        this.first = this.tills[IDLE].clone();
        let id = &this.first.id;
        if cluster.plan.has(Feature::Rewind) {
            this.first_time = this.requests.history(id).await.last().map(|change| change.time);
        }
        if cluster.plan.has(Feature::Restore) {
            this.first_backup =
                Some(Backup::take(&mut this.requests, &Default::default(), std::slice::from_ref(id)).await);
        }
        this.write(BUSY, ("euros", 7), Some("task")).await;
        cluster.wants_more_faults.set(true);
        this
    }

    pub async fn run(&mut self) {
        let (cluster, is_held) = (self.requests.cluster, self.requests.random.percent(60));
        let all = cluster.world.count();
        if is_held {
            hold_upgrade(&mut self.requests, true).await;
        }
        let upgraded = if is_held { all } else { 1 + self.requests.random.below(all - 1) };
        self.deploy(Release::Both, upgraded).await;
        if is_held {
            self.check_that_cents_must_wait().await;
            self.write(IDLE, ("cents", 200), None).await;
        }
        self.deploy(Release::Euros, all).await;
        cluster.reach(if is_held { "a rollback of an app on hold" } else { "a rollback of some nodes' app" });
        self.deploy(Release::Both, all - 1).await;
        if !is_held {
            // The last node cannot read this till, so another one must lead its shard.
            self.write(BUSY, ("cents", 1), Some("call")).await;
        }
        self.deploy(Release::Both, 1).await;
        if is_held {
            hold_upgrade(&mut self.requests, false).await;
        }
        self.write(BUSY, ("euros", 9), Some("task")).await;
        self.write(BUSY, ("cents", 250), Some("task")).await;
        self.convert().await;
        if let Some(way) = self.go_back().await {
            self.convert().await;
            cluster.reach(&format!("{way} of a converted till"));
        }
        self.expect_refusal(Release::Euros, "has converted its data").await;
        self.deploy(Release::Cents, all).await;
        // The timer of the first release must write this entry again.
        self.serial += 1;
        self.send(BUSY, (json!({"forget": {"key": "1 again"}}), self.serial)).await;
        self.finish_tasks().await;
        cluster.reach("an app without its old version");
        cluster.wants_more_faults.set(false);
    }

    /// Gives a release to at most `count` further nodes, in a random order.
    async fn deploy(&mut self, release: Release, count: usize) {
        let cluster = self.requests.cluster;
        let mut nodes = Vec::from_iter((0..cluster.world.count()).filter(|node| self.app.release(*node) != release));
        for _ in 0..count.min(nodes.len()) {
            let node = nodes.swap_remove(self.requests.random.below(nodes.len()));
            cluster.note(format!("{} gets the release {release:?}", cluster.world.name(node)));
            self.app.install(node, release);
            cluster.faults.restart(node, &mut self.requests.random, cluster).await;
            PATIENT.until("the node serves", async || cluster.serving().iter().any(|(at, _)| *at == node)).await;
            self.send_last_write().await;
            let amount = (if release == Release::Cents { "cents" } else { "euros" }, self.serial);
            let with = [None, Some("call"), Some("task")][self.requests.random.below(3)];
            self.write(BUSY, amount, with).await;
            match self.requests.random.below(8) {
                0 => self.finish_tasks().await,
                1 if release != Release::Cents => _ = self.go_back().await,
                _ => self.check().await,
            }
        }
    }

    /// During a hold, nothing may store version 2.
    async fn check_that_cents_must_wait(&mut self) {
        self.serial += 1;
        let (id, serial) = (&self.tills[BUSY].id, self.serial);
        let attempt = async |agents: Agents, id: AgentId, serial| {
            let refusal = agents.convert(TILL, true, TIMEOUT).await.expect_err("a conversion has begun too early");
            assert!(refusal.is_retryable() || refusal.code() == Code::UpgradePending, "{refusal}");
            match send(agents, id, json!({"book": {"key": "early", "cents": 1}}), serial).await {
                Ok(_) => panic!("a till has stored cents, which the first release cannot read"),
                Err(error) if error.code() == Code::UpgradePending => Ok(()),
                Err(error) => Err(error),
            }
        };
        self.requests.operate("an early write", |agents| attempt(agents, id.clone(), serial)).await;
        self.check().await;
    }

    /// Converts until the old version is retired. Tasks stay pending, unless a conversion fails while they are.
    async fn convert(&mut self) {
        self.expect_refusal(Release::Cents, "may still have data of version 1").await;
        let mut progress = None::<Conversion>;
        let step = async || {
            let request = Convert { module: TILL.into(), check: false, force: true, progress: progress.take() };
            let take =
                async |agents: Agents, request| Conversions::new(&agents).conversion_step(request, TIMEOUT).await;
            let next = self.requests.on_node("a step of a conversion", |agents| take(agents, request.clone())).await;
            self.requests.cluster.awaits_purge.set(next.stage == "purging");
            let state = format!("{next:?}");
            match next.stage.as_str() {
                "ended" if next.retired => return Ok(()),
                "ended" => {
                    self.requests.cluster.note(format!("the tills keep their old version: {:?}", next.remaining));
                    self.finish_tasks().await;
                }
                _ => progress = Some(next),
            }
            Err(state)
        };
        PATIENT.until("the tills are converted", step).await;
        self.requests.cluster.note(format!("the tills are converted, with {} pending tasks", self.tasks.len()));
        self.check().await;
    }

    /// Waits until no node would start with a release.
    async fn expect_refusal(&self, release: Release, reason: &str) {
        let cluster = self.requests.cluster;
        for node in 0..cluster.world.count() {
            let is_refused = async || match self.app.try_release(cluster.world.builder(node), release) {
                Err(error) if error.contains(reason) => Ok(()),
                other => Err(format!("{other:?}")),
            };
            PATIENT.until(&format!("the release {release:?} is refused"), is_refused).await;
        }
    }

    /// Changes the idle till, and brings its data of version 1 back. Returns how, if the plan has a way.
    async fn go_back(&mut self) -> Option<&'static str> {
        self.write(IDLE, ("euros", 1), None).await;
        let (id, requests) = (&self.first.id, &mut self.requests);
        let way =
            if let Some(to) = self.first_time.filter(|_| self.first_backup.is_none() || requests.random.percent(50)) {
                let newest = requests.history(id).await.last().unwrap().id;
                requests.rewind(id, to, newest).await;
                "a rewind"
            } else {
                self.first_backup.as_ref()?.restore(requests).await;
                "a restore"
            };
        self.tills[IDLE] = self.first.clone();
        self.check().await;
        Some(way)
    }

    async fn finish_tasks(&mut self) {
        self.tills[BUSY].entries.append(&mut self.tasks);
        self.app.outside.audit_may_end.store(true, Relaxed);
        self.check().await;
        self.app.outside.audit_may_end.store(false, Relaxed);
    }

    /// Adds an amount: in euros like an old client, or in cents like a new one.
    async fn write(&mut self, at: usize, (unit, amount): (&str, u64), with: Option<&str>) {
        self.serial += 1;
        let (method, cents) = if unit == "euros" { ("add", amount * 100) } else { ("book", amount) };
        let (till, key) = (&mut self.tills[at], self.serial.to_string());
        let write = (json!({method: {"key": key, unit: amount, "with": with}}), self.serial);
        let later = if with == Some("task") { &mut self.tasks } else { &mut till.entries };
        later.extend(with.map(|_| (format!("{key} again"), cents)));
        till.entries.insert(key, cents);
        till.total += cents;
        if at == BUSY {
            self.last_write = write.clone();
        }
        assert_eq!(self.send(at, write).await, self.tills[at].total, "a till has replied with the wrong total");
    }

    /// Another release must recognize the request, and return its remembered reply.
    async fn send_last_write(&mut self) {
        let reply = self.send(BUSY, self.last_write.clone()).await;
        assert_eq!(reply, self.tills[BUSY].total, "a repeated write has got another reply");
    }

    async fn send(&mut self, at: usize, (command, serial): (Value, u64)) -> Value {
        let request = |agents| send(agents, self.tills[at].id.clone(), command.clone(), serial);
        self.requests.on_node(&format!("the command {command}"), request).await
    }

    /// Waits until the tills equal their models, and only tasks are pending. Then checks the index.
    pub async fn check(&mut self) {
        let requests = &mut self.requests;
        for (Till { id, total, entries }, tasks) in self.tills.iter().zip([self.tasks.len(), 0]) {
            let expected = ((tasks, 0), json!({"total": total, "entries": entries}));
            let is_at_rest = async || {
                let outbox = requests.outbox(id).await;
                let found =
                    (outbox, requests.on_node("a read of a till", |agents| query_view(agents, id.clone())).await);
                assert_eq!(found.1["total"], *total, "{id} has the wrong total");
                if found == expected { Ok(()) } else { Err(format!("it has {found:?},\ninstead of {expected:?}")) }
            };
            PATIENT.until(&format!("{id} has its content"), is_at_rest).await;
        }
        let selection = Selection::new("default", TILL, self.app.index_of(TILL));
        let mut terms = requests.on_node("a search for the tills", |agents| search(agents, selection.clone())).await;
        // The target of the calls has the total 0.
        terms.retain(|term| *term != keys::encode("0").unwrap());
        let mut expected = self.tills.each_ref().map(|till| keys::encode(&till.total.to_string()).unwrap());
        expected.sort();
        assert_eq!(terms, expected, "the index of the tills is wrong");
        if requests.cluster.plan.has(Feature::Filters) {
            self.check_totals().await;
        }
    }

    /// Sums the tills by their field. On mixed releases, that may fail, but it never mixes euros with cents.
    async fn check_totals(&mut self) {
        let (cluster, random) = (self.requests.cluster, &mut self.requests.random);
        let is_mixed = (0..cluster.world.count()).any(|node| self.app.release(node) != self.app.release(0));
        let sum = async |agents: Agents| {
            let view = agents.registry().view(TILL).cloned();
            let select = Select { source: Source::All, view, of: vec!["total".to_owned()], ..Select::default() };
            let selection = Selection { select, ..Selection::new("default", TILL, Index::none()) };
            let sum: u64 = Searches::new(&agents).find_groups(&selection).await?[0].of["total"].sum.read().unwrap();
            Ok(if agents.registry().module(TILL).unwrap().version() == 1 { sum * 100 } else { sum })
        };
        let attempt = async || match cluster.on_node(random, sum).await {
            Err(error) if is_mixed && !error.is_unknown() => Ok(None),
            found => found.map(Some).map_err(explained),
        };
        if let Some(found) = PATIENT.until("the tills are summed", attempt).await {
            assert_eq!(found, self.tills[BUSY].total + self.tills[IDLE].total, "a filter is wrong: the tills' sum");
            cluster.reach(match (is_mixed, self.app.release(0)) {
                (true, _) => "a filter on mixed releases",
                (false, Release::Euros) => "a filter on the first release",
                (false, _) => "a filter on converted data",
            });
        }
    }
}
