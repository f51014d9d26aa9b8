//! Tests of groups with an initial value. A group answers no request until it has the whole value, no matter which node
//! fails.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use raft_fleet::info::{NodeInfo, NodeState};
use raft_fleet::limits::MAX_INITIAL_VALUE_BYTES;
use raft_fleet::rafted_value::{Value, messages};
use raft_fleet::{Fleet, GroupError};

use crate::harness::{
    DEADLINE, World, all_ready, crash, eventually, info, leader, members, shutdown_all, simulated, start, voter, within,
};

messages! {
    #[derive(Default, Eq)]
    pub struct Notes { notes: Vec<String> }
    pub enum NotesCommand { Write(String) }
}

impl Value for Notes {
    type Command = NotesCommand;
    type Reply = u64;
    type Query = ();
    /// A query returns the whole value, so that a test can restore the value later.
    type Answer = Self;

    fn command(&mut self, NotesCommand::Write(note): NotesCommand) -> u64 {
        self.notes.push(note);
        self.notes.len() as u64
    }

    fn query(&self, (): ()) -> Self {
        self.clone()
    }
}

fn notes(notes: &[&str]) -> Notes {
    Notes { notes: notes.iter().map(|&note| note.to_owned()).collect() }
}

async fn start_node(world: &World, node: usize) -> Fleet {
    start(&|| world.builder(node).register::<Notes>("notes").unwrap()).await
}

async fn start_all(world: &World, count: usize) -> Vec<Fleet> {
    let mut fleets = Vec::new();
    for node in 0..count {
        fleets.push(start_node(world, node).await);
    }
    all_ready(&fleets).await;
    fleets
}

pub async fn write(fleet: &Fleet, group: &str, note: &str) -> u64 {
    fleet.group::<Notes>(group).command(NotesCommand::Write(note.into())).timeout(DEADLINE).await.unwrap()
}

async fn read(fleet: &Fleet, group: &str) -> Notes {
    let answer = fleet.group::<Notes>(group).query(()).timeout(DEADLINE).await;
    answer.unwrap_or_else(|error| panic!("{error}: {:?}", info(fleet, group)))
}

/// Removes the group, and adds it again once its name is free.
async fn replace(fleet: &Fleet, group: &str, value: Option<&Notes>) {
    fleet.remove_group(group).await.unwrap();
    let again = async {
        loop {
            let added = match value {
                Some(value) => fleet.add_group_with_value(group, 3, value).await,
                None => fleet.add_group::<Notes>(group, 3).await,
            };
            match added {
                Err(GroupError::CleanupOngoing { .. }) => tokio::task::yield_now().await,
                added => return added.unwrap(),
            }
        }
    };
    within("added again", again).await;
}

#[tokio::test(start_paused = true)]
async fn a_removed_group_starts_empty_or_with_the_value_that_it_is_given() {
    let world = simulated(3, 3).on_disk();
    let mut fleets = start_all(&world, 3).await;
    fleets[0].add_group::<Notes>("g", 3).await.unwrap();
    write(&fleets[0], "g", "one").await;
    write(&fleets[1], "g", "two").await;
    let saved = read(&fleets[2], "g").await;
    replace(&fleets[1], "g", None).await;
    assert_eq!(read(&fleets[0], "g").await, Notes::default());

    replace(&fleets[2], "g", Some(&saved)).await;
    for fleet in &fleets {
        assert_eq!(read(fleet, "g").await, notes(&["one", "two"]), "from {}", fleet.name());
    }
    assert_eq!(write(&fleets[0], "g", "three").await, 3);
    let again = fleets[1].add_group_with_value("g", 3, &saved).await;
    assert_eq!(again, Err(GroupError::AlreadyExists { name: "g".into() }));
    let all = notes(&["one", "two", "three"]);
    assert_eq!(read(&fleets[1], "g").await, all, "the refused call has not reset the value");

    // Crash the leader's node, to check that another replica has the whole value, too.
    let led = eventually("a leader", || leader(&fleets[0], "g")).await;
    let led = fleets.iter().position(|fleet| fleet.name().as_str() == led).unwrap();
    crash(fleets.remove(led)).await;
    assert_eq!(read(&fleets[0], "g").await, all);
    fleets.insert(led, start_node(&world, led).await);
    for fleet in std::mem::take(&mut fleets) {
        crash(fleet).await;
    }
    let fleets = start_all(&world, 3).await;
    for fleet in &fleets {
        assert_eq!(read(fleet, "g").await, all, "from {} after a restart", fleet.name());
    }
    shutdown_all(fleets).await;
}

/// The pause between two queries. It lets virtual time advance even if queries are answered instantly.
const PAUSE: Duration = Duration::from_millis(5);

/// Sends queries until `stop` is set, and checks that every answer equals `expected`.
async fn ask(fleet: Fleet, group: String, expected: Notes, stop: Arc<AtomicBool>) {
    while !stop.load(Ordering::Relaxed) {
        if let Ok(answer) = fleet.group::<Notes>(&group).query(()).timeout(Duration::from_millis(200)).await {
            assert_eq!(answer, expected, "{group} was asked by {}", fleet.name());
        }
        tokio::time::sleep(PAUSE).await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_group_answers_nothing_but_its_value_whichever_node_crashes_while_it_is_added() {
    let world = simulated(3, 3).on_disk();
    let mut fleets = start_all(&world, 3).await;
    let expected = notes(&["restored"]);
    for (round, is_late) in [false, true].into_iter().cycle().take(6).enumerate() {
        let (group, victim) = (format!("g{round}"), round / 2);
        // Wait until all three nodes are active. Otherwise the group might start with only two replicas, and would lose
        // its majority in the crash below.
        let is_active = |node: &NodeInfo| node.state == NodeState::Active;
        let all_answer = || fleets.iter().all(|fleet| fleet.nodes().iter().all(is_active)).then_some(());
        eventually("the node that crashed last is back", all_answer).await;
        let stop = Arc::new(AtomicBool::new(false));
        let others = (0..3).filter(|&node| node != victim);
        let asking: Vec<_> = others
            .map(|node| tokio::spawn(ask(fleets[node].clone(), group.clone(), expected.clone(), stop.clone())))
            .collect();
        // Crash the node that adds the group.
        let caller = fleets.remove(victim);
        let adding = tokio::spawn({
            let (caller, group, expected) = (caller.clone(), group.clone(), expected.clone());
            async move { caller.add_group_with_value(&group, 3, &expected).await }
        });
        eventually("the group is known", || info(&fleets[0], &group)).await;
        if is_late {
            eventually("the group has a leader", || leader(&fleets[0], &group)).await;
        }
        crash(caller).await;
        adding.abort();
        assert_eq!(read(&fleets[0], &group).await, expected, "{group}, while n{victim} is down");
        fleets.insert(victim, start_node(&world, victim).await);
        let is_whole = || (members(&fleets[victim], &group).len() == 3).then_some(());
        eventually("three members", is_whole).await;
        stop.store(true, Ordering::Relaxed);
        for client in asking {
            client.await.unwrap();
        }
        assert_eq!(write(&fleets[victim], &group, "more").await, 2);
    }
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
async fn the_longest_value_is_taken_and_a_longer_one_is_refused() {
    let world = simulated(1, 3);
    let mut fleets = start_all(&world, 1).await;
    // The encoded size is the length of the text, plus 16 bytes for `Notes` and 8 bytes for the snapshot piece that
    // contains it.
    let of = |bytes: usize| Notes { notes: vec!["x".repeat(bytes - 24)] };
    let error = fleets[0].add_group_with_value("g", 3, &of(MAX_INITIAL_VALUE_BYTES + 8)).await.unwrap_err();
    let GroupError::ValueTooLarge { bytes, max_bytes } = error else { panic!("{error}") };
    assert!(bytes > max_bytes && max_bytes == MAX_INITIAL_VALUE_BYTES, "{error}");
    assert!(info(&fleets[0], "g").is_none(), "nothing was added");
    let longest = of(MAX_INITIAL_VALUE_BYTES);
    fleets[0].add_group_with_value("g", 3, &longest).await.unwrap();
    // Members that are added later have the value, too.
    for node in 1..3 {
        fleets.push(start_node(&world, node).await);
        within("ready", fleets[node].ready()).await.unwrap();
    }
    for fleet in &fleets {
        voter(fleet, "g").await;
    }
    let first = fleets.remove(0);
    within("shutdown", first.shutdown()).await;
    assert!(read(&fleets[0], "g").await == longest);
    shutdown_all(fleets).await;
}
