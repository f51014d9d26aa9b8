//! Tests named timers.

mod declared;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use dist_agent::testing::TestAgents;
use dist_agent::{Delivery, NotDelivered, Sink};
use dist_agent_core::agents::LocalAgents;

use self::alarm::Alarm;
use self::depot::Depot;
use crate::in_process::{Site, cluster, eventually, registry, stop_all};

#[dist_agent::agent("alarm")]
mod alarm {
    use std::time::Duration;

    use dist_agent::{Context, List};

    #[derive(Default)]
    pub struct Alarm {
        rung: List<String>,
        is_repaired: bool,
    }

    impl Alarm {
        pub fn set(&mut self, cx: &mut Context<Self>, names: String, millis: u64) {
            names.split(' ').for_each(|name| cx.timer(name).after(Duration::from_millis(millis)).ring(name.into()));
        }

        pub fn repeat(&mut self, cx: &mut Context<Self>, name: String, seconds: u64) {
            cx.timer(&name).every(Duration::from_secs(seconds)).ring(name);
        }

        pub fn repair(&mut self) {
            self.is_repaired = true;
        }

        #[internal]
        pub fn ring(&mut self, cx: &mut Context<Self>, name: String) -> Result<(), ()> {
            self.rung.push(name.clone());
            cx.deliver("bell", name.clone());
            match name.as_str() {
                "cancel" => assert!(cx.timer("victim").cancel()),
                "refuse" => return Err(()),
                "panic" => assert!(self.is_repaired),
                "end" => cx.end(),
                _ => {}
            }
            Ok(())
        }

        pub fn overdue(&self, cx: &Context<Self>) -> usize {
            cx.timers().take_while(|(_, due)| *due <= cx.now()).count()
        }

        /// Returns the names of the fired timers, and after a bar those of the pending ones.
        pub fn show(&self, cx: &Context<Self>) -> String {
            Vec::from_iter(self.rung.iter().chain(["|".into()]).chain(cx.timers().map(|(name, _)| name))).join(" ")
        }
    }
}

#[dist_agent::agent("depot")]
mod depot {
    use std::time::Duration;

    use dist_agent::Context;

    #[derive(Default)]
    pub struct Depot {
        stored: u64,
        expired: u64,
    }

    impl Depot {
        pub fn store(&mut self, cx: &mut Context<Self>, parcels: u64, seconds: u64) {
            for parcel in self.stored..self.stored + parcels {
                cx.timer(format!("{parcel:06}")).after(Duration::from_secs(seconds)).expire(parcel);
            }
            self.stored += parcels;
        }

        /// Stops the count if a timer is skipped or repeated.
        #[internal]
        pub fn expire(&mut self, parcel: u64) {
            assert_eq!(parcel, self.expired);
            self.expired += 1;
        }

        pub fn expired(&self) -> u64 {
            self.expired
        }

        pub fn list(&self, cx: &Context<Self>, limit: usize) -> usize {
            cx.timers().take(limit).count()
        }
    }
}

const SECOND: Duration = Duration::from_secs(1);

#[test]
fn timers_fire_in_order_and_each_is_committed_alone() {
    let agents = TestAgents::new().with::<Alarm>();
    let alarm = agents.get::<Alarm>("q", "a");
    alarm.set("replaced".into(), 1_000).unwrap();
    alarm.set("a cancel refuse victim z".into(), 5_000).unwrap();
    alarm.set("replaced".into(), 7_000).unwrap();
    alarm.repeat("tick".into(), 4).unwrap();
    agents.pass(4 * SECOND);
    assert_eq!(alarm.show().unwrap(), "tick | a cancel refuse victim z replaced tick");
    agents.pass(4 * SECOND);
    assert_eq!(alarm.show().unwrap(), "tick a cancel z replaced tick | tick");
    assert_eq!(agents.take_effects().len(), 6);
    alarm.set("end later".into(), 0).unwrap();
    agents.pass(60 * SECOND);
    assert!(alarm.state().is_none());
    assert_eq!(agents.take_effects().len(), 1);
}

#[test]
fn a_repeating_timer_that_is_set_again_stays_due_unless_its_period_has_changed() {
    let agents = TestAgents::new().with::<Alarm>();
    let alarm = agents.get::<Alarm>("q", "a");
    let mut runs = Vec::new();
    for second in 1..=20 {
        alarm.repeat("bill".into(), if second <= 12 { 5 } else { 7 }).unwrap();
        agents.pass(Duration::from_secs(1));
        runs.extend(agents.take_effects().iter().map(|_| second));
    }
    assert_eq!(runs, [5, 10, 19]);
}

#[test]
fn a_thousand_timers_fire_in_one_tick() {
    let agents = TestAgents::new().with::<Alarm>();
    let (alarm, names) =
        (agents.get::<Alarm>("q", "a"), Vec::from_iter((0..1_000).map(|n| format!("{n:03}"))).join(" "));
    alarm.set(names.clone(), 1_000).unwrap();
    alarm.set("007".into(), 1_000).unwrap();
    agents.pass(SECOND);
    assert_eq!(alarm.show().unwrap(), format!("{names} |"));
}

#[test]
fn an_agent_can_have_more_timers_than_one_call_may_list() {
    let agents = TestAgents::new().with::<Depot>();
    let depot = agents.get::<Depot>("q", "a");
    depot.store(10_001, 60).unwrap();
    assert_eq!(depot.list(10_000).unwrap(), 10_000);
    assert!(depot.list(10_001).unwrap_err().to_string().contains("use `cx.timers().take(n)`"));
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn many_timers_of_one_agent_fire_once_and_in_order_across_a_crash() {
    const PARCELS: u64 = 100_000;
    let site = Site::new(1, 1).on_disk();
    let node = site.start(0, registry::<Depot>()).await.unwrap();
    let depot = node.agents.get::<Depot>("default", "a").unwrap();
    for _ in 0..PARCELS / 1_000 {
        depot.store(1_000, 100).await.unwrap();
    }
    tokio::time::sleep(90 * SECOND).await;
    eventually("some timers fire", true, async || depot.expired().await.unwrap() > 0).await;
    assert!(depot.expired().await.unwrap() < PARCELS / 2);
    drop(depot);
    node.crash().await;
    let node = site.start(0, registry::<Depot>()).await.unwrap();
    let depot = node.agents.get::<Depot>("default", "a").unwrap();
    eventually("all timers fire", Ok(PARCELS), async || depot.expired().await).await;
    assert_eq!((depot.list(1).await, LocalAgents::new(&node.agents).failed_timeouts().len()), (Ok(0), 0));
    node.stop().await;
}

/// A sink that is down until it has a list for the deliveries.
#[derive(Clone, Default)]
struct Bell(Arc<Mutex<Option<Vec<Vec<u8>>>>>);

impl Sink for Bell {
    async fn deliver(&self, delivery: Delivery) -> Result<(), NotDelivered> {
        let mut rung = self.0.lock().unwrap();
        rung.as_mut().map(|rung| rung.push(delivery.payload)).ok_or_else(|| NotDelivered::Later("it is down".into()))
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_backlog_of_timers_is_retried_in_small_steps_until_its_sink_is_back() {
    let site = Site::new(1, 1).limiting_backlogs(1_024 * (64 + 4));
    let (bell, mut modules) = (Bell::default(), registry::<Alarm>());
    modules.sink("bell", bell.clone()).unwrap();
    let node = site.start(0, modules).await.unwrap();
    let alarm = node.agents.get::<Alarm>("default", "a").unwrap();
    let names = Vec::from_iter((0..3_000).map(|n| format!("{n:04}")));
    alarm.set(names.join(" "), 1_000).await.unwrap();
    eventually("health names the agent", 1, async || LocalAgents::new(&node.agents).failed_timeouts().len()).await;
    // The first 1,024 timers have filled the backlog.
    let overdue = alarm.overdue().await.unwrap();
    assert!(overdue > 1_500, "only {overdue} timers were not postponed");
    *bell.0.lock().unwrap() = Some(Vec::new());
    let rung = || bell.0.lock().unwrap().clone().unwrap();
    eventually("all notes arrive", names.len(), async || rung().len()).await;
    let mut rung = Vec::from_iter(rung().into_iter().map(|note| String::from_utf8(note).unwrap()));
    rung.sort();
    assert_eq!(rung, names);
    node.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_timer_is_blocked_neither_by_a_panicking_one_nor_by_commands() {
    let nodes = cluster::<Alarm>(1, 1).await;
    let alarm = nodes[0].agents.get::<Alarm>("default", "a").unwrap();
    alarm.set("panic".into(), 0).await.unwrap();
    alarm.set("other".into(), 1_000).await.unwrap();
    let busy = async || alarm.set("idle".into(), 3_600_000).await.and(alarm.show().await);
    eventually("the other timer fires", Ok("other | panic idle".into()), busy).await;
    assert!(
        LocalAgents::new(&nodes[0].agents).failed_timeouts()["default/alarm/a"]
            .reason
            .starts_with("the timer \"panic\"")
    );
    alarm.repair().await.unwrap();
    eventually("the timer is retried", Ok("other panic | idle".into()), async || alarm.show().await).await;
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn a_failing_timer_backs_off_and_stays_in_health() {
    let nodes = cluster::<Alarm>(1, 1).await;
    let [once, repeating] = ["a", "b"].map(|key| nodes[0].agents.get::<Alarm>("default", key).unwrap());
    once.set("panic".into(), 0).await.unwrap();
    repeating.repeat("panic".into(), 1).await.unwrap();
    // Both timers fail after about 0, 10, 20, 40 and 80 s.
    tokio::time::sleep(110 * SECOND).await;
    once.repair().await.and(repeating.repair().await).unwrap();
    tokio::time::sleep(35 * SECOND).await;
    assert_eq!(LocalAgents::new(&nodes[0].agents).failed_timeouts().len(), 2);
    tokio::time::sleep(65 * SECOND).await;
    assert!(LocalAgents::new(&nodes[0].agents).failed_timeouts().is_empty());
    assert_eq!(once.show().await.unwrap(), "panic |");
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn a_repeating_timer_fires_once_for_all_periods_that_it_has_missed() {
    let site = Site::new(1, 1).on_disk();
    let node = site.start(0, registry::<Alarm>()).await.unwrap();
    node.agents.get::<Alarm>("default", "a").unwrap().repeat("tick".into(), 100).await.unwrap();
    node.stop().await;
    tokio::time::sleep(510 * SECOND).await;
    let node = site.start(0, registry::<Alarm>()).await.unwrap();
    for (wait, expected) in [(20, "tick | tick"), (80, "tick tick | tick")] {
        tokio::time::sleep(wait * SECOND).await;
        assert_eq!(node.agents.get::<Alarm>("default", "a").unwrap().show().await.unwrap(), expected);
    }
    node.stop().await;
}
