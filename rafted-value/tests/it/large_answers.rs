//! Tests of answers and replies that are too large for a message. On every node, the caller must get an error
//! immediately instead of a timeout.

use std::time::Duration;

use rafted_value::encoded::{encode_command, encode_query};
use rafted_value::error::{NotHappened, QueryError, UnknownOutcome};
use rafted_value::hosting::ValueFactory;
use rafted_value::limits::MAX_ANSWER_BYTES;
use rafted_value::{CommandError, GroupConfig, Value};

use crate::cluster::{Cluster, GROUP, TIMEOUT};

const THREE: [&str; 3] = ["n1", "n2", "n3"];
const LARGE: u32 = MAX_ANSWER_BYTES as u32;

rafted_value::messages! {
    /// A value whose replies and answers have the requested size. It counts its commands.
    #[derive(Default)]
    pub struct Verbose { commands: u64 }
}

impl Value for Verbose {
    const RUNS_ON_LEADER: bool = false;
    type Command = u32;
    type Reply = Vec<u8>;
    type Query = u32;
    type Answer = Vec<u8>;

    fn command(&mut self, bytes: u32) -> Vec<u8> {
        self.commands += 1;
        vec![7; bytes as usize]
    }

    fn query(&self, bytes: u32) -> Vec<u8> {
        vec![self.commands as u8; bytes as usize]
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_refuses_an_answer_that_is_too_large() {
    let cluster = Cluster::durable_as(&THREE, GroupConfig::default(), ValueFactory::of::<Verbose>(None)).await;
    cluster.wait_leader().await;
    let query = |bytes| encode_query::<Verbose>(&bytes).unwrap();
    for at in THREE {
        let client = cluster.client(at);
        let refused = client.query(GROUP, query(LARGE), TIMEOUT).await;
        let is_too_large = matches!(
            refused,
            Err(QueryError::NotHappened(NotHappened::TooLarge { bytes, max_bytes: MAX_ANSWER_BYTES })) if bytes > MAX_ANSWER_BYTES
        );
        assert!(is_too_large, "at {at}: {:?}", refused.map(|answer| answer.len()));
        assert!(client.query(GROUP, query(LARGE - 64), TIMEOUT).await.is_ok(), "at {at}");
        let stale = client.query_with_staleness(GROUP, query(LARGE), Duration::from_secs(60), TIMEOUT).await;
        assert!(matches!(stale, Err(QueryError::NotHappened(NotHappened::TooLarge { .. }))), "at {at}");
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_whose_reply_is_too_large_has_run_and_its_sender_learns_it_immediately() {
    let cluster = Cluster::durable_as(&THREE, GroupConfig::default(), ValueFactory::of::<Verbose>(None)).await;
    cluster.wait_leader().await;
    for (at, count) in THREE.into_iter().zip(1..) {
        let (client, command) = (cluster.client(at), encode_command::<Verbose>(&LARGE, None, 0).unwrap());
        let outcome = client.command(GROUP, command, TIMEOUT).await;
        assert_eq!(outcome.map(|reply| reply.len()), Err(CommandError::Unknown(UnknownOutcome::ReplyGone)), "at {at}");
        let counted = client.query(GROUP, encode_query::<Verbose>(&1).unwrap(), TIMEOUT).await.unwrap();
        assert_eq!(
            rafted_value::encoded::decode_answer::<Verbose>(&counted).unwrap(),
            [count],
            "at {at}: the command must run exactly once"
        );
    }
    cluster.shutdown().await;
}
