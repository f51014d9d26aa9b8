//! Tests the reason of `or_else`, calls with `if_exists`, and waiting for a condition.

use std::time::Duration;

use dist_agent::errors::ErrorCode;
use dist_agent::testing::TestAgents;
use dist_agent_core::agents::Inspector;

use crate::in_process::{cluster, eventually, stop_all};

#[dist_agent::agent("hall")]
mod hall {
    use dist_agent::{Context, Failure};

    #[derive(Default)]
    pub struct Hall {
        notes: Vec<String>,
    }

    pub struct Taken {
        seat: String,
        #[since(2)]
        row: u32,
    }

    impl Hall {
        pub fn book(&mut self, cx: &mut Context<Self>, key: String, seat: String) {
            cx.to::<Self>(&key).reserve(seat).then(|me| me.note("booked".into())).if_exists().or_else(|me| me.failed());
        }

        pub fn reserve(&mut self, seat: String) -> Result<(), Taken> {
            assert_ne!(seat, "broken");
            if seat == "free" { Ok(()) } else { Err(Taken { seat, row: 7 }) }
        }

        pub fn failed(&mut self, #[reason] why: Failure<Taken>) {
            self.note(match why {
                Failure::Refused(Taken { seat, row }) => format!("{seat} in row {row}"),
                Failure::Other(text) if text.contains("broken") => "panic".into(),
                Failure::Other(text) if text.contains("smaller error") => "too large".into(),
                other => format!("{other:?}"),
            });
        }

        pub fn greet(&mut self, cx: &mut Context<Self>, quota: String, key: String) {
            cx.to_in::<Self>(&quota, &key).note("hello".into()).if_exists();
        }

        pub fn remind(&mut self, cx: &mut Context<Self>, key: String) {
            cx.timer("visit").after(std::time::Duration::from_secs(3)).visit(key);
        }

        #[internal]
        pub fn visit(&mut self, cx: &mut Context<Self>, key: String) {
            cx.to::<Self>(&key).note("visited".into());
        }

        pub fn leave(&mut self, cx: &mut Context<Self>) {
            cx.erase();
        }

        #[internal]
        pub fn note(&mut self, text: String) {
            self.notes.push(text);
            self.notes.sort();
        }

        pub fn notes(&self) -> Vec<String> {
            self.notes.clone()
        }
    }
}

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const NOTES: [&str; 6] = ["A1 in row 7", "A2 in row 7", "NotFound", "booked", "panic", "too large"];
const GREETED: [(&str, &str); 3] = [("default", "erased"), ("unknown", "open"), ("default", "open")];

fn bookings() -> [(String, String); 6] {
    let long = "x".repeat(70_000);
    [("open", "A1"), ("open", "A2"), ("erased", "free"), ("open", "free"), ("open", "broken"), ("open", long.as_str())]
        .map(|(key, seat)| (key.to_owned(), seat.to_owned()))
}

#[test]
fn failed_calls_have_reasons_and_create_no_agent_in_a_test() {
    let agents = TestAgents::new().with::<Hall>();
    let [me, open, erased] = ["me", "open", "erased"].map(|key| agents.get::<Hall>("default", key));
    for hall in [&open, &erased] {
        hall.note("built".into()).unwrap();
    }
    erased.leave().unwrap();
    bookings().into_iter().for_each(|(key, seat)| me.book(key, seat).unwrap());
    GREETED.into_iter().for_each(|(quota, key)| me.greet(quota.into(), key.into()).unwrap());
    assert_eq!(me.notes().unwrap(), NOTES);
    assert_eq!(open.notes().unwrap(), ["built", "hello"]);
    assert!(erased.state().is_none());

    let as_user = agents.get_as::<Hall>(dist_agent::Caller::User { subject: "ann".into() }, "default", "me");
    assert!(as_user.failed().unwrap_err().is_forbidden());
}

#[test]
fn a_wait_in_a_test_advances_the_clock_only_as_far_as_needed() {
    let agents = TestAgents::new().with::<Hall>();
    let (start, late) = (agents.now(), agents.get::<Hall>("default", "late"));
    agents.get::<Hall>("default", "me").remind("late".into()).unwrap();
    assert_eq!(agents.until(SECOND, || late.notes(), |_| true), Ok(None));
    assert_eq!(agents.now(), start.saturating_add(SECOND));
    assert_eq!(agents.until(MINUTE, || late.notes(), |_| true).unwrap().unwrap(), ["visited"]);
    assert_eq!(agents.now(), start.saturating_add(3 * SECOND));
}

#[tokio::test(start_paused = true)]
async fn a_caller_waits_for_the_reasons_and_missing_agents_leave_no_dead_letters() {
    let nodes = cluster::<Hall>(1, 2).await;
    let agents = &nodes[0].agents;
    let [me, open, erased, late] =
        ["me", "open", "erased", "late"].map(|key| agents.get::<Hall>("default", key).unwrap());
    for hall in [&open, &erased] {
        hall.note("built".into()).await.unwrap();
    }
    erased.leave().await.unwrap();
    for (key, seat) in bookings() {
        me.book(key, seat).await.unwrap();
    }
    for (quota, key) in GREETED {
        me.greet(quota.into(), key.into()).await.unwrap();
    }
    assert_eq!(me.notes().until(MINUTE, |notes| notes.len() == NOTES.len()).await.unwrap().unwrap(), NOTES);
    let outbox =
        async || Inspector::new(agents).stored(me.id(), MINUTE).await.map(|me| (me.effects_waiting, me.dead_letters));
    eventually("an empty outbox", Ok((0, 0)), outbox).await;
    assert_eq!(open.notes().await.unwrap(), ["built", "hello"]);
    assert_eq!(erased.notes().await.unwrap_err().code(), ErrorCode::AgentNotFound);

    assert_eq!(me.notes().until(SECOND, Vec::is_empty).await, Ok(None));
    me.remind("late".into()).await.unwrap();
    assert_eq!(late.notes().until(MINUTE, |_| true).await.unwrap().unwrap(), ["visited"]);
    stop_all(nodes).await;
}
