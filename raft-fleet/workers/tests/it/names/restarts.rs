//! Tests of named workers that restart on another node. References to them stay valid, and they rejoin their groups.

use super::*;

/// Joins the group of all scouts at each start.
struct Scout(String);

impl Worker for Scout {
    const KIND: &'static str = "scout";
    type Args = ();
    type Message = ();
    type Reply = String;
    type State = ();

    async fn start((): &(), me: &WorkerContext<Self>) -> Result<Self, Failure> {
        me.join("scouts");
        Ok(Self(me.resource::<Node>()?.0.clone()))
    }

    async fn run(&mut self, inbox: &mut Inbox<Self>) -> Result<(), Failure> {
        while let Some(received) = inbox.recv().await {
            received.reply(self.0.clone());
        }
        Ok(())
    }
}

/// Waits until the group `scouts` has `count` members and all of them answer. Returns the members' nodes.
async fn answering(workers: &Workers, count: usize) -> Vec<String> {
    let scouts = workers.group::<Scout>("scouts");
    let all = async {
        loop {
            let answers = scouts.ask_everyone(&()).timeout(ms(500)).await;
            let nodes: Vec<String> = answers.iter().filter_map(|(_, answer)| answer.clone().ok()).collect();
            if answers.len() == count && nodes.len() == count {
                return nodes;
            }
            sleep(ms(50)).await;
        }
    };
    within("all scouts are in their group", all).await
}

#[tokio::test(start_paused = true)]
async fn workers_are_in_their_groups_again_when_their_node_has_died() {
    const SCOUTS: usize = 12;
    let world = World::new();
    let mut nodes = Vec::new();
    for fleet in world.fleets.start_all(0..3).await {
        let builder = Workers::builder().fleet(&fleet).kind::<Scout>().resource(Node(fleet.name().to_string()));
        let workers = builder.start().await.unwrap();
        let scouts: Registry<Scout> = within("scouts", workers.registry(&fleet, "scouts")).await.unwrap();
        nodes.push((fleet, workers, scouts));
    }
    sleep(ALL_SERVE_AFTER).await;
    for number in 0..SCOUTS {
        within("registered", nodes[0].2.register(&format!("s{number}"), &())).await.unwrap();
    }
    assert!(answering(&nodes[0].1, SCOUTS).await.iter().any(|node| node == "n2"));
    let (dead, workers, _) = nodes.remove(2);
    within("closing the node's connections", dead.endpoint().shutdown()).await;
    within("shutdown", dead.shutdown()).await;
    drop(workers);
    for (_, workers, _) in &nodes {
        assert!(answering(workers, SCOUTS).await.iter().all(|node| node != "n2"));
    }
    for (fleet, ..) in &nodes {
        within("shutdown", fleet.shutdown()).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_reference_follows_its_worker_through_restarts_and_moves() {
    let world = World::new();
    let mut nodes = world.start(0..4).await;
    let registered = within("registered", nodes[0].devices.register("a", &100)).await.unwrap();
    let host = add(&registered, 0).await.node;
    let index = nodes.iter().position(|node| node.fleet.name().as_str() == host).unwrap();
    let left = nodes.remove(index);
    let device = within("found", nodes[0].devices.whereis("a")).await.unwrap().unwrap();
    assert_eq!(add(&device, 1).await.node, host);
    device.ask(ToDevice::Fail).await.unwrap_err();
    assert_eq!(add(&device, 1).await.total, 101, "the reference reaches the restarted worker");
    within("shutdown", left.fleet.shutdown()).await;
    let seen = add(&device, 1).await;
    assert!(seen.total == 102 && seen.node != host, "{seen:?}");
    world.log.take();
    within("the device stops", device.stop()).await;
    assert_eq!(world.log.take(), [format!("a ends on {}: Unregistered", seen.node)]);
    assert!(nodes[1].devices.whereis("a").await.unwrap().is_none());
    shutdown(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn a_registry_can_be_reopened_after_the_workers_were_shut_down() {
    let world = World::new();
    let nodes = world.start(0..3).await;
    for number in 0..12 {
        within("registered", nodes[0].devices.register(&format!("a-{number}"), &(100 + number))).await.unwrap();
    }
    for round in 1..3 {
        let workers = if round == 1 { &nodes[1].workers } else { &nodes[2].workers };
        let fleet = if round == 1 { &nodes[1].fleet } else { &nodes[2].fleet };
        within("the workers' shutdown", workers.shutdown().into_future()).await;
        let workers = Workers::builder().resource(Node(fleet.name().to_string())).resource(world.log.clone()).start();
        let devices: Registry<Device> =
            within("devices", workers.registry(fleet, "devices").available()).await.unwrap();
        for number in 0..12 {
            let device = within("found", devices.whereis(&format!("a-{number}"))).await.unwrap().unwrap();
            assert_eq!(add(&device, 1).await.total, 100 + number + round);
        }
    }
    shutdown(nodes).await;
}
