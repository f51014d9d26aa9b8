//! Tests that a callback reaches only the instance of the agent that has made the call.

use std::time::Duration;

use dist_agent::{AgentId, Agents, SinkAnswer};
use dist_agent_core::agents::{Histories, Inspector};
use tokio::time::sleep;

use self::buyer::Buyer;
use crate::in_process::{Node, Site, eventually, registry};

const TIMEOUT: Duration = Duration::from_secs(20);

#[dist_agent::agent("buyer")]
mod buyer {
    use dist_agent::Context;

    #[derive(Default)]
    pub struct Buyer {
        notes: Vec<String>,
    }

    impl Buyer {
        /// Calls the agent `shop` in the quota `far`, and then stays, ends, or erases itself.
        pub fn buy(&mut self, cx: &mut Context<Self>, is_sold: bool, afterwards: String) {
            let call = cx.to_in::<Self>("far", "shop").sell(is_sold);
            call.then(|me| me.note("bought".into())).or_else(|me| me.note("refund".into()));
            match afterwards.as_str() {
                "end" => cx.end(),
                "erase" => cx.erase(),
                _ => {}
            }
        }

        pub fn sell(&mut self, is_sold: bool) -> Result<(), ()> {
            if is_sold { Ok(()) } else { Err(()) }
        }

        #[internal]
        pub fn note(&mut self, text: String) {
            self.notes.push(text);
        }

        /// Sends so much that most of it waits in a backlog.
        pub fn mail_much(&mut self, cx: &mut Context<Self>) {
            (0..3).for_each(|_| cx.deliver("later", vec![0; 200_000]));
        }

        pub fn relay(&mut self, cx: &mut Context<Self>, to: String) {
            cx.to::<Self>(&to).mail_much();
        }

        pub fn mail_and_end(&mut self, cx: &mut Context<Self>, erases: bool) {
            cx.deliver("mail", "");
            if erases { cx.erase() } else { cx.end() }
        }

        pub fn close(&mut self, cx: &mut Context<Self>) {
            cx.end();
        }

        pub fn notes(&self) -> Vec<String> {
            self.notes.clone()
        }
    }
}

/// Starts a node whose quota `far` has room for this many agents. Calls to a full quota wait.
async fn start(room: u64) -> Node {
    let mut modules = registry::<Buyer>();
    let answer = async |_, _| Ok(SinkAnswer::call::<Buyer>(|buyer| buyer.note("mailed".into())));
    modules.sink_fn("mail", TIMEOUT, answer).unwrap();
    let fail_slowly = async |_, _| {
        sleep(TIMEOUT / 10).await;
        Ok(SinkAnswer::failed("no answer"))
    };
    modules.sink_fn("later", TIMEOUT, fail_slowly).unwrap();
    let node = Site::new(1, 1).start(0, modules).await.unwrap();
    eventually("the newest formats", rafted_value::Forms::NEWEST, async || node.kv.fleet().written_forms()).await;
    node.agents.quotas().put("far", Some(room), TIMEOUT).await.unwrap();
    node
}

fn id(address: &str) -> AgentId {
    AgentId::from_stored(address).unwrap()
}

async fn notes(agents: &Agents, key: &str) -> Option<Vec<String>> {
    agents.get::<Buyer>("default", key).unwrap().notes().optional().await.unwrap()
}

async fn letters(agents: &Agents, address: &str) -> Vec<String> {
    agents.dead_letters(&id(address), TIMEOUT).await.unwrap().into_iter().map(|letter| letter.reason).collect()
}

#[tokio::test(start_paused = true)]
async fn the_callback_of_an_ended_agent_waits_for_an_operator_unless_it_is_the_then_of_an_erased_one() {
    let node = start(1).await;
    let agents = &node.agents;
    for (key, is_sold, afterwards, holder) in [
        ("a", true, "end", Some("far/buyer/shop")),
        ("b", false, "end", Some("default/buyer/b")),
        ("c", false, "erase", Some("default/buyer/c")),
        ("d", true, "erase", None),
    ] {
        agents.get::<Buyer>("default", key).unwrap().buy(is_sold, afterwards.into()).await.unwrap();
        sleep(TIMEOUT).await;
        assert_eq!(notes(agents, key).await, None, "{key}");
        let found = letters(agents, holder.unwrap_or("far/buyer/shop")).await;
        assert!(
            found.len() == usize::from(holder.is_some()) && found.iter().all(|it| it.contains("ended")),
            "{found:?}"
        );
        if let Some(holder) = holder {
            agents.send_dead_letters(&id(holder), TIMEOUT).await.unwrap();
            let expected = vec![if is_sold { "bought" } else { "refund" }.to_owned()];
            eventually("the operator's letter arrives", Some(expected), async || notes(agents, key).await).await;
        }
    }
    node.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_later_agent_with_the_same_key_gets_only_its_own_callbacks() {
    let node = start(0).await;
    let (agents, ann) = (&node.agents, node.agents.get::<Buyer>("default", "ann").unwrap());
    ann.buy(false, String::new()).await.unwrap();
    ann.close().await.unwrap();
    ann.buy(true, String::new()).await.unwrap();
    agents.quotas().put("far", None, TIMEOUT).await.unwrap();
    eventually("its own callback arrives", Some(vec!["bought".to_owned()]), async || notes(agents, "ann").await).await;
    assert_eq!(letters(agents, "default/buyer/ann").await.len(), 1, "the refund waits for an operator");
    node.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_rewind_brings_back_the_instance_that_awaits_a_callback() {
    let node = start(0).await;
    let (agents, ann) = (&node.agents, node.agents.get::<Buyer>("default", "ann").unwrap());
    agents.keep_history("buyer", 100 * TIMEOUT, TIMEOUT).await.unwrap();
    sleep(TIMEOUT).await;
    let (address, newest) = (id("default/buyer/ann"), async || {
        agents.history(&id("default/buyer/ann"), None, 1, TIMEOUT).await.unwrap().changes.remove(0)
    });
    ann.buy(true, String::new()).await.unwrap();
    let time = newest().await.time;
    // One of these instances almost certainly has a higher number than the first.
    for _ in 0..20 {
        sleep(Duration::from_millis(10)).await;
        ann.close().await.unwrap();
        ann.buy(false, String::new()).await.unwrap();
    }
    Histories::new(agents).rewind(&address, time, newest().await.id, true, TIMEOUT).await.unwrap();
    agents.quotas().put("far", None, TIMEOUT).await.unwrap();
    eventually("the later calls are letters", 20, async || letters(agents, "default/buyer/ann").await.len()).await;
    eventually("the first callback arrives", Some(vec!["bought".to_owned()]), async || notes(agents, "ann").await)
        .await;
    node.stop().await;
}

#[tokio::test(start_paused = true)]
async fn the_answer_of_a_sink_does_not_bring_back_an_agent_with_methods() {
    let node = start(0).await;
    for (key, erases) in [("ann", false), ("bob", true)] {
        node.agents.get::<Buyer>("default", key).unwrap().mail_much().await.unwrap();
        node.agents.get::<Buyer>("default", key).unwrap().mail_and_end(erases).await.unwrap();
        sleep(TIMEOUT).await;
        let stored = Inspector::new(&node.agents).stored(&id(&format!("default/buyer/{key}")), TIMEOUT).await.unwrap();
        assert_eq!((stored.state, stored.effects_waiting, stored.dead_letters), (None, 0, if erases { 0 } else { 4 }));
    }
    node.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_callback_from_before_an_upgrade_keeps_its_rule() {
    let node = Site::new(1, 1).upgraded().start(0, registry::<Buyer>()).await.unwrap();
    let agents = &node.agents;
    agents.quotas().put("far", Some(0), TIMEOUT).await.unwrap();
    let buy = async |key| agents.get::<Buyer>("default", key).unwrap().buy(false, "end".into()).await.unwrap();
    buy("old").await;
    node.kv.fleet().release_upgrade(TIMEOUT).await.unwrap();
    sleep(TIMEOUT).await;
    buy("new").await;
    agents.quotas().put("far", None, TIMEOUT).await.unwrap();
    eventually("the old refund runs", Some(vec!["refund".to_owned()]), async || notes(agents, "old").await).await;
    eventually("the new refund is a letter", 1, async || letters(agents, "default/buyer/new").await.len()).await;
    node.stop().await;
}

#[tokio::test(start_paused = true)]
async fn the_deletion_of_a_quota_also_waits_for_the_effects_that_effects_cause() {
    let node = start(2).await;
    let agents = &node.agents;
    // The agents are read in the order of their hashes, so try both orders.
    for (from, to) in [("a", "b"), ("b", "a")] {
        agents.quotas().put("far", Some(1), TIMEOUT).await.unwrap();
        sleep(TIMEOUT).await;
        agents.get::<Buyer>("far", from).unwrap().relay(to.into()).await.unwrap();
        let make_room = async {
            sleep(TIMEOUT).await;
            agents.quotas().put("far", None, TIMEOUT).await.unwrap();
        };
        let (deleted, ()) = tokio::join!(agents.quotas().delete("far", 10 * TIMEOUT), make_room);
        assert!(deleted.unwrap_err().to_string().contains(&format!("far/buyer/{to} has")));
        agents.quotas().force_delete("far", TIMEOUT).await.unwrap();
        sleep(3 * TIMEOUT).await;
    }
    node.stop().await;
}
