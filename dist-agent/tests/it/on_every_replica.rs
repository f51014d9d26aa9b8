//! Tests handlers that run on every replica, because an upgrade is on hold and their module cannot write its older
//! state. That includes the steps that `docs/reference/trait.md` gives for fixing such handlers.

use std::time::Duration;

use dist_agent::errors::UpgradeError;
use dist_agent::requests::IdempotencyKey;
use dist_agent::wire::{decode, encode};
use dist_agent::{Agent, AgentError, AgentId, OnTick, Outcome, messages};
use raft_fleet::disaster_recovery::ReplicaProblem;

use crate::decided::equal_states;
use crate::in_process::{Node, Site, eventually, registry, stop_all};

const TIMEOUT: Duration = Duration::from_secs(60);
const EACH_TICK: OnTick = OnTick::Timeout { ticks: 1 };

messages! {
    /// The version that the hold keeps.
    pub struct First;
    /// Another version 2, which replies with as many bytes as it is told to add.
    pub struct Verbose { commands: u64 }

    /// Version 2 has two bugs: it panics when it adds 7, and its timeout does not count itself.
    #[derive(Default)]
    pub struct Faulty { total: u64, timeouts: u64 }
    pub enum Command { Add(u64), StopTimer }

    /// Version 3 fixes both bugs. The timeout's fix applies only after a new command has set `is_fixed`.
    #[derive(Default)]
    pub struct Fixed { total: u64, timeouts: u64, is_fixed: bool }
    pub enum FixedCommand { Old(Command), New(Command) }
}

impl Agent for First {
    const MODULE: &'static str = "sum";
    type Command = Command;
    type Reply = ();
    type Query = ();
    type Answer = ();

    fn handle_command(_: &AgentId, _: Option<&Self>, _: Command) -> Outcome<Self, ()> {
        Outcome::keep(())
    }

    fn handle_query(&self, _: &AgentId, (): ()) {}
}

/// Makes a module the version 2 of [`First`], with the same commands, and without `downgrade`.
macro_rules! second_version {
    () => {
        const MODULE: &'static str = "sum";
        const VERSION: u32 = 2;

        fn upgrade_command(_: u32, bytes: &[u8]) -> Result<Command, UpgradeError> {
            Ok(decode(bytes)?)
        }

        fn downgrade_command(_: u32, command: &Command) -> Option<Vec<u8>> {
            Some(encode(command).ok()?.to_vec())
        }
    };
}

impl Agent for Verbose {
    second_version!();
    const QUERY_VERSION: u32 = 2;
    type Command = Command;
    type Reply = Vec<u8>;
    type Query = ();
    type Answer = u64;

    fn handle_command(_: &AgentId, state: Option<&Self>, command: Command) -> Outcome<Self, Vec<u8>> {
        let Command::Add(bytes) = command else { return Outcome::keep(Vec::new()) };
        Outcome::set(Self { commands: state.map_or(0, |verbose| verbose.commands) + 1 }, vec![7; bytes as usize])
    }

    fn handle_query(&self, _: &AgentId, (): ()) -> u64 {
        self.commands
    }
}

impl Agent for Faulty {
    second_version!();
    type Command = Command;
    type Reply = u64;
    type Query = ();
    type Answer = ();

    fn handle_command(_: &AgentId, state: Option<&Self>, command: Command) -> Outcome<Self, u64> {
        let Self { total, timeouts } = state.cloned().unwrap_or_default();
        match command {
            Command::Add(7) => panic!("it cannot add 7"),
            Command::Add(more) => Outcome::set(Self { total: total + more, timeouts }, total + more).on_tick(EACH_TICK),
            Command::StopTimer => Outcome::keep(total).on_tick(OnTick::None),
        }
    }

    fn handle_query(&self, _: &AgentId, (): ()) {}

    fn handle_timeout(&self, _: &AgentId) -> Outcome<Self, ()> {
        Outcome::keep(()).on_tick(EACH_TICK)
    }
}

impl Agent for Fixed {
    const MODULE: &'static str = "sum";
    const VERSION: u32 = 3;
    const QUERY_VERSION: u32 = 2;
    type Command = FixedCommand;
    type Reply = u64;
    type Query = ();
    /// The total, and the number of counted timeouts.
    type Answer = (u64, u64);

    fn handle_command(_: &AgentId, state: Option<&Self>, command: FixedCommand) -> Outcome<Self, u64> {
        let mut state = state.cloned().unwrap_or_default();
        state.is_fixed |= matches!(command, FixedCommand::New(_));
        let total = state.total;
        match command {
            FixedCommand::Old(Command::Add(7)) => panic!("it cannot add 7"),
            FixedCommand::Old(Command::Add(more)) | FixedCommand::New(Command::Add(more)) => {
                Outcome::set(Self { total: total + more, ..state }, total + more).on_tick(EACH_TICK)
            }
            _ => Outcome::keep(total).on_tick(OnTick::None),
        }
    }

    fn handle_query(&self, _: &AgentId, (): ()) -> (u64, u64) {
        (self.total, self.timeouts)
    }

    fn handle_timeout(&self, _: &AgentId) -> Outcome<Self, ()> {
        let counted = Self { timeouts: self.timeouts + 1, ..*self };
        if self.is_fixed { Outcome::set(counted, ()) } else { Outcome::keep(()) }.on_tick(EACH_TICK)
    }

    fn upgrade(_: u32, bytes: &[u8]) -> Result<Self, UpgradeError> {
        let Faulty { total, timeouts } = decode(bytes)?;
        Ok(Self { total, timeouts, is_fixed: false })
    }

    fn upgrade_command(_: u32, bytes: &[u8]) -> Result<FixedCommand, UpgradeError> {
        Ok(FixedCommand::Old(decode(bytes)?))
    }

    fn downgrade_command(_: u32, command: &FixedCommand) -> Option<Vec<u8>> {
        let FixedCommand::Old(command) = command else { return None };
        Some(encode(command).ok()?.to_vec())
    }
}

async fn upgrade_on_hold<Old: Agent, New: Agent>(site: &Site) -> Vec<Node> {
    let nodes = site.start_all(|_| registry::<Old>()).await;
    nodes[0].agents.quotas().put("q", None, TIMEOUT).await.unwrap();
    nodes[0].agents.hold_upgrade(true, TIMEOUT).await.unwrap();
    stop_all(nodes).await;
    site.start_all(|_| registry::<New>()).await
}

#[tokio::test(start_paused = true)]
async fn a_reply_that_no_message_can_carry_is_lost_at_every_node_and_its_command_runs_once() {
    let site = Site::new(3, 1).on_disk();
    let nodes = upgrade_on_hold::<First, Verbose>(&site).await;
    let key = |at: usize| IdempotencyKey::new("test", at as u64).unwrap();
    for (at, node) in nodes.iter().enumerate() {
        let verbose = node.agents.agent::<Verbose>("q", "v").unwrap();
        for _ in 0..2 {
            let sent = verbose.command(Command::Add(8 << 20)).run_once(key(at)).timeout(TIMEOUT).await;
            assert_eq!(sent.map(|reply| reply.len()), Err(AgentError::AlreadyDone { key: key(at) }), "at {at}");
        }
        assert_eq!(verbose.query(()).timeout(TIMEOUT).await, Ok(2 * at as u64 + 1));
        let unnamed = verbose.command(Command::Add(8 << 20)).timeout(TIMEOUT).await.unwrap_err();
        assert!(unnamed.is_unknown() && unnamed.to_string().contains("may be a refusal"), "{unnamed}");
    }
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn fixed_handlers_replay_old_commands_and_timeouts_with_their_old_results() {
    let (site, keys) = (Site::new(3, 1).on_disk(), ["a".to_owned()]);
    let mut nodes = upgrade_on_hold::<First, Faulty>(&site).await;
    let faulty = nodes[0].agents.agent::<Faulty>("q", "a").unwrap();
    assert_eq!(faulty.command(Command::Add(1)).timeout(TIMEOUT).await, Ok(1));
    let failed = faulty.command(Command::Add(7)).timeout(TIMEOUT).await;
    assert!(matches!(failed, Err(AgentError::AgentFailed { .. })), "{failed:?}");
    drop(faulty);
    // Let some timeouts run.
    tokio::time::sleep(Duration::from_secs(1)).await;

    // A node that has crashed replays its log.
    for at in 0..3 {
        nodes.remove(0).crash().await;
        nodes.push(site.start(at, registry::<Fixed>()).await.unwrap());
    }
    assert_eq!(equal_states::<Fixed>(&nodes, &keys).await, [(1, 0)]);

    nodes[0].agents.hold_upgrade(false, TIMEOUT).await.unwrap();
    let fixed = nodes[0].agents.agent::<Fixed>("q", "a").unwrap();
    let send = async |command| fixed.command(FixedCommand::New(command)).timeout(TIMEOUT).await;
    eventually("the new version is accepted", Ok(8), async || send(Command::Add(7)).await).await;
    eventually("timeouts are counted", true, async || fixed.query(()).timeout(TIMEOUT).await.unwrap().1 > 0).await;
    assert_eq!(send(Command::StopTimer).await, Ok(8));
    assert_eq!(equal_states::<Fixed>(&nodes, &keys).await[0].0, 8);
    stop_all(nodes).await;
}

/// The node must report its stopped replicas immediately, because the leaders notice them only after a while. In the
/// meantime, an operator could restart the next node, and the group would lose its majority.
#[tokio::test(start_paused = true)]
async fn a_node_whose_program_is_too_old_for_the_log_reports_it_immediately_and_keeps_its_data() {
    let site = Site::new(3, 1).on_disk();
    let mut nodes = upgrade_on_hold::<Faulty, Fixed>(&site).await;
    let fixed = nodes[0].agents.agent::<Fixed>("q", "a").unwrap();
    assert_eq!(fixed.command(FixedCommand::Old(Command::Add(1))).timeout(TIMEOUT).await, Ok(1));
    assert_eq!(equal_states::<Fixed>(&nodes, &["a".to_owned()]).await, [(1, 0)]);
    nodes.remove(2).crash().await;
    nodes.push(site.start(2, registry::<First>()).await.unwrap());
    let [stopped] = &nodes[2].kv.fleet().stopped_replicas()[..] else { panic!("expected one stopped replica") };
    let has = |text| stopped.reason.contains(text);
    assert!(has("version 2") && has("keep the data") && !has("wipe"), "{}", stopped.reason);
    for node in &nodes {
        let groups = node.kv.fleet().group_replicas(TIMEOUT).await.unwrap();
        let lacking: Vec<_> =
            groups.iter().flat_map(|group| group.lacking().map(|(node, why)| (&*group.name, node, why))).collect();
        assert_eq!(lacking, [(&*stopped.group, "n3", ReplicaProblem::Stopped)]);
    }
    // With the new program, the node runs again on the same data.
    nodes.remove(2).stop().await;
    nodes.push(site.start(2, registry::<Fixed>()).await.unwrap());
    assert_eq!(nodes[2].kv.fleet().stopped_replicas(), []);
    stop_all(nodes).await;
}
