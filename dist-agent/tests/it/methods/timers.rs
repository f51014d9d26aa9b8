//! Tests named timers.

use std::time::Duration;

use dist_agent::testing::TestAgents;

use self::alarm::Alarm;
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

        /// Returns the names of the fired timers, and after a bar those of the pending ones.
        pub fn show(&self, cx: &Context<Self>) -> String {
            Vec::from_iter(self.rung.iter().chain(["|".into()]).chain(cx.timers().map(|(name, _)| name))).join(" ")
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
fn a_thousand_timers_fire_in_one_tick_and_one_more_is_refused() {
    let agents = TestAgents::new().with::<Alarm>();
    let (alarm, names) =
        (agents.get::<Alarm>("q", "a"), Vec::from_iter((0..1_000).map(|n| format!("{n:03}"))).join(" "));
    alarm.set(names.clone(), 1_000).unwrap();
    alarm.set("007".into(), 1_000).unwrap();
    assert!(alarm.set("more".into(), 1).unwrap_err().to_string().contains("the 1000 timers of one agent"));
    agents.pass(SECOND);
    assert_eq!(alarm.show().unwrap(), format!("{names} |"));
}

#[tokio::test(start_paused = true)]
async fn a_timer_is_blocked_neither_by_a_panicking_one_nor_by_commands() {
    let nodes = cluster::<Alarm>(1, 1).await;
    let alarm = nodes[0].agents.get::<Alarm>("default", "a").unwrap();
    alarm.set("panic".into(), 0).await.unwrap();
    alarm.set("other".into(), 1_000).await.unwrap();
    let busy = async || alarm.set("idle".into(), 3_600_000).await.and(alarm.show().await);
    eventually("the other timer fires", Ok("other | panic idle".into()), busy).await;
    assert!(nodes[0].agents.failed_timeouts()["default/alarm/a"].reason.starts_with("the timer \"panic\""));
    alarm.repair().await.unwrap();
    eventually("the timer is retried", Ok("other panic | idle".into()), async || alarm.show().await).await;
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
