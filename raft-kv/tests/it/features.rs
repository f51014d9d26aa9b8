//! Tests rows, expiry and histories as a user has them. This file uses only documented items.

use std::ops::Bound::Unbounded;
use std::time::Duration;

use raft_kv::rafted_value::{Context, LogTime, messages};
use raft_kv::{ALL_GROUPS, Expiry, History, KeyedTypes, KeyedValue, Keyspace, KvError, Outcome, Policy, Rows};
use tokio::time::sleep;

use crate::harness::{DEADLINE, WAIT, simulated, start_all_with, stop_all};
use crate::values::List;

const HOUR: Duration = Duration::from_secs(3_600);

messages! {
    #[derive(Default)]
    struct Cart { items: Rows, last: String, until: Option<LogTime> }
    /// Adds an item. The cart expires after this many ms.
    struct Add(String, u64);
    /// A value whose commands run on the leader.
    struct Note(String);
}

impl KeyedValue for Cart {
    raft_kv::versions!();
    const NAME: &'static str = "cart";
    const RUNS_ON_LEADER: bool = false;
    const EXPIRY: Option<&'static dyn Expiry<Self>> = Some(&Carts);
    const HISTORY: Option<&'static dyn History<Self>> = Some(&Carts);
    type Command = Add;
    /// The number of items.
    type Reply = u64;
    type Query = ();
    type Answer = String;

    fn command_in(context: &Context<'_>, current: Option<&Self>, key: &str, Add(item, ms): Add) -> Outcome<Self, u64> {
        let mut next = current.cloned().unwrap_or_default();
        let mut items = next.items.open(context, key, "items");
        items.put(item.as_bytes(), b"").unwrap();
        let count = items.len();
        next.items.store(context, "items", items).unwrap();
        (next.last, next.until) = (item, Some(context.log_time() + Duration::from_millis(ms)));
        Outcome::set(next, count)
    }

    fn query_in(&self, context: &Context<'_>, key: &str, (): ()) -> String {
        let items = self.items.open(context, key, "items");
        Vec::from_iter(items.range(Unbounded, Unbounded).map(|(item, _)| String::from_utf8(item).unwrap())).join(" ")
    }

    fn query(&self, _: &str, (): ()) -> String {
        unreachable!("shards call `query_in`")
    }

    fn rows(&self) -> Option<&Rows> {
        Some(&self.items)
    }

    fn rows_mut(&mut self) -> Option<&mut Rows> {
        Some(&mut self.items)
    }
}

struct Carts;

impl Expiry<Cart> for Carts {
    fn deadline(&self, cart: &Cart) -> Option<LogTime> {
        cart.until
    }

    fn first_version(&self) -> u32 {
        1
    }
}

impl History<Cart> for Carts {
    fn entry(&self, _: &Context<'_>, _: &str, _: Option<&Cart>, after: Option<&Cart>) -> Vec<u8> {
        let text = after.map_or("removed", |cart| cart.last.as_str());
        assert_ne!(text, "poison", "planned");
        text.into()
    }
}

impl KeyedValue for Note {
    const NAME: &'static str = "note";
    const HISTORY: Option<&'static dyn History<Self>> = Some(&Notes);
    type Command = String;
    type Reply = ();
    type Query = ();
    type Answer = ();

    fn command(_: Option<&Self>, _: &str, text: String) -> Outcome<Self, ()> {
        if text.is_empty() { Outcome::remove(()) } else { Outcome::set(Self(text), ()) }
    }

    fn query(&self, _: &str, (): ()) {}
}

struct Notes;

impl History<Note> for Notes {
    fn entry(&self, _: &Context<'_>, _: &str, before: Option<&Note>, after: Option<&Note>) -> Vec<u8> {
        [before, after].map(|note| note.map_or("nothing", |note| note.0.as_str())).join(" to ").into_bytes()
    }
}

async fn add(carts: &Keyspace<Cart>, key: &str, item: &str, lifetime: Duration) -> u64 {
    carts.command(key, Add(item.into(), lifetime.as_millis() as u64)).timeout(DEADLINE).await.unwrap()
}

async fn entries<K: KeyedValue>(keyspace: &Keyspace<K>, key: &str, after: u64) -> Vec<String> {
    let changes = keyspace.history(key, after).timeout(DEADLINE).await.unwrap();
    changes.into_iter().map(|change| String::from_utf8(change.entry).unwrap()).collect()
}

fn policy(shards: u32) -> Policy {
    Policy::builder().shards(shards..=shards).cool_down(Duration::from_secs(1)).build().unwrap()
}

#[tokio::test(start_paused = true)]
async fn rows_and_histories_move_with_their_keys_and_values_expire() {
    let world = simulated(3);
    let nodes = start_all_with(&world, || KeyedTypes::new().with::<Cart>().with::<List>()).await;
    let carts = nodes[0].open_keyspace::<Cart>("carts", policy(1)).await.unwrap();

    let error = carts.history("ann", 0).timeout(DEADLINE).await.unwrap_err();
    assert!(error.to_string().contains("call `keep_history`"), "{error}");
    let error = nodes[0].keyspace::<List>("lists").keep_history(ALL_GROUPS, HOUR).await.unwrap_err();
    assert!(error.to_string().contains("set `KeyedValue::HISTORY`"), "{error}");
    carts.keep_history(ALL_GROUPS, HOUR).timeout(DEADLINE).await.unwrap();

    let keys = Vec::from_iter((0..8).map(|number| format!("cart {number}")));
    for key in &keys {
        assert_eq!((add(&carts, key, "tea", HOUR).await, add(&carts, key, "milk", HOUR).await), (1, 2));
    }
    nodes[0].set_policy("carts", policy(2)).await.unwrap();
    WAIT.until("the split", async || {
        nodes[0].keyspace_info("carts").await.is_ok_and(|info| info.shards == 2 && info.moves == 0)
    })
    .await;
    for key in &keys {
        assert_eq!(carts.query(key, ()).timeout(DEADLINE).await.unwrap(), "milk tea");
        assert_eq!(entries(&carts, key, 0).await, ["tea", "milk"]);
    }
    let first = carts.history(&keys[0], 0).await.unwrap().remove(0);
    assert_eq!(entries(&carts, &keys[0], first.version).await, ["milk"]);

    // The cart is missing as soon as it has expired, whether or not its timeout has run.
    add(&carts, "ann", "tea", Duration::from_millis(1)).await;
    sleep(Duration::from_millis(50)).await;
    assert_eq!(add(&carts, "ann", "milk", Duration::from_secs(2)).await, 1);
    WAIT.until("the removal", async || entries(&carts, "ann", 0).await.len() == 4).await;
    assert_eq!(entries(&carts, "ann", 0).await, ["tea", "removed", "milk", "removed"]);
    assert!(matches!(carts.query("ann", ()).await, Err(KvError::KeyNotFound { .. })));

    add(&carts, "bob", "poison", HOUR).await;
    assert_eq!(carts.query("bob", ()).await.unwrap(), "poison");
    assert_eq!(carts.remove_prefix("bob").await.unwrap(), 1);
    assert_eq!(entries(&carts, "bob", 0).await, ["", "removed"]);
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn commands_that_run_on_the_leader_write_histories() {
    let world = simulated(3);
    let nodes = start_all_with(&world, || KeyedTypes::new().with::<Note>()).await;
    let notes = nodes[0].open_keyspace::<Note>("notes", policy(1)).await.unwrap();
    notes.keep_history(ALL_GROUPS, HOUR).timeout(DEADLINE).await.unwrap();
    for text in ["tea", "milk", "", ""] {
        notes.command("ann", text.to_owned()).timeout(DEADLINE).await.unwrap();
    }
    assert_eq!(entries(&notes, "ann", 0).await, ["nothing to tea", "tea to milk", "milk to nothing"]);
    stop_all(nodes).await;
}
