//! Tests that list all names of a registry, or watch a single name.

use std::collections::BTreeSet;

use fleet_workers::NameEvent;

use super::meter::{ToMeter, ask, end, take};
use super::*;

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn each_node_lists_all_workers_once() {
    let world = World::new();
    let nodes = world.meters(0..3, |registry| registry).await;
    let names: BTreeSet<String> = (0..1_000).map(|number| format!("m{number}")).collect();
    let registering: JoinSet<_> = names
        .iter()
        .map(|name| {
            let (meters, name) = (nodes[0].meters.clone(), name.clone());
            async move { meters.register(&name, &1).await.map(drop) }
        })
        .collect();
    assert!(within("registered", registering.join_all()).await.iter().all(Result::is_ok));
    for node in &nodes {
        let (mut registered, mut listed) = (node.meters.registered(), Vec::new());
        while let Some((name, meter)) = within("the next name", registered.next()).await.unwrap() {
            if listed.is_empty() {
                assert_eq!(ask(&meter, ToMeter::Add(0)).await.total, 1);
            }
            listed.push(name);
        }
        assert_eq!((listed.len(), listed.into_iter().collect::<BTreeSet<_>>()), (names.len(), names.clone()));
    }
    end(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn a_watch_reports_when_a_name_starts_moves_and_goes() {
    let world = World::new();
    let mut nodes = world.meters(0..4, |registry| registry).await;
    let (mut watch, watcher) = (nodes[0].meters.watch("a").unwrap(), nodes[0].fleet.name().to_string());
    assert_eq!(within("the initial state", watch.next()).await, Some(NameEvent::Gone));
    // Find a name whose worker does not run on the node of the watcher.
    let mut host = watcher.clone();
    let mut name = String::new();
    for number in 0.. {
        if host != watcher {
            break;
        }
        name = format!("m{number}");
        let meter = within("registered", nodes[0].meters.register(&name, &1)).await.unwrap();
        host = ask(&meter, ToMeter::Add(0)).await.node;
    }
    let mut watch = nodes[0].meters.watch(&name).unwrap();
    assert_eq!(within("Started", watch.next()).await, Some(NameEvent::Started { node: host.clone() }));
    let meter = within("found", nodes[0].meters.whereis(&name)).await.unwrap().unwrap();
    let ended = tokio::spawn(async move { meter.ended().await });
    within("shutdown", take(&mut nodes, &host).fleet.shutdown()).await;
    let meter = within("found", nodes[0].meters.whereis(&name)).await.unwrap().unwrap();
    let host = ask(&meter, ToMeter::Add(0)).await.node;
    assert_eq!(within("Moved", watch.next()).await, Some(NameEvent::Moved { node: host }));
    assert!(!ended.is_finished(), "`ended` must not return when the worker moves");
    within("unregistered", nodes[1].meters.unregister(&name)).await.unwrap();
    let began = Instant::now();
    assert_eq!(within("the worker's end", watch.next()).await, Some(NameEvent::Gone));
    assert_eq!(within("the worker's end", ended).await.unwrap(), StopReason::Stopped);
    assert!(began.elapsed() < ms(100), "{:?}", began.elapsed());
    end(nodes).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_watch_reports_nothing_when_other_nodes_leave_and_join() {
    let world = World::new();
    let mut nodes = world.meters(0..4, |registry| registry).await;
    let mut watches = Vec::new();
    for number in 0..24 {
        let name = format!("m{number}");
        let meter = within("registered", nodes[0].meters.register(&name, &1)).await.unwrap();
        let (host, mut watch) = (ask(&meter, ToMeter::Add(0)).await.node, nodes[0].meters.watch(&name).unwrap());
        assert_eq!(within("Started", watch.next()).await, Some(NameEvent::Started { node: host.clone() }));
        watches.push((name, host, watch));
    }
    let gone = nodes[3].fleet.name().to_string();
    within("shutdown", take(&mut nodes, &gone).fleet.shutdown()).await;
    nodes.extend(world.meters(4..5, |registry| registry).await);
    // Wait for all watches at the same time.
    let waiting = watches.into_iter().map(|(name, before, mut watch)| async move {
        (name, before, tokio::time::timeout(ms(10_000), watch.next()).await.ok())
    });
    let mut stayed = 0;
    for (name, before, reported) in waiting.collect::<JoinSet<_>>().join_all().await {
        let meter = within("found", nodes[0].meters.whereis(&name)).await.unwrap().unwrap();
        let host = ask(&meter, ToMeter::Add(0)).await.node;
        stayed += usize::from(host == before);
        assert_eq!(reported, (host != before).then_some(Some(NameEvent::Moved { node: host })), "{name} on {before}");
    }
    assert!(stayed > 0);
    end(nodes).await;
}
