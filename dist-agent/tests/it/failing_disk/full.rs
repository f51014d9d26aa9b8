//! Tests clusters whose simulated disks lack space, in virtual time.

use std::time::Duration;

use dist_agent::{Agent, AgentError, AgentId, Agents, Effect, OnTick, Outcome, messages};
use rafted_value::{FaultyDisk, StoreConfig};
use testkit::fleet::World;

use crate::in_process::{Node, Site, eventually, registry, stop_all};

const TIMEOUT: Duration = Duration::from_secs(30);
const DAY: Duration = Duration::from_secs(24 * 3_600);

messages! {
    pub struct Note { bytes: Vec<u8>, has_fired: bool }
    pub enum Edit { Write(u32), WriteAndSend(u32), SetTimer(u32), Nothing, Refuse }
}

impl Agent for Note {
    const MODULE: &'static str = "note";
    type Command = Edit;
    type Reply = ();
    type Query = ();
    type Answer = bool;

    fn handle_command(id: &AgentId, _: Option<&Self>, edit: Edit) -> Outcome<Self, ()> {
        let write = |length| {
            let bytes = vec![rand::random::<[u8; 8]>(); length as usize / 8].concat();
            Outcome::set(Self { bytes, has_fired: false }, ())
        };
        match edit {
            Edit::Write(length) => write(length),
            Edit::WriteAndSend(length) => {
                write(length).effect(Effect::command::<Self>(id.quota(), "b", &Edit::Nothing))
            }
            Edit::SetTimer(length) => write(length).on_tick(OnTick::Timeout { ticks: 50 }),
            Edit::Nothing => Outcome::keep(()),
            Edit::Refuse => Outcome::refuse(()),
        }
    }

    fn handle_query(&self, _: &AgentId, (): ()) -> bool {
        self.has_fired
    }

    fn handle_timeout(&self, _: &AgentId) -> Outcome<Self, ()> {
        Outcome::set(Self { has_fired: true, bytes: Vec::new() }, ())
    }
}

async fn start(count: usize) -> (Site, Vec<Node>, Vec<FaultyDisk>) {
    let disks = Vec::from_iter((0..count).map(|_| FaultyDisk::default()));
    let (shared, store) = (disks.clone(), StoreConfig::default().with_memory_bytes(1 << 20));
    let world = World::new(count).on_disk();
    let world =
        world.with(move |at, node| node.store_config(store.clone().with_faulty_disk(shared[at].clone(), 256 << 10)));
    let site = Site::of(world, 1);
    let nodes = site.start_all(|_| registry::<Note>()).await;
    (site, nodes, disks)
}

/// Also waits, in virtual time, until all nodes know of the change.
async fn leave_free(disk: &FaultyDisk, mebibytes: u64) {
    disk.set_capacity(Some(disk.used_bytes() + (mebibytes << 20)));
    tokio::time::sleep(Duration::from_secs(2)).await;
}

/// Sends a command with an idempotency key.
async fn send(agents: &Agents, key: &str, edit: Edit) -> Result<(), AgentError> {
    let once = rand::random::<u64>().to_string();
    agents.agent::<Note>("default", key).unwrap().command(edit).run_once(once).await
}

async fn has_room(agents: &Agents, key: &str, edit: Edit) -> bool {
    let sent = send(agents, key, edit).await;
    sent.inspect_err(|error| assert!(error.to_string().contains("is nearly full"), "{error}")).is_ok()
}

#[tokio::test(start_paused = true)]
async fn a_shard_takes_new_data_while_a_majority_has_room_even_if_its_leader_is_full() {
    let (site, nodes, disks) = start(3).await;
    let client = site.client("web").await;
    assert!(has_room(&client, "a", Edit::Write(8)).await);
    let group = nodes[0].kv.shard_of("agents", "a").unwrap();
    let leads = |node: &Node| node.kv.fleet().led_groups().iter().any(|led| *led.name == *group);
    let full = nodes.iter().position(leads).unwrap();
    let other = (full + 1) % 3;
    leave_free(&disks[full], 0).await;
    assert!(has_room(&client, "b", Edit::Write(8)).await);
    for key in 0..40 {
        let write = async || send(&client, &key.to_string(), Edit::Write(30_000)).await;
        eventually("the other nodes continue", Ok(()), write).await;
    }
    let faults = || Vec::from_iter(nodes[other].kv.fleet().disk_faults().iter().map(|fault| fault.is_full()));
    assert_eq!((faults(), leads(&nodes[full])), (vec![true], false));

    leave_free(&disks[other], 100).await;
    assert!(!has_room(&nodes[full].agents, "c", Edit::Write(8)).await, "the full node learns of changes, too");
    assert!(!has_room(&client, "c", Edit::Write(8)).await);
    assert!(has_room(&client, "a", Edit::Write(8)).await);
    disks[full].set_capacity(None);
    eventually("the node catches up and leads again", true, async || leads(&nodes[full])).await;
    eventually("writes work again", Ok(()), async || send(&client, "c", Edit::Write(8)).await).await;
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn recorded_changes_and_timers_wait_for_room_but_removals_run() {
    let (_site, nodes, disks) = start(1).await;
    let agents = &nodes[0].agents;
    let has_fired = async |key: &str| agents.agent::<Note>("default", key).unwrap().query(()).await.unwrap();
    agents.keep_history("note", DAY, TIMEOUT).await.unwrap();
    assert!(has_room(agents, "a", Edit::Write(800)).await && has_room(agents, "timer", Edit::SetTimer(0)).await);
    assert!(has_room(agents, "shrinking", Edit::SetTimer(80)).await);
    leave_free(&disks[0], 100).await;
    assert!(!has_room(agents, "a", Edit::Write(800)).await);
    assert!(has_room(agents, "a", Edit::Nothing).await && has_room(agents, "a", Edit::Write(400)).await);
    assert!(has_room(agents, "a", Edit::Refuse).await);
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert!(!has_fired("timer").await && has_fired("shrinking").await);

    agents.keep_history("note", Duration::ZERO, TIMEOUT).await.unwrap();
    eventually("the timer fires", true, async || has_fired("timer").await).await;
    assert!(has_room(agents, "a", Edit::Write(400)).await);

    leave_free(&disks[0], 0).await;
    assert!(!has_room(agents, "a", Edit::Write(400)).await, "an idempotency key needs room");
    assert!(!has_room(agents, "a", Edit::Refuse).await, "so does a remembered refusal");
    agents.agent::<Note>("default", "a").unwrap().command(Edit::Write(400)).await.unwrap();
    assert!(has_room(agents, "a", Edit::WriteAndSend(200)).await);
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn a_brief_shortage_does_not_stop_writes_for_good() {
    let (_site, nodes, disks) = start(1).await;
    let write = async || has_room(&nodes[0].agents, "a", Edit::Write(8)).await;
    leave_free(&disks[0], 120).await;
    leave_free(&disks[0], 140).await;
    assert!(!write().await);
    eventually("110 % of the reserve are enough", true, write).await;
    stop_all(nodes).await;
}
