//! Tests two features through the library: ending (deleting) an individual agent, and limiting the size of a node's
//! data.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use dist_agent::raft_fleet::info::GroupState;
use dist_agent::{
    Agent, AgentError, AgentHandle, AgentId, Agents, Delivery, Effect, NotDelivered, OnTick, Outcome, Sink, messages,
};
use dist_agent_core::state_machine::registry::Registry;
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::decided::lead;
use crate::in_process::{Site, eventually, stop_all};

const QUOTA: &str = "q";
const TIMEOUT: Duration = Duration::from_secs(30);

messages! {
    pub struct Room { bytes: Vec<u8> }
    pub enum RoomCommand {
        /// Stores this many bytes.
        Fill(u32),
        /// Sends a mail now, and another one when the timeout runs, after 2 s.
        Invite,
        /// Sends a mail, and ends the agent.
        Close,
    }
}

impl Agent for Room {
    const MODULE: &'static str = "room";
    type Command = RoomCommand;
    type Reply = ();
    type Query = ();
    type Answer = ();

    fn handle_command(id: &AgentId, _: Option<&Self>, command: RoomCommand) -> Outcome<Self, ()> {
        let mail = Effect::deliver("mail", id.key().to_owned());
        match command {
            RoomCommand::Fill(bytes) => Outcome::set(Self { bytes: vec![7; bytes as usize] }, ()),
            RoomCommand::Invite => {
                Outcome::set(Self { bytes: Vec::new() }, ()).effect(mail).on_tick(OnTick::Timeout { ticks: 20 })
            }
            RoomCommand::Close => Outcome::remove(()).effect(mail),
        }
    }

    fn handle_query(&self, _: &AgentId, (): ()) {}

    fn handle_timeout(&self, id: &AgentId) -> Outcome<Self, ()> {
        Outcome::keep(()).effect(Effect::deliver("mail", format!("timeout of {}", id.key()))).on_tick(OnTick::None)
    }
}

/// A sink that refuses all mails until it is opened. It always rejects the mail `bad`.
#[derive(Clone, Default)]
struct Mailbox {
    is_open: Arc<AtomicBool>,
    mails: Arc<Mutex<Vec<String>>>,
}

impl Sink for Mailbox {
    async fn deliver(&self, delivery: Delivery) -> Result<(), NotDelivered> {
        if delivery.payload == b"bad" {
            return Err(NotDelivered::Never("bad".into()));
        }
        if !self.is_open.load(Ordering::Relaxed) {
            return Err(NotDelivered::Later("closed".into()));
        }
        self.mails.lock().push(String::from_utf8(delivery.payload).unwrap());
        Ok(())
    }
}

fn registry(mailbox: &Mailbox) -> Registry {
    let mut registry = crate::in_process::registry::<Room>();
    registry.sink("mail", mailbox.clone()).unwrap();
    #[cfg(feature = "workers")]
    dist_agent::AgentStateStore::register(&mut registry).unwrap();
    registry
}

fn room(agents: &Agents, key: &str) -> AgentHandle<Room> {
    agents.agent(QUOTA, key).unwrap()
}

fn is_missing(result: Result<(), AgentError>) -> bool {
    matches!(result, Err(AgentError::AgentNotFound { .. }))
}

async fn listed(agents: &Agents) -> Vec<String> {
    let page = agents.list(QUOTA, None, None, 1_000, TIMEOUT).await.unwrap();
    page.agents.iter().map(|id| id.key().to_owned()).collect()
}

#[tokio::test(start_paused = true)]
async fn a_forced_end_takes_only_the_timeout_and_the_effects_of_its_agent() {
    let mailbox = Mailbox::default();
    let nodes = Site::new(1, 1).start_all(|_| registry(&mailbox)).await;
    let agents = &nodes[0].agents;
    agents.quotas().put(QUOTA, None, TIMEOUT).await.unwrap();
    let [lobby, lobby2, closed] = ["lobby", "lobby2", "closed"].map(|key| room(agents, key));
    for room in [&lobby, &lobby2, &closed] {
        room.command(RoomCommand::Invite).await.unwrap();
    }
    closed.command(RoomCommand::Close).await.unwrap();
    assert_eq!((lobby.end().force().await, closed.end().force().await), (Ok(()), Ok(())));
    assert!(is_missing(lobby.end().await) && is_missing(closed.end().await) && is_missing(lobby.query(()).await));
    assert_eq!(listed(agents).await, ["lobby2"]);
    mailbox.is_open.store(true, Ordering::Relaxed);
    sleep(TIMEOUT).await;
    assert_eq!(*mailbox.mails.lock(), ["lobby2", "timeout of lobby2"]);

    // A retry has the result of the first attempt, whatever has happened to the agent since.
    let end = |key: &str| lobby2.end().run_once(key);
    assert_eq!((end("first").await, end("first").await), (Ok(()), Ok(())));
    assert!(is_missing(end("second").await));
    lobby2.command(RoomCommand::Fill(1)).await.unwrap();
    assert!(end("first").await.is_ok() && is_missing(end("second").await));
    assert_eq!(lobby2.query(()).await, Ok(()));
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn a_deletion_waits_for_pending_effects_and_is_refused_while_there_are_dead_letters() {
    let mailbox = Mailbox::default();
    let nodes = Site::new(1, 2).start_all(|_| registry(&mailbox)).await;
    let agents = &nodes[0].agents;
    agents.quotas().put(QUOTA, None, TIMEOUT).await.unwrap();
    let delete = async |way, key: &str| match way {
        "end" => room(agents, key).end().run_once(key).timeout(4 * TIMEOUT).await,
        "all" => agents.remove_all(QUOTA, Some("room"), 4 * TIMEOUT).await.map(drop),
        _ => agents.quotas().delete(QUOTA, 4 * TIMEOUT).await,
    };
    for way in ["end", "all", "quota"] {
        let assert_refused = async |key, reason| {
            let error = delete(way, key).await.unwrap_err();
            assert!(error.code().status() == 409 && error.to_string().contains(reason), "{way}: {error}");
        };
        room(agents, "bad").command(RoomCommand::Close).await.unwrap();
        sleep(TIMEOUT).await;
        assert_refused("bad", "q/room/bad has 1 dead letters").await;
        room(agents, "bad").end().force().await.unwrap();

        mailbox.is_open.store(false, Ordering::Relaxed);
        room(agents, way).command(RoomCommand::Invite).await.unwrap();
        assert_refused(way, "pending effects").await;
        mailbox.is_open.store(true, Ordering::Relaxed);
        delete(way, way).await.unwrap();
        assert_eq!(std::mem::take(&mut *mailbox.mails.lock()), [way.to_owned(), format!("timeout of {way}")]);
    }
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn an_end_that_races_with_a_command_drops_no_effect() {
    let mailbox = Mailbox::default();
    mailbox.is_open.store(true, Ordering::Relaxed);
    let nodes = Site::new(3, 1).start_all(|_| registry(&mailbox)).await;
    let agents = &nodes[0].agents;
    agents.quotas().put(QUOTA, None, TIMEOUT).await.unwrap();
    lead(&nodes, 1).await;
    for delay in 0..30 {
        let room = room(agents, &delay.to_string());
        room.command(RoomCommand::Fill(1)).await.unwrap();
        let invite = async {
            sleep(Duration::from_millis(delay)).await;
            room.command(RoomCommand::Invite).await
        };
        assert_eq!(tokio::join!(room.end().into_future(), invite), (Ok(()), Ok(())));
    }
    let invitations = async || mailbox.mails.lock().iter().filter(|mail| !mail.starts_with("timeout")).count();
    eventually("each invitation arrives", 30, invitations).await;
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn the_forced_deletion_of_a_quota_drops_the_pending_effects_of_its_agents() {
    let mailbox = Mailbox::default();
    let nodes = Site::new(1, 1).start_all(|_| registry(&mailbox)).await;
    let agents = &nodes[0].agents;
    for quota in ["deleted", "kept"] {
        agents.quotas().put(quota, None, TIMEOUT).await.unwrap();
        agents.agent::<Room>(quota, quota).unwrap().command(RoomCommand::Invite).await.unwrap();
    }
    agents.quotas().force_delete("deleted", TIMEOUT).await.unwrap();
    sleep(TIMEOUT).await;
    mailbox.is_open.store(true, Ordering::Relaxed);
    sleep(4 * TIMEOUT).await;
    assert_eq!(*mailbox.mails.lock(), ["kept", "timeout of kept"]);
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn an_agent_of_a_deleted_quota_is_not_found() {
    let nodes = Site::new(1, 1).start_all(|_| registry(&Mailbox::default())).await;
    let (agents, mut leftovers) = (&nodes[0].agents, 0);
    agents.quotas().put(QUOTA, None, TIMEOUT).await.unwrap();
    for _ in 0..3 {
        room(agents, "old").command(RoomCommand::Fill(1)).await.unwrap();
        // Wait until the shard has reported the agent to the quota. After that report, the shard takes up to 5 s to
        // learn that the quota was deleted, and keeps the agent meanwhile.
        sleep(Duration::from_secs(12)).await;
        agents.quotas().delete(QUOTA, TIMEOUT).await.unwrap();
        agents.quotas().put(QUOTA, None, TIMEOUT).await.unwrap();
        leftovers += listed(agents).await.len();
        assert!(is_missing(room(agents, "old").end().await));
    }
    assert!(leftovers > 0, "the test must meet an agent that its shard has not deleted yet");
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn agents_that_are_ended_while_their_leader_crashes_free_their_slots() {
    const AGENTS: u64 = 100;
    let site = Site::new(3, 2);
    let mut nodes = site.start_all(|_| registry(&Mailbox::default())).await;
    let agents = nodes[0].agents.clone();
    agents.quotas().put(QUOTA, Some(AGENTS), TIMEOUT).await.unwrap();
    let create_all = async |name: &str| {
        let create = |number| room(&agents, &format!("{name}{number}")).command(RoomCommand::Fill(1)).timeout(TIMEOUT);
        let created = join_all((0..AGENTS).map(|number| create(number).into_future())).await;
        assert!(created.iter().all(Result::is_ok), "{created:?}");
    };
    create_all("old").await;
    lead(&nodes, 2).await;
    let end = async |number: u64| {
        sleep(Duration::from_millis(2 * number)).await;
        room(&agents, &format!("old{number}")).end().timeout(TIMEOUT).await
    };
    let crash = async {
        sleep(Duration::from_millis(AGENTS)).await;
        nodes.remove(2).crash().await;
    };
    let (ended, ()) = tokio::join!(join_all((0..AGENTS).map(end)), crash);
    assert!(ended.iter().all(Result::is_ok), "{ended:?}");
    assert_eq!(listed(&agents).await, [""; 0]);
    eventually("the quota is empty", 0, async || agents.quotas().get(QUOTA, TIMEOUT).await.unwrap().count).await;
    create_all("new").await;
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_full_follower_makes_a_client_refuse_commands_until_an_agent_is_ended() {
    let (site, mailbox) = (Site::new(3, 1).limiting_data(1 << 20), Mailbox::default());
    mailbox.is_open.store(true, Ordering::Relaxed);
    let nodes = site.start_all(|_| registry(&mailbox)).await;
    let app = site.client("app").await;
    app.quotas().put(QUOTA, None, TIMEOUT).await.unwrap();
    lead(&nodes, 1).await;
    room(&app, "timer").command(RoomCommand::Invite).await.unwrap();
    room(&app, "large").command(RoomCommand::Fill(1 << 20)).await.unwrap();
    let is_refused = async || match room(&app, &rand::random::<u64>().to_string()).command(RoomCommand::Fill(1)).await {
        Err(AgentError::Overloaded { reason, .. }) => reason.starts_with("n1 is full"),
        other => other.map(|()| false).unwrap(),
    };
    eventually("commands are refused", true, is_refused).await;
    assert_eq!(mailbox.mails.lock().len(), 1, "the timeout must become due while the node is full");
    eventually("the timeout runs", 2, async || mailbox.mails.lock().len()).await;
    assert_eq!(room(&app, "large").query(()).await, Ok(()));
    #[cfg(feature = "workers")]
    {
        use dist_agent::fleet_workers::saving::StateStore as _;
        let store = dist_agent::AgentStateStore::new(&nodes[1].agents, QUOTA).unwrap();
        assert_eq!(store.open("devices#a", 1).await, Ok(None), "a worker can still start");
    }

    // Measuring the data must not keep the shard awake, and the data of a hibernating shard still counts.
    let hibernates = || {
        let groups = nodes[0].kv.fleet().groups();
        groups.iter().any(|group| group.type_name == "kv.shard.agent" && group.state == GroupState::Hibernating)
    };
    eventually("the shard hibernates", true, async || hibernates()).await;
    sleep(Duration::from_secs(2)).await;
    assert!(is_refused().await);

    room(&app, "large").end().await.unwrap();
    let ended = Instant::now();
    eventually("commands are accepted", false, is_refused).await;
    assert!(ended.elapsed() < Duration::from_secs(3), "{:?}", ended.elapsed());
    app.shutdown().await;
    stop_all(nodes).await;
}
