//! Tests nodes whose workers have types of the same name and size, but with swapped fields or a further variant.

use std::marker::PhantomData;

use fleet_workers::errors::RegistryError;
use fleet_workers::{Attached, Failure, Inbox, Nodes, Worker, WorkerContext, Workers};
use raft_fleet::rafted_value::messages;
use testkit::fleet::shutdown_all;

use crate::nodes::{eventually, simulated, within};

messages! {
    pub struct Pay { account: u64, cents: u64 }
    pub enum Order { Add(u32) }
}

mod changed {
    raft_fleet::rafted_value::messages! {
        pub struct Pay { pub cents: u64, pub account: u64 }
        pub enum Order { Add(u32), #[since(2)] Scale(u16) }
    }
}

/// A worker with the arguments `A`, which answers each message `M`.
struct Till<A, M>(PhantomData<(A, M)>);

impl<A: Send + Sync + 'static, M: Send + 'static> Worker for Till<A, M> {
    const KIND: &'static str = "till";
    type Args = A;
    type Message = M;
    type Reply = ();
    type State = ();

    async fn start(_: &A, _: &WorkerContext<Self>) -> Result<Self, Failure> {
        Ok(Till(PhantomData))
    }

    async fn run(&mut self, inbox: &mut Inbox<Self>) -> Result<(), Failure> {
        while let Some(received) = inbox.recv().await {
            received.reply(());
        }
        Ok(())
    }
}

type Old = Attached<Pay>;
type Swapped = Attached<changed::Pay>;

const DIFFERENCE: &str = "`Pay` had `account` before `cents`";

#[tokio::test(start_paused = true)]
async fn swapped_fields_are_refused_and_a_further_variant_is_not() {
    let world = simulated(3);
    let fleets = world.start_all(0..3).await;
    let old = Workers::builder().fleet(&fleets[0]).kind::<Old>().start().await.unwrap();
    let new = Workers::builder().fleet(&fleets[1]).kind::<Swapped>().start().await.unwrap();

    let (inbox, local, mut undelivered) = (old.attach::<Pay, ()>(), old.group::<Old>("tills"), old.undelivered());
    local.join(&inbox.myself());
    let (tills, pay) = (new.group::<Swapped>("tills"), changed::Pay { cents: 500, account: 7 });
    eventually("the member is known", || tills.members().len() == 1).await;
    let till = tills.members().remove(0);
    let error = within("a refusal", till.ask(pay.clone())).await.unwrap_err();
    assert!(error.is_not_happened() && error.to_string().contains(DIFFERENCE), "{error}");
    assert!(till.try_tell(pay.clone()).is_ok());
    let why = within("an undelivered message", undelivered.recv()).await.why;
    assert!(why.contains(DIFFERENCE), "{why}");

    // Nodes with different messages share their names.
    let sessions = within("the registry", old.registry::<Old>(&fleets[0], "sessions")).await.unwrap();
    let _inbox = within("a name", sessions.attach("ann")).await.unwrap();
    let others = within("the registry", new.registry::<Swapped>(&fleets[1], "sessions")).await.unwrap();
    let ann = within("the name", others.whereis("ann")).await.unwrap().unwrap();
    let error = within("a refusal", ann.ask(pay)).await.unwrap_err();
    assert!(error.is_not_happened() && error.to_string().contains(DIFFERENCE), "{error}");

    let _open = within("the registry", old.registry::<Till<Pay, Order>>(&fleets[0], "tills")).await.unwrap();
    let extended = new.registry::<Till<Pay, changed::Order>>(&fleets[1], "tills").nodes(Nodes::named("n0"));
    let extended = within("the registry", extended).await.unwrap();
    let till = within("a worker", extended.register("first", &Pay { account: 7, cents: 0 })).await.unwrap();
    within("a reply", till.ask(changed::Order::Add(1))).await.unwrap();
    assert!(within("a refusal", till.ask(changed::Order::Scale(2))).await.unwrap_err().is_not_happened());

    let third = Workers::builder().fleet(&fleets[2]).start().await.unwrap();
    let error =
        within("a refusal", third.registry::<Till<changed::Pay, Order>>(&fleets[2], "tills")).await.unwrap_err();
    assert!(matches!(error, RegistryError::OtherTypes { .. }) && error.to_string().contains(DIFFERENCE), "{error}");
    shutdown_all(fleets).await;
}
