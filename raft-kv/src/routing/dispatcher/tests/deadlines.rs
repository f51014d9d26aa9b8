//! Tests which error a command returns when it reaches its deadline.

use super::*;

#[tokio::test(start_paused = true)]
async fn the_error_at_the_deadline_distinguishes_unknown_from_not_happened() {
    let forever = |fault: fn() -> Fault| (0..10_000).map(|_| fault()).collect::<VecDeque<_>>();
    let timeout = Duration::from_secs(1);

    let (no_leader, _, keyspace) = world(1);
    no_leader.state.lock().faults = forever(|| Fault::NotHappened);
    let error = keyspace.command("k", ()).timeout(timeout).await.unwrap_err();
    assert!(matches!(error, KvError::NotHappened(_)) && error.is_retryable() && !error.is_unknown(), "{error}");

    let (lost, _, keyspace) = world(1);
    lost.state.lock().faults = forever(|| Fault::LostUnknown);
    let error = keyspace.command("k", ()).timeout(timeout).await.unwrap_err();
    assert!(error.is_unknown() && !error.is_retryable(), "{error}");

    let (once_lost, _, keyspace) = world(1);
    once_lost.state.lock().faults = forever(|| Fault::NotHappened);
    once_lost.state.lock().faults.push_front(Fault::LostUnknown);
    let error = keyspace.command("k", ()).timeout(timeout).await.unwrap_err();
    assert!(error.is_unknown(), "one attempt may have run: {error}");

    let (frozen, _, keyspace) = world(1);
    frozen.state.lock().freeze("kv.1.0", 9);
    let begun = Instant::now();
    let error = keyspace.command("k", ()).timeout(timeout).await.unwrap_err();
    assert!(matches!(error, KvError::Moving { .. }) && error.is_retryable(), "{error}");
    assert!(begun.elapsed() < timeout + Duration::from_millis(100), "{:?}", begun.elapsed());
    let error = keyspace.query("k", ()).timeout(timeout).await.unwrap_err();
    assert!(matches!(error, KvError::Moving { .. }), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_refused_command_returns_the_refusal_for_any_timeout() {
    let (world, _, keyspace) = world(1);
    world.state.lock().outages.insert("k".to_owned(), Fault::Reads(0));
    for delay in [0, 10, 30].map(Duration::from_millis) {
        world.state.lock().delay = delay;
        for timeout in (300..400).map(Duration::from_millis) {
            let refused = keyspace.command("k", ()).timeout(timeout).await;
            let is_version =
                matches!(refused, Err(KvError::NotHappened(NotHappened::VersionNotReadable { readable: Some(0), .. })));
            assert!(is_version, "delay {delay:?}, timeout {timeout:?}: {refused:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_refusal_does_not_prevent_retries() {
    let (world, _, keyspace) = world(1);
    for lost in [0, 1] {
        world.state.lock().delay = Duration::from_millis(900);
        world.state.lock().faults =
            [Fault::Reads(0)].into_iter().chain((0..lost).map(|_| Fault::LostUnknown)).collect();
        assert_eq!(keyspace.command("k", ()).timeout(Duration::from_secs(5)).await, Ok(lost + 1), "{lost} lost");
    }
}

#[tokio::test(start_paused = true)]
async fn a_deleted_keyspace_without_groups_is_detected_quickly() {
    let (world, _, keyspace) = world(1);
    assert_eq!(keyspace.command("k", ()).await, Ok(1));
    {
        let mut state = world.state.lock();
        state.keyspaces(KeyspacesCommand::Delete { name: "a".into() });
        state.shards.clear();
    }
    let begun = Instant::now();
    assert_eq!(keyspace.command("k", ()).await, Err(KvError::KeyspaceNotFound { name: "a".into() }));
    assert!(begun.elapsed() < Duration::from_millis(400), "{:?}", begun.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_large_command_gets_time_for_its_transfer() {
    let (world, dispatcher, keyspace) = world(1);
    keyspace.command("k", ()).await.unwrap();
    world.state.lock().delay = Duration::from_secs(3);
    // This test needs a large command, but the commands of the test's value type are all small. So use a `ForgetClient`
    // command with a long client name.
    let command = ShardCommand::ForgetClient { key: "k".into(), client: "c".repeat(2 << 20), after: 0 };
    let target = Target { keyspace: "a", id: None, type_name: Count::NAME, key: "k", hash: KeyHash::of("k") };
    let limit = TimeLimit::new(Duration::from_secs(20));
    let reply = dispatcher.command::<Shard<Count>, _>(target, Some(""), &command, limit, Ok).await;
    assert!(matches!(reply, Ok(ShardReply::Forgot(_))), "{reply:?}");
}
