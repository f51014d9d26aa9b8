//! Tests of `Value::may_be_large`, which exempts a command from the group's size limit.

use std::cell::Cell;

use rafted_value::encoded::encode_command;
use rafted_value::error::NotHappened;
use rafted_value::hosting::ValueFactory;
use rafted_value::{CommandError, GroupConfig, MAX_DECIDED_BYTES, Value};

use crate::cluster::{Cluster, GROUP, TIMEOUT};

const THREE: [&str; 3] = ["n1", "n2", "n3"];
const MAX_COMMAND_BYTES: usize = 100;

thread_local! {
    /// Whether this thread carries the requests between the nodes.
    static IS_NETWORK_THREAD: Cell<bool> = const { Cell::new(false) };
}

rafted_value::messages! {
    #[derive(Default)]
    pub struct Text { text: String }
    pub enum Edit { Append(String), Restore(String) }
}

impl Value for Text {
    type Command = Edit;
    type Reply = ();
    type Query = ();
    type Answer = ();

    fn command(&mut self, edit: Edit) {
        match edit {
            Edit::Append(text) => self.text += &text,
            Edit::Restore(text) => self.text = text,
        }
    }

    fn query(&self, (): ()) {}

    fn may_be_large(edit: &Edit) -> bool {
        assert!(!IS_NETWORK_THREAD.get(), "decoding a large command must not block the network");
        matches!(edit, Edit::Restore(_))
    }
}

#[tokio::test]
async fn only_an_exempt_command_may_be_large_and_the_check_does_not_block_the_network() {
    IS_NETWORK_THREAD.set(true);
    let config = GroupConfig::default().with_max_command_bytes(MAX_COMMAND_BYTES).unwrap();
    let cluster = Cluster::durable_as(&THREE, config, ValueFactory::of::<Text>(None)).await;
    cluster.wait_leader().await;
    for at in THREE {
        let client = cluster.client(at);
        let send = |edit| client.command(GROUP, encode_command::<Text>(&edit, None, 0).unwrap(), TIMEOUT);
        let large = "x".repeat(2 * MAX_COMMAND_BYTES);
        assert_eq!(send(Edit::Restore(large.clone())).await.map(drop), Ok(()), "at {at}");
        for edit in [Edit::Append(large), Edit::Restore("x".repeat(MAX_DECIDED_BYTES))] {
            let refused = send(edit).await;
            assert!(matches!(refused, Err(CommandError::NotHappened(NotHappened::TooLarge { .. }))), "{refused:?}");
        }
    }
    cluster.shutdown().await;
}
