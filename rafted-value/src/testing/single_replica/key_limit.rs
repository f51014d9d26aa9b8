//! Tests a group that remembers as many idempotency keys as it may.

use super::*;
use crate::error::NotHappened;
use crate::replica::proposal::ProposeError;
use crate::sessions::command_envelope::{CommandId, KEY_SERIAL, SessionId};
use crate::sessions::session_table::MAX_REMEMBERED_FOR_KEYS;

#[tokio::test(start_paused = true)]
async fn only_new_keys_are_refused_and_only_until_old_ones_expire() {
    let store = Store::memory_simulated("n1");
    let replica = start(&store, "g").await;
    let send = |session: usize, serial: u64| {
        let not_after = store.clock().wall() + Duration::from_secs(5);
        let id = CommandId { session: SessionId(session as u128), serial, low_water: 0, not_after, attempt: 0 };
        replica.propose(encode_command::<Bag>(&vec![7], Some(id), 0).unwrap(), TIMEOUT)
    };
    let keys = MAX_REMEMBERED_FOR_KEYS / 2;
    for key in 0..keys {
        send(key, KEY_SERIAL).await.unwrap();
    }
    let overloaded = ProposeError::Command(NotHappened::Overloaded { group: "g".into(), queued: keys }.into());
    assert_eq!(send(keys, KEY_SERIAL).await, Err(overloaded));
    send(0, KEY_SERIAL).await.expect("a retry needs no room");
    send(keys + 1, 1).await.expect("this command has no key");
    tokio::time::advance(Duration::from_secs(6)).await;
    send(keys, KEY_SERIAL).await.expect("the keys have expired, although no command has removed them");
    assert_eq!(replica.read_local(|bag: &Bag, _| bag.0.len()).unwrap(), keys + 2);
    replica.shutdown().await;
}
