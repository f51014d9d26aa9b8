//! Tests listeners, in the library and over HTTP.

use std::io::{BufRead as _, BufReader};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use dist_agent::modules::{Json, Topic, TopicCommand};
use dist_agent::{Agent, AgentError, AgentHandle, AgentId, Listener, Outcome, Position, Received, Tells, messages};
use dist_agent_core::stored::message::AGENTS_KEYSPACE;
use futures_util::future::try_join_all;
use raft_kv::Policy;

use crate::in_process::{Node, Site, cluster, eventually, registry, stop_all};
use crate::support::{Cluster, until};

const TIMEOUT: Duration = Duration::from_secs(60);

messages! {
    /// An agent that sends consecutive numbers to its listeners, beginning with 0.
    pub struct Crier { next: u64 }
    pub enum CrierCommand { Cry { count: u64 }, CryAndEnd }
}

impl Tells for Crier {
    type Message = u64;
}

impl Agent for Crier {
    const MODULE: &'static str = "crier";
    type Command = CrierCommand;
    type Reply = ();
    type Query = ();
    type Answer = ();

    fn handle_command(_: &AgentId, state: Option<&Self>, command: CrierCommand) -> Outcome<Self, ()> {
        let first = state.map_or(0, |crier| crier.next);
        match command {
            CrierCommand::Cry { count } => {
                (first..first + count).fold(Outcome::set(Self { next: first + count }, ()), Outcome::tell)
            }
            CrierCommand::CryAndEnd => Outcome::remove(()).tell(first),
        }
    }

    fn handle_query(&self, id: &AgentId, (): ()) {
        WATCHED_QUERIES.fetch_add(usize::from(id.key().starts_with("watched")), Ordering::Relaxed);
    }
}

/// How many queries the agents whose keys begin with `watched` have answered.
static WATCHED_QUERIES: AtomicUsize = AtomicUsize::new(0);

fn crier(node: &Node) -> AgentHandle<Crier> {
    node.agents.agent::<Crier>("default", "square").unwrap()
}

async fn cry(node: &Node, count: u64) {
    crier(node).command(CrierCommand::Cry { count }).timeout(TIMEOUT).await.unwrap();
}

async fn next(listener: &mut Listener<Crier>) -> Received<u64> {
    tokio::time::timeout(TIMEOUT, listener.next()).await.unwrap().unwrap()
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn listeners_get_each_message_once_while_shards_split_and_the_leader_dies() {
    const MESSAGES: u64 = 90;
    let site = Site::new(3, 1);
    let mut nodes = site.start_all(|_| registry::<Crier>()).await;
    let client = site.client("web").await;
    let mut listener = client.agent::<Crier>("default", "square").unwrap().listen(None).await.unwrap();
    let following = tokio::spawn(async move {
        for number in 0..MESSAGES {
            assert_eq!(next(&mut listener).await, Received::Message(number));
        }
    });
    // For each message, create a new listener that resumes at the last position. Vary the node on which it listens.
    let mut position = crier(&nodes[0]).listen(None).await.unwrap().position();
    for number in 0..MESSAGES {
        if number == 10 {
            nodes[0].kv.set_policy("agents", Policy::new().with_shards(4..=4).unwrap()).await.unwrap();
        }
        if number == 60 {
            let shards = async || nodes[0].kv.keyspace_info("agents").await.map(|info| info.shards).ok();
            eventually("the shard is split", Some(4), shards).await;
            let group = nodes[0].kv.shard_of("agents", "default/crier/square").unwrap();
            let leads = |node: &Node| node.kv.fleet().led_groups().iter().any(|led| *led.name == *group);
            eventually("the shard has a leader", true, async || nodes.iter().any(leads)).await;
            nodes.remove(nodes.iter().position(leads).unwrap()).crash().await;
        }
        cry(&nodes[0], 1).await;
        let node = &nodes[number as usize % nodes.len()];
        let mut again = crier(node).listen(Some(position)).timeout(TIMEOUT).await.unwrap();
        assert_eq!(next(&mut again).await, Received::Message(number));
        position = again.position();
    }
    following.await.unwrap();
    client.shutdown().await;
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn listeners_that_join_a_quiet_agent_do_not_delay_its_next_message() {
    let site = Site::new(1, 1);
    let nodes = site.start_all(|_| registry::<Crier>()).await;
    let client = site.client("web").await;
    let square = client.agent::<Crier>("default", "square").unwrap();
    cry(&nodes[0], 1).await;
    let mut listener = square.listen(None).await.unwrap();
    // Create and drop many listeners. They must not leave watches behind at the leader. With this many watches, the
    // leader would check for new messages only every 200 ms, and the message below would be late.
    for _ in 0..640 {
        square.listen(None).await.unwrap();
        // Let virtual time pass, so that a new watch would reach the leader.
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    cry(&nodes[0], 1).await;
    let told = tokio::time::Instant::now();
    assert_eq!(next(&mut listener).await, Received::Message(1));
    assert!(told.elapsed() < Duration::from_millis(100), "{:?}", told.elapsed());
    client.shutdown().await;
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn a_listener_learns_what_it_has_missed_and_gets_the_last_message_of_an_ended_agent() {
    let nodes = cluster::<Crier>(1, 1).await;
    let node = &nodes[0];
    cry(node, 2).await;
    let (mut slow, mut from_start) =
        (crier(node).listen(None).await.unwrap(), crier(node).listen(Some(Position::START)).await.unwrap());
    assert_eq!(next(&mut from_start).await, Received::Message(0));
    cry(node, 1_001).await;
    // Let virtual time pass until the node has dropped the messages that the agent no longer keeps.
    tokio::time::sleep(Duration::from_secs(15)).await;
    let mut new = crier(node).listen(None).await.unwrap();
    assert_eq!((next(&mut slow).await, next(&mut slow).await), (Received::Missed, Received::Message(3)));

    crier(node).command(CrierCommand::CryAndEnd).await.unwrap();
    assert!(matches!(crier(node).query(()).await, Err(AgentError::AgentNotFound { .. })));
    assert_eq!(next(&mut new).await, Received::Message(1_003));
    // If the agent is created again within a minute, its messages continue without a gap.
    cry(node, 1).await;
    assert_eq!(next(&mut new).await, Received::Message(0));
    let position = new.position();
    crier(node).end().await.unwrap();
    cry(node, 1).await;
    for mut listener in [new, crier(node).listen(Some(position)).await.unwrap()] {
        assert_eq!((next(&mut listener).await, next(&mut listener).await), (Received::Missed, Received::Message(0)));
    }
    let no_quota = node.agents.agent::<Crier>("none", "k").unwrap().listen(None).await;
    assert!(matches!(no_quota, Err(AgentError::QuotaNotFound { .. })), "{no_quota:?}");
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn a_write_runs_no_query_for_the_listeners_and_watches_of_other_agents() {
    const AGENTS: usize = 5_000;
    let node = cluster::<Crier>(1, 1).await.remove(0);
    let agent = |key: String| node.agents.agent::<Crier>("default", &key).unwrap();
    let load_of_writes = async || {
        let load = async || node.kv.shards(AGENTS_KEYSPACE).await.unwrap()[0].stats.as_ref().unwrap().load;
        let before = load().await;
        for _ in 0..20 {
            cry(&node, 1).await;
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        load().await - before
    };
    cry(&node, 1).await;
    let alone = load_of_writes().await;
    let listening = (0..AGENTS).map(|key| agent(key.to_string()).listen(None).timeout(TIMEOUT).into_future());
    let mut listeners = try_join_all(listening).await.unwrap();
    // Let the first reads end.
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert_eq!(load_of_writes().await, alone);
    for key in [0, AGENTS - 1] {
        agent(key.to_string()).command(CrierCommand::Cry { count: 1 }).await.unwrap();
        let told = tokio::time::Instant::now();
        assert_eq!(next(&mut listeners[key]).await, Received::Message(0));
        assert!(told.elapsed() < Duration::from_millis(30), "{:?}", told.elapsed());
    }

    agent("watched".into()).command(CrierCommand::Cry { count: 1 }).await.unwrap();
    let mut watch = agent("watched".into()).watch(&()).unwrap();
    let watching = tokio::spawn(async move { while watch.next().await.is_ok() {} });
    // A watch also reads in case its answer depends on the time. By now, it does so only twice a minute.
    tokio::time::sleep(Duration::from_secs(25)).await;
    let queries = WATCHED_QUERIES.load(Ordering::Relaxed);
    load_of_writes().await;
    assert!(queries > 0 && WATCHED_QUERIES.load(Ordering::Relaxed) == queries);
    watching.abort();
    drop(listeners);
    node.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_burst_that_is_larger_than_the_feed_reaches_each_listener_whole() {
    const MESSAGES: usize = 300;
    let site = Site::new(3, 1);
    let nodes = site.start_all(|_| registry::<Topic>()).await;
    let topic = |node: &Node| node.agents.agent::<Topic>("default", "news").unwrap();
    let listeners = try_join_all(nodes.iter().map(|node| topic(node).listen(None).into_future())).await.unwrap();
    let publisher = topic(&nodes[0]);
    let publish = |_| publisher.command(TopicCommand::Publish(Json::String("x".repeat(8_000)))).timeout(TIMEOUT);
    try_join_all((0..MESSAGES).map(publish).map(IntoFuture::into_future)).await.unwrap();
    // This listener reconnects just after the burst.
    let late = topic(&nodes[1]).listen(Some(Position::START)).await.unwrap();
    for mut listener in listeners.into_iter().chain([late]) {
        for index in 0..MESSAGES as u64 {
            let received = tokio::time::timeout(TIMEOUT, listener.next()).await.unwrap().unwrap();
            assert!(matches!(received, Received::Message(published) if published.index == index), "message {index}");
        }
    }
    stop_all(nodes).await;
}

#[test]
fn messages_are_streamed_over_http_and_listeners_have_their_own_limit() {
    let mut cluster = Cluster::start(1, true, &["--max-listeners", "3", "--max-open-requests", "2"]);
    let client = cluster.client(0).clone();
    let config = ureq::Agent::config_builder().timeout_recv_body(Some(TIMEOUT)).proxy(None).build();
    let agent = ureq::Agent::from(config);
    let listen = |query: &str, last: &str| {
        let url = format!("http://{}/v1/agents/default/topic/l/listen{query}", client.address);
        let response = agent.get(url).header("Last-Event-ID", last).call().unwrap();
        assert_eq!(response.headers()["content-type"], "text/event-stream");
        let mut lines = BufReader::new(response.into_body().into_reader()).lines().map_while(Result::ok);
        // Skip keep-alive comments, but only a few, so that a missing event fails the test.
        move || {
            let event = lines.by_ref().take(12).skip_while(|line| line.is_empty() || line.starts_with(':'));
            event.take_while(|line| !line.is_empty()).collect::<Vec<_>>()
        }
    };
    // On a busy machine, just converting the largest value can use up the default deadline.
    let publish = |value: &str| {
        let (path, body) = ("/v1/agents/default/topic/l/command", format!(r#"{{"publish": {value}}}"#));
        client.send("POST", path, &[("X-Timeout-Ms", "25000")], Some(body.as_bytes()))
    };

    let mut first = listen("", "");
    assert_eq!(first(), ["retry: 500", "event: ready", "id: 0", "data: {}"]);
    publish(r#""a\nb""#).expect(200);
    let refused = publish(&zeros(70_000)).expect_error(400, "invalid_request").json()["message"].to_string();
    assert!(refused.contains("at most 1048576") && refused.contains("at least 16 bytes"), "{refused}");
    publish("7").expect(200);
    let (one, two) = (first(), first());
    assert_eq!(one[1], r#"data: {"index":0,"value":"a\nb"}"#);
    let (mut resumed, mut unknown) = (listen("?after=0", &one[0]["id: ".len()..]), listen("?after=abc-1", ""));
    assert_eq!((resumed().remove(2), resumed()), (one[0].clone(), two));
    assert_eq!(
        (unknown().remove(2), unknown().remove(0), unknown()),
        ("id: abc-1".into(), "event: missed".into(), one)
    );

    let path = "/v1/agents/default/topic/l/listen";
    client.get(path).expect_error(429, "overloaded");
    let problems = client.get("/v1/health").json()["problems"].to_string();
    assert!(problems.contains("streams_refused"), "{problems}");
    client.get(&format!("{path}?after=yesterday")).expect_error(400, "invalid_request");
    client.get("/v1/agents/default/counter/c/listen").expect_error(400, "invalid_request");
    let gauges = || {
        let metrics = String::from_utf8(client.get("/metrics").body).unwrap();
        metrics.lines().filter(|line| line.starts_with("dist_agent_listen")).collect::<Vec<_>>().join(", ")
    };
    assert_eq!(gauges(), "dist_agent_listeners 3, dist_agent_listened_agents 1");
    drop((resumed, unknown));
    until(TIMEOUT, "closed listeners free their slots", || {
        gauges().starts_with("dist_agent_listeners 1,").then_some(())
    });
    cluster.nodes[0].process().signal("TERM");
    assert_eq!(first(), [""; 0]);
    cluster.nodes[0].process().wait(Duration::from_secs(4));
}

#[cfg(target_os = "linux")]
#[test]
fn many_listeners_can_connect_while_the_node_is_too_busy_to_accept_them() {
    let system_limit: usize = std::fs::read_to_string("/proc/sys/net/core/somaxconn").unwrap().trim().parse().unwrap();
    let mut cluster = Cluster::start(1, true, &[]);
    let address = cluster.client(0).address;
    cluster.nodes[0].process().signal("STOP");
    // Each connection is closed immediately, but it still occupies a slot in the stopped node's accept queue.
    for number in 0..system_limit.min(500) {
        let connected = std::net::TcpStream::connect_timeout(&address, Duration::from_secs(5));
        assert!(connected.is_ok(), "connection {number}: {connected:?}");
    }
}

/// Returns a JSON array of zeros. No JSON grows more when it is encoded.
fn zeros(count: usize) -> String {
    format!("[{}0]", "0,".repeat(count - 1))
}

#[tokio::test(start_paused = true)]
async fn listeners_get_large_messages_and_the_small_ones_around_them() {
    let node = cluster::<Topic>(1, 1).await.remove(0);
    let topic = node.agents.agent::<Topic>("default", "answers").unwrap();
    let live = topic.listen(None).await.unwrap();
    let text = |bytes| Json::String("x".repeat(bytes));
    let values = [text(1), text(40_000), text(1_000_000), serde_json::from_str(&zeros(64_000)).unwrap(), text(2)];
    for value in &values {
        topic.command(TopicCommand::Publish(value.clone())).await.unwrap();
    }
    for mut listener in [live, topic.listen(Some(Position::START)).await.unwrap()] {
        for (index, value) in values.iter().enumerate() {
            let received = tokio::time::timeout(TIMEOUT, listener.next()).await.unwrap().unwrap();
            assert!(matches!(received, Received::Message(published) if published.value == *value), "message {index}");
        }
    }
    node.stop().await;
}

#[test]
#[ignore = "long"]
fn a_command_may_have_900_kb_of_any_json_and_a_refusal_explains_the_size() {
    let cluster = Cluster::start(1, true, &[]);
    let send = |count| {
        let body = format!(r#"{{"cas": [{}, 1]}}"#, zeros(count));
        let headers = [("X-Timeout-Ms", "30000")];
        cluster.client(0).send("POST", "/v1/agents/default/register/r/command", &headers, Some(body.as_bytes()))
    };
    assert_eq!(send(450_000).expect(200).json()["reply"], false);
    let refused = send(500_000).expect_error(413, "too_large").json()["message"].to_string();
    assert!(refused.contains("at most 7340032") && refused.contains("at least 16 bytes"), "{refused}");
}
