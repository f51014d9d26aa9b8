//! Tests `Workers::overview`, which summarizes the workers of a process.

use std::sync::Arc;

use fleet_workers::monitoring::Overview;
use fleet_workers::{Attached, Failure, StopReason, Worker, Workers};
use tokio::time::sleep;

use crate::test_worker::{Job, Log, TestWorker, ms, run};

#[tokio::test(start_paused = true)]
async fn an_overview_lists_groups_with_their_load_and_failures() -> Result<(), Failure> {
    let (workers, log) = (Workers::new(), Arc::<Log>::default());
    assert_eq!(workers.overview(), Overview::default());
    let pool = workers.make_group::<TestWorker>("pool").run(log, 3).await?;
    let inbox = workers.attach::<String, ()>();
    workers.group::<Attached<String>>("room 7").join(&inbox.myself());
    for number in 0..5 {
        pool.tell_one(run(number, ms(1_000))).await?;
    }
    sleep(ms(100)).await;
    let Overview { groups, registries, .. } = workers.overview();
    let [group, room] = &groups[..] else { panic!("{groups:?}") };
    assert_eq!((&*group.name, group.kind, group.balance), ("pool", TestWorker::KIND, Some("least_loaded")));
    assert_eq!((group.load.members, group.load.busy, group.load.waiting, group.elsewhere), (3, 3, 2, 0));
    assert_eq!((group.restarts, &group.last_failure, registries.len()), (0, &None, 0));
    assert_eq!((&*room.name, room.kind, room.balance), ("room 7", "attached", None));
    assert_eq!((room.load.members, room.load.busy), (1, 0));

    drop(inbox);
    for job in [Job::Finish, Job::Fail, Job::Panic] {
        pool.ask_one(job).await.unwrap_err();
        sleep(ms(1_000)).await;
    }
    pool.resize(2).await?;
    let Overview { groups, .. } = workers.overview();
    let [group] = &groups[..] else { panic!("the empty, unused room is still listed: {groups:?}") };
    let last = group.last_failure.as_ref().map(|last| &last.ending);
    assert_eq!((group.load.members, group.load.busy, group.load.waiting, group.restarts), (2, 0, 0, 3));
    assert_eq!(
        last,
        Some(&StopReason::Panicked("of no use".to_owned())),
        "a member that was asked to leave has not failed"
    );
    Ok(())
}
