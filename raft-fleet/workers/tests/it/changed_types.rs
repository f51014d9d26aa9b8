//! Tests nodes whose workers have types of the same name and size, but with swapped fields.

use fleet_workers::{Attached, RegistryError, Workers};
use raft_fleet::rafted_value::messages;
use testkit::fleet::shutdown_all;

use crate::nodes::{eventually, simulated, within};

messages! {
    pub struct Pay { account: u64, cents: u64 }
}

mod swapped {
    raft_fleet::rafted_value::messages! {
        pub struct Pay { pub cents: u64, pub account: u64 }
    }
}

type Old = Attached<Pay>;
type Swapped = Attached<swapped::Pay>;

const DIFFERENCE: &str = "`Pay` had `account` before `cents`";

#[tokio::test(start_paused = true)]
async fn groups_and_registries_refuse_a_node_with_swapped_fields() {
    let world = simulated(3);
    let fleets = world.start_all(0..3).await;
    let old = Workers::builder().fleet(&fleets[0]).kind::<Old>().start().await.unwrap();
    let new = Workers::builder().fleet(&fleets[1]).kind::<Swapped>().start().await.unwrap();

    let (inbox, local, mut undelivered) = (old.attach::<Pay, ()>(), old.group::<Old>("tills"), old.undelivered());
    local.join(&inbox.myself());
    let (tills, pay) = (new.group::<Swapped>("tills"), swapped::Pay { cents: 500, account: 7 });
    eventually("the member is known", || tills.members().len() == 1).await;
    let till = tills.members().remove(0);
    let error = within("a refusal", till.ask(pay.clone())).await.unwrap_err();
    assert!(error.is_not_happened() && error.to_string().contains(DIFFERENCE), "{error}");
    assert!(till.try_tell(pay).is_ok());
    let why = within("an undelivered message", undelivered.recv()).await.why;
    assert!(why.contains(DIFFERENCE), "{why}");

    let _open = within("the registry", old.registry::<Old>(&fleets[0], "tills")).await.unwrap();
    let error = within("a refusal", new.registry::<Swapped>(&fleets[1], "tills")).await.unwrap_err();
    assert!(matches!(error, RegistryError::OtherTypes { .. }) && error.to_string().contains(DIFFERENCE), "{error}");
    shutdown_all(fleets).await;
}
