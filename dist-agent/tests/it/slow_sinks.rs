//! Tests sinks that are slow or down, the answers of sinks, and dead letters.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use dist_agent::{
    Agent, AgentHandle, AgentId, Caller, Delivery, Effect, Moment, NotDelivered, Outcome, SinkAnswer, messages,
};
use dist_agent_core::agents::{Inspector, Outboxes, Restorer, Saver};
use dist_agent_core::state_machine::registry::Registry;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::in_process::{Node, Site, eventually, stop_all};

const TIMEOUT: Duration = Duration::from_secs(30);
const MINUTE: Duration = Duration::from_secs(60);

messages! {
    /// Records the notes that it gets, each with its caller.
    pub struct Clerk { notes: Vec<String> }
    pub enum ClerkCommand {
        /// Sends each text to the sink `model`. If `also` names another clerk, sends that clerk each text as a `Note`.
        Ask { texts: Vec<String>, also: Option<String> },
        /// Sends the numbers below `count` to the clerk `k` of the quota `late`, and ends.
        Leave { count: u32 },
        /// Only agents and sinks may send this command.
        Note(String),
    }
}

impl Agent for Clerk {
    const MODULE: &'static str = "clerk";
    type Command = ClerkCommand;
    type Reply = ();
    type Query = ();
    type Answer = Vec<String>;

    fn allows(caller: &Caller, command: &ClerkCommand) -> bool {
        !matches!(command, ClerkCommand::Note(_)) || matches!(caller, Caller::Agent(_) | Caller::Sink(_))
    }

    fn handle_command_from(
        caller: &Caller,
        _: Moment,
        _: &AgentId,
        state: Option<&Self>,
        command: ClerkCommand,
    ) -> Outcome<Self, ()> {
        let note =
            |quota: &str, key: &str, text: String| Effect::command::<Self>(quota, key, &ClerkCommand::Note(text));
        match command {
            ClerkCommand::Ask { texts, also } => texts.into_iter().fold(Outcome::keep(()), |outcome, text| {
                let outcome = outcome.effect(Effect::deliver("model", text.clone()));
                also.iter().fold(outcome, |outcome, key| outcome.effect(note("default", key, text.clone())))
            }),
            ClerkCommand::Leave { count } => {
                (0..count).fold(Outcome::remove(()), |outcome, at| outcome.effect(note("late", "k", at.to_string())))
            }
            ClerkCommand::Note(text) => {
                assert_ne!(text, "poison");
                if text == "flood" {
                    return Outcome::keep(()).effect(Effect::deliver("model", vec![0; (1 << 20) - "model".len()]));
                }
                let mut notes = state.map(|clerk| clerk.notes.clone()).unwrap_or_default();
                notes.push(format!("{text} from {caller}"));
                Outcome::set(Self { notes }, ())
            }
        }
    }

    fn handle_query(&self, _: &AgentId, (): ()) -> Vec<String> {
        self.notes.clone()
    }
}

/// A sink that waits for the duration `takes`, and then answers with the payload that it received. It records the node
/// and the id of each call.
#[derive(Clone, Default)]
struct Model {
    takes: Duration,
    is_down: Arc<AtomicBool>,
    calls: Arc<Mutex<Vec<(usize, String)>>>,
}

impl Model {
    fn registry(&self, node: usize) -> Registry {
        let (mut registry, model) = (crate::in_process::registry::<Clerk>(), self.clone());
        let call = move |_, delivery: Delivery| {
            let model = model.clone();
            async move {
                model.calls.lock().push((node, delivery.id));
                sleep(model.takes).await;
                match model.is_down.load(Ordering::Relaxed) {
                    true => Err(NotDelivered::Later("it is down".to_owned())),
                    false => Ok(SinkAnswer::command::<Clerk>(&ClerkCommand::Note(
                        String::from_utf8(delivery.payload).unwrap(),
                    ))),
                }
            }
        };
        registry.sink_fn("model", 2 * MINUTE, call).unwrap();
        registry
    }

    fn calls(&self) -> Vec<(usize, String)> {
        self.calls.lock().clone()
    }
}

fn clerk(node: &Node, key: &str) -> AgentHandle<Clerk> {
    node.agents.agent::<Clerk>("default", key).unwrap()
}

async fn ask(node: &Node, key: &str, texts: &[&str], also: Option<&str>) {
    let texts = texts.iter().map(|text| (*text).to_owned()).collect();
    clerk(node, key)
        .command(ClerkCommand::Ask { texts, also: also.map(str::to_owned) })
        .timeout(TIMEOUT)
        .await
        .unwrap();
}

async fn notes(node: &Node, key: &str) -> Vec<String> {
    clerk(node, key).query(()).timeout(TIMEOUT).await.unwrap_or_default()
}

/// Returns the Raft group of all agents, and the index of the node that leads it.
fn leader(node: &Node) -> (String, Option<usize>) {
    let group = node.kv.shard_of("agents", "any").unwrap().to_string();
    let leader = node.kv.fleet().groups().into_iter().find(|info| info.name == group).and_then(|info| info.leader);
    (group, leader.map(|name| name.as_str()[1..].parse::<usize>().unwrap() - 1))
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_sink_that_is_down_or_hangs_delays_no_effect_to_an_agent() {
    for takes in [Duration::ZERO, MINUTE] {
        let model = Model { takes, is_down: Arc::new(true.into()), ..Model::default() };
        let nodes = Site::new(1, 1).start_all(|node| model.registry(node)).await;
        // Make so many agents call the sink that they exceed its limit on concurrent calls.
        for number in 0..300 {
            ask(&nodes[0], &format!("other{number}"), &["x"], None).await;
        }
        for count in 1..=10 {
            let begun = Instant::now();
            ask(&nodes[0], "boss", &["x"], Some("healthy")).await;
            eventually("the note arrives", count, async || notes(&nodes[0], "healthy").await.len()).await;
            assert!(begun.elapsed() < Duration::from_millis(100), "note {count} took {:?}", begun.elapsed());
            sleep(Duration::from_millis(500)).await;
        }
        assert_eq!(notes(&nodes[0], "healthy").await[0], "x from the agent default/clerk/boss");
        assert!(takes.is_zero() || model.calls().len() == 256, "{} calls", model.calls().len());
        stop_all(nodes).await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_slow_call_is_repeated_only_after_its_node_has_died() {
    let model = Model { takes: Duration::from_secs(20), ..Model::default() };
    let mut nodes = Site::new(3, 1).start_all(|node| model.registry(node)).await;
    ask(&nodes[0], "ann", &["one", "two"], None).await;
    eventually("the sink is called", 1, async || model.calls().len()).await;

    let (first, group) = (model.calls()[0].0, leader(&nodes[0]).0);
    let second = (first + 1) % 3;
    let preferred = BTreeMap::from([(group, format!("n{}", second + 1))]);
    eventually("the leadership moves", Some(second), async || {
        nodes.iter().for_each(|node| node.kv.fleet().placement().prefer_leaders(preferred.clone()));
        leader(&nodes[second]).1
    })
    .await;
    assert_eq!(notes(&nodes[0], "ann").await, [""; 0], "the first call still runs");
    eventually("the next effect is called", 2, async || model.calls().len()).await;
    let calls = model.calls();
    assert_ne!(calls[0].1, calls[1].1, "the first call was repeated");

    let killed = Instant::now();
    nodes.remove(calls[1].0).crash().await;
    eventually("the call is repeated", 3, async || model.calls().len()).await;
    assert!(killed.elapsed() < Duration::from_secs(5), "{:?}", killed.elapsed());
    let expected = ["one", "two"].map(|text| format!("{text} from the sink \"model\""));
    eventually("both answers arrive", expected.to_vec(), async || notes(&nodes[0], "ann").await).await;
    assert_eq!(model.calls()[2..].iter().map(|(_, id)| id).collect::<Vec<_>>(), [&calls[1].1]);
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn if_a_node_is_cut_off_during_its_call_two_answers_arrive_and_one_runs() {
    let (site, model) = (Site::new(3, 1), Model { takes: Duration::from_secs(15), ..Model::default() });
    let nodes = site.start_all(|node| model.registry(node)).await;
    ask(&nodes[0], "ann", &["one"], None).await;
    eventually("the sink is called", 1, async || model.calls().len()).await;
    let mut others: Vec<_> = nodes.iter().map(|node| node.kv.fleet().address()).collect();
    let calling = others.remove(model.calls()[0].0);
    site.world.net().partition(&[&[calling], &others]);
    eventually("the call is repeated", 2, async || model.calls().len()).await;
    site.world.net().heal_all();
    // By the end of this pause, both calls have returned.
    sleep(model.takes + Duration::from_secs(2)).await;
    assert_eq!((notes(&nodes[0], "ann").await.len(), model.calls().len()), (1, 2));
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn an_answer_whose_effects_never_fit_becomes_a_dead_letter() {
    let model = Model::default();
    let nodes = Site::new(1, 1).limiting_backlogs(1 << 10).start_all(|node| model.registry(node)).await;
    let long = "x".repeat(2 << 10);
    ask(&nodes[0], "ann", &["flood", &long], None).await;
    eventually("the next answer arrives", 1, async || notes(&nodes[0], "ann").await.len()).await;
    let letters = nodes[0].agents.dead_letters(clerk(&nodes[0], "ann").id(), TIMEOUT).await.unwrap();
    assert!(letters[0].reason.contains("too many effects") && model.calls().len() == 2, "{letters:?}");

    // Bob already has one pending effect. The sink's answer would add 1 MiB, which exceeds the limit. The pending
    // effect may still be delivered and make room, so the sink is called again.
    nodes[0].agents.quotas().put("late", Some(0), TIMEOUT).await.unwrap();
    clerk(&nodes[0], "bob").command(ClerkCommand::Leave { count: 1 }).await.unwrap();
    ask(&nodes[0], "bob", &["flood", &long], None).await;
    eventually("the sink is called again", 4, async || model.calls().len()).await;
    assert_eq!(nodes[0].agents.dead_letters(clerk(&nodes[0], "bob").id(), TIMEOUT).await, Ok(vec![]));
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn an_answer_does_not_revive_an_ended_agent_and_one_that_fails_makes_a_dead_letter() {
    let model = Model { takes: Duration::from_secs(2), ..Model::default() };
    let nodes = Site::new(1, 1).start_all(|node| model.registry(node)).await;
    let node = &nodes[0];
    ask(node, "ended", &["late"], None).await;
    eventually("the sink is called", 1, async || model.calls().len()).await;
    clerk(node, "ended").end().force().await.unwrap();
    ask(node, "ann", &["poison", "fine"], None).await;
    eventually("the second answer arrives", 1, async || notes(node, "ann").await.len()).await;
    let letters = node.agents.dead_letters(clerk(node, "ann").id(), TIMEOUT).await.unwrap();
    assert!(letters.len() == 1 && letters[0].reason.starts_with("the sink was called, but its answer"), "{letters:?}");
    assert_eq!((notes(node, "ended").await, model.calls().len()), (vec![], 3));

    let refused = clerk(node, "ann").command(ClerkCommand::Note("forged".into())).await.unwrap_err();
    assert!(refused.is_forbidden() && refused.to_string().contains("the program may not"), "{refused}");
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn the_dead_letters_of_an_ended_agent_are_listed_and_sent_once_while_its_leader_is_killed() {
    const LETTERS: u32 = 100;
    let mut nodes = Site::new(3, 1).start_all(|node| Model::default().registry(node)).await;
    for key in ["gone", "dropped"] {
        clerk(&nodes[0], key).command(ClerkCommand::Leave { count: LETTERS }).timeout(TIMEOUT).await.unwrap();
    }
    let listed = async |node: &Node| {
        let page = node.agents.with_dead_letters("default", None, None, 100, TIMEOUT).await.unwrap();
        assert!(page.agents.iter().all(|agent| agent.last_reason.contains("\"late\" does not exist")), "{page:?}");
        page.agents.into_iter().map(|agent| (agent.id.key().to_owned(), agent.letters)).collect::<Vec<_>>()
    };
    let both = ["dropped", "gone"].map(|key| (key.to_owned(), u64::from(LETTERS)));
    eventually("the letters are listed", both.to_vec(), async || listed(&nodes[1]).await).await;
    assert_eq!(nodes[2].agents.drop_dead_letters(clerk(&nodes[2], "dropped").id(), TIMEOUT).await, Ok(100));

    nodes[0].agents.quotas().put("late", None, TIMEOUT).await.unwrap();
    let dying = nodes.remove(leader(&nodes[0]).1.unwrap());
    let id = clerk(&nodes[0], "gone").id().clone();
    let kill = async {
        // By now, the leader has both requests, and has answered neither.
        sleep(Duration::from_millis(12)).await;
        dying.crash().await;
    };
    let send = |at: usize| nodes[at].agents.send_dead_letters(&id, TIMEOUT);
    let (one, other, ()) = tokio::join!(send(0), send(1), kill);
    assert_eq!(one.unwrap().sent + other.unwrap().sent, 100);
    let expected: Vec<_> = (0..LETTERS).map(|at| format!("{at} from the agent default/clerk/gone")).collect();
    let target = nodes[0].agents.agent::<Clerk>("late", "k").unwrap();
    eventually("each letter arrives once", Some(expected), async || target.query(()).await.ok()).await;
    let all = async || nodes[0].agents.list("default", None, None, 10, TIMEOUT).await.unwrap().agents;
    eventually("nothing is left of the ended agents", vec![], all).await;
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn a_stopping_node_finishes_its_running_call_within_a_limit_and_begins_no_other() {
    for (takes, stops_after, calls) in [(4, 4, 2), (12, 10, 3)] {
        let (site, model) =
            (Site::new(1, 1).on_disk(), Model { takes: Duration::from_secs(takes), ..Model::default() });
        let node = site.start(0, model.registry(0)).await.unwrap();
        ask(&node, "ann", &["one", "two"], None).await;
        eventually("the sink is called", 1, async || model.calls().len()).await;
        let began = Instant::now();
        node.agents.shutdown().await;
        assert_eq!((began.elapsed().as_secs_f64().round() as u64, model.calls().len()), (stops_after, 1));
        node.stop().await;
        let node = site.start(0, Model { takes: Duration::ZERO, ..model.clone() }.registry(0)).await.unwrap();
        eventually("both answers arrive", 2, async || notes(&node, "ann").await.len()).await;
        assert_eq!(model.calls().len(), calls);
        node.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_backlog_arrives_in_batches_and_again_with_the_same_keys_after_a_restore() {
    let (mut registry, received) = (crate::in_process::registry::<Clerk>(), Arc::new(Mutex::new(None)));
    let batches: Arc<Mutex<Option<Vec<Vec<Delivery>>>>> = received.clone();
    let arrivals = Arc::new(Mutex::new(Vec::new()));
    let arrived = arrivals.clone();
    let sink = move |_, batch: Vec<Delivery>| {
        std::future::ready(match batches.lock().as_mut() {
            None => Err(NotDelivered::Later("it is down".into())),
            Some(_) if batch.iter().any(|item| item.payload == b"bad") => Err(NotDelivered::Never("bad".into())),
            Some(batches) => {
                arrived.lock().extend(batch.iter().map(|_| Instant::now()));
                batches.push(batch);
                Ok(())
            }
        })
    };
    registry.sink_batch_fn("model", MINUTE, 50, sink).unwrap();
    let local = registry.local.clone();
    let node = Site::new(1, 1).start(0, registry).await.unwrap();
    eventually("the newest formats", rafted_value::Forms::NEWEST, async || node.kv.fleet().written_forms()).await;
    let mut texts = Vec::from_iter((0..200).map(|at| if at == 190 { "bad".into() } else { format!("{at:4000}") }));
    let (agents, ann, key) = (&node.agents, clerk(&node, "ann"), "default/clerk/ann");
    ann.command(ClerkCommand::Ask { texts: texts.clone(), also: None }).await.unwrap();
    let reported = async || local.effect_health.backlogs.lock().get("model").map(|backlog| backlog.effects);
    eventually("health counts the deliveries", Some(200), reported).await;

    let checkpoint = node.kv.take_checkpoint(Vec::new(), MINUTE).await.unwrap().unwrap().id;
    let (_, cell) = Saver::new(agents).save_one((checkpoint, None), key, TIMEOUT).await.unwrap().unwrap().remove(0);
    let (mut pages, mut next) = (Vec::new(), Some(Vec::new()));
    while let Some(from) = next {
        let (stamp, page, after) =
            Saver::new(agents).save_rows(checkpoint, (key, from), TIMEOUT).await.unwrap().unwrap();
        pages.push((stamp, page));
        next = after;
    }
    let drain = async || {
        *received.lock() = Some(Vec::new());
        let left = async || {
            Outboxes::new(agents).outbox(ann.id(), TIMEOUT).await.unwrap().map(|it| (it.waiting.len(), it.dead.len()))
        };
        eventually("only the bad delivery is left", Some((0, 1)), left).await;
        received.lock().take().unwrap()
    };
    let first = drain().await;
    assert!(first.len() < 20 && first.iter().all(|batch| batch.len() <= 50));
    let arrivals = arrivals.lock().clone();
    let took = arrivals[140] - arrivals[0];
    assert!(took < Duration::from_millis(500), "the backlog must drain without pauses, but took {took:?}");
    texts.remove(190);
    assert!(first.iter().flatten().map(|item| &item.payload[..]).eq(texts.iter().map(String::as_bytes)));

    assert!(Restorer::new(agents).restore(key, cell.clone(), true, TIMEOUT).await.is_err(), "the rows are missing");
    for (stamp, page) in pages {
        Restorer::new(agents).restore_rows((key, stamp), page, true, TIMEOUT).await.unwrap();
    }
    for _ in 0..2 {
        assert_eq!(Restorer::new(agents).restore(key, cell.clone(), true, TIMEOUT).await, Ok(true));
    }
    assert_eq!(agents.send_dead_letters(ann.id(), TIMEOUT).await.unwrap().sent, 200);
    assert!(drain().await.concat() == first.concat());
    node.stop().await;
}

#[tokio::test(start_paused = true)]
async fn agents_that_wait_for_a_sink_leave_memory_and_are_found_after_a_restart() {
    use dist_agent_core::stored::message::{AGENTS_KEYSPACE, AgentCell};

    let (directory, disk) = (tempfile::tempdir().unwrap(), rafted_value::FaultyDisk::default());
    let authority = dist_agent::Identity::in_memory_ca().unwrap();
    let received = Arc::new(Mutex::new(Vec::<Vec<u8>>::new()));
    for is_up in [false, true] {
        let (net, calls) = (batched_comm::test_net::TestNet::new(1), received.clone());
        let sink = move |_, batch: Vec<Delivery>| {
            if batch.iter().any(|item| item.payload.starts_with(b"f")) {
                return std::future::ready(Err(NotDelivered::Never("bad".into())));
            }
            calls.lock().extend(batch.into_iter().filter(|_| is_up).map(|item| item.payload));
            std::future::ready(if is_up { Ok(()) } else { Err(NotDelivered::Later("it is down".into())) })
        };
        let builder = dist_agent::Agents::builder("n1")
            .in_memory()
            .listen(std::net::SocketAddr::from(([127, 0, 0, 1], 7_001)))
            .identity(authority.issue("n1").unwrap())
            .fleet_settings(move |fleet| Ok(fleet.in_test_net(&net)))
            .agent::<Clerk>()
            .sink_batch_fn("model", Duration::from_secs(1), 1, sink);
        let node = crate::keys::on_disk(builder, &directory, &disk).start().await.unwrap();
        let kv = node.kv().unwrap();
        let reported = async || node.registry().local.effect_health.backlogs.lock().get("model").map(|it| it.effects);
        if is_up {
            eventually("all deliveries arrive", 10, async || received.lock().len()).await;
            eventually("health reports none", None, reported).await;
        } else {
            eventually("the newest formats", rafted_value::Forms::NEWEST, async || kv.fleet().written_forms()).await;
            for key in ["f", "a", "b", "c", "d", "e"] {
                let ask = ClerkCommand::Ask { texts: vec![key.repeat(50_000); 2], also: None };
                node.agent::<Clerk>("default", key).unwrap().command(ask).await.unwrap();
            }
            let shards = || kv.led_shards::<AgentCell>(AGENTS_KEYSPACE);
            eventually("all are parked", true, async || shards().iter().all(|it| it.with_work(1).is_empty())).await;
            // In virtual time, this outlasts the results of all searches in memory.
            sleep(Duration::from_secs(5)).await;
            eventually("health counts the deliveries", Some(10), reported).await;
        }
        let letters = async || node.registry().local.effect_health.kept.lock().letters;
        eventually("health counts the dead letters", 2, letters).await;
        node.shutdown().await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_answer_with_if_exists_creates_no_agent_and_no_dead_letter() {
    let registry = |_: usize| {
        let mut registry = crate::in_process::registry::<Clerk>();
        let call = |_, delivery: Delivery| async move {
            let text = String::from_utf8(delivery.payload).unwrap();
            let answer = SinkAnswer::command::<Clerk>(&ClerkCommand::Note(text.clone()));
            Ok::<_, NotDelivered>(if text == "creates" { answer } else { answer.if_exists() })
        };
        registry.sink_fn("model", MINUTE, call).unwrap();
        registry
    };
    let nodes = Site::new(1, 1).start_all(registry).await;
    ask(&nodes[0], "ann", &["dropped", "creates", "arrives"], None).await;
    let expected = ["creates", "arrives"].map(|text| format!("{text} from the sink \"model\""));
    eventually("two answers arrive", expected.to_vec(), async || notes(&nodes[0], "ann").await).await;
    let stored = Inspector::new(&nodes[0].agents).stored(clerk(&nodes[0], "ann").id(), TIMEOUT).await.unwrap();
    assert_eq!((stored.effects_waiting, stored.dead_letters), (0, 0));
    stop_all(nodes).await;
}
