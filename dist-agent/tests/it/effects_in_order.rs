//! Tests that messages from one agent to another arrive exactly once and in order, while shards split and merge and a
//! node crashes.

use std::time::Duration;

use dist_agent::{Agent, AgentId, Effect, Outcome, messages};

use crate::in_process::{self, eventually, set_shards, stop_all};

messages! {
    /// An agent that sends consecutive numbers, and stores the numbers that it receives.
    pub struct Post { sent: u32, came: Vec<u32> }
    pub enum PostCommand { Send { to: String }, Take(u32) }
}

const PAIRS: u32 = 4;
const LETTERS: u32 = 60;
const TIMEOUT: Duration = Duration::from_secs(30);

impl Agent for Post {
    const MODULE: &'static str = "post";
    type Command = PostCommand;
    type Reply = u32;
    type Query = ();
    type Answer = Vec<u32>;

    fn handle_command(_: &AgentId, state: Option<&Self>, command: PostCommand) -> Outcome<Self, u32> {
        let mut post = state.cloned().unwrap_or(Self { sent: 0, came: Vec::new() });
        match command {
            PostCommand::Send { to } => {
                post.sent += 1;
                let letter = PostCommand::Take(post.sent);
                Outcome::set(post.clone(), post.sent).effect(Effect::command::<Self>("q", &to, &letter))
            }
            PostCommand::Take(number) => {
                post.came.push(number);
                Outcome::set(post, number)
            }
        }
    }

    fn handle_query(&self, _: &AgentId, (): ()) -> Vec<u32> {
        self.came.clone()
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn effects_arrive_once_and_in_order_while_shards_change_and_a_node_crashes() {
    let mut nodes = in_process::cluster::<Post>(3, 2).await;
    nodes[0].agents.quotas().put("q", None, TIMEOUT).await.unwrap();
    for letter in 1..=LETTERS {
        match letter {
            10 => set_shards(&nodes[0].kv, 8, TIMEOUT).await.unwrap(),
            30 => nodes.remove(0).crash().await,
            40 => set_shards(&nodes[0].kv, 1, TIMEOUT).await.unwrap(),
            _ => {}
        }
        for pair in 0..PAIRS {
            let sender = nodes[pair as usize % 2].agents.agent::<Post>("q", &format!("from-{pair}")).unwrap();
            let send = PostCommand::Send { to: format!("to-{pair}") };
            assert_eq!(sender.command(send).timeout(TIMEOUT).await, Ok(letter), "pair {pair}");
        }
    }
    let expected: Vec<u32> = (1..=LETTERS).collect();
    for pair in 0..PAIRS {
        let target = nodes[1].agents.agent::<Post>("q", &format!("to-{pair}")).unwrap();
        eventually("all numbers have arrived", expected.clone(), async || target.query(()).await.unwrap_or_default())
            .await;
    }
    stop_all(nodes).await;
}
