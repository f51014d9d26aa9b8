//! Tests that a delivery keeps its id whenever its sink may have acted, and that different deliveries share none.

use std::sync::Arc;
use std::time::Duration;

use dist_agent::{AgentId, Delivery, NotDelivered, SinkAnswer};
use dist_agent_core::agents::{Outboxes, Restorer, Saver};
use dist_agent_core::stored::command::Command;
use dist_agent_core::stored::message::Repair;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use self::plan::Plan;
use crate::in_process::{Node, Site, eventually, registry};

const TIMEOUT: Duration = Duration::from_secs(20);

#[dist_agent::agent("plan")]
mod plan {
    use std::time::Duration;

    use dist_agent::{Context, LogTime};

    #[derive(Default)]
    pub struct Plan;

    impl Plan {
        #[internal]
        pub fn charge(&mut self, cx: &mut Context<Self>, text: String) {
            cx.deliver("billing", text);
        }

        pub fn subscribe(&mut self, cx: &mut Context<Self>) {
            cx.timer("ordinary").after(Duration::from_secs(5)).bill();
            cx.timer("declared").declared().after(Duration::from_secs(5)).bill();
        }

        pub fn charge_later(&mut self, cx: &mut Context<Self>, text: String) {
            cx.timer("later").after(Duration::from_secs(1)).charge(text);
        }

        pub fn bill_late(&mut self, cx: &mut Context<Self>) {
            cx.timer("late").at(LogTime::from_millis(1)).bill();
        }

        #[internal]
        pub fn bill(&mut self, cx: &mut Context<Self>) {
            cx.deliver("billing", "fee");
            cx.deliver("billing", "fee");
        }
    }
}

/// The id of each call of the sink.
type Calls = Arc<Mutex<Vec<String>>>;

async fn start() -> (Node, Calls) {
    let (node, calls) = start_at(Site::new(1, 1)).await;
    eventually("the newest formats", rafted_value::Forms::NEWEST, async || node.kv.fleet().written_forms()).await;
    (node, calls)
}

async fn start_at(site: Site) -> (Node, Calls) {
    let (mut modules, calls) = (registry::<Plan>(), Calls::default());
    let noted = calls.clone();
    let sink = move |_, delivery: Delivery| {
        noted.lock().push(delivery.id);
        std::future::ready(match &delivery.payload[..] {
            b"rejected" => Err(NotDelivered::Never("no".into())),
            b"down" => Err(NotDelivered::Later("no answer".into())),
            b"broken" => Ok(SinkAnswer::failed("the answer is broken")),
            _ => Ok(SinkAnswer::done()),
        })
    };
    modules.sink_fn("billing", Duration::from_secs(1), sink).unwrap();
    (site.start(0, modules).await.unwrap(), calls)
}

fn take_ids(calls: &Calls) -> std::collections::BTreeSet<String> {
    std::mem::take(&mut *calls.lock()).into_iter().collect()
}

#[tokio::test(start_paused = true)]
async fn a_letter_keeps_its_id_unless_its_sink_has_rejected_it() {
    let (node, calls) = start().await;
    let agents = &node.agents;
    let cases = [("rejected", true, 2), ("rejected", false, 2), ("broken", true, 1), ("broken", false, 1)];
    for (text, is_by_timer, expected_ids) in cases.into_iter().chain([("down", false, 1)]) {
        let id = AgentId::of("default", "plan", &format!("{text}-{is_by_timer}")).unwrap();
        let plan = agents.get::<Plan>("default", id.key()).unwrap();
        if is_by_timer { plan.charge_later(text.into()).await } else { plan.charge(text.into()).await }.unwrap();
        sleep(TIMEOUT).await;
        if text == "down" {
            let (repair, effect) = (Repair::GiveUpAndKeepId, calls.lock().first().cloned());
            let command = |incarnation| Command::Repair { incarnation, repair, id: effect.clone() };
            Outboxes::new(agents).change_outbox(&id, command, (None, ""), Instant::now() + TIMEOUT).await.unwrap();
            sleep(TIMEOUT).await;
        }
        let before = calls.lock().len();
        assert_eq!(agents.send_dead_letters(&id, TIMEOUT).await.unwrap().sent, 1);
        eventually("the sink is called again", true, async || calls.lock().len() > before).await;
        assert_eq!(take_ids(&calls).len(), expected_ids, "{id}");
    }
    node.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_restored_timer_repeats_the_ids_of_its_deliveries() {
    let (node, calls) = start().await;
    let (agents, key) = (&node.agents, "default/plan/ann");
    agents.get::<Plan>("default", "ann").unwrap().subscribe().await.unwrap();
    let checkpoint = node.kv.take_checkpoint(Vec::new(), TIMEOUT).await.unwrap().unwrap().id;
    let (_, cell) = Saver::new(agents).save_one((checkpoint, None), key, TIMEOUT).await.unwrap().unwrap().remove(0);
    let (stamp, rows, _) = Saver::new(agents).save_rows(checkpoint, (key, Vec::new()), TIMEOUT).await.unwrap().unwrap();
    sleep(TIMEOUT).await;
    let first = take_ids(&calls);
    assert_eq!(first.len(), 4);
    Restorer::new(agents).restore_rows((key, stamp), rows, true, TIMEOUT).await.unwrap();
    Restorer::new(agents).restore(key, cell, true, TIMEOUT).await.unwrap();
    sleep(TIMEOUT).await;
    assert_eq!(take_ids(&calls), first);
    node.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_timer_that_is_set_twice_for_one_past_time_has_new_ids() {
    let (node, calls) = start().await;
    for _ in 0..2 {
        node.agents.get::<Plan>("default", "ann").unwrap().bill_late().await.unwrap();
        sleep(TIMEOUT).await;
    }
    assert_eq!(take_ids(&calls).len(), 4);
    node.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_letter_and_timers_from_before_an_upgrade_are_carried_out_after_it() {
    let (node, calls) = start_at(Site::new(1, 1).upgraded()).await;
    let (agents, id) = (&node.agents, AgentId::of("default", "plan", "ann").unwrap());
    let ann = agents.get::<Plan>("default", "ann").unwrap();
    ann.charge("broken".into()).await.unwrap();
    eventually("a dead letter", 1, async || agents.dead_letters(&id, TIMEOUT).await.unwrap().len()).await;
    assert_eq!(agents.agent::<Plan>("default", "ann").unwrap().end().await.unwrap_err().code().status(), 409);
    ann.subscribe().await.unwrap();
    node.kv.fleet().release_upgrade(TIMEOUT).await.unwrap();
    sleep(TIMEOUT).await;
    assert_eq!(take_ids(&calls).len(), 5);
    // The letter gets an id when it is first sent again, and keeps that one.
    for _ in 0..2 {
        assert_eq!(agents.send_dead_letters(&id, TIMEOUT).await.unwrap().sent, 1);
        sleep(TIMEOUT).await;
    }
    assert_eq!(calls.lock().len(), 2);
    assert_eq!(take_ids(&calls).len(), 1);
    node.stop().await;
}
