//! The workload for searches during moves, for failed timers, and for an upgrade. A *card* is a small indexed agent
//! with one fixed label and one that changes.

mod refreshes;

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use dist_agent::IdempotencyKey;
use dist_agent::agent::indexes::{Index, IndexValues, MAX_INDEX_VALUE_BYTES};
use dist_agent::generated::{IndexValue as _, add_values, show_state};
use dist_agent::state_machine::registry::Registry;
use dist_agent::{Agent, AgentError, AgentId, Agents, Effect, OnTick, Outcome, messages};
use futures_util::FutureExt as _;
use futures_util::future::join_all;
use testkit::Random;
use testkit::faults::{Fault, Nodes as _};
use tokio::time::sleep;

use super::filters;
use super::requests::{Requests, TIMEOUT};
use super::searching::{Entry, KINDS, Label, ReadAll, Section, entries};
use crate::cluster::{Cluster, PATIENT};
use crate::moves;
use crate::plan::Feature;

/// With this many cards, both sides of a move usually have some.
const CARDS: usize = 12;
const MAX_PAUSE_MS: u64 = 1_500;
/// The number of searches by fields that run at the same time.
const FILTERS: usize = 4;

/// The sections of the index.
const FIXED: u64 = 0;
const CHANGING: u64 = 1;

/// An agent with this many waiting effects has no room for those of a timeout.
const FULL_OUTBOX: usize = 1_024;
/// Without faults, a card's timeout has run after this time.
const TIMER_TIME: Duration = Duration::from_millis(400);

messages! {
    pub struct Card { fixed: Option<String>, text: String }
    /// No node has this module.
    pub struct Missing;
    pub enum Command {
        Write { text: String, sets_timer: bool },
        /// Creates a card with a full outbox and a timer, but without a fixed label.
        Jam,
    }
}

/// Whether a node that starts gets the program without the index. Each run has its own process.
static LACKS_INDEX: AtomicBool = AtomicBool::new(false);

/// The card of the program before an upgrade, which has no index.
mod former {
    use super::{Agent, AgentId, Command, Label, Outcome, messages};

    messages! {
        pub struct Card { fixed: Option<String>, text: String }
    }

    impl Agent for Card {
        const MODULE: &'static str = super::Card::MODULE;
        type Command = Command;
        type Reply = ();
        type Query = ();
        type Answer = Vec<Label>;

        fn handle_command(id: &AgentId, _: Option<&Self>, command: Command) -> Outcome<Self, ()> {
            let Command::Write { text, .. } = command else { unreachable!("only the new program jams cards") };
            Outcome::set(Self { fixed: super::fixed_label(id), text }, ())
        }

        fn handle_query(&self, _: &AgentId, (): ()) -> Vec<Label> {
            super::Card { fixed: self.fixed.clone(), text: self.text.clone() }.labels()
        }
    }
}

impl Card {
    /// Makes the cluster begin without the index, which [`Cards::create`] then adds.
    pub fn begin_without_index() {
        LACKS_INDEX.store(true, Relaxed);
    }

    pub fn register(registry: &mut Registry) {
        if LACKS_INDEX.load(Relaxed) {
            registry.register::<former::Card>().unwrap();
        } else if !refreshes::register(registry) {
            Self::add_to(registry);
        }
    }

    fn add_to(registry: &mut Registry) {
        registry.register::<Self>().unwrap();
        registry.add_view(Self::MODULE, show_state::<Self>);
    }

    fn labels(&self) -> Vec<Label> {
        self.fixed.iter().map(|text| (FIXED, text.clone())).chain([(CHANGING, self.text.clone())]).collect()
    }
}

impl Agent for Card {
    const MODULE: &'static str = "card";
    type Command = Command;
    type Reply = ();
    type Query = ();
    type Answer = Vec<Label>;

    fn handle_command(id: &AgentId, _: Option<&Self>, command: Command) -> Outcome<Self, ()> {
        let timer = OnTick::Timeout { ticks: 1 };
        match command {
            Command::Write { text, sets_timer } => {
                let card = Self { fixed: fixed_label(id), text };
                Outcome::set(card, ()).on_tick(if sets_timer { timer } else { OnTick::None })
            }
            Command::Jam => {
                let outcome = Outcome::set(Self { fixed: None, text: "jammed".into() }, ()).on_tick(timer);
                (0..FULL_OUTBOX).fold(outcome, |outcome, _| outcome.effect(stuck_effect()))
            }
        }
    }

    fn handle_query(&self, _: &AgentId, (): ()) -> Vec<Label> {
        self.labels()
    }

    /// Always fails: either the leader cannot compute the terms, or the replicas have no room for the effect.
    fn handle_timeout(&self, _: &AgentId) -> Outcome<Self, ()> {
        let text = if self.fixed.is_some() { too_long() } else { "fired".into() };
        Outcome::set(Self { text, ..self.clone() }, ()).effect(stuck_effect())
    }

    fn declared_indexes() -> Vec<Index> {
        vec![Index::new("by_label", &Label::value_type(), 1)]
    }

    fn index_values(&self, _: usize, values: &mut IndexValues) {
        add_values(values, self.labels());
    }
}

impl Agent for Missing {
    const MODULE: &'static str = "missing";
    type Command = ();
    type Reply = ();
    type Query = ();
    type Answer = ();

    fn handle_command(_: &AgentId, _: Option<&Self>, (): ()) -> Outcome<Self, ()> {
        Outcome::keep(())
    }

    fn handle_query(&self, _: &AgentId, (): ()) {}
}

fn fixed_label(id: &AgentId) -> Option<String> {
    id.key().chars().next_back().map(String::from)
}

fn stuck_effect() -> Effect {
    Effect::command::<Missing>("default", "any", &())
}

fn too_long() -> String {
    "x".repeat(MAX_INDEX_VALUE_BYTES + 1)
}

pub struct Cards<'a> {
    cluster: &'a Cluster<'a>,
    ids: Vec<AgentId>,
    fixed: Section,
    changing: Section,
}

impl<'a> Cards<'a> {
    /// Creates the cards. If the plan has an upgrade, that happens before they have an index, so a backfill must index
    /// them. `while_held` then runs before the release, too.
    pub async fn create(cluster: &'a Cluster<'a>, mut random: Random, while_held: impl Future<Output = ()>) -> Self {
        let mut registry = Registry::new();
        Card::add_to(&mut registry);
        let read: ReadAll = |agents| read_all(agents).boxed();
        let [mut fixed, changing] =
            [FIXED, CHANGING].map(|at| Section::of::<Card>(at, read, registry.module(Card::MODULE)));
        fixed.selection.select.view = registry.view(Card::MODULE).cloned();
        let ids = Vec::from_iter((0..CARDS).map(|at| id_of(&format!("c{at}-{}", random.below(1_000)))));
        let mut of_refresh = Random(!random.0);
        let (cards, mut requests) = (Self { cluster, ids, fixed, changing }, Requests { cluster, random });
        if cluster.plan.has(Feature::Upgrade) {
            hold_upgrade(&mut requests, true).await;
        }
        for id in &cards.ids {
            assert!(send(&mut requests, id, 1, Command::Write { text: String::new(), sets_timer: false }).await);
        }
        if cluster.plan.has(Feature::Upgrade) {
            while_held.await;
            cards.release_upgrade(requests).await;
        }
        if cluster.plan.has(Feature::Refresh) {
            cards.refresh_and_roll_back(cards.requests(&mut of_refresh)).await;
        }
        cards
    }

    /// Changes and searches the cards until the faults end.
    pub async fn run(&self, mut random: Random) {
        let [writer, reader] = [(); 2].map(|()| self.requests(&mut random));
        tokio::join!(self.change(writer), self.search_during_moves(reader));
    }

    pub async fn check(&self, mut random: Random) {
        self.changing.check_at_rest(&mut self.requests(&mut random), &self.ids).await;
        if self.cluster.plan.has(Feature::Filters) {
            let expected = self.fixed.expected(&mut self.requests(&mut random)).await;
            self.filter(&mut random, &expected).await;
        }
    }

    async fn filter(&self, random: &mut Random, expected: &[Entry]) {
        let searches = (0..FILTERS).filter(|_| self.cluster.plan.has(Feature::Filters)).map(|_| {
            let mut requests = self.requests(random);
            async move { filters::check(&mut requests, &self.fixed.selection, expected).await }
        });
        join_all(Vec::from_iter(searches)).await;
    }

    /// Adds the index. The end of the hold, the release and the backfill overlap with a round of faults.
    async fn release_upgrade(&self, mut requests: Requests<'_>) {
        let (cluster, mut random) = (self.cluster, Random(requests.random.number()));
        cluster.calm_since.set(None);
        LACKS_INDEX.store(false, Relaxed);
        for node in 0..cluster.world.count() {
            cluster.faults.restart(node, &mut random, cluster).await;
        }
        let faults = cluster.faults.round(&[Fault::Blackout, Fault::Partition, Fault::Pause], &mut random, cluster);
        let release = async {
            sleep(requests.random.ms(0..1_000)).await;
            hold_upgrade(&mut requests, false).await;
            let release =
                async |agents: Agents| agents.fleet().unwrap().release_upgrade(TIMEOUT).await.map_err(refused);
            on_node(&mut requests, "the upgrade is released", release).await;
            self.fixed.check_at_rest(&mut requests, &self.ids).await;
        };
        tokio::join!(faults, release);
        cluster.calm_since.set(Some(tokio::time::Instant::now()));
        cluster.calm().await;
    }

    async fn change(&self, mut requests: Requests<'_>) {
        let (mut serial, mut may_jam) =
            (1 + u64::from(self.cluster.plan.has(Feature::Refresh)), self.cluster.plan.has(Feature::FullOutbox));
        while self.cluster.continues(&mut requests.random, MAX_PAUSE_MS).await {
            serial += 1;
            let random = &mut requests.random;
            let (id, is_valid, sets_timer) = (random.pick(&self.ids).unwrap(), random.percent(85), random.percent(30));
            let text = if is_valid { random.below(CARDS).to_string() } else { too_long() };
            assert_eq!(send(&mut requests, id, serial, Command::Write { text, sets_timer }).await, is_valid);
            if requests.random.percent(15) {
                match std::mem::take(&mut may_jam) {
                    true => self.jam(&mut requests).await,
                    false => self.changing.check_at_rest(&mut requests, &self.ids).await,
                }
            }
        }
    }

    /// The log has the terms of this card's timeout, but the replicas must discard them.
    async fn jam(&self, requests: &mut Requests<'_>) {
        let id = id_of("jammed");
        assert!(send(requests, &id, 1, Command::Jam).await);
        sleep(TIMER_TIME).await;
        self.changing.check_at_rest(requests, std::slice::from_ref(&id)).await;
        let erase = async |agents: Agents, id: AgentId| agents.erase(&id, true, TIMEOUT).await;
        requests.retried("an erasure", |agents| erase(agents, id.clone())).await;
    }

    /// Searches whenever a move has taken a step, because shards have foreign entries only for a moment.
    async fn search_during_moves(&self, mut requests: Requests<'_>) {
        let (cluster, mut seen) = (self.cluster, None);
        let expected = &self.fixed.expected(&mut requests).await;
        assert_eq!(expected.len(), CARDS);
        while cluster.plan.has(Feature::Moves) && cluster.continues(&mut requests.random, moves::MAX_PAUSE_MS).await {
            let Some(step) = moves::running(cluster).filter(|step| seen != Some(*step)) else { continue };
            seen = Some(step);
            cluster.note(format!("searches begin during {step:?}"));
            let searches = KINDS.map(|kind| {
                let mut requests = self.requests(&mut requests.random);
                async move { self.fixed.check(&mut requests, kind, expected).await }
            });
            if cluster.plan.has(Feature::Filters) {
                self.filter(&mut requests.random, expected).await;
                cluster.reach("a filter during a move");
            } else {
                join_all(searches).await;
            }
        }
    }

    fn requests(&self, random: &mut Random) -> Requests<'a> {
        Requests { cluster: self.cluster, random: Random(random.number()) }
    }
}

fn id_of(key: &str) -> AgentId {
    AgentId::of("default", Card::MODULE, key).unwrap()
}

/// Returns `false` if the command has failed because of the index.
async fn send(requests: &mut Requests<'_>, id: &AgentId, serial: u64, command: Command) -> bool {
    let request = |agents: Agents| {
        let (card, command) = (agents.agent::<Card>(id.quota(), id.key()).unwrap(), command.clone());
        let key: IdempotencyKey = format!("cards:{serial}").parse().unwrap();
        async move {
            match card.command(command).run_once(key).await {
                Err(AgentError::AgentFailed { reason }) if reason.contains("by_label") => Ok(false),
                result => result.map(|()| true),
            }
        }
    };
    let has_run = requests.retried("a command for a card", request).await;
    let shown = format!("{command:?}");
    requests.cluster.note(format!("{} {shown:.60}: {has_run}", id.key()));
    has_run
}

async fn read_all(agents: Agents) -> Result<Vec<Entry>, AgentError> {
    let (mut pages, mut all) = (agents.query_all::<Card>("default", &())?, Vec::new());
    while let Some(page) = pages.next_page().await? {
        for row in page.rows {
            all.extend(entries(&row.id, row.answer?));
        }
    }
    Ok(all)
}

pub async fn hold_upgrade(requests: &mut Requests<'_>, is_held: bool) {
    let hold =
        move |agents: Agents| async move { agents.hold_upgrade(is_held, TIMEOUT).await.map(drop).map_err(refused) };
    on_node(requests, if is_held { "the upgrade is held" } else { "the hold ends" }, hold).await;
}

/// Retries a request on a node. Unlike [`Requests::operate`], it does not wait for the end of the faults.
async fn on_node<F: Future<Output = Result<(), AgentError>> + Send + 'static>(
    Requests { cluster, random }: &mut Requests<'_>,
    what: &str,
    request: impl Fn(Agents) -> F,
) {
    PATIENT.until(what, async || cluster.on_node(random, &request).await.map_err(|error| error.to_string())).await;
    cluster.note(what.into());
}

fn refused(error: raft_fleet::UpgradeRefused) -> AgentError {
    AgentError::not_happened(error.to_string())
}
