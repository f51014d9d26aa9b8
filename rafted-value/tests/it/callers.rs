//! Tests of `ready`, watches, clients that are no members, and idempotency keys.

use std::time::{Duration, SystemTime};

use rafted_value::error::{NotHappened, QueryError, UnknownOutcome};
use rafted_value::requests::IdempotencyKey;
use rafted_value::{CommandError, Replica, ValueClient};
use tokio::time::{Instant, timeout};

use crate::cluster::{Command, Journal, Query, TIMEOUT, wall};
use crate::site::{Node, Site};

#[tokio::test(start_paused = true)]
async fn members_that_start_ten_seconds_apart_become_ready() {
    let (mut site, mut endpoints) = (Site::memory(), Vec::new());
    for name in ["n1", "n2", "n3"] {
        endpoints.push((name, site.endpoint(name).await));
    }
    for (name, endpoint) in endpoints.clone() {
        let mut builder = Replica::<Journal>::builder("journal");
        for (member, other) in &endpoints {
            builder = builder.member(member, other.local_address());
        }
        let store = site.store(name).await;
        let replica = builder.start(&store, &endpoint).await.unwrap();
        let ready = timeout(Duration::from_secs(10), replica.ready()).await.ok();
        assert_eq!(ready, (name == "n3").then_some(Ok(())), "{name}");
        site.nodes.insert(name.to_owned(), Node { endpoint, store, replica });
    }
    site.add("n3", 1).await;
    let stopped = site.replica("n1").clone();
    site.stop("n1").await;
    assert!(matches!(timeout(TIMEOUT, stopped.ready()).await.unwrap(), Err(NotHappened::Stopped { .. })));
    timeout(TIMEOUT, site.replica("n2").ready()).await.unwrap().unwrap();
    assert_eq!(site.replica("n2").query_local(Query::All).await.unwrap(), [1]);
    site.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_watch_reports_only_changes_and_outlives_the_leader() {
    let mut site = Site::memory();
    site.grow(&["n2", "n3"]).await;
    let (client, _endpoint) = site.client(&["n1", "n2", "n3"]).await;
    let mut watches = [site.replica("n2").watch(Query::All), client.watch(Query::All)];
    for watch in &mut watches {
        assert!(watch.next().await.unwrap().is_empty());
        client.command(Command::Pad(1)).await.unwrap();
        assert!(timeout(Duration::from_secs(6), watch.next()).await.is_err(), "the answer has not changed");
    }
    site.add("n3", 1).await;
    for watch in &mut watches {
        assert_eq!(timeout(Duration::from_secs(1), watch.next()).await.unwrap().unwrap(), [1]);
        assert!(timeout(Duration::from_millis(100), watch.next()).await.is_err());
    }
    site.stop("n1").await;
    site.add("n3", 2).await;
    for watch in &mut watches {
        assert_eq!(timeout(TIMEOUT, watch.next()).await.unwrap().unwrap(), [1, 2]);
    }
    assert!(timeout(Duration::from_millis(100), watches[0].next()).await.is_err());
    for item in [3, 4] {
        site.add("n3", item).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    assert_eq!(watches[0].next().await.unwrap(), [1, 2, 3, 4], "the cancelled call's answer is outdated");
    site.stop("n3").await;
    assert!(timeout(2 * TIMEOUT, watches[0].next()).await.unwrap().unwrap_err().is_retryable());
    let began = Instant::now();
    let error = watches[0].next().await.unwrap_err();
    let QueryError::NotHappened(NotHappened::NoLeader { waited, .. }) = error else { panic!("{error}") };
    assert!(began.elapsed().abs_diff(waited) < Duration::from_secs(1), "{waited:?} after {:?}", began.elapsed());
    site.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_command_with_a_key_runs_once_for_all_callers() {
    let mut site = Site::memory();
    site.grow(&["n2", "n3"]).await;
    site.replica("n3").ready().await.unwrap();
    let (now, hour) = (SystemTime::from(wall()), Duration::from_secs(3_600));
    // The client knows only a follower, which reports the leader's address.
    let (client, endpoint) = site.client(&["n2"]).await;
    assert_eq!(client.command(Command::Add(7)).run_once(IdempotencyKey::until("a", now + hour)).await, Ok(1));
    assert_eq!(client.command(Command::Add(8)).await, Ok(2));
    endpoint.shutdown().await;
    site.stop("n1").await;

    let (client, endpoint) = site.client(&["n2"]).await;
    let add = |key: &str, expires| {
        client.command(Command::Add(7)).run_once(IdempotencyKey::until(key, expires)).timeout(TIMEOUT)
    };
    assert_eq!(add("a", now + hour).await, Ok(1));
    assert_eq!(
        site.replica("n3").command(Command::Add(7)).run_once(IdempotencyKey::until("a", now + hour)).await,
        Ok(1)
    );
    assert_eq!(add("b", now + hour).await, Ok(3));
    assert!(matches!(add("c", now - hour).await, Err(CommandError::Unknown(UnknownOutcome::Expired { .. }))));
    assert!(add("d", now + 24 * hour).await.unwrap_err().to_string().contains("at most 2 h"));
    assert!(add("", now + hour).await.unwrap_err().to_string().contains("key is empty"));
    assert_eq!(client.query(Query::All).await.unwrap(), [7, 8, 7]);
    assert_eq!(client.query_with_staleness(Query::All, Duration::ZERO).await.unwrap(), [7, 8, 7]);
    let (mut of_client, mut of_member) = (Vec::<u8>::new(), Vec::<u8>::new());
    client.export(&mut of_client).await.unwrap();
    site.replica("n3").export(&mut of_member).await.unwrap();
    assert_eq!(of_client, of_member);
    let nobody = Vec::<(&str, std::net::SocketAddr)>::new();
    assert!(ValueClient::<Journal>::new(&endpoint, "journal", nobody).is_err());
    site.shutdown().await;
}
