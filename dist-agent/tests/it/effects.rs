//! Tests that each effect of a command happens exactly once, even if nodes fail. Also tests watches and rate limits.

mod callbacks;
mod ids;
mod over_http;
mod refusals;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use dist_agent::{
    Agent, AgentError, AgentHook, AgentId, Change, Delivery, Effect, NotDelivered, OnTick, Outcome, QuotaLimits, Rate,
    Sink, messages,
};
use dist_agent_core::state_machine::registry::Registry;
use parking_lot::Mutex;

use crate::in_process::{Node, Site, eventually, stop_all};

messages! {
    /// An account that can send money to other accounts. It sends a mail when it is closed.
    pub struct Account { cents: i64 }
    pub enum AccountCommand {
        Deposit(i64),
        Transfer { to: String, cents: i64 },
        /// Sends all money to another account and a mail to the owner, and removes the agent.
        Close { to: String },
        /// Sends a deposit to an account whose quota does not exist.
        Waste,
        /// Sends a cent to an account in another quota.
        Give,
        Flood,
        /// Adds a cent, and sends the same command to `other`, which sends it back, and so on without end.
        PingPong { other: String },
    }
}

const QUOTA: &str = "bank";

impl Agent for Account {
    const MODULE: &'static str = "account";
    type Command = AccountCommand;
    type Reply = i64;
    type Query = ();
    type Answer = i64;

    fn handle_command(id: &AgentId, state: Option<&Self>, command: AccountCommand) -> Outcome<Self, i64> {
        let cents = state.map_or(0, |account| account.cents);
        let set = |cents| Outcome::set(Account { cents }, cents);
        let deposit = |to: &str, cents| Effect::command::<Account>(QUOTA, to, &AccountCommand::Deposit(cents));
        match command {
            AccountCommand::Deposit(more) => set(cents + more),
            AccountCommand::Transfer { to, cents: sent } => set(cents - sent).effect(deposit(&to, sent)),
            AccountCommand::Close { to } => Outcome::remove(cents)
                .effect(deposit(&to, cents))
                .effect(Effect::deliver("mail", format!("bye {}", id.key()))),
            AccountCommand::Waste => {
                set(cents).effect(Effect::command::<Account>("nobody", "k", &AccountCommand::Deposit(1)))
            }
            AccountCommand::Give => {
                set(cents).effect(Effect::command::<Account>("small", "k", &AccountCommand::Deposit(1)))
            }
            AccountCommand::Flood => {
                (0..10_001).fold(set(cents), |outcome, _| outcome.effect(Effect::deliver("mail", "x")))
            }
            AccountCommand::PingPong { other } => {
                let back = AccountCommand::PingPong { other: id.key().to_owned() };
                set(cents + 1).effect(Effect::command::<Account>(QUOTA, &other, &back))
            }
        }
    }

    fn handle_query(&self, _: &AgentId, (): ()) -> i64 {
        self.cents
    }

    fn handle_timeout(&self, _: &AgentId) -> Outcome<Self, ()> {
        Outcome::keep(()).on_tick(OnTick::None)
    }
}

/// A sink that counts the delivery attempts for each mail, and refuses the first attempt.
#[derive(Clone, Default)]
struct Mailbox(Arc<Mutex<BTreeMap<(String, String), u32>>>);

impl Sink for Mailbox {
    async fn deliver(&self, delivery: Delivery) -> Result<(), NotDelivered> {
        let payload = String::from_utf8(delivery.payload).unwrap();
        let mut mails = self.0.lock();
        let times = mails.entry((delivery.id, payload)).or_default();
        *times += 1;
        if *times == 1 { Err(NotDelivered::Later("busy".into())) } else { Ok(()) }
    }
}

/// A hook that records each command of an account, with its reply and the balance before and after it.
#[derive(Clone, Default)]
struct Notes(Arc<Mutex<Vec<String>>>);

impl AgentHook<Account> for Notes {
    async fn after_command(&self, id: &AgentId, change: &Change<Account>, command: AccountCommand, reply: i64) {
        let cents = |account: &Option<Account>| account.as_ref().map(|account| account.cents);
        let (before, after) = (cents(&change.before), cents(&change.after));
        self.0.lock().push(format!("{} {command:?} = {reply}: {before:?} -> {after:?}", id.key()));
    }
}

async fn balance(node: &Node, key: &str) -> i64 {
    match node.agents.agent::<Account>(QUOTA, key).unwrap().query(()).timeout(Duration::from_secs(20)).await {
        Ok(cents) => cents,
        Err(AgentError::AgentNotFound { .. }) => 0,
        Err(error) => panic!("{key}: {error}"),
    }
}

async fn command(node: &Node, key: &str, command: AccountCommand) -> Result<i64, AgentError> {
    node.agents.agent::<Account>(QUOTA, key).unwrap().command(command).timeout(Duration::from_secs(20)).await
}

async fn bank(site: Site, mail: &Mailbox, notes: &Notes) -> Vec<Node> {
    let registry = |_| {
        let mut registry = Registry::new();
        registry.register_with::<Account>(notes.clone()).unwrap();
        registry.sink("mail", mail.clone()).unwrap();
        registry
    };
    let nodes = site.start_all(registry).await;
    nodes[0].agents.quotas().put(QUOTA, None, Duration::from_secs(10)).await.unwrap();
    nodes
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn money_that_is_sent_arrives_once_though_a_node_is_lost() {
    const ACCOUNTS: usize = 12;
    let mut nodes = bank(Site::new(3, 4), &Mailbox::default(), &Notes::default()).await;
    let key = |at: usize| format!("a{}", at % ACCOUNTS);
    for at in 0..ACCOUNTS {
        command(&nodes[at % 3], &key(at), AccountCommand::Deposit(1_000)).await.unwrap();
    }
    let mut expected = [1_000; ACCOUNTS];
    for round in 0..120 {
        if round == 60 {
            nodes.remove(2).crash().await;
        }
        let (from, to, cents) = (round % ACCOUNTS, (round * 7 + 1) % ACCOUNTS, round as i64 % 5 + 1);
        let transfer = AccountCommand::Transfer { to: key(to), cents };
        command(&nodes[round % 2], &key(from), transfer).await.unwrap();
        (expected[from], expected[to]) = (expected[from] - cents, expected[to] + cents);
    }
    eventually("all money has arrived", expected.to_vec(), async || {
        let mut found = Vec::new();
        for at in 0..ACCOUNTS {
            found.push(balance(&nodes[0], &key(at)).await);
        }
        found
    })
    .await;
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn effects_of_an_ended_agent_run_and_impossible_ones_become_dead_letters() {
    let (mail, notes) = (Mailbox::default(), Notes::default());
    let nodes = bank(Site::new(3, 4), &mail, &notes).await;
    let node = &nodes[1];
    command(node, "old", AccountCommand::Deposit(70)).await.unwrap();
    command(node, "old", AccountCommand::Close { to: "new".into() }).await.unwrap();
    assert_eq!(balance(node, "old").await, 0, "the closed account is removed immediately");
    eventually("the closed account's money arrives", 70, async || balance(node, "new").await).await;
    eventually(
        "the mail is retried with the same delivery id, and accepted",
        vec![("bye old".to_owned(), true)],
        async || {
            let mails = mail.0.lock();
            mails.iter().map(|((_, text), times)| (text.clone(), *times >= 2)).collect()
        },
    )
    .await;
    eventually("only the new account is listed", 1, async || {
        node.agents.list(QUOTA, None, None, 100, Duration::from_secs(5)).await.unwrap().agents.len()
    })
    .await;
    let logged = "old Close { to: \"new\" } = 70: Some(70) -> None";
    eventually("the hook received the change", true, async || notes.0.lock().iter().any(|line| line == logged)).await;

    command(node, "waster", AccountCommand::Waste).await.unwrap();
    let waster = AgentId::new(QUOTA, "account", "waster").unwrap();
    eventually("the undeliverable effect becomes a dead letter", 1, async || {
        let letters = node.agents.dead_letters(&waster, Duration::from_secs(5)).await.unwrap();
        letters.iter().filter(|letter| letter.reason.contains("nobody")).count()
    })
    .await;
    let flood = command(node, "waster", AccountCommand::Flood).await;
    assert!(matches!(flood, Err(AgentError::AgentFailed { .. })), "{flood:?}");

    command(node, "ping", AccountCommand::PingPong { other: "pong".into() }).await.unwrap();
    eventually("32 chained effects run", 33, async || balance(node, "ping").await + balance(node, "pong").await).await;
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn an_effect_that_waits_for_long_is_done_though_nobody_writes_its_shard() {
    let nodes = bank(Site::new(3, 4), &Mailbox::default(), &Notes::default()).await;
    let quotas = nodes[0].agents.quotas();
    quotas.put("small", Some(0), Duration::from_secs(10)).await.unwrap();
    command(&nodes[0], "a", AccountCommand::Give).await.unwrap();
    // A target accepts an effect only for 10 s after the delivering node has read the effect from the sender's outbox.
    // Sleep longer than that, so that the node must read the effect again, although nothing has been written to the
    // sender's shard.
    tokio::time::sleep(Duration::from_secs(13)).await;
    quotas.put("small", Some(1), Duration::from_secs(10)).await.unwrap();
    let small = nodes[1].agents.agent::<Account>("small", "k").unwrap();
    eventually("the effect is carried out", Some(1), async || small.query(()).await.ok()).await;
    stop_all(nodes).await;
}

/// This test runs in real time, because rate limits use the machine's clock.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_agent_is_watched_from_any_node_and_answers_no_faster_than_its_rate() {
    let nodes = bank(Site::real(3, 4), &Mailbox::default(), &Notes::default()).await;
    let mut watch = nodes[2].agents.agent::<Account>(QUOTA, "a").unwrap().watch(&()).unwrap();
    let next = async |watch: &mut dist_agent::requests::TypedWatch<Account>| {
        tokio::time::timeout(Duration::from_secs(20), watch.next()).await.unwrap().unwrap()
    };
    assert_eq!(next(&mut watch).await, None);
    command(&nodes[0], "a", AccountCommand::Deposit(5)).await.unwrap();
    assert_eq!(next(&mut watch).await, Some(5));
    command(&nodes[1], "a", AccountCommand::Close { to: "b".into() }).await.unwrap();
    assert_eq!(next(&mut watch).await, None);

    let account = nodes[0].agents.agent::<Account>(QUOTA, "slow").unwrap();
    let rate = Rate::new(Duration::from_secs(1), 4).unwrap();
    assert_eq!(account.command(AccountCommand::Deposit(1)).rate_limit(rate).await, Ok(1));
    assert_eq!(account.query(()).rate_limit(rate).await, Ok(1), "a command costs 3 tokens, a query 1");
    // A slow command leaves time for new tokens, but the bucket has only four.
    let mut refused = None;
    for _ in 0..10 {
        refused = account.query(()).rate_limit(rate).await.err();
        if refused.is_some() {
            break;
        }
    }
    let refused = refused.expect("a query is refused");
    let AgentError::RateLimited { retry_after, .. } = refused else { panic!("{refused:?}") };
    assert!(retry_after <= Duration::from_secs(1));
    tokio::time::sleep(retry_after).await;
    assert_eq!(account.query(()).rate_limit(rate).await, Ok(1));

    // A quota's rate limit applies to requests that do not set their own.
    let limits = QuotaLimits { rate: Rate::new(Duration::from_secs(60), 3).ok(), ..QuotaLimits::default() };
    nodes[0].agents.quotas().put("slow", limits, Duration::from_secs(10)).await.unwrap();
    let account = nodes[1].agents.agent::<Account>("slow", "a").unwrap();
    assert_eq!(account.command(AccountCommand::Deposit(1)).await, Ok(1));
    assert!(matches!(account.query(()).await, Err(AgentError::RateLimited { .. })));
    let faster = Rate::new(Duration::from_millis(1), 100).unwrap();
    eventually("the agent's tokens refill at the request's rate", Ok(1), async || {
        account.query(()).rate_limit(faster).await.map_err(|_| ())
    })
    .await;
    stop_all(nodes).await;
}

messages! { pub struct Heartbeat { beats: u64 } }

/// Sends eight effects at each tick.
impl Agent for Heartbeat {
    const MODULE: &'static str = "heartbeat";
    type Command = ();
    type Reply = ();
    type Query = ();
    type Answer = u64;

    fn handle_command(_: &AgentId, state: Option<&Self>, (): ()) -> Outcome<Self, ()> {
        let beats = state.map_or(0, |heart| heart.beats);
        Outcome::set(Self { beats }, ()).on_tick(OnTick::Timeout { ticks: 1 })
    }

    fn handle_query(&self, _: &AgentId, (): ()) -> u64 {
        self.beats
    }

    fn handle_timeout(&self, _: &AgentId) -> Outcome<Self, ()> {
        let next = Outcome::set(Self { beats: self.beats + 1 }, ()).on_tick(OnTick::Timeout { ticks: 1 });
        (0..8).fold(next, |next, _| next.effect(Effect::deliver("web", "beat")))
    }
}

/// A sink that accepts deliveries only while its flag is `true`.
#[derive(Clone, Default)]
struct Web(Arc<AtomicBool>);

impl Sink for Web {
    async fn deliver(&self, _: Delivery) -> Result<(), NotDelivered> {
        let is_up = self.0.load(Ordering::Relaxed);
        is_up.then_some(()).ok_or_else(|| NotDelivered::Later("it is down".into()))
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_timer_outlives_a_sink_that_is_down_until_its_agent_has_no_room_for_effects() {
    const ROOM: u64 = 1_024 / 8;
    let (site, web) = (Site::new(1, 1).limiting_backlogs(1_024 * (64 + 4)), Web::default());
    let mut registry = Registry::new();
    registry.register::<Heartbeat>().unwrap();
    registry.sink("web", web.clone()).unwrap();
    let node = site.start(0, registry).await.unwrap();
    let heart = node.agents.agent::<Heartbeat>("default", "h").unwrap();
    heart.command(()).await.unwrap();
    eventually("the agent's outbox is full", Ok(ROOM), async || heart.query(()).await).await;
    web.0.store(true, Ordering::Relaxed);
    eventually("the timeouts run again", true, async || heart.query(()).await.unwrap() > ROOM + 10).await;
    node.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_watch_answers_when_the_answer_has_changed_and_not_after_other_writes() {
    let nodes = bank(Site::new(1, 1), &Mailbox::default(), &Notes::default()).await;
    let mut watch = nodes[0].agents.agent::<Account>(QUOTA, "a").unwrap().watch(&()).unwrap();
    command(&nodes[0], "a", AccountCommand::Deposit(5)).await.unwrap();
    assert_eq!(watch.next().await, Ok(Some(5)));
    // This transfer writes the agent twice without changing its balance: once for the command, and once to mark the
    // effect as done.
    command(&nodes[0], "a", AccountCommand::Transfer { to: "b".into(), cents: 0 }).await.unwrap();
    let unchanged = tokio::time::timeout(Duration::from_secs(5), watch.next()).await;
    assert!(unchanged.is_err(), "{unchanged:?}");
    command(&nodes[0], "a", AccountCommand::Deposit(1)).await.unwrap();
    assert_eq!(watch.next().await, Ok(Some(6)));
    stop_all(nodes).await;
}

/// If an agent is removed and created again, the numbers of its effects restart at 1. The new effects must not be
/// mistaken for duplicates of the old ones, even if the removal and the creation are in the same log entry.
#[tokio::test(start_paused = true)]
async fn the_effects_of_commands_in_one_log_entry_all_arrive() {
    let mail = Mailbox::default();
    let nodes = bank(Site::new(1, 1).with_free_threads(), &mail, &Notes::default()).await;
    let node = &nodes[0];
    for key in ["a", "b"] {
        command(node, key, AccountCommand::Deposit(100)).await.unwrap();
    }
    let transfer = |cents| AccountCommand::Transfer { to: "b".into(), cents };
    let close = || AccountCommand::Close { to: "b".into() };
    let entries = || node.kv.fleet().store().log_stats().entries;
    let before = entries();
    let sent = [transfer(1), transfer(2), transfer(4), close(), AccountCommand::Deposit(50), close()];
    let count = sent.len() as u64;
    let replies = futures_util::future::try_join_all(sent.map(|sent| command(node, "a", sent))).await.unwrap();
    assert!(entries() - before < count, "the commands must share entries: {replies:?}");
    let total = async || balance(node, "a").await + balance(node, "b").await;
    eventually("all money has arrived", 250, total).await;
    eventually("each mail has its own id", 2, async || mail.0.lock().len()).await;
}
