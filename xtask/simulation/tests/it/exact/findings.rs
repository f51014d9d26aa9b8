//! Direct tests of faults that seeds have found, and that need this crate's cluster.

use std::time::Duration;

use dist_agent::stored::message::{AGENTS_KEYSPACE, AgentCell};
use dist_agent::{AgentId, Agents};
use raft_fleet::FleetConfig;
use serde_json::json;
use testkit::Random;
use testkit::fleet::World;
use testkit::machines::Machines;

use super::app::{MODULE, send};
use crate::cluster::{Cluster, PATIENT};
use crate::plan::Plan;
use crate::{STACK_BYTES, exact};

#[test]
#[ignore = "long"]
fn a_running_task_does_not_keep_the_files_of_a_replaced_replica() {
    let test = || {
        let plan = Plan { memory_bytes: vec![Some(1 << 20); 3], ..Plan::new(&mut Random(0)) };
        let (machines, app) = (Machines::new(3), exact::App::start());
        machines.run(async {
            let world = World::seeded(3, 0).numbered_from_one().on_disk();
            let world = world.with_config(|_| FleetConfig::builder().verify_every(Duration::from_secs(5)).build());
            let program = |node, config| {
                let mut registry = Default::default();
                let config = app.register(node, &world.directory(node), &mut registry, config);
                (registry, config)
            };
            let cluster = Cluster::new(&plan, (&world, &machines), &program).await;
            let mut diary = exact::Diary::new(&cluster, &app, Random(0));
            diary.write().await;
            let leads = |agents: &Agents| !agents.kv().unwrap().led_shards::<AgentCell>(AGENTS_KEYSPACE).is_empty();
            let (leader, agents) = cluster.serving().into_iter().find(|(_, agents)| leads(agents)).unwrap();
            // This row makes the replicas write their tables to files.
            let large = json!({"note": {"value": "x".repeat(500_000)}});
            send(agents, AgentId::of("default", MODULE, "large").unwrap(), large, 1).await.unwrap();
            exact::check_purge(&cluster, &[], Random(0)).await;
            let disk = cluster.faults.disk(leader);
            let paths = || disk.files().into_iter().map(|(path, _)| path);
            let table = paths().find(|path| path.parent().unwrap().ends_with("tables")).unwrap();
            disk.flip_bit(&table, 0);
            PATIENT.until("the damaged table is deleted", async || paths().all(|path| path != table)).await;
            diary.finish_tasks().await;
        });
    };
    std::thread::Builder::new().stack_size(STACK_BYTES).spawn(test).unwrap().join().unwrap();
}
