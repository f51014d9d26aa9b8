//! Tests collections on real nodes: bursts, watches, queries of all agents, splits, merges, restarts and deletion.

use std::time::Duration;

use dist_agent::Agents;
use dist_agent_core::stored::message::AGENTS_KEYSPACE;
use dist_agent_core::stored::message::AgentCell;
use futures_util::future::join_all;

use self::room::Room;
use crate::in_process::{Site, eventually, registry, set_shards, stop_all, wait_for_shards};

#[dist_agent::agent("room")]
mod room {
    #[derive(Default)]
    pub struct Room {
        lines: dist_agent::List<(u64, String)>,
    }

    impl Room {
        /// Each line contains the sum of the previous line, so a command that has seen stale rows is detected.
        pub fn say(&mut self, lines: u64) -> u64 {
            let first = self.lines.last().map_or(0, |(sum, _)| sum) + 1;
            self.lines.extend((first..first + lines).map(|sum| (sum, "x".repeat(200))));
            self.lines.len()
        }

        pub fn intact(&self) -> u64 {
            self.lines.range(..).filter(|(number, (sum, _))| number + 1 == *sum).count() as u64
        }
    }
}

const TIMEOUT: Duration = Duration::from_secs(30);
const ROOMS: [&str; 4] = ["a", "b", "c", "d"];

async fn intact(agents: &Agents) -> Vec<u64> {
    let (mut pass, mut counts) = (agents.all::<Room>("default").intact().unwrap(), Vec::new());
    while let Some(page) = pass.next_page().await.unwrap() {
        counts.extend(page.rows.into_iter().map(|row| row.answer.unwrap()));
    }
    counts
}

#[tokio::test(start_paused = true)]
async fn rows_survive_bursts_moves_and_a_restart_and_are_freed_with_their_agent() {
    let site = Site::new(3, 1).on_disk();
    let nodes = site.start_all(|_| registry::<Room>()).await;
    let rooms = ROOMS.map(|key| nodes[0].agents.get::<Room>("default", key).unwrap());
    let say = async |lines, times| {
        let calls =
            rooms.iter().cycle().take(times * ROOMS.len()).map(|room| room.say(lines).timeout(TIMEOUT).into_future());
        join_all(calls).await.into_iter().map(Result::unwrap).max().unwrap()
    };
    let (mut lines, mut watch) = (say(30, 50).await, rooms[0].intact().watch().unwrap());
    assert_eq!(watch.next().await, Ok(Some(1_500)));
    for shards in [3, 1] {
        set_shards(&nodes[0].kv, shards, TIMEOUT).await.unwrap();
        while nodes[0].kv.keyspace_info(AGENTS_KEYSPACE).await.unwrap().shards != shards {
            lines = say(1, 2).await;
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        wait_for_shards(&nodes[0].kv, shards).await;
        assert_eq!(intact(&nodes[1].agents).await, [lines; 4]);
    }
    eventually("the watch", Ok(Some(lines)), async || watch.next().await).await;
    drop((rooms, watch));
    stop_all(nodes).await;
    let nodes = site.start_all(|_| registry::<Room>()).await;
    assert_eq!(intact(&nodes[2].agents).await, [lines; 4]);
    nodes[0].agents.remove_all("default", None, TIMEOUT).await.unwrap();
    let shards = || nodes.iter().flat_map(|node| node.kv.led_shards::<AgentCell>(AGENTS_KEYSPACE));
    let are_empty = async || shards().filter_map(|shard| shard.read(|shard, _| shard.table().is_empty())).collect();
    eventually("the rows are freed", vec![true], are_empty).await;
    stop_all(nodes).await;
}
