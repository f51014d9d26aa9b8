//! Tests atomic calls and atomic batches, in one shard, in several, and in the test kit.

use std::cell::Cell;
use std::time::Duration;

use dist_agent::errors::ErrorCode;
use dist_agent::testing::TestAgents;
use dist_agent::{AgentError, AgentHandle, AgentId, Agents, Failure};
use dist_agent_core::agents::Histories;
use dist_agent_core::state_machine::registry::Registry;
use dist_agent_core::stored::history::Rewound;
use dist_agent_core::stored::message::AGENTS_KEYSPACE;
use futures_util::future::{join, join_all};
use tokio::time::sleep;

use self::seat::Seat;
use self::wallet::{Wallet, WalletHandle};
use crate::in_process::{Node, Site, eventually, registry, stop_all, wait_for_shards};

#[dist_agent::data]
pub struct TooLittle(pub u64);

#[dist_agent::agent("wallet")]
mod wallet {
    use std::time::Duration;

    use dist_agent::{Context, Failure, List};

    use super::{Seat, TooLittle};

    #[derive(Default)]
    pub struct Wallet {
        cents: u64,
        notes: List<String>,
    }

    impl Wallet {
        pub fn credit(&mut self, cents: u64) -> u64 {
            self.cents += cents;
            self.notes.push(format!("+{cents}"));
            self.cents
        }

        #[internal]
        pub fn debit(&mut self, cents: u64) -> Result<u64, TooLittle> {
            self.cents = self.cents.checked_sub(cents).ok_or(TooLittle(self.cents))?;
            self.notes.push(format!("-{cents}"));
            Ok(self.cents)
        }

        pub fn collect(&mut self, cx: &mut Context<Self>, from: Vec<String>, cents: u64) -> Result<u64, TooLittle> {
            for other in &from {
                cx.to::<Self>(other).debit(cents).atomic();
            }
            Ok(self.credit(cents * from.len() as u64))
        }

        /// Passes money along a path. Each wallet keeps one cent.
        pub fn relay(&mut self, cx: &mut Context<Self>, path: Vec<String>, cents: u64) -> Result<(), TooLittle> {
            self.credit(cents);
            if let Some((next, rest)) = path.split_first() {
                self.debit(cents.checked_sub(1).ok_or(TooLittle(0))?)?;
                cx.to::<Self>(next).relay(rest.to_vec(), cents - 1).atomic();
            }
            Ok(())
        }

        pub fn buy(&mut self, cx: &mut Context<Self>, seats: Vec<String>) -> Result<(), TooLittle> {
            for seat in &seats {
                cx.to::<Seat>(seat).take(cx.id().key().into()).atomic().then(|me| me.note(format!("got {seat}")));
            }
            self.debit(seats.len() as u64).map(drop)
        }

        pub fn give_back(&mut self, cx: &mut Context<Self>, seat: String) {
            self.credit(1);
            cx.to::<Seat>(&seat).free().atomic();
        }

        pub fn ask(&mut self, cx: &mut Context<Self>, collector: String, from: String, cents: u64) {
            cx.to::<Self>(&collector)
                .collect(vec![from], cents)
                .then(|me| me.note("paid".into()))
                .or_else(|me| me.unpaid());
        }

        pub fn plan(&mut self, cx: &mut Context<Self>, from: String, repeats: bool) {
            let (timer, delay) = (cx.timer("rent"), Duration::from_secs(1));
            (if repeats { timer.every(delay) } else { timer.after(delay) }).rent(from);
        }

        #[internal]
        pub fn rent(&mut self, cx: &mut Context<Self>, from: String) -> Result<u64, TooLittle> {
            self.collect(cx, vec![from], 1)
        }

        pub fn misuse(&mut self, cx: &mut Context<Self>, in_other_tenant: bool) {
            self.credit(1);
            if in_other_tenant {
                cx.to_in::<Self>("other", "x").credit(1).atomic();
            } else {
                cx.to::<Self>("x").debit(1).atomic().or_else(|me| me.unpaid());
            }
        }

        /// Lets each of the wallets `near` send 900 KB to the wallet `far`.
        pub fn flood(&mut self, cx: &mut Context<Self>, near: Vec<String>, far: String) {
            if near.is_empty() {
                cx.to::<Self>(&far).note("x".repeat(900_000)).atomic();
            }
            for key in &near {
                cx.to::<Self>(key).flood(Vec::new(), far.clone()).atomic();
            }
        }

        pub fn unpaid(&mut self, #[reason] why: Failure<TooLittle>) {
            self.notes.push(format!("{why:?}"));
        }

        #[internal]
        pub fn note(&mut self, text: String) {
            self.notes.push(text);
        }

        pub fn balance(&self) -> u64 {
            self.cents
        }

        pub fn notes(&self) -> String {
            Vec::from_iter(self.notes.iter()).join(" ")
        }
    }
}

#[dist_agent::agent("seat")]
mod seat {
    use dist_agent::{Caller, Context};

    pub struct Seat {
        owner: String,
    }

    impl Seat {
        #[internal]
        pub fn take(owner: String) -> Self {
            Self { owner }
        }

        #[internal]
        pub fn free(&mut self, cx: &mut Context<Self>) -> Result<(), String> {
            if !matches!(cx.caller(), Caller::Agent(id) if id.key() == self.owner) {
                return Err("not yours".into());
            }
            cx.erase();
            Ok(())
        }

        pub fn owner(&self) -> String {
            self.owner.clone()
        }
    }
}

const TENANT: &str = "default";
const TIMEOUT: Duration = Duration::from_secs(30);

fn modules() -> Registry {
    let mut modules = registry::<Wallet>();
    modules.register::<Seat>().unwrap();
    modules
}

async fn start(site: &Site, shards: u32) -> Vec<Node> {
    let nodes = site.start_all(|_| modules()).await;
    wallet(&nodes[0].agents, "first").credit(0).timeout(TIMEOUT).await.unwrap();
    wait_for_shards(&nodes[0].kv, shards).await;
    nodes
}

fn wallet(agents: &Agents, key: &str) -> WalletHandle<AgentHandle<Wallet>> {
    agents.get::<Wallet>(TENANT, key).unwrap()
}

fn keys(all: &str) -> Vec<String> {
    all.split_whitespace().map(str::to_owned).collect()
}

/// Returns the agent and the code of a failed call.
#[track_caller]
fn failed<T: std::fmt::Debug>(result: Result<T, AgentError>) -> (String, ErrorCode) {
    let error = result.unwrap_err();
    let AgentError::CallRefused(call) = &error else { panic!("{error}") };
    (call.agent.key().to_owned(), error.code())
}

/// Runs the same calls on a cluster or in the test kit. `$done` completes a call, and `$pass` lets a second pass.
macro_rules! script {
    ($get:ident, $for_batch:ident, $atomically:ident, $done:ident, $pass:expr) => {
        let (ann, bob, cy) = ($get!(Wallet, "ann"), $get!(Wallet, "bob"), $get!(Wallet, "cy"));
        for key in ["bob", "cy", "dan"] {
            $done!($get!(Wallet, key).credit(10)).unwrap();
        }
        assert_eq!($done!(ann.collect(keys("bob cy dan"), 3)), Ok(Ok(9)));
        assert_eq!($done!(ann.collect(keys("bob bob"), 2)), Ok(Ok(13)), "one agent gets two calls");
        assert_eq!($done!(ann.collect(keys("cy bob eve dan"), 4)), Ok(Err(TooLittle(3))), "the first refusal counts");
        assert!($done!($get!(Wallet, "eve").balance()).unwrap_err().is_not_found());
        assert_eq!($done!(ann.relay(keys("bob cy ann dan bob"), 9)), Ok(Ok(())), "calls return to earlier agents");
        assert_eq!($done!(ann.relay(keys("bob cy dan ann"), 3)), Ok(Err(TooLittle(0))), "a nested call refuses");
        assert_eq!($done!(ann.notes()).unwrap(), "+9 +4 +9 -8 +6 -5");
        assert_eq!($done!(bob.notes()).unwrap(), "+10 -3 -2 -2 +8 -7 +4");

        assert_eq!($done!(ann.buy(keys("s1"))), Ok(Ok(())));
        assert_eq!(failed($done!(bob.buy(keys("s2 s1 s3")))), ("s1".into(), ErrorCode::Refused));
        let Err(AgentError::CallRefused(call)) = $done!(bob.give_back("s1".into())) else { panic!("bob has s1") };
        assert_eq!(call.failure::<Seat, String>(), Failure::Refused("not yours".into()));
        let missing = $done!(bob.give_back("s2".into()));
        assert!(!missing.as_ref().unwrap_err().is_not_found(), "bob exists");
        assert_eq!(failed(missing), ("s2".into(), ErrorCode::Refused));
        $pass;
        assert_eq!($done!(ann.give_back("s1".into())), Ok(()));
        assert!($done!(ann.notes()).unwrap().ends_with("-5 -1 got s1 +1"));
        assert!($done!($get!(Seat, "s1").owner()).unwrap_err().is_not_found());

        let many = |count| Vec::from_iter((0..count).map(|at| format!("w{at}")));
        assert_eq!($done!(cy.collect(many(127), 0)), Ok(Ok(8)));
        for (error, text) in [
            ($done!(cy.collect(many(128), 0)).unwrap_err(), "at most 128 calls"),
            ($done!(cy.relay(many(200), 1_000)).unwrap_err(), "at most 128 calls"),
            ($done!(cy.misuse(true)).unwrap_err(), "cannot reach another tenant"),
            ($done!(cy.misuse(false)).unwrap_err(), "cannot have `or_else`"),
        ] {
            assert!(error.code() == ErrorCode::AgentFailed && error.to_string().contains(text), "{error}");
        }

        $done!($get!(Wallet, "boss").ask("ann".into(), "bob".into(), 1)).unwrap();
        $pass;
        $done!($get!(Wallet, "boss").ask("ann".into(), "bob".into(), 100)).unwrap();
        $done!(cy.plan("dan".into(), false)).unwrap();
        $pass;
        $pass;
        assert_eq!($done!($get!(Wallet, "boss").notes()).unwrap(), "paid Refused(TooLittle(7))");

        let of = |key| $for_batch!(Wallet, key);
        let batch = (of("ann").collect(keys("bob"), 2), of("bob").balance(), of("ann").credit(1), of("ann").balance());
        assert_eq!($atomically!(batch), Ok((Ok(18), 5, 19, 19)), "an item ends with its atomic calls");
        assert_eq!(failed($atomically!((of("ann").credit(5), of("bob").debit(6)))), ("bob".into(), ErrorCode::Refused));
        assert_eq!(
            failed($atomically!((of("ann").credit(5), of("eve").balance()))),
            ("eve".into(), ErrorCode::AgentNotFound)
        );
        assert_eq!(
            $atomically!(Vec::from(["ann", "bob", "cy", "dan"].map(|key| of(key).balance()))),
            Ok(vec![19, 5, 9, 7])
        );
    };
}

#[test]
fn the_test_kit_runs_the_script() {
    let agents = TestAgents::new().with::<Wallet>().with::<Seat>();
    macro_rules! get(($type:ty, $key:expr) => { agents.get::<$type>(TENANT, $key) });
    macro_rules! for_batch(($type:ty, $key:expr) => { agents.for_batch::<$type>(TENANT, $key) });
    macro_rules! atomically(($calls:expr) => { agents.atomically($calls) });
    macro_rules! done(($call:expr) => { $call });
    script!(get, for_batch, atomically, done, agents.pass(Duration::from_secs(1)));
}

async fn run_script(agents: &Agents) {
    macro_rules! get(($type:ty, $key:expr) => { agents.get::<$type>(TENANT, $key).unwrap() });
    macro_rules! atomically(($calls:expr) => { agents.atomically($calls).await });
    macro_rules! done(($call:expr) => { $call.timeout(4 * TIMEOUT).await });
    script!(get, get, atomically, done, sleep(Duration::from_secs(1)).await);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn one_shard_and_eight_shards_run_the_script() {
    for (count, shards) in [(1, 1), (3, 8)] {
        let site = Site::real(count, shards);
        let nodes = start(&site, shards).await;
        let client = site.client("app").await;
        Box::pin(run_script(if count == 1 { &nodes[0].agents } else { &client })).await;
        client.shutdown().await;
        stop_all(nodes).await;
    }
}

#[tokio::test(start_paused = true)]
async fn one_key_covers_a_transaction_and_its_refusal() {
    for shards in [1, 8] {
        let nodes = start(&Site::new(1, shards), shards).await;
        let agents = &nodes[0].agents;
        let (ann, bob) = (wallet(agents, "ann"), wallet(agents, "bob"));
        for _ in 0..2 {
            assert_eq!(ann.collect(keys("bob"), 5).run_once("refused").await, Ok(Err(TooLittle(0))));
            let refused = agents.atomically((ann.credit(1), bob.debit(1_000))).run_once("refused batch").await;
            assert_eq!(failed(refused), ("bob".into(), ErrorCode::Refused));
            bob.credit(1_000).await.unwrap();
        }
        for _ in 0..2 {
            assert_eq!(ann.collect(keys("bob"), 5).run_once("paid").await, Ok(Ok(5)));
            assert_eq!(agents.atomically((ann.credit(1), bob.debit(1))).run_once("batch").await, Ok((6, Ok(1_994))));
        }
        let other = agents.atomically((ann.credit(2), bob.debit(2))).run_once("batch").await;
        assert_eq!(other.unwrap_err().code(), ErrorCode::IdempotencyConflict);
        assert_eq!(agents.atomically((ann.balance(), bob.balance())).await, Ok((6, 1_994)));
        agents.forget(&AgentId::of(TENANT, "wallet", "ann").unwrap(), TIMEOUT).await.unwrap();
        let refused = agents.atomically((ann.credit(1), bob.debit(1_000))).run_once("refused batch").await;
        assert!(matches!(refused, Err(AgentError::AlreadyRefused { .. })), "{refused:?}");
        let give_back = async || ann.give_back("missing".into()).run_once("no seat").await;
        assert_eq!(failed(give_back().await), ("missing".into(), ErrorCode::Refused));
        agents.forget(&AgentId::of(TENANT, "wallet", "ann").unwrap(), TIMEOUT).await.unwrap();
        let refused = give_back().await;
        assert!(matches!(refused, Err(AgentError::AlreadyRefused { .. })), "{refused:?}");
        stop_all(nodes).await;
    }
}

#[tokio::test(start_paused = true)]
async fn new_agents_of_a_transaction_count_towards_their_tenant() {
    let nodes = start(&Site::new(1, 4), 4).await;
    let agents = &nodes[0].agents;
    agents.quotas().put("small", Some(5), TIMEOUT).await.unwrap();
    let ann = agents.get::<Wallet>("small", "ann").unwrap();
    ann.credit(10).await.unwrap();
    assert_eq!(ann.buy(keys("s1 s2 s3")).timeout(TIMEOUT).await, Ok(Ok(())));
    let error = ann.buy(keys("s4 s5")).timeout(TIMEOUT).await.unwrap_err();
    assert!([ErrorCode::QuotaLimitReached, ErrorCode::Overloaded].contains(&error.code()), "{error}");
    assert_eq!(ann.buy(keys("s5")).timeout(TIMEOUT).await, Ok(Ok(())));
    eventually("the count", 5, async || agents.quotas().get("small", TIMEOUT).await.unwrap().count).await;
    assert_eq!(ann.balance().await, Ok(6));
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn a_history_shows_the_other_agents_and_a_rewind_skips_them() {
    let nodes = start(&Site::new(1, 8), 8).await;
    let (agents, id) = (&nodes[0].agents, |key| AgentId::of(TENANT, "wallet", key).unwrap());
    agents.keep_history("*", Duration::from_secs(3_600), TIMEOUT).await.unwrap();
    for key in ["ann", "bob", "cy", "dan"] {
        wallet(agents, key).credit(10).await.unwrap();
    }
    let before =
        agents.history(&id("dan"), None, 1, TIMEOUT).await.unwrap().changes[0].time + Duration::from_millis(500);
    sleep(Duration::from_secs(1)).await;
    wallet(agents, "ann").collect(keys("bob"), 1).await.unwrap().unwrap();
    agents.atomically((wallet(agents, "cy").credit(1), wallet(agents, "dan").debit(1))).await.unwrap().1.unwrap();
    agents.atomically((wallet(agents, "ann").balance(), wallet(agents, "dan").balance())).await.unwrap();
    for (key, other) in [("ann", "bob"), ("bob", "ann"), ("cy", "dan"), ("dan", "cy")] {
        let changes = agents.history(&id(key), None, 10, TIMEOUT).await.unwrap().changes;
        assert_eq!(Vec::from_iter(changes.iter().map(|it| it.together.clone())), [vec![id(other)], vec![]], "{key}");
        let rewound = Histories::new(agents).rewind(&id(key), before, changes[0].id, false, TIMEOUT).await;
        assert_eq!(rewound, Ok(Rewound::HasEffects), "{key}");
    }
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn an_upgrade_rejects_transactions_until_it_is_released() {
    let nodes = start(&Site::new(1, 1).upgraded(), 1).await;
    let agents = &nodes[0].agents;
    let (ann, bob) = (wallet(agents, "ann"), wallet(agents, "bob"));
    bob.credit(10).await.unwrap();
    ann.plan("bob".into(), false).await.unwrap();
    let error = ann.collect(keys("bob"), 2).run_once("k").await.unwrap_err();
    assert_eq!(error.code(), ErrorCode::UpgradePending, "{error}");
    let error = agents.atomically((ann.credit(1), bob.debit(1))).await.unwrap_err();
    assert_eq!(error.code(), ErrorCode::UpgradePending, "{error}");
    sleep(Duration::from_secs(2)).await;
    assert_eq!((ann.balance().await, bob.balance().await), (Ok(0), Ok(10)));
    nodes[0].kv.fleet().release_upgrade(TIMEOUT).await.unwrap();
    eventually("the timer fires", Ok(9), async || bob.balance().await).await;
    assert_eq!(ann.collect(keys("bob"), 2).run_once("k").await, Ok(Ok(3)));
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn a_constantly_locked_agent_answers_queries_and_fires_timers() {
    keep_locked(Site::new(3, 4), Duration::from_secs(1)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_constantly_locked_agent_also_works_in_real_time() {
    keep_locked(Site::real(3, 4), TIMEOUT).await;
}

/// Each query must take less than `limit`.
async fn keep_locked(site: Site, limit: Duration) {
    let nodes = start(&site, 4).await;
    let (agents, has_ended) = (&nodes[0].agents, Cell::new(false));
    let shard_of = |key: &str| nodes[0].kv.shard_of(AGENTS_KEYSPACE, &format!("{TENANT}/wallet/{key}"));
    let far = (0..).map(|at| format!("w{at}")).find(|key| shard_of(key) != shard_of("busy")).unwrap();
    for key in [&far[..], "tenant"] {
        wallet(agents, key).credit(100).await.unwrap();
    }
    let lock_again = async |_| {
        while !has_ended.get() {
            wallet(agents, "busy").collect(vec![far.clone()], 0).timeout(TIMEOUT).await.unwrap().unwrap();
        }
    };
    let check = async {
        wallet(agents, "busy").plan("tenant".into(), true).await.unwrap();
        let (began, busy) = (tokio::time::Instant::now(), wallet(&nodes[1].agents, "busy"));
        eventually("three runs", true, async || busy.balance().timeout(limit).await.unwrap() >= 3).await;
        assert!(began.elapsed() < 6 * limit, "{:?}", began.elapsed());
        has_ended.set(true);
    };
    join(join_all((0..8).map(lock_again)), check).await;
    stop_all(nodes).await;
}

#[test]
fn a_timer_with_atomic_calls_runs_only_as_it_is_set_now() {
    let agents = TestAgents::new().with::<Wallet>();
    let [ann, bob, cy] = ["ann", "bob", "cy"].map(|key| agents.get::<Wallet>(TENANT, key));
    assert_eq!((bob.credit(10), cy.credit(10)), (Ok(10), Ok(10)));
    agents.hold_calls();
    ann.plan("bob".into(), true).unwrap();
    agents.pass(Duration::from_millis(5_500));
    assert_eq!(agents.held_calls().len(), 1, "the timer skips its periods while a run waits");
    ann.plan("cy".into(), false).unwrap();
    agents.pass(Duration::from_secs(2));
    agents.deliver_all();
    assert_eq!((ann.balance(), bob.balance(), cy.balance()), (Ok(1), Ok(10), Ok(9)));
}

#[tokio::test(start_paused = true)]
async fn a_refused_timer_leaves_one_letter_that_can_be_sent_again() {
    let nodes = start(&Site::new(1, 4), 4).await;
    let (agents, id) = (&nodes[0].agents, AgentId::of(TENANT, "wallet", "ann").unwrap());
    wallet(agents, "ann").plan("bob".into(), false).await.unwrap();
    eventually("a letter", 1, async || agents.dead_letters(&id, TIMEOUT).await.unwrap().len()).await;
    let reason = &agents.dead_letters(&id, TIMEOUT).await.unwrap()[0].reason;
    assert!(reason.starts_with("refused") && reason.ends_with("at default/wallet/bob"), "{reason}");
    wallet(agents, "bob").credit(5).await.unwrap();
    agents.send_dead_letters(&id, TIMEOUT).await.unwrap();
    eventually("the rent", Ok(4), async || wallet(agents, "bob").balance().await).await;
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn a_transaction_that_exceeds_a_log_entry_is_rejected() {
    let nodes = start(&Site::new(3, 2), 2).await;
    let shard_of = |key: &String| nodes[0].kv.shard_of(AGENTS_KEYSPACE, &format!("{TENANT}/wallet/{key}"));
    let (all, first) = ((0..).map(|at| format!("w{at}")), "first".to_owned());
    let near = Vec::from_iter(all.clone().filter(|key| shard_of(key) == shard_of(&first)).take(10));
    let far = all.clone().find(|key| shard_of(key) != shard_of(&first)).unwrap();
    let first = wallet(&nodes[0].agents, &first);
    let error = first.flood(near, far).timeout(TIMEOUT).await.unwrap_err();
    assert!(!error.is_unknown() && error.to_string().contains("split it"), "{error}");
    assert_eq!(first.credit(1).await, Ok(1));
    stop_all(nodes).await;
}
