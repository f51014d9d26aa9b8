//! Tests declared timers.

mod calendar;

use std::sync::Arc;
use std::time::Duration;

use dist_agent::testing::TestAgents;
use dist_agent::{Delivery, Effect, SinkAnswer};
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::time::sleep;

use self::jobs::Jobs;
use super::{Bell, SECOND};
use crate::in_process::{Site, eventually, registry, stop_all};

#[dist_agent::agent("jobs")]
mod jobs {
    use std::time::Duration;

    use dist_agent::{Context, LogTime};

    #[derive(Default)]
    pub struct Jobs {
        runs: u64,
    }

    impl Jobs {
        pub fn declare(&mut self, cx: &mut Context<Self>, names: String, seconds: u64, cancels: Option<String>) {
            for name in names.split(' ') {
                cx.timer(name).declared().every(Duration::from_secs(seconds)).run(name.into(), cancels.clone());
            }
        }

        pub fn anchor(&mut self, cx: &mut Context<Self>, first: LogTime, seconds: u64, text: String) -> LogTime {
            cx.timer("a").declared().every_from(first, Duration::from_secs(seconds)).run(text, None);
            cx.timer("a").due().unwrap()
        }

        pub fn cancel(&mut self, cx: &mut Context<Self>, name: String) -> bool {
            cx.timer(name).cancel()
        }

        #[internal]
        pub fn run(&mut self, cx: &mut Context<Self>, text: String, cancels: Option<String>) {
            self.runs += 1;
            cx.deliver("bell", text);
            if let Some(name) = cancels {
                cx.timer(name).cancel();
            }
        }

        pub fn due(&self, cx: &Context<Self>) -> Option<LogTime> {
            cx.timers().next().map(|(_, due)| due)
        }

        pub fn runs(&self) -> u64 {
            self.runs
        }
    }
}

fn rung(texts: &str) -> Vec<Effect> {
    texts.split(' ').map(|text| Effect::deliver("bell", text)).collect()
}

#[test]
fn a_declaration_moves_a_timer_only_if_its_times_have_changed() {
    let agents = TestAgents::new().with::<Jobs>();
    let (jobs, start) = (agents.get::<Jobs>("q", "a"), agents.now());
    let at = |millis| start + Duration::from_millis(millis);
    assert_eq!(jobs.anchor(at(500), 10, "old".into()), Ok(at(500)));
    // The timer is due, but waits for its tick. The caller already names the next time.
    agents.pass(Duration::from_millis(700));
    assert_eq!(jobs.anchor(at(10_500), 10, "new".into()), Ok(at(500)));
    agents.pass(SECOND);
    for (first, seconds, due) in [(500, 10, 10_500), (500, 20, 20_500), (600, 20, 20_600), (40_600, 20, 40_600)] {
        assert_eq!(jobs.anchor(at(first), seconds, "later".into()), Ok(at(due)));
    }
    assert_eq!(agents.take_effects(), rung("new"));
}

#[test]
fn a_cancellation_drops_only_the_earlier_runs_of_its_timer() {
    let agents = TestAgents::new().with::<Jobs>();
    let jobs = agents.get::<Jobs>("q", "a");
    agents.set_sink_down("bell", true);
    jobs.declare("a b c d".into(), 1, None).unwrap();
    for (name, seconds, cancels) in [("same-tick", 1, "b"), ("later", 2, "c"), ("last", 3, "last")] {
        jobs.declare(name.into(), seconds, Some(cancels.into())).unwrap();
    }
    agents.pass(60 * SECOND);
    jobs.run("a".into(), Some("a".into())).unwrap();
    agents.set_sink_down("bell", false);
    assert_eq!((agents.take_effects(), jobs.runs()), (rung("d same-tick later last a"), Ok(8)));
}

#[tokio::test(start_paused = true)]
async fn a_waiting_run_still_belongs_to_its_timer_after_a_crash() {
    let (site, bell, mut modules) = (Site::new(1, 1).on_disk(), Bell::default(), registry::<Jobs>());
    let node = site.start(0, registry::<Jobs>()).await.unwrap();
    node.agents.get::<Jobs>("default", "a").unwrap().declare("a b".into(), 1, None).await.unwrap();
    sleep(3 * SECOND).await;
    node.crash().await;
    modules.sink("bell", bell.clone()).unwrap();
    let node = site.start(0, modules).await.unwrap();
    let jobs = node.agents.get::<Jobs>("default", "a").unwrap();
    sleep(3 * SECOND).await;
    assert_eq!((jobs.runs().await, jobs.cancel("a".into()).await), (Ok(2), Ok(true)));
    *bell.0.lock().unwrap() = Some(Vec::new());
    eventually("only b continues", Some(vec![b"b".to_vec(); 2]), async || bell.0.lock().unwrap().clone()).await;
    node.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_run_that_is_cancelled_during_the_call_before_it_does_not_arrive() {
    let (calls, mut modules) = (Arc::new(Mutex::new(Vec::new())), registry::<Jobs>());
    let noted = calls.clone();
    let sink = move |agents: dist_agent::Agents, delivery: Delivery| {
        noted.lock().extend(delivery.payload);
        async move {
            agents.get::<Jobs>("default", "a").unwrap().cancel("b".into()).await.unwrap();
            Ok(SinkAnswer::done())
        }
    };
    modules.sink_fn("bell", 30 * SECOND, sink).unwrap();
    let node = Site::new(1, 1).start(0, modules).await.unwrap();
    node.agents.get::<Jobs>("default", "a").unwrap().declare("a b c".into(), 2, None).await.unwrap();
    eventually("the others run twice", b"acac".to_vec(), async || calls.lock().clone()).await;
    node.stop().await;
}

/// The leader predicts the outbox of an agent that has commands in flight, and never removes effects from it.
#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_busy_agent_skips_no_period_while_its_sink_works() {
    let modules = |_| {
        let mut modules = registry::<Jobs>();
        modules.sink_fn("bell", SECOND, async |_, _| Ok(SinkAnswer::done())).unwrap();
        modules
    };
    let nodes = Site::new(3, 1).start_all(modules).await;
    let jobs = |at: u32| nodes[at as usize % 3].agents.get::<Jobs>("default", "a").unwrap();
    jobs(0).declare("a".into(), 1, None).await.unwrap();
    let declare = async |at| {
        sleep(at * Duration::from_millis(4)).await;
        jobs(at).declare("a".into(), 1, None).await.unwrap();
    };
    join_all((0..900).map(declare)).await;
    assert_eq!(jobs(0).runs().await, Ok(3));
    stop_all(nodes).await;
}
