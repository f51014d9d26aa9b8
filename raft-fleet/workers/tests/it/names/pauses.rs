//! Tests of pauses that outlast the lease of a consistent registry. A jump of the virtual clock simulates the pause.
//! Tasks that were ready before the jump run before the registry's timers fire, which is the worst order.

use fleet_workers::requests::RegistryBuilder;
use tokio::time::advance;

use super::meter::{ToMeter, ask, elsewhere, end};
use super::*;
use crate::nodes::WAIT;

const PAUSE: Duration = Duration::from_secs(5);

fn one_node() -> World {
    World { fleets: fleet::World::seeded(1, 7), log: Log::default() }
}

#[tokio::test(start_paused = true)]
async fn in_fifty_pauses_no_replaced_worker_receives_a_message() {
    let world = one_node();
    let nodes = world.meters(0..1, RegistryBuilder::consistent).await;
    let mut meter = within("registered", nodes[0].meters.register("a", &100)).await.unwrap();
    for pause in 0..50 {
        let old = ask(&meter, ToMeter::Add(0)).await.token;
        // The worker is already waiting in `recv` when the request wakes it.
        let asking = meter.ask(ToMeter::Add(1)).timeout(Duration::from_secs(30)).into_future();
        match tokio::join!(asking, advance(PAUSE)).0 {
            Ok(reading) => assert!(reading.token > old, "pause {pause}: the old worker has answered"),
            Err(error) => assert!(matches!(error, AskError::NotHappened(_)), "pause {pause}: {error}"),
        }
        meter = elsewhere(&nodes[0].meters, "a", "no node").await;
        assert!(ask(&meter, ToMeter::Add(0)).await.token > old, "pause {pause}: the worker was not replaced");
    }
    end(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn an_inbox_reports_the_end_of_its_lease_before_any_other_task_has_run() {
    let world = one_node();
    let fleets = world.fleets.start_all(0..1).await;
    let opening = world.workers(&fleets[0]).registry(&fleets[0], "sessions").consistent();
    let sessions: Registry<Session> = within("sessions", opening).await.unwrap();
    let mut reading = within("attached", sessions.attach("ann")).await.unwrap();
    let working = within("attached", sessions.attach("bob")).await.unwrap();
    assert!(reading.myself().try_tell("hello".to_owned()).is_ok());
    assert_eq!(working.ending(), None);
    tokio::join!(advance(PAUSE), async {
        assert!(reading.try_recv().is_none());
        assert_eq!(working.ending(), Some(StopReason::LeaseLost));
    });
    let successor = WAIT.until("a new lease", async || sessions.attach("ann").await.ok()).await;
    assert_eq!((successor.ending(), reading.ending()), (None, Some(StopReason::LeaseLost)));
    shutdown_all(fleets).await;
}
