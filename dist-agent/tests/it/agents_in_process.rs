//! Tests agents as a library: three nodes in one process, without HTTP.

use std::future::IntoFuture as _;
use std::time::Duration;

use dist_agent::requests::IdempotencyKey;
use dist_agent::{Agent, AgentError, AgentId, OnTick, Outcome, messages};

use crate::in_process::{self, stop_all};

messages! {
    /// A chat room that stores lines. It can be deactivated after a given time, or ring a bell on each timeout.
    pub struct Room { lines: Vec<String>, bells: u64 }
    pub enum RoomCommand { Say(String), SayAndStay { line: String, ticks: u64 }, Ring { ticks: u64 }, Break }
    pub enum RoomQuery { Since(u64), Bells }
    pub enum RoomAnswer { Lines(Vec<String>), Bells(u64) }
}

impl Agent for Room {
    const MODULE: &'static str = "room";
    type Command = RoomCommand;
    type Reply = u64;
    type Query = RoomQuery;
    type Answer = RoomAnswer;

    fn handle_command(_: &AgentId, state: Option<&Self>, command: RoomCommand) -> Outcome<Self, u64> {
        let mut room = state.cloned().unwrap_or(Room { lines: Vec::new(), bells: 0 });
        let on_tick = match command {
            RoomCommand::Say(line) => {
                room.lines.push(line);
                OnTick::Keep
            }
            RoomCommand::SayAndStay { line, ticks } => {
                room.lines.push(line);
                OnTick::Deactivate { ticks }
            }
            RoomCommand::Ring { ticks } => OnTick::Timeout { ticks },
            RoomCommand::Break => panic!("broken"),
        };
        let count = room.lines.len() as u64;
        Outcome::set(room, count).on_tick(on_tick)
    }

    fn handle_query(&self, _: &AgentId, query: RoomQuery) -> RoomAnswer {
        match query {
            RoomQuery::Since(first) => RoomAnswer::Lines(self.lines[(first as usize).min(self.lines.len())..].to_vec()),
            RoomQuery::Bells => RoomAnswer::Bells(self.bells),
        }
    }

    fn handle_timeout(&self, _: &AgentId) -> Outcome<Self, ()> {
        Outcome::set(Room { bells: self.bells + 1, ..self.clone() }, ()).on_tick(OnTick::Timeout { ticks: 1 })
    }
}

fn lines(answer: RoomAnswer) -> Vec<String> {
    match answer {
        RoomAnswer::Lines(lines) => lines,
        other => panic!("{other:?}"),
    }
}

fn bells(answer: RoomAnswer) -> u64 {
    match answer {
        RoomAnswer::Bells(bells) => bells,
        other => panic!("{other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn agents_are_commanded_read_woken_and_ended_from_any_node() {
    let nodes = in_process::cluster::<Room>(3, 2).await;
    let room = |at: usize, key: &str| nodes[at].agents.agent::<Room>("acme", key).unwrap();
    let say = |line: &str| RoomCommand::Say(line.to_owned());

    let unknown = room(0, "lobby").command(say("hi")).await.unwrap_err();
    assert!(matches!(unknown, AgentError::QuotaNotFound { .. }), "{unknown:?}");
    nodes[1].agents.quotas().put("acme", Some(5), Duration::from_secs(5)).await.unwrap();
    let absent = room(0, "lobby").query(RoomQuery::Since(0)).await.unwrap_err();
    assert!(matches!(absent, AgentError::AgentNotFound { .. }), "{absent:?}");
    assert_eq!(room(0, "lobby").command(say("one")).await.unwrap(), 1);
    assert_eq!(room(1, "lobby").command(say("two")).await.unwrap(), 2);
    assert_eq!(lines(room(2, "lobby").query(RoomQuery::Since(1)).await.unwrap()), ["two"]);

    let broken = room(2, "lobby").command(RoomCommand::Break).await.unwrap_err();
    assert!(matches!(&broken, AgentError::AgentFailed { reason } if reason.contains("broken")), "{broken:?}");
    assert_eq!(lines(room(0, "lobby").query(RoomQuery::Since(0)).await.unwrap()), ["one", "two"]);

    let key = IdempotencyKey::new("test", 7).unwrap();
    for at in 0..3 {
        assert_eq!(room(at, "once").command(say("hi")).run_once(key.clone()).await.unwrap(), 1);
    }

    room(0, "tower").command(RoomCommand::Ring { ticks: 2 }).await.unwrap();
    let deadline = tokio::time::Instant::now() + Duration::from_secs(10);
    while bells(room(1, "tower").query(RoomQuery::Bells).await.unwrap()) < 3 {
        assert!(tokio::time::Instant::now() < deadline, "the room's timeouts do not ring the bells");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }

    room(0, "short").command(RoomCommand::SayAndStay { line: "bye".into(), ticks: 3 }).await.unwrap();
    while room(1, "short").query(RoomQuery::Since(0)).await.is_ok() {
        assert!(tokio::time::Instant::now() < deadline + Duration::from_secs(10), "the room was not deactivated");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }

    let page = nodes[2].agents.list("acme", Some("room"), None, 100, Duration::from_secs(5)).await.unwrap();
    assert_eq!(page.agents.iter().map(AgentId::key).collect::<Vec<_>>(), ["lobby", "once", "tower"]);
    assert_eq!(page.next, None);
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn agents_of_a_full_quota_survive_a_lost_node_and_queries_see_an_activation_or_nothing() {
    const LIMIT: u64 = 30;
    let mut nodes = in_process::cluster::<Room>(3, 4).await;
    nodes[0].agents.quotas().put("acme", Some(LIMIT), Duration::from_secs(5)).await.unwrap();
    let room = |node: &in_process::Node, number| node.agents.agent::<Room>("acme", &format!("r{number}")).unwrap();
    let say = |room: &dist_agent::AgentHandle<Room>| {
        room.command(RoomCommand::Say("hi".into())).timeout(Duration::from_secs(20)).into_future()
    };
    for number in 0..LIMIT {
        let (begins, asks) = (room(&nodes[0], number), room(&nodes[1], number));
        let (said, found) = tokio::join!(say(&begins), asks.query(RoomQuery::Since(0)).into_future());
        assert_eq!(said, Ok(1));
        match found {
            Ok(answer) => assert_eq!(lines(answer), ["hi"]),
            Err(error) => assert!(matches!(error, AgentError::AgentNotFound { .. }), "{error:?}"),
        }
    }
    nodes.remove(0).crash().await;
    for number in 0..LIMIT {
        assert_eq!(say(&room(&nodes[0], number)).await, Ok(2), "room {number}");
    }
    let refused = say(&room(&nodes[1], LIMIT)).await;
    assert!(matches!(refused, Err(AgentError::QuotaLimitReached { limit: LIMIT, .. })), "{refused:?}");
    stop_all(nodes).await;
}

/// A node reserves a slot of the quota before it creates an agent. The agent's shard must then promptly report the slot
/// as used, even if the shard was empty before. Otherwise the slot would stay reserved, and each command in this test
/// would wait for several seconds.
#[tokio::test(start_paused = true)]
async fn slots_in_empty_shards_are_granted_immediately() {
    let nodes = in_process::cluster::<Room>(1, 8).await;
    let agents = &nodes[0].agents;
    for quota in (0..5).map(|number| format!("q{number}")) {
        agents.quotas().put(&quota, Some(7), Duration::from_secs(5)).await.unwrap();
        for number in 0..7 {
            let room = agents.agent::<Room>(&quota, &format!("r{number}")).unwrap();
            let said = room.command(RoomCommand::Say("hi".into())).timeout(Duration::from_secs(4)).await;
            assert_eq!(said, Ok(1), "room {number} of {quota}");
        }
    }
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn the_last_slot_is_granted_even_if_nodes_hold_unused_slots() {
    let nodes = in_process::cluster::<Room>(1, 2).await;
    let agents = &nodes[0].agents;
    agents.quotas().put("acme", Some(40), Duration::from_secs(5)).await.unwrap();
    let say = || RoomCommand::Say("hi".into());
    for number in 0..40 {
        let room = agents.agent::<Room>("acme", &format!("r{number}")).unwrap();
        let said = room.command(say()).timeout(Duration::from_secs(20)).await;
        assert_eq!(said, Ok(1), "room {number}");
    }
    let refused = agents.agent::<Room>("acme", "one-more").unwrap().command(say()).await.unwrap_err();
    assert!(matches!(refused, AgentError::QuotaLimitReached { limit: 40, used: 40, .. }), "{refused:?}");
    stop_all(nodes).await;
}
