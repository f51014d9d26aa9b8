//! Tests that a caller's messages stay in order while their worker moves to another node.

use std::sync::atomic::{AtomicBool, Ordering};

use super::*;

/// Sends numbered one-way messages until `must_stop` is set. Returns whether the worker has moved in the meantime.
async fn count(device: Ref<Device>, must_stop: Arc<AtomicBool>) -> bool {
    let Seen { node: first_host, mut total } = add(&device, 0).await;
    // A busy worker has a backlog when it pauses, so its old node has many messages to forward.
    device.tell(ToDevice::Sleep(400)).await.unwrap();
    let backlog_end = total + 30;
    while !must_stop.load(Ordering::Relaxed) {
        device.tell(ToDevice::IncrementFrom(total)).await.unwrap();
        total += 1;
        if total >= backlog_end {
            // A failed `try_tell` can start a lookup. That lookup must not let the next `tell` bypass the old node.
            sleep(ms(200)).await;
            _ = device.try_tell(ToDevice::Add(0));
            sleep(ms(70)).await;
        }
    }
    let seen = add(&device, 0).await;
    assert_eq!(seen.total, total, "{device}: a message was lost or overtaken");
    seen.node != first_host
}

#[tokio::test(start_paused = true)]
async fn no_message_overtakes_those_that_the_old_node_forwards() {
    let world = World::new();
    let nodes = world.start(0..4).await;
    let (must_stop, mut callers) = (Arc::new(AtomicBool::new(false)), JoinSet::new());
    let mut devices = Vec::new();
    for number in 0..40 {
        let name = format!("a-{number}");
        let device = within("registered", nodes[0].devices.register(&name, &100)).await.unwrap();
        if add(&device, 0).await.node == "n3" {
            // Call each worker from a different node, including the node that the worker will leave.
            let caller = &nodes[devices.len() % 4];
            println!("{} calls {name}", caller.fleet.name());
            devices.push(within("found", caller.devices.whereis(&name)).await.unwrap().unwrap());
        }
    }
    assert!(devices.len() >= 4, "n3 runs only {} workers", devices.len());
    world.fleets.net().set_default_link(Link::with_delay(ms(1)..ms(30)));
    for device in devices {
        callers.spawn(count(device, must_stop.clone()));
    }
    // Some callers run on n3. Once n3 has left the cluster, they would get no more replies.
    let (callers_run, ended) = tokio::sync::watch::channel(());
    nodes[3].fleet.on_leave(move || {
        let mut ended = ended.clone();
        async move { _ = ended.changed().await }
    });
    within("the drain begins", nodes[0].fleet.begin_drain("n3")).await.unwrap();
    within("all workers have left", async {
        while nodes[3].workers.overview().registries[0].here > 0 {
            sleep(ms(10)).await;
        }
    })
    .await;
    must_stop.store(true, Ordering::Relaxed);
    assert!(callers.join_all().await.iter().all(|has_moved| *has_moved));
    drop(callers_run);
    shutdown(nodes).await;
}
