//! A client with the first release of a type runs transactions on nodes that have the second.

use raft_kv::rafted_value::messages;
use raft_kv::{AtomicError, FailsOnErr, KeyedTypes, KeyedValue, KvError, Outcome, Transactions, step};

use super::account::shards;
use crate::harness::{DEADLINE, connect, simulated, start_all_with, stop_all};

/// With `$new`, a deposit of 100 cents gets a reply that the first release does not know.
macro_rules! release {
    ($name:ident $(, $new:ident)?) => {
        mod $name {
            use super::*;

            messages! {
                pub struct Purse(i64);
                pub struct Add { pub cents: i64 $(, #[since(2)] pub $new: u64)? }
                pub enum Added { Plain(i64) $(, #[since(2)] Bonus { $new: u64 })? }
            }

            impl KeyedValue for Purse {
                raft_kv::versions!();
                const NAME: &'static str = "purse";
                const TRANSACTIONS: Option<&'static dyn Transactions<Self>> = Some(&FailsOnErr);
                type Command = Add;
                type Reply = Result<Added, ()>;
                type Query = ();
                type Answer = i64;

                fn command(current: Option<&Self>, _: &str, add: Add) -> Outcome<Self, Self::Reply> {
                    let cents = current.map_or(0, |purse| purse.0) + add.cents;
                    $(if add.cents == 100 {
                        return Outcome::set(Self(cents), Ok(Added::Bonus { $new: add.$new }));
                    })?
                    Outcome::set(Self(cents), Ok(Added::Plain(cents)))
                }

                fn query(&self, _: &str, (): ()) -> i64 {
                    self.0
                }
            }
        }
    };
}

release!(first);
release!(second, points);

#[tokio::test(start_paused = true)]
async fn a_transaction_stays_whole_if_an_older_client_cannot_get_its_reply() {
    let world = simulated(1);
    let nodes = start_all_with(&world, || KeyedTypes::new().with::<second::Purse>()).await;
    let new = nodes[0].create_keyspace::<second::Purse>("purses", shards(2)).timeout(DEADLINE).await.unwrap();
    let [from, to] = super::apart(&new);
    new.atomically([&from, &to].map(|key| step(key, second::Add { cents: 0, points: 1 }))).await.unwrap();
    let old = connect(&world, "shop").await.keyspace::<first::Purse>("purses");
    let pay = |cents: i64| old.atomically([step(&from, first::Add { cents: -cents }), step(&to, first::Add { cents })]);
    assert_eq!(pay(1).await.unwrap(), [Ok(first::Added::Plain(-1)), Ok(first::Added::Plain(1))]);
    let paid = pay(100).await;
    assert_eq!([old.query(&from, ()).await, old.query(&to, ()).await], [Ok(-101), Ok(101)]);
    assert!(matches!(paid, Err(AtomicError::Kv(KvError::Unknown(_)))), "{paid:?}");
    stop_all(nodes).await;
}
