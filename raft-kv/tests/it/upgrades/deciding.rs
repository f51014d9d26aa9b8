//! Tests that the leader still decides commands and timeouts while its shard writes an older version.

use std::time::Duration;

use raft_kv::{
    Decided, Deciding, KeyedTypes, KeyedValue, Next, OlderForm, OlderForms, Outcome, Policy, written_version,
};
use rafted_value::{Context, Forms, LogTime};

use crate::harness::{eventually, simulated, start_with, stop, within};

rafted_value::messages! {
    /// For each command, the versions in which it was decided and applied. An undecided command has 0.
    pub struct Versions(Vec<(u32, u32)>);
}

impl KeyedValue for Versions {
    const NAME: &'static str = "versions";
    const VERSION: u32 = 2;
    const DECIDES: bool = true;
    const DECIDES_SINCE: u32 = 1;
    type Command = u32;
    type Reply = ();
    type Query = ();
    type Answer = Vec<(u32, u32)>;

    /// The upgrade to version 2 is never released.
    fn version_in(_: u32) -> u32 {
        1
    }

    fn older<F: OlderForms<Self>>(_: u32, forms: F) -> F::Found {
        forms.form::<Self>()
    }

    fn decide(deciding: &Deciding<'_, Self>, key: &str, _: u32) -> Decided<Self> {
        Self::decide_timeout(deciding, key)
    }

    fn decide_timeout(deciding: &Deciding<'_, Self>, _: &str) -> Decided<Self> {
        Decided::Command { command: written_version(&deciding.context), next: Next::Keep }
    }

    fn command(_: Option<&Self>, _: &str, _: u32) -> Outcome<Self, ()> {
        unreachable!("shards call `command_in`")
    }

    fn command_in(context: &Context<'_>, current: Option<&Self>, _: &str, decided: u32) -> Outcome<Self, ()> {
        let earlier = current.into_iter().flat_map(|known| known.0.clone());
        Outcome::set(Self(earlier.chain([(decided, written_version(context))]).collect()), ())
    }

    fn query(&self, _: &str, (): ()) -> Self::Answer {
        self.0.clone()
    }

    fn deadline(&self) -> Option<LogTime> {
        (self.0.len() == 1).then(|| LogTime::from_millis(1))
    }
}

impl OlderForm<Self> for Versions {
    type Command = u32;

    fn upgrade(self) -> Self {
        self
    }

    fn upgrade_command(command: u32) -> u32 {
        command
    }

    fn downgrade_command(command: &u32) -> Option<u32> {
        Some(*command)
    }
}

#[tokio::test(start_paused = true)]
async fn commands_and_timeouts_are_decided_in_the_older_version_during_an_upgrade() {
    let kv = start_with(&simulated(1), 0, KeyedTypes::new().with::<Versions>()).await;
    eventually("the newest formats", || kv.fleet().written_forms() == Forms::NEWEST).await;
    kv.follow_ticks(Duration::from_millis(100));
    kv.put_keyspace("v", Versions::NAME, Policy::new().with_shards(1..=1).unwrap()).await.unwrap();
    let keys = kv.keyspace::<Versions>("v");
    keys.command("k", 0).await.unwrap();
    let timed_out = async {
        while keys.query("k", ()).await.unwrap().len() < 2 {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    within("the timeout", timed_out).await;
    assert_eq!(keys.query("k", ()).await, Ok(vec![(1, 1); 2]));
    stop(kv).await;
}
