//! Tests the steps that `docs/reference/guarantees.md` gives for fixing handlers while they still run on every replica.

use std::time::Duration;

use dist_agent::errors::UpgradeError;
use dist_agent::wire::decode;
use dist_agent::{Agent, AgentError, AgentId, OnTick, Outcome, messages};

use crate::decided::equal_states;
use crate::in_process::{Site, eventually, registry, stop_all};

const TIMEOUT: Duration = Duration::from_secs(60);
const EACH_TICK: OnTick = OnTick::Timeout { ticks: 1 };

messages! {
    /// Version 1 has two bugs: it panics when it adds 7, and its timeout does not count itself.
    #[derive(Default)]
    pub struct Faulty { total: u64, timeouts: u64 }
    pub enum Command { Add(u64), StopTimer }

    /// Version 2 fixes both bugs. The timeout's fix applies only after a new command has set `is_fixed`.
    #[derive(Default)]
    pub struct Fixed { total: u64, timeouts: u64, is_fixed: bool }
    pub enum FixedCommand { Old(Command), New(Command) }
}

impl Agent for Faulty {
    const MODULE: &'static str = "sum";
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
    const VERSION: u32 = 2;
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
}

#[tokio::test(start_paused = true)]
async fn fixed_handlers_replay_old_commands_and_timeouts_with_their_old_results() {
    let (site, keys) = (Site::new(3, 1).upgraded().on_disk(), ["a".to_owned()]);
    let mut nodes = site.start_all(|_| registry::<Faulty>()).await;
    nodes[0].agents.quotas().put("q", None, TIMEOUT).await.unwrap();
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

    let fixed = nodes[0].agents.agent::<Fixed>("q", "a").unwrap();
    let send = async |command| fixed.command(FixedCommand::New(command)).timeout(TIMEOUT).await;
    eventually("the new version is accepted", Ok(8), async || send(Command::Add(7)).await).await;
    eventually("timeouts are counted", true, async || fixed.query(()).timeout(TIMEOUT).await.unwrap().1 > 0).await;
    assert_eq!(send(Command::StopTimer).await, Ok(8));
    assert_eq!(equal_states::<Fixed>(&nodes, &keys).await[0].0, 8);
    stop_all(nodes).await;
}
