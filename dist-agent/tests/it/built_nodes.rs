//! Tests nodes that are started with `Agents::builder`. They use real sockets on the loopback interface.

use std::net::{SocketAddr, UdpSocket};
use std::path::Path;
use std::time::Duration;

use dist_agent::errors::StartError;
use dist_agent::{Agent, AgentId, Agents, Identity, Outcome, messages};

use crate::support::{free_udp, until};

const TIMEOUT: Duration = Duration::from_secs(20);

messages! { pub struct Tally { count: u64 } }

impl Agent for Tally {
    const MODULE: &'static str = "tally";
    type Command = ();
    type Reply = u64;
    type Query = ();
    type Answer = u64;

    fn handle_command(_: &AgentId, state: Option<&Self>, (): ()) -> Outcome<Self, u64> {
        let count = state.map_or(0, |tally| tally.count) + 1;
        Outcome::set(Self { count }, count)
    }

    fn handle_query(&self, _: &AgentId, (): ()) -> u64 {
        self.count
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_run_exactly_once_while_one_of_three_nodes_shuts_down() {
    let authority = Identity::in_memory_ca().unwrap();
    let addresses: [SocketAddr; 3] = std::array::from_fn(|_| free_udp());
    let start = |at: usize| {
        let name = format!("n{}", at + 1);
        let builder =
            Agents::builder(&name).in_memory().listen(addresses[at]).identity(authority.issue(&name).unwrap());
        addresses.iter().fold(builder, |builder, member| builder.initial_member(*member)).agent::<Tally>().start()
    };
    let (one, two, three) = tokio::try_join!(start(0), start(1), start(2)).unwrap();
    assert_eq!(one.fleet().unwrap().nodes().len(), 3);
    two.quotas().put("q", None, TIMEOUT).await.unwrap();
    let tally = one.agent::<Tally>("q", "t").unwrap();

    let closing = tokio::spawn(async move { three.shutdown().await });
    let (mut count, mut left) = (0, 10);
    // Send commands while the third node shuts down, and ten more afterwards.
    while left > 0 {
        left -= u32::from(closing.is_finished());
        count += 1;
        assert_eq!(tally.command(()).timeout(TIMEOUT).await, Ok(count));
    }
    closing.await.unwrap();
    // A child process that another test is starting may still have a copy of the socket.
    until(TIMEOUT, "the node has released its port", || UdpSocket::bind(addresses[2]).ok());
    assert_eq!(two.agent::<Tally>("q", "t").unwrap().query(()).await, Ok(count));
    tokio::join!(one.shutdown(), two.shutdown());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_node_has_its_agents_and_start_reports_wrong_settings() {
    let directory = tempfile::tempdir().unwrap();
    let builder = |directory: &Path| Agents::builder("n1").data_dir(directory).agent::<Tally>();
    for count in 1..=2 {
        let agents = builder(directory.path()).start().await.unwrap();
        if count == 1 {
            agents.quotas().put("q", None, TIMEOUT).await.unwrap();
        }
        assert_eq!(agents.agent::<Tally>("q", "t").unwrap().command(()).timeout(TIMEOUT).await, Ok(count));
        agents.shutdown().await;
    }
    let nowhere = Agents::builder("n1").agent::<Tally>().start().await.unwrap_err().to_string();
    assert!(nowhere.contains("data directory") && nowhere.contains("`in_memory`"), "{nowhere}");
    // The record of the types is replaced through this file.
    std::fs::create_dir(directory.path().join("modules.new")).unwrap();
    let unrecorded = builder(directory.path()).agent::<dist_agent::budget::Budget>().start().await.unwrap_err();
    assert!(unrecorded.to_string().contains("cannot be recorded"), "{unrecorded}");
    let twice = builder(directory.path()).agent::<Tally>().start().await;
    assert!(matches!(&twice, Err(StartError::Module(error)) if error.to_string().contains("tally")), "{twice:?}");
    let nobody = builder(directory.path()).listen(free_udp()).seed(free_udp()).start().await;
    assert!(matches!(&nobody, Err(StartError::Node(error)) if error.to_string().contains("identity")), "{nobody:?}");
}
