//! Many shards share the nodes evenly, and reading all of them takes few requests.

use std::time::Duration;

use futures_util::future::try_join_all;
use raft_fleet::info::GroupState;
use raft_kv::{KeyedTypes, KeyedValue, Kv, Outcome, Policy};
use testkit::recorder::Recorded;
use tokio::time::sleep;

use crate::harness::{DEADLINE, WAIT, connect, simulated, start_all_with, stop_all};

raft_kv::rafted_value::messages! { struct Mark {} }

impl KeyedValue for Mark {
    const NAME: &'static str = "mark";
    type Command = ();
    type Reply = ();
    type Query = ();
    type Answer = ();

    fn command(_: Option<&Self>, _: &str, (): ()) -> Outcome<Self, ()> {
        Outcome::set(Self {}, ())
    }

    fn query(&self, _: &str, (): ()) {}
}

#[tokio::test(start_paused = true)]
async fn a_fixed_number_of_shards_gets_even_leaders_and_is_listed_without_a_round_per_shard() {
    let recorded = Recorded::default();
    let _guard = metrics::set_default_local_recorder(&recorded);
    let world = simulated(3);
    let nodes = start_all_with(&world, || KeyedTypes::new().with::<Mark>()).await;
    let marks = nodes[0].create_keyspace::<Mark>("marks", Policy::new().with_shards(9..=9).unwrap()).await.unwrap();
    let keys = Vec::from_iter((10..50).map(|key: u32| key.to_string()));
    try_join_all(keys.iter().map(|key| marks.command(key, ()).timeout(DEADLINE).into_future())).await.unwrap();
    let led = |kv: &Kv| kv.fleet().led_groups().iter().filter(|led| led.type_name == "kv.shard.mark").count();
    WAIT.until("each node leads three shards", async || nodes.iter().all(|kv| led(kv) == 3)).await;

    let client = connect(&world, "app").await.keyspace::<Mark>("marks");
    assert_eq!(client.list("", None, 100).await.unwrap().keys, keys);
    sleep(Duration::from_secs(3)).await;
    let rounds = || recorded.number("rafted_value_read_rounds_total", &[("type", "kv.shard.mark")]);
    let before = rounds();
    for keyspace in [&marks, &client] {
        assert_eq!(keyspace.list("", None, 100).await.unwrap().keys, keys);
    }
    assert!(before.is_some() && rounds() == before, "{before:?} rounds became {:?}", rounds());
    let mut shards = nodes[0].fleet().groups().into_iter().filter(|group| group.type_name == "kv.shard.mark");
    assert!(shards.all(|group| group.state == GroupState::Hibernating));
    stop_all(nodes).await;
}
