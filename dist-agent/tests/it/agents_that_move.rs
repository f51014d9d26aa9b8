//! Tests agents while their shards split and merge. Meanwhile, agents are activated and removed, and handle commands
//! and timeouts. Each command and each timeout must run exactly once, and the quota must count its slots exactly.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use dist_agent::{Agent, AgentError, AgentHandle, AgentId, Agents, Moment, OnTick, Outcome, messages};
use raft_kv::Kv;
use tokio::time::Instant;

use crate::in_process::{self, set_shards, stop_all, wait_for_shards};

messages! {
    /// Counts its commands, the timeouts that it has set (`asked`), and the timeouts that have fired (`woken`).
    pub struct Tally { commands: u64, asked: u64, woken: u64, due: u64 }
    pub enum TallyCommand { Add, Wake { ticks: u64 }, End }
}

impl Agent for Tally {
    const MODULE: &'static str = "tally";
    type Command = TallyCommand;
    type Reply = u64;
    type Query = ();
    type Answer = Tally;

    fn handle_command(_: &AgentId, _: Option<&Self>, _: TallyCommand) -> Outcome<Self, u64> {
        unreachable!("`handle_command_at` is called instead")
    }

    fn handle_command_at(
        moment: Moment,
        _: &AgentId,
        state: Option<&Self>,
        command: TallyCommand,
    ) -> Outcome<Self, u64> {
        let mut tally = state.cloned().unwrap_or(Tally { commands: 0, asked: 0, woken: 0, due: 0 });
        tally.commands += 1;
        let count = tally.commands;
        match command {
            TallyCommand::Add => Outcome::set(tally, count),
            TallyCommand::Wake { ticks } => {
                (tally.asked, tally.due) = (tally.asked + 1, moment.after(ticks).as_millis());
                Outcome::set(tally, count).on_tick(OnTick::Timeout { ticks })
            }
            TallyCommand::End => Outcome::remove(count),
        }
    }

    fn handle_query(&self, _: &AgentId, (): ()) -> Tally {
        self.clone()
    }

    fn handle_timeout_at(&self, moment: Moment, _: &AgentId) -> Outcome<Self, ()> {
        assert!(moment.log_time().as_millis() >= self.due, "the timeout runs too early");
        Outcome::set(Self { woken: self.woken + 1, ..self.clone() }, ()).on_tick(OnTick::None)
    }
}

const LIMIT: u64 = 12;
const CLIENTS: usize = 6;
/// The request timeout. It is much longer than any request takes, so that no outcome is unknown.
const TIMEOUT: Duration = Duration::from_secs(60);

fn tally(agents: &Agents, quota: &str, key: &str) -> AgentHandle<Tally> {
    agents.agent::<Tally>(quota, key).unwrap()
}

/// Sends commands to the agent `key` until `stopped` is set. Every third command sets a timeout. Returns the number of
/// commands sent.
async fn count(agents: Agents, key: String, stopped: Arc<AtomicBool>) -> u64 {
    let own = tally(&agents, "free", &key);
    let mut sent = 0;
    while !stopped.load(Ordering::Relaxed) {
        for command in [TallyCommand::Add, TallyCommand::Add, TallyCommand::Wake { ticks: 2 }] {
            sent += 1;
            assert_eq!(own.command(command).timeout(TIMEOUT).await, Ok(sent), "{key}");
        }
        woken(&own).await;
    }
    sent
}

/// Waits until every timeout that the agent has set has fired.
async fn woken(agent: &AgentHandle<Tally>) {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let Tally { asked, woken, .. } = agent.query(()).timeout(TIMEOUT).await.unwrap();
        assert!(woken <= asked, "{woken} timeouts fired, but only {asked} were set");
        if woken == asked {
            return;
        }
        assert!(Instant::now() < deadline, "a timeout was lost");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Activates and removes agents until `stopped` is set. Together, the clients request more slots than the quota has.
/// Returns the number of activated agents.
async fn come_and_go(agents: Agents, name: String, present: Arc<AtomicU64>, stopped: Arc<AtomicBool>) -> u64 {
    let mut begun = 0;
    while !stopped.load(Ordering::Relaxed) {
        let mut own = Vec::new();
        for number in 0..3 {
            let agent = tally(&agents, "limited", &format!("{name}/{begun}/{number}"));
            match agent.command(TallyCommand::Add).timeout(TIMEOUT).await {
                Ok(count) => {
                    assert_eq!(count, 1);
                    // `present` counts an agent only after its activation and before its removal, so it never exceeds
                    // the true number of agents.
                    let present = present.fetch_add(1, Ordering::SeqCst) + 1;
                    assert!(present <= LIMIT, "{present} agents exceed the quota's limit");
                    own.push(agent);
                }
                Err(AgentError::QuotaLimitReached { limit: LIMIT, .. }) => {}
                // Any other error fails the test. A request may find that all free slots of the quota are reserved. But
                // it must not fail for that reason, because reservations end before its timeout.
                Err(other) => panic!("{other:?}"),
            }
        }
        begun += own.len() as u64;
        for agent in own {
            present.fetch_sub(1, Ordering::SeqCst);
            assert_eq!(agent.command(TallyCommand::End).timeout(TIMEOUT).await, Ok(2));
        }
    }
    begun
}

async fn reshape(kv: &Kv, shards: u32) {
    set_shards(kv, shards, TIMEOUT).await.unwrap();
    wait_for_shards(kv, shards).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn the_shards_of_agents_split_and_merge_while_an_upgrade_can_be_taken_back() {
    const AGENTS: usize = 20;
    let nodes = in_process::Site::new(3, 1).upgraded().start_all(|_| in_process::registry::<Tally>()).await;
    nodes[0].agents.quotas().put("free", None, TIMEOUT).await.unwrap();
    let agent = |number: usize| tally(&nodes[number % nodes.len()].agents, "free", &format!("a{number}"));
    for (round, shards) in (1..).zip([1, 4, 1]) {
        reshape(&nodes[0].kv, shards).await;
        for number in 0..AGENTS {
            let sent = agent(number).command(TallyCommand::Wake { ticks: 2 }).timeout(TIMEOUT).await;
            assert_eq!(sent, Ok(round), "{shards} shards, agent {number}");
            woken(&agent(number)).await;
        }
    }
    let forms = nodes.iter().map(|node| node.kv.fleet().upgrade().forms);
    assert_eq!(
        forms.collect::<Vec<_>>(),
        [dist_agent::rafted_value::Forms::OLDEST; 3],
        "the data format must not change before the release"
    );
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn counts_timeouts_and_slots_are_exact_while_the_shards_of_agents_split_and_merge() {
    let nodes = in_process::cluster::<Tally>(3, 1).await;
    let quotas = nodes[0].agents.quotas();
    quotas.put("free", None, TIMEOUT).await.unwrap();
    quotas.put("limited", Some(LIMIT), TIMEOUT).await.unwrap();
    let (stopped, present) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
    let (mut counting, mut changing) = (Vec::new(), Vec::new());
    for number in 0..CLIENTS {
        let agents = &nodes[number % nodes.len()].agents;
        counting.push(tokio::spawn(count(agents.clone(), format!("c{number}"), stopped.clone())));
        let name = format!("g{number}");
        changing.push(tokio::spawn(come_and_go(agents.clone(), name, present.clone(), stopped.clone())));
    }
    for (node, shards) in [4, 8, 3, 1].into_iter().enumerate() {
        reshape(&nodes[node % nodes.len()].kv, shards).await;
    }
    stopped.store(true, Ordering::Relaxed);

    for (number, client) in counting.into_iter().enumerate() {
        let sent = client.await.unwrap();
        let found = tally(&nodes[0].agents, "free", &format!("c{number}")).query(()).await.unwrap();
        assert_eq!((found.commands, found.asked, found.woken), (sent, sent / 3, sent / 3));
    }
    let mut begun = 0;
    for client in changing {
        begun += client.await.unwrap();
    }
    assert!(begun > LIMIT, "only {begun} agents were activated and removed");

    // All agents of the limited quota are removed, so exactly `LIMIT` slots must be free.
    reshape(&nodes[0].kv, 4).await;
    for number in 0..LIMIT {
        let agent = tally(&nodes[1].agents, "limited", &format!("last/{number}"));
        assert_eq!(agent.command(TallyCommand::Add).timeout(TIMEOUT).await, Ok(1), "slot {number}");
    }
    let refused = tally(&nodes[2].agents, "limited", "one-more").command(TallyCommand::Add).timeout(TIMEOUT).await;
    assert_eq!(refused, Err(AgentError::QuotaLimitReached { quota: "limited".into(), limit: LIMIT, used: LIMIT }));
    assert_eq!(quotas.get("limited", TIMEOUT).await.unwrap().count, LIMIT);
    assert_eq!(quotas.get("free", TIMEOUT).await.unwrap().count, CLIENTS as u64);
    stop_all(nodes).await;
}
