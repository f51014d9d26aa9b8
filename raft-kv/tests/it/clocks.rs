//! Tests in which the clocks of one node or of all nodes jump by hours or days. No command has to wait for a clock to
//! be corrected. No command runs twice, even if it is retried with its idempotency key.

use std::time::Duration;

use raft_kv::request::IdempotencyKey;
use raft_kv::{Kv, Policy, fingerprint};
use tokio::time::sleep;

use crate::harness::{DEADLINE, lists, simulated, start_all, stop, stop_all, within};
use crate::values::{List, ListCommand};

const HOUR: i64 = 3_600_000;
/// The timeout for a command. It is long enough for one election.
const ELECTION: Duration = Duration::from_secs(3);
/// The number of keys. The keys are spread over several shards. The test writes in rounds, and every second round
/// writes to only some keys. A shard's clock (its log time) advances only with commands, so the shards' clocks then
/// differ.
const KEYS: u32 = 12;

/// Appends numbers to lists, and tracks the expected length of each list.
#[derive(Default)]
struct Writer {
    lengths: [u32; KEYS as usize],
    rounds: usize,
}

impl Writer {
    /// Runs one round of appends, through the nodes in turn. Rounds alternate between every third key and all keys.
    /// After each command, resends that command and the key's previous command, to check that neither runs twice.
    async fn write(&mut self, nodes: &[Kv], what: &str) {
        self.rounds += 1;
        let all = self.rounds.is_multiple_of(2);
        for key in (0..KEYS as usize).filter(|key| all || key % 3 == 0) {
            let item = self.lengths[key];
            self.lengths[key] += 1;
            for item in [item, item, item.saturating_sub(1)] {
                let kv = &nodes[(key + item as usize) % nodes.len()];
                let name = format!("k{key}");
                let append = lists(kv).command(&name, ListCommand::Append(item)).timeout(ELECTION);
                let appended = append
                    .run_once(
                        IdempotencyKey::numbered("writer", item.into())
                            .with_fingerprint(fingerprint(&item.to_le_bytes())),
                    )
                    .await;
                assert_eq!(appended, Ok(u64::from(item) + 1), "{what}, {name}");
            }
        }
    }

    async fn check(&self, nodes: &[Kv]) {
        for (key, &length) in self.lengths.iter().enumerate() {
            let list = lists(&nodes[0]).query(&format!("k{key}"), ()).await.unwrap();
            assert_eq!(list, (0..length).collect::<Vec<_>>(), "k{key}");
        }
    }
}

async fn make_lists(kv: &Kv) {
    let policy = Policy::new().with_shards(4..=4).unwrap();
    kv.create_keyspace::<List>("lists", policy).timeout(DEADLINE).await.unwrap();
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn while_clocks_jump_every_command_runs_once_and_soon() {
    let world = simulated(3);
    let (nodes, mut writer) = (start_all(&world).await, Writer::default());
    make_lists(&nodes[0]).await;
    for (wrong, hours) in [(&[1][..], &[-1, 30][..]), (&[0, 1, 2][..], &[1, -1, 30, -30][..])] {
        for &hours in hours {
            for ahead in [hours * HOUR, 0] {
                wrong.iter().for_each(|&node| world.set_clock(node, ahead));
                // One round writes to some keys, and the other to all.
                for _ in 0..2 {
                    let what = format!("clocks of {wrong:?} set {ahead} ms ahead, after {hours} h");
                    writer.write(&nodes, &what).await;
                    sleep(Duration::from_secs(2)).await;
                }
            }
        }
    }
    writer.check(&nodes).await;
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn nodes_that_start_with_clocks_that_were_wrong_before_are_soon_ready_and_serve() {
    for (count, wrong) in [(1, &[3, -3, 30, -20][..]), (3, &[-3, 30][..])] {
        for &hours in wrong {
            let world = simulated(count).on_disk();
            (0..count).for_each(|node| world.set_clock(node, hours * HOUR));
            let (mut nodes, mut writer) = (start_all(&world).await, Writer::default());
            make_lists(&nodes[0]).await;
            writer.write(&nodes, "wrong clocks").await;
            writer.write(&nodes, "wrong clocks").await;
            (0..count).for_each(|node| world.set_clock(node, 0));
            writer.write(&nodes, "clocks are set right").await;
            for kv in std::mem::take(&mut nodes) {
                stop(kv).await;
            }
            nodes = within("started again", start_all(&world)).await;
            // Create a keyspace, as a node does when it starts. The group that manages the keyspaces must accept the
            // command.
            let again = nodes[0].create_keyspace::<List>("more", Policy::new()).timeout(ELECTION).await;
            again.unwrap_or_else(|error| panic!("{count} nodes, {hours} h: {error}"));
            for _ in 0..3 {
                writer.write(&nodes, &format!("{count} nodes, right again after {hours} h")).await;
            }
            writer.check(&nodes).await;
            stop_all(nodes).await;
        }
    }
}
