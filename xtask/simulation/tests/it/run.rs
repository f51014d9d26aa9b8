//! One run: the workloads send requests while rounds of faults hit the cluster. Then everything is checked.

use std::time::Duration;

use dist_agent::state_machine::registry::Registry;
use dist_agent::stored::message::AGENTS_KEYSPACE;
use futures_util::FutureExt as _;
use futures_util::future::{LocalBoxFuture, join, join_all};
use raft_fleet::FleetConfig;
use raft_kv::{Policy, TestSwitch, fingerprint};
use testkit::Random;
use testkit::faults::{Fault, Nodes as _};
use testkit::fleet::World;
use testkit::machines::Machines;
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, PATIENT, Program, explained};
use crate::plan::{Feature, Plan};
use crate::{accounts, damage, exact, ledger, moves, prices, replicas};

/// With this interval, verifications overlap with all other work.
const VERIFY_EVERY: Duration = Duration::from_secs(5);
/// The limit for a workload that wants more faults. It may need a calm cluster to finish.
const MAX_ROUNDS: usize = 12;

/// Runs a plan on the calling thread. A finding is a panic.
pub fn run(plan: &Plan, mut random: Random) {
    println!("{plan:?}");
    if plan.has(Feature::ShortPages) {
        TestSwitch::ShortPages.enable();
    }
    if plan.has(Feature::Aborts) {
        TestSwitch::NoAbortBackoff.enable();
    }
    if plan.has(Feature::Upgrade) {
        exact::Card::begin_without_index();
    }
    let machines = Machines::new(plan.memory_bytes.len());
    machines.run(async {
        let world = new_world(plan, random.number());
        let (deliveries, tray) = (exact::Deliveries::default(), exact::Tray::default());
        let app = plan.has(Feature::App).then(exact::App::start);
        let program = |node, mut config| {
            let mut registry = modules(&deliveries, &tray);
            if let Some(app) = &app {
                config = app.register(node, &world.directory(node), &mut registry, config);
            }
            (registry, config)
        };
        let cluster = Cluster::new(plan, (&world, &machines), &program).await;
        tokio::select! {
            () = test(&cluster, &deliveries, &tray, app.as_ref(), random) => {}
            () = watch_replicas(&cluster) => {}
        }
        for node in 0..world.count() {
            let files = cluster.faults.disk(node).files();
            let hash = files.iter().fold(0_u64, |hash, (_, bytes)| hash.rotate_left(1) ^ fingerprint(bytes));
            cluster.note(format!("the {} files of {} have the hash {hash:x}", files.len(), world.name(node)));
        }
    });
}

/// Runs a test on a new cluster, which starts after `delay`. The cluster is lost afterwards.
pub fn with_cluster<T>(
    plan: &Plan,
    (seed, delay): (u64, Duration),
    program: Program<'_>,
    test: impl AsyncFnOnce(&Cluster<'_>) -> T,
) -> T {
    let machines = Machines::new(plan.memory_bytes.len());
    machines.run(async {
        let world = new_world(plan, seed);
        sleep(delay).await;
        test(&Cluster::new(plan, (&world, &machines), program).await).await
    })
}

fn new_world(plan: &Plan, seed: u64) -> World {
    let group = FleetConfig::default().group().clone().with_snapshot_after_entries(plan.snapshot_after_entries);
    let world = World::seeded(plan.memory_bytes.len(), seed).numbered_from_one().on_disk();
    let world = if plan.has(Feature::Upgrade) { world.upgraded() } else { world };
    let world = world.with_config(|_| FleetConfig::builder().verify_every(VERIFY_EVERY).build());
    world.with_config(|config| config.with_group(group.unwrap()).with_sleep_after(plan.sleep_after))
}

pub fn modules(deliveries: &exact::Deliveries, tray: &exact::Tray) -> Registry {
    let mut registry = Registry::new();
    registry.register::<exact::Subject>().unwrap();
    exact::Card::register(&mut registry);
    registry.register::<accounts::Account>().unwrap();
    registry.register::<ledger::Ledger>().unwrap();
    registry.register::<prices::Prices>().unwrap();
    registry.sink(exact::SINK, deliveries.clone()).unwrap();
    tray.register(&mut registry);
    registry
}

async fn test(
    cluster: &Cluster<'_>,
    deliveries: &exact::Deliveries,
    tray: &exact::Tray,
    app: Option<&exact::App>,
    mut random: Random,
) {
    let has_backlogs = cluster.plan.has(Feature::Effects);
    // This draws no number, so the faults of a seed do not depend on this workload.
    let mut backlogs = exact::Backlogs::new(cluster, tray, Random(!random.0));
    let mut diary = app.map(|app| exact::Diary::new(cluster, app, Random(random.0.rotate_left(1))));
    let mut seed = || Random(random.number());
    let cards = match cluster.plan.has(Feature::Searches) {
        true => {
            let while_held = async {
                only_if(has_backlogs, backlogs.during_held_upgrade()).await;
                if let Some(diary) = &mut diary {
                    diary.during_held_upgrade().await;
                }
            };
            Some(exact::Cards::create(cluster, seed(), while_held).boxed_local().await)
        }
        false => None,
    };
    let check_cards = async |random: Random| {
        if let Some(cards) = &cards {
            cards.check(random).await;
        }
    };
    if cluster.plan.has(Feature::Rewind) {
        let keep = async |agents: dist_agent::Agents| agents.keep_history("*", exact::HOUR, PATIENT.timeout).await;
        let attempt = async || cluster.on_node(&mut seed(), keep).await.map_err(explained);
        PATIENT.until("histories are kept", attempt).await;
    }
    if let Some(diary) = &mut diary {
        diary.write().boxed_local().await;
    }
    let deployed = app.filter(|_| cluster.plan.has(Feature::Deploys));
    let mut deploys = match deployed {
        Some(app) => Some(exact::Deploys::begin(cluster, app, seed()).boxed_local().await),
        None => None,
    };
    let mut workloads: Vec<LocalBoxFuture<'_, ()>> = vec![inject_faults(cluster, seed()).boxed_local()];
    if cluster.plan.has(Feature::Bystanders) {
        workloads.push(accounts::journal(cluster, seed()).boxed_local());
        workloads.push(accounts::transfers(cluster, seed()).boxed_local());
        workloads.push(accounts::timers(cluster, seed()).boxed_local());
        workloads.push(accounts::ballast(cluster, seed()).boxed_local());
        workloads.push(ledger::answered_transfers(cluster, seed()).boxed_local());
        workloads.push(prices::converted(cluster, seed()).boxed_local());
    }
    if cluster.plan.has(Feature::Aborts) {
        workloads.push(moves::abort_some(cluster, seed()).boxed_local());
    }
    workloads.extend(cards.as_ref().map(|cards| cards.run(seed()).boxed_local()));
    workloads.extend(cluster.plan.bad_disk.map(|node| damage::flip_bits(cluster, node, seed()).boxed_local()));
    workloads.extend(diary.as_mut().map(|diary| diary.run().boxed_local()));
    workloads.extend(deploys.as_mut().map(|deploys| deploys.run().boxed_local()));
    workloads.extend(deployed.map(|app| exact::run_errands(cluster, app, seed()).boxed_local()));
    let printer = only_if(has_backlogs, backlogs.run());
    let (mut erased, _, printed) = tokio::join!(exact::run(cluster, deliveries, seed()), join_all(workloads), printer);
    erased.extend(printed);
    erased.extend(diary.iter().flat_map(|diary| diary.erased_secrets()));
    check_cards(seed()).await;
    if cluster.plan.has(Feature::Purge) {
        exact::check_purge(cluster, &erased, seed()).await;
    }
    if cluster.plan.faults.contains(&Fault::FullDisk) {
        let (random, cards) = (seed(), check_cards(seed()));
        let checks = async {
            join(cards, only_if(has_backlogs, backlogs.on_full_disks())).await;
            if let Some(diary) = &mut diary {
                diary.on_full_disks().boxed_local().await;
            }
        };
        accounts::on_full_disks(cluster, random, checks).await;
    }
    only_if(has_backlogs, backlogs.check()).await;
    if let Some(diary) = &mut diary {
        diary.finish_tasks().boxed_local().await;
    }
    if let Some(deploys) = &mut deploys {
        deploys.check().boxed_local().await;
    }
    replicas::compare(cluster).await;
}

fn only_if<'a, T: Default + 'a>(is_wanted: bool, work: impl Future<Output = T> + 'a) -> LocalBoxFuture<'a, T> {
    if is_wanted { work.boxed_local() } else { std::future::ready(T::default()).boxed_local() }
}

async fn watch_replicas(cluster: &Cluster<'_>) {
    loop {
        replicas::check_undamaged(cluster);
        sleep(Duration::from_millis(50)).await;
    }
}

/// Each round may begin a split, a merge or a purge, which must finish despite the faults.
pub async fn inject_faults(cluster: &Cluster<'_>, mut random: Random) {
    let (plan, mut shards) = (cluster.plan, 1);
    for round in (0..MAX_ROUNDS).take_while(|round| *round < plan.rounds || cluster.wants_more_faults.get()) {
        sleep(random.ms(0..2_000)).await;
        let may_begin = async || cluster.waiting_for_calm.get() == 0 && !cluster.awaits_purge.get();
        PATIENT.until("no workload needs calm", may_begin).await;
        if plan.has(Feature::Moves) {
            shards = 1 + (shards + random.below(2) as u32) % 3;
            cluster.note(format!("the agents get {shards} shards"));
            let policy = Policy::new().with_shards(shards..=shards).unwrap();
            let replicas = if plan.has(Feature::Replicas) && round % 2 == 0 { 4 } else { policy.replicas() };
            let policy = policy.with_replicas(replicas).unwrap();
            let set = async |agents: dist_agent::Agents, policy| {
                Ok(agents.kv().unwrap().set_policy(AGENTS_KEYSPACE, policy).await?)
            };
            let attempt = async || cluster.on_node(&mut random, |agents| set(agents, policy.clone())).await.ok();
            PATIENT.until("the policy is set", attempt).await;
        }
        if plan.has(Feature::Purge) && random.percent(30) {
            cluster.note("a purge begins".into());
            let _ = exact::purge(cluster, None, &mut random).await;
        }
        cluster.calm_since.set(None);
        cluster.faults.round(&plan.faults, &mut random, cluster).await;
        cluster.calm_since.set(Some(Instant::now()));
    }
    while cluster.wants_more_faults.get() {
        sleep(PATIENT.interval).await;
    }
    cluster.all_serving().await;
    let info = async |agents: dist_agent::Agents| Ok(agents.kv().unwrap().keyspace_info(AGENTS_KEYSPACE).await?);
    let check = async || match cluster.on_node(&mut random, info).await {
        Ok(info) if (info.shards, info.moves) == (shards, 0) => Ok(()),
        other => Err(format!("{other:?}")),
    };
    cluster.has_ended.set(true);
    PATIENT.until("all splits and merges end", check).await;
}
