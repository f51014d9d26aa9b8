//! Tests upgrading a module to a new version, either node by node or after all nodes have stopped. No command may be
//! lost, or run in a format that some replica cannot read.

use std::time::Duration;

use dist_agent::errors::UpgradeError;
use dist_agent::{Agent, AgentError, AgentId, Outcome, messages};
use dist_agent_core::stored::message::AGENTS_KEYSPACE;
use raft_kv::Policy;
use rafted_value::{decode, encode};

use crate::in_process::{Node, Site, eventually, registry, stop_all};

const TIMEOUT: Duration = Duration::from_secs(20);

messages! {
    pub struct Tally { total: u32 }

    /// Version 2 of `Tally`, with a wider integer and a new command.
    pub struct LongTally { total: u64 }
    pub enum LongCommand { Add(u64), Double }
}

impl Agent for Tally {
    const MODULE: &'static str = "tally";
    type Command = u32;
    type Reply = u64;
    type Query = ();
    type Answer = u64;

    fn handle_command(_: &AgentId, state: Option<&Self>, more: u32) -> Outcome<Self, u64> {
        let total = state.map_or(0, |tally| tally.total) + more;
        Outcome::set(Self { total }, total.into())
    }

    fn handle_query(&self, _: &AgentId, (): ()) -> u64 {
        self.total.into()
    }
}

impl Agent for LongTally {
    const MODULE: &'static str = "tally";
    const VERSION: u32 = 2;
    type Command = LongCommand;
    type Reply = u64;
    type Query = ();
    type Answer = u64;

    fn handle_command(_: &AgentId, state: Option<&Self>, command: LongCommand) -> Outcome<Self, u64> {
        let total = state.map_or(0, |tally| tally.total);
        let total = match command {
            LongCommand::Add(more) => total + more,
            LongCommand::Double => total * 2,
        };
        Outcome::set(Self { total }, total)
    }

    fn handle_query(&self, _: &AgentId, (): ()) -> u64 {
        self.total
    }

    fn upgrade(_: u32, bytes: &[u8]) -> Result<Self, UpgradeError> {
        Ok(Self { total: decode::<Tally>(bytes)?.total.into() })
    }

    fn upgrade_command(_: u32, bytes: &[u8]) -> Result<LongCommand, UpgradeError> {
        Ok(LongCommand::Add(decode::<u32>(bytes)?.into()))
    }

    fn downgrade_command(_: u32, command: &LongCommand) -> Option<Vec<u8>> {
        let LongCommand::Add(more) = command else { return None };
        encode(&u32::try_from(*more).ok()?).ok().map(|bytes| bytes.to_vec())
    }
}

/// The size of the payload (a "heap") of each command to a `Pile`. A few of these commands trigger a snapshot that is
/// large enough to get its own file.
const HEAP_BYTES: usize = 300_000;

messages! {
    pub struct Pile { heaps: u32, last: Vec<u8> }
    /// A version 2 of `Pile` that can write its state in the format of version 1.
    pub struct WidePile { heaps: u64, last: Vec<u8> }
    /// A version 2 of `Pile` that cannot write its state in the format of version 1.
    pub struct PileWithoutDowngrade { heaps: u64, last: Vec<u8> }
}

macro_rules! pile {
    ($pile:ty, $($version:item)*) => {
        impl Agent for $pile {
            const MODULE: &'static str = "pile";
            type Command = Vec<u8>;
            type Reply = u64;
            type Query = ();
            type Answer = u64;

            fn handle_command(_: &AgentId, state: Option<&Self>, last: Vec<u8>) -> Outcome<Self, u64> {
                let heaps = state.map_or(0, |pile| pile.heaps) + 1;
                Outcome::set(Self { heaps, last }, heaps.into())
            }

            fn handle_query(&self, _: &AgentId, (): ()) -> u64 {
                self.heaps.into()
            }

            $($version)*
        }
    };
    (next $pile:ty, $($more:item)*) => {
        pile!($pile,
            const VERSION: u32 = 2;

            fn upgrade(_: u32, bytes: &[u8]) -> Result<Self, UpgradeError> {
                let Pile { heaps, last } = decode(bytes)?;
                Ok(Self { heaps: heaps.into(), last })
            }

            fn upgrade_command(_: u32, bytes: &[u8]) -> Result<Vec<u8>, UpgradeError> {
                Ok(decode(bytes)?)
            }

            fn downgrade_command(_: u32, heap: &Vec<u8>) -> Option<Vec<u8>> {
                encode(heap).ok().map(|bytes| bytes.to_vec())
            }

            $($more)*
        );
    };
}

pile!(Pile,);
pile!(next PileWithoutDowngrade,);
pile!(next WidePile,
    fn downgrade(&self, _: u32) -> Option<Vec<u8>> {
        let older = Pile { heaps: self.heaps.try_into().ok()?, last: self.last.clone() };
        encode(&older).ok().map(|bytes| bytes.to_vec())
    }
);

async fn add_heaps<A: Agent<Command = Vec<u8>, Reply = u64>>(node: &Node, heaps: std::ops::RangeInclusive<u64>) {
    let pile = node.agents.agent::<A>("q", "p").unwrap();
    for heap in heaps {
        // Use random bytes so that the log grows, because the log stores only the changes to a state.
        let last = (0..HEAP_BYTES).map(|_| rand::random()).collect();
        assert_eq!(pile.command(last).timeout(TIMEOUT).await, Ok(heap));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_command_is_refused_with_what_to_do_while_the_upgrade_is_held() {
    let site = Site::real(1, 1).on_disk();
    let node = site.start(0, registry::<Tally>()).await.unwrap();
    node.agents.quotas().put("q", None, TIMEOUT).await.unwrap();
    assert_eq!(node.agents.agent::<Tally>("q", "t").unwrap().command(1).timeout(TIMEOUT).await, Ok(1));
    node.agents.hold_upgrade(true, TIMEOUT).await.unwrap();
    node.stop().await;

    let node = site.start(0, registry::<LongTally>()).await.unwrap();
    let tally = node.agents.agent::<LongTally>("q", "t").unwrap();
    assert_eq!(tally.command(LongCommand::Add(1)).timeout(TIMEOUT).await, Ok(2));
    let refused = tally.command(LongCommand::Double).timeout(TIMEOUT).await.unwrap_err().to_string();
    // The HTTP layer matches the end of this message to answer with 409 `upgrade_pending`.
    assert!(refused.ends_with("`ctl upgrade hold --end`, or see `ctl upgrade status`"), "{refused}");
    node.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_command_that_an_older_node_cannot_run_waits_for_its_upgrade() {
    let site = Site::new(2, 1);
    let newer = || {
        let mut registry = registry::<LongTally>();
        registry.register::<Pile>().unwrap();
        registry
    };
    let nodes = site.start_all(|at| if at == 0 { registry::<Tally>() } else { newer() }).await;
    let agents = &nodes[1].agents;
    agents.quotas().put("q", None, TIMEOUT).await.unwrap();
    let doubled = agents.agent::<LongTally>("q", "t").unwrap().command(LongCommand::Double).await;
    let piled = agents.agent::<Pile>("q", "p").unwrap().command(vec![7]).await;
    for (refused, why) in [(doubled, "runs version 1"), (piled, "does not know the module")] {
        // The HTTP layer matches the end of this message to answer with 409 `upgrade_pending`.
        let end = format!("node n1 {why}: upgrade that node first, or see `ctl upgrade status`");
        assert!(
            matches!(&refused, Err(AgentError::NotHappened { reason, .. }) if reason.ends_with(&end)),
            "{refused:?}"
        );
    }
    stop_all(nodes).await;
}

/// Upgrades `Pile` to `Next` with the upgrade on hold, and then rolls back. Returns whether the upgraded node kept its
/// whole log instead of taking snapshots.
async fn there_and_back<Next: Agent<Command = Vec<u8>, Reply = u64>>() -> bool {
    let site = Site::real(1, 1).on_disk();
    let node = site.start(0, registry::<Pile>()).await.unwrap();
    node.agents.quotas().put("q", None, TIMEOUT).await.unwrap();
    // Send only one command to the old program. It is already logged twice: first without a slot of the quota, and then
    // with one. A second command could make a snapshot due before the restart. The new program might then write that
    // snapshot, and the check below would mistake it for a snapshot of the new program's commands.
    add_heaps::<Pile>(&node, 1..=1).await;
    node.agents.hold_upgrade(true, TIMEOUT).await.unwrap();
    node.stop().await;
    let older = site.snapshot_files(0);

    let node = site.start(0, registry::<Next>()).await.unwrap();
    add_heaps::<Next>(&node, 2..=12).await;
    let keeps_log = || !node.kv.fleet().upgrade().keeping_log.is_empty();
    // Ignore any snapshot that the older module wrote before the upgrade.
    let newer = || site.snapshot_files(0).difference(&older).cloned().collect::<Vec<_>>();
    eventually("a snapshot is due", true, async || keeps_log() || !newer().is_empty()).await;
    let kept = keeps_log();
    assert_eq!(newer().is_empty(), kept, "{older:?}, then {:?}", newer());
    if kept {
        let groups = node.kv.fleet().groups().len();
        let policy = Policy::new().with_shards(2..=2).unwrap();
        node.kv.set_policy(AGENTS_KEYSPACE, policy).await.unwrap();
        eventually("a split begins", true, async || node.kv.fleet().groups().len() > groups).await;
        eventually("the split is aborted", groups, async || node.kv.fleet().groups().len()).await;
    }
    node.stop().await;

    let node = site.start(0, registry::<Pile>()).await.unwrap();
    add_heaps::<Pile>(&node, 13..=13).await;
    node.stop().await;
    kept
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_held_module_goes_back_by_snapshots_or_where_it_cannot_write_these_by_the_log() {
    assert!(!there_and_back::<WidePile>().await);
    assert!(there_and_back::<PileWithoutDowngrade>().await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn commands_outlive_an_upgrade_of_their_module_and_go_in_the_form_that_all_nodes_know() {
    let site = Site::real(3, 1).on_disk();
    let mut nodes = site.start_all(|_| registry::<Tally>()).await;
    nodes[0].agents.quotas().put("q", None, Duration::from_secs(10)).await.unwrap();
    for round in 1..=20 {
        let tally = nodes[round % 3].agents.agent::<Tally>("q", "t").unwrap();
        assert_eq!(tally.command(1).timeout(TIMEOUT).await, Ok(round as u64));
    }
    // Restart one node after another with version 2. Each restarted node replays its log.
    let mut total = 20;
    for at in 0..3 {
        nodes.remove(0).stop().await;
        nodes.push(site.start(at, registry::<LongTally>()).await.unwrap());
        let new = nodes[2].agents.agent::<LongTally>("q", "t").unwrap();
        if at < 2 {
            let refused = new.command(LongCommand::Double).await.unwrap_err();
            assert!(
                matches!(&refused, AgentError::NotHappened { reason, .. } if reason.contains("version 1")),
                "{refused:?}"
            );
            let old = nodes[0].agents.agent::<Tally>("q", "t").unwrap();
            total += 1;
            assert_eq!(old.command(1).timeout(TIMEOUT).await, Ok(total));
        }
        total += 1;
        assert_eq!(new.command(LongCommand::Add(1)).timeout(TIMEOUT).await, Ok(total));
        // Queries have the same format in both versions, and still work.
        for node in &nodes {
            let query = node.agents.agent::<Tally>("q", "t").unwrap().query(()).timeout(TIMEOUT);
            assert_eq!(query.await, Ok(total));
        }
    }
    let new = nodes[0].agents.agent::<LongTally>("q", "t").unwrap();
    eventually("the new command runs once all nodes know it", Ok(total * 2), async || {
        new.command(LongCommand::Double).await.map_err(|_| ())
    })
    .await;
    total *= 2;
    assert_eq!(new.query(()).await, Ok(total));

    // Restart one node with the older program. It works as a follower, and the other nodes keep serving.
    nodes.remove(0).stop().await;
    let old = site.start(0, registry::<Tally>()).await.unwrap();
    let new = nodes[0].agents.agent::<LongTally>("q", "t").unwrap();
    for _ in 0..5 {
        total += 1;
        assert_eq!(new.command(LongCommand::Add(1)).timeout(TIMEOUT).await, Ok(total));
    }
    // A sender caches the nodes' versions for a moment, which may be longer than the restart took.
    nodes[0].agents.nodes().latest(TIMEOUT).await;
    let refused = new.command(LongCommand::Double).await;
    assert!(matches!(refused, Err(AgentError::NotHappened { .. })), "{refused:?}");
    old.stop().await;
    // Restart that node with the new program. Then crash another node, so that the group needs the restarted node for a
    // majority.
    nodes.push(site.start(0, registry::<LongTally>()).await.unwrap());
    nodes.remove(0).crash().await;
    let new = nodes[0].agents.agent::<LongTally>("q", "t").unwrap();
    total += 1;
    assert_eq!(new.command(LongCommand::Add(1)).timeout(TIMEOUT).await, Ok(total));
    stop_all(nodes).await;
}
