//! Tests of the events that a node reports, and of their order.

use std::time::Duration;

use raft_fleet::FleetEvent;
use raft_fleet::info::NodeState;
use tokio::sync::broadcast;

use crate::harness::{Int, crash, eventually, increment, shutdown_all, simulated, within};

/// Returns whether the test checks this event. It ignores the registration of the first three nodes, and leader
/// changes, which may happen at any time.
fn is_expected(event: &FleetEvent) -> bool {
    match event {
        FleetEvent::Leading { .. } | FleetEvent::NotLeading { .. } | FleetEvent::GroupLeaderless { .. } => false,
        FleetEvent::NodeRegistered { node } => node == "n3",
        _ => true,
    }
}

#[tokio::test(start_paused = true)]
async fn a_subscriber_receives_node_and_group_events_once_and_in_order() {
    let world = simulated(3, 4).with_config(|config| config.with_purge_after(Duration::from_secs(1)));
    let mut fleets = world.start_all(0..3).await;
    let mut events = fleets[0].events();
    let listening = tokio::spawn(async move {
        let mut heard = Vec::new();
        loop {
            let event = events.recv().await.unwrap();
            let is_last = matches!(event, FleetEvent::NodeRemoved { .. });
            heard.push(event);
            if is_last {
                return heard;
            }
        }
    });
    fleets.extend(world.start_all([3]).await);
    let state = |fleet: &raft_fleet::Fleet| fleet.nodes().into_iter().find(|info| info.name == "n3").map(|n| n.state);
    eventually("registered", || state(&fleets[0])).await;
    fleets[1].add_group::<Int>("g", 4).await.unwrap();
    assert_eq!(increment(&fleets[2], "g").await, 0);
    crash(fleets.remove(3)).await;
    eventually("dead", || state(&fleets[0]) == Some(NodeState::Dead)).await;
    fleets[2].remove_group("g").await.unwrap();
    eventually("removed", || fleets[0].groups().is_empty()).await;
    fleets[1].remove_node("n3").await.unwrap();
    let heard = within("the last event", listening).await.unwrap();
    let (node, group) = ("n3".to_owned(), "g".to_owned());
    let told: Vec<_> = heard.into_iter().filter(is_expected).collect();
    let expected = [
        FleetEvent::NodeRegistered { node: node.clone() },
        FleetEvent::GroupAdded { group: group.clone() },
        FleetEvent::NodeUnreachable { node: node.clone() },
        FleetEvent::NodeDead { node: node.clone() },
        FleetEvent::GroupRemoved { group: group.clone() },
        FleetEvent::NodeRemoved { node },
    ];
    assert_eq!(told, expected);
    shutdown_all(fleets).await;
}

async fn await_event(events: &mut broadcast::Receiver<FleetEvent>, wanted: impl Fn(&FleetEvent) -> bool) {
    within("the event arrives", async { while !wanted(&events.recv().await.unwrap()) {} }).await;
}

#[tokio::test(start_paused = true)]
async fn a_node_reports_when_it_gains_and_loses_a_leadership() {
    let world = simulated(2, 2);
    let fleets = world.start_all(0..2).await;
    let preferred = fleets[0].places("g", 2)[0].clone();
    let first = fleets.iter().position(|fleet| fleet.name().to_string() == preferred).unwrap();
    let mut events = fleets[first].events();
    fleets[0].add_group::<Int>("g", 2).await.unwrap();
    await_event(&mut events, |event| matches!(event, FleetEvent::Leading { group, .. } if group == "g")).await;
    fleets[1 - first].begin_drain(&preferred).await.unwrap();
    await_event(&mut events, |event| matches!(event, FleetEvent::NotLeading { group } if group == "g")).await;
    shutdown_all(fleets).await;
}
