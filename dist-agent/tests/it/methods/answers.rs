//! Tests `then` and `or_else`. The simulation tests them under faults.

use std::time::Duration;

use dist_agent::errors::ErrorCode;
use dist_agent::testing::TestAgents;
use dist_agent::{Caller, Role};
use dist_agent_core::agents::Inspector;

use crate::in_process::{cluster, eventually, stop_all};

#[dist_agent::agent("peer")]
mod peer {
    use dist_agent::{Context, Map};

    pub struct Peer {
        ends: Map<String, Vec<usize>>,
    }

    impl Peer {
        pub fn create() -> Self {
            Self { ends: [("created".to_owned(), Vec::new())].into_iter().collect() }
        }

        pub fn ask(&mut self, cx: &mut Context<Self>, quota: String, key: String, bytes: usize, times: u32) {
            for _ in 0..times {
                let sent = cx.to_in::<Self>(&quota, &key).serve(bytes);
                sent.then(|me| me.served(key.clone())).or_else(|me| me.note(format!("no {key}"), bytes));
            }
        }

        pub fn send(&mut self, cx: &mut Context<Self>, key: String) {
            cx.to::<Self>(&key).serve(0).then(|me| me.note("sent".into(), 0));
        }

        pub fn serve(&mut self, cx: &mut Context<Self>, bytes: usize) -> Result<String, String> {
            assert_ne!(cx.id().key(), "panics");
            if cx.id().key() == "refuses" { Err("x".repeat(bytes)) } else { Ok("x".repeat(bytes)) }
        }

        /// The conversation with the agent `chain` is longer than a chain of effects may be.
        pub fn served(&mut self, cx: &mut Context<Self>, key: String, #[reply] text: String) {
            match text.len() {
                bytes @ 1.. if key == "chain" => self.ask(cx, cx.id().quota().into(), key, bytes - 1, 1),
                bytes => self.note(key, bytes),
            }
        }

        pub fn greet(&mut self, cx: &mut Context<Self>) -> Option<String> {
            cx.caller().subject().map(str::to_owned)
        }

        #[internal]
        pub fn note(&mut self, end: String, bytes: usize) {
            self.ends.put(end.clone(), [self.ends.get(&end).unwrap_or_default(), vec![bytes]].concat());
        }

        pub fn ends(&self) -> String {
            self.ends.iter().map(|(end, sizes)| format!("{end} {sizes:?}; ")).collect()
        }
    }
}

const PEERS: [&str; 5] = ["me", "chain", "panics", "refuses", "serves"];

/// The replies exceed the size that a target remembers, and together the room of an outbox.
const CALLS: [(&str, usize, u32); 6] = [
    ("me", 400_000, 4),
    ("chain", 40, 1),
    ("missing", 1, 2),
    ("panics", 2, 2),
    ("refuses", 9_000, 2),
    ("serves", 600_000, 3),
];
const ENDS: &str = "chain [0]; created []; me [400000, 400000, 400000, 400000]; \
                    no missing [1, 1]; no panics [2, 2]; no refuses [9000, 9000]; \
                    serves [600000, 600000, 600000]; ";

#[test]
fn each_call_gets_one_answer_in_a_test() {
    let agents = TestAgents::new().with::<Peer>();
    let me = agents.get::<Peer>("q", "me");
    assert_eq!(me.serve(0).unwrap_err().code(), ErrorCode::AgentNotFound);
    PEERS.iter().for_each(|key| agents.get::<Peer>("q", key).create().unwrap());
    assert_eq!(me.create().unwrap_err().code(), ErrorCode::AlreadyExists);
    CALLS.into_iter().for_each(|(key, bytes, times)| me.ask("q".into(), key.into(), bytes, times).unwrap());
    assert_eq!(me.ends().unwrap(), ENDS);
    let as_client = agents.get_as::<Peer>(Caller::Client { name: None, role: Role::Admin }, "q", "me");
    assert!(as_client.served("forged".into(), String::new()).unwrap_err().is_forbidden());
    let as_user = agents.get_as::<Peer>(Caller::User { subject: "ann".into() }, "q", "me");
    assert!(as_user.note("forged".into(), 0).unwrap_err().is_forbidden());
    assert_eq!((as_user.greet().unwrap().as_deref(), as_client.greet().unwrap()), (Some("ann"), None));
    as_client.send("serves".into()).unwrap();
    assert!(me.ends().unwrap().contains("sent [0]"));
}

#[tokio::test(start_paused = true)]
async fn each_call_gets_one_answer_or_becomes_a_dead_letter() {
    let nodes = cluster::<Peer>(1, 2).await;
    let (agents, me) = (&nodes[0].agents, nodes[0].agents.get::<Peer>("default", "me").unwrap());
    for key in PEERS {
        agents.get::<Peer>("default", key).unwrap().create().await.unwrap();
    }
    for (key, bytes, times) in CALLS {
        me.ask("default".into(), key.into(), bytes, times).await.unwrap();
    }
    // No target has rejected the first of these calls, and the others have no `or_else`.
    me.ask("unknown".into(), "serves".into(), 0, 1).await.unwrap();
    me.send("refuses".into()).await.unwrap();
    me.send("missing".into()).await.unwrap();
    let outbox = async || {
        Inspector::new(agents)
            .stored(me.id(), Duration::from_secs(5))
            .await
            .map(|me| (me.effects_waiting, me.dead_letters))
    };
    eventually("the answers", Ok(ENDS.to_owned()), async || me.ends().await).await;
    eventually("the dead letters", Ok((0, 3)), outbox).await;
    assert_eq!(me.ends().await.unwrap(), ENDS);
    stop_all(nodes).await;
}
