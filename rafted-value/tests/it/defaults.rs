//! Tests a value that sets no option.

use std::time::Duration;

use rafted_value::error::{NotHappened, StartError};
use rafted_value::{
    AppliedCommand, CommandError, Context, LeaderHook, Leading, LogTime, Replica, Store, Value, messages, versions,
};
use tokio::sync::mpsc;
use tokio::time::sleep;

use crate::changed_code::{Nodes, stop_all};
use crate::cluster::WAIT;
use crate::site::Site;

messages! {
    #[derive(Default)]
    struct Bank { cents: u64, notes: String }
    enum Order { Pay(u64), Note(u32), Panic, AdvanceTime }
}

impl Bank {
    fn run(&mut self, context: &Context<'_>, order: Order) -> u64 {
        self.cents += 1;
        match order {
            Order::Pay(cents) => context.tell_hook(cents, 8),
            Order::Note(bytes) => self.notes = "n".repeat(bytes as usize),
            Order::Panic => panic!("half of a transfer"),
            Order::AdvanceTime => context.advance_log_time(context.log_time()),
        }
        self.cents
    }
}

impl Value for Bank {
    versions!();
    type Command = Order;
    type Reply = u64;
    type Query = ();
    type Answer = (u64, LogTime);

    fn command_in(&mut self, context: &Context<'_>, order: Order) -> u64 {
        self.run(context, order)
    }

    fn query(&self, (): ()) -> Self::Answer {
        unreachable!()
    }

    fn query_in(&self, context: &Context<'_>, (): ()) -> Self::Answer {
        (self.cents, context.log_time())
    }
}

messages! { #[derive(Default)] struct ReplayedBank { cents: u64, notes: String } }

impl Value for ReplayedBank {
    versions!();
    const RUNS_ON_LEADER: bool = false;
    type Command = Order;
    type Reply = u64;
    type Query = ();
    type Answer = u64;

    fn command_in(&mut self, context: &Context<'_>, order: Order) -> u64 {
        let mut bank = Bank { cents: self.cents, notes: std::mem::take(&mut self.notes) };
        let reply = bank.run(context, order);
        *self = Self { cents: bank.cents, notes: bank.notes };
        reply
    }

    fn query(&self, (): ()) -> u64 {
        self.cents
    }
}

struct Payments(mpsc::UnboundedSender<(u64, Vec<u64>)>);

impl LeaderHook<Bank> for Payments {
    async fn command_applied(&self, _: &Leading<Bank>, applied: &AppliedCommand<Bank>) {
        self.0.send((applied.reply, applied.told().copied().collect())).unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_command_changes_nothing_and_a_hook_gets_its_data() {
    let (site, (sender, mut payments)) = (Site::memory(), mpsc::unbounded_channel());
    let endpoint = site.endpoint("n1").await;
    let builder = Replica::<Bank>::builder("g").member("n1", endpoint.local_address()).hook(Payments(sender));
    let bank = builder.start(&Store::memory_simulated("n1"), &endpoint).await.unwrap();
    for (order, text) in [(Order::Panic, "half of a transfer"), (Order::AdvanceTime, "`RUNS_ON_LEADER`")] {
        let error = bank.command(order).await.unwrap_err();
        assert!(matches!(&error, CommandError::Failed(why) if why.contains(text)), "{error}");
    }
    let replies = tokio::join!(biased; bank.command(Order::Pay(70)), bank.command(Order::Pay(80)));
    assert_eq!(replies, (Ok(1), Ok(2)));
    assert_eq!([payments.recv().await, payments.recv().await], [Some((1, vec![70])), Some((2, vec![80]))]);
    bank.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn the_time_of_a_query_advances_in_an_idle_group() {
    let nodes = Nodes::new().await;
    let banks = nodes.start_all::<Bank>(false).await;
    banks[0].command(Order::Pay(1)).await.unwrap();
    let (_, before) = banks[0].query(()).await.unwrap();
    sleep(Duration::from_secs(30)).await;
    assert!(banks[0].query(()).await.unwrap().1 >= before + Duration::from_secs(29));
    stop_all(&banks).await;
}

#[tokio::test(start_paused = true)]
async fn health_reports_a_large_value_before_its_commands_are_refused() {
    let nodes = Nodes::new().await;
    let banks = nodes.start_all::<Bank>(false).await;
    let problems = async || banks[1].health().await.problems;
    banks[0].command(Order::Note(1 << 20)).await.unwrap();
    let problem = WAIT.until("the value is reported", async || problems().await.pop()).await;
    assert_eq!((problem.code, problem.is_critical), ("value_large", false));
    let refusal = banks[0].command(Order::Note(8 << 20)).await.unwrap_err();
    assert!(matches!(refusal, CommandError::NotHappened(NotHappened::Malformed(_))), "{refusal}");
    for text in [problem.message, refusal.to_string()] {
        assert!(text.contains("raft-kv") && text.contains("RUNS_ON_LEADER: bool = false"), "{text}");
    }
    assert_eq!(banks[0].command(Order::Note(0)).await, Ok(2));
    WAIT.until("the report ends", async || problems().await.is_empty()).await;
    stop_all(&banks).await;
}

#[tokio::test(start_paused = true)]
async fn a_stored_value_that_is_too_large_for_the_leader_is_refused_and_kept() {
    let nodes = Nodes::new().await;
    let (endpoint, store) = &nodes.0[0];
    let old = Replica::<ReplayedBank>::builder("g").member("n1", endpoint.local_address());
    let old = old.start(store, endpoint).await.unwrap();
    assert_eq!(old.command(Order::Note(8 << 20)).await, Ok(1));
    let mut export = Vec::new();
    old.export(&mut export).await.unwrap();
    old.shutdown().await;

    let new = |group| Replica::<Bank>::builder(group).member("n1", endpoint.local_address());
    let refusal = new("g").start(store, endpoint).await.unwrap_err();
    assert!(matches!(&refusal, StartError::Invalid(why) if why.contains("RUNS_ON_LEADER: bool = false")), "{refusal}");
    let refusal = new("copy").import(&export[..], store, endpoint).await.unwrap_err().to_string();
    assert!(refusal.contains("RUNS_ON_LEADER: bool = false"), "{refusal}");
    let old = Replica::<ReplayedBank>::builder("g").member("n1", endpoint.local_address());
    let old = old.start(store, endpoint).await.unwrap();
    assert_eq!(old.query(()).await, Ok(1));
    old.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_size_behind_an_alias_is_refused_at_the_start() {
    type Count = usize;
    messages! { #[derive(Default)] struct Counter { count: Count } }
    impl Value for Counter {
        type Command = ();
        type Reply = ();
        type Query = ();
        type Answer = ();
        fn query(&self, (): ()) {}
    }
    let endpoint = Site::memory().endpoint("n1").await;
    let builder = Replica::<Counter>::builder("g").member("n1", endpoint.local_address());
    let refusal = builder.start(&Store::memory_simulated("n1"), &endpoint).await.unwrap_err().to_string();
    assert!(refusal.contains("`Counter` has a `usize`") && refusal.contains("instead of an alias"), "{refusal}");
}

#[tokio::test(start_paused = true)]
async fn health_reports_a_value_that_grows_beside_an_old_member() {
    let nodes = Nodes::new().await;
    let old = [nodes.start::<ReplayedBank>(0, false).await, nodes.start::<ReplayedBank>(1, false).await];
    let new = nodes.start::<Bank>(2, false).await;
    old[0].command(Order::Note(1 << 20)).await.unwrap();
    WAIT.until("a report", async || new.health().await.problems.iter().any(|it| it.code == "value_large")).await;
    new.shutdown().await;
    stop_all(&old).await;
}

/// Declares one release of a value, in a module of its own.
macro_rules! account {
    ($release:ident, $($field:tt)*) => {
        mod $release {
            rafted_value::messages! { #[derive(Default)] pub struct Account { cents: u64, $($field)* } }

            impl rafted_value::Value for Account {
                rafted_value::versions!();
                type Command = u64;
                type Reply = ();
                type Query = ();
                type Answer = ();

                fn command(&mut self, cents: u64) {
                    self.cents += cents;
                }

                fn query(&self, (): ()) {}
            }
        }
    };
}
account!(no_limit,);
account!(low_limit, #[since(2, default = 5)] limit: u64);
account!(high_limit, #[since(2, default = 7)] limit: u64);

#[tokio::test(start_paused = true)]
async fn another_default_is_refused_before_any_command_of_its_version() {
    let nodes = Nodes::new().await;
    let (endpoint, store) = &nodes.0[0];
    let address = endpoint.local_address();
    let first = Replica::<no_limit::Account>::builder("g").member("n1", address).start(store, endpoint).await.unwrap();
    first.command(100).await.unwrap();
    first.shutdown().await;
    let low = || Replica::<low_limit::Account>::builder("g").member("n1", address).start(store, endpoint);
    low().await.unwrap().shutdown().await;
    let high = Replica::<high_limit::Account>::builder("g").member("n1", address).start(store, endpoint);
    let refusal = high.await.unwrap_err().to_string();
    assert!(refusal.contains("`Account::limit` was `u64 = 5`, and is `u64 = 7`"), "{refusal}");
    low().await.unwrap().shutdown().await;
}
