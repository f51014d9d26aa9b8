//! Takes a sample of this node's load once per *step* (two seconds). Samples are taken even if no client asks for them,
//! so that a client that connects later can see the last few minutes. Also checks for cluster events.

use std::sync::Arc;

use dist_agent_core::agents::LocalAgents;
use futures_util::future::OptionFuture;
use raft_kv::{DataMeter, run_blocking};
use tokio::time::{Instant, MissedTickBehavior, interval};

use crate::Monitor;
use crate::events::{CHECK_INTERVAL, View};
use crate::measuring::WatchedFiles;
use crate::measuring::history::{STEP, Totals, step_at};
use crate::measuring::machine::{certificate_expiries, usage};
use crate::serving::Serving;

/// The number of steps between two periodic checks for cluster events. These checks notice an event within 5 s, even if
/// no client is reading `/v1/events`.
const STEPS_PER_EVENTS: u64 = 2;

/// The number of steps between two checks of the certificates.
const STEPS_PER_CERTIFICATES: u64 = 30;

/// Takes samples, and checks for events and lasting problems, until the future is dropped.
pub(crate) async fn run(monitor: Arc<Monitor>, files: WatchedFiles) {
    let lasting = OptionFuture::from(monitor.fleet().map(|fleet| monitor.lasting.observe(fleet)));
    let orphans = monitor.lasting.find_orphans(|| Some(monitor.serving()?.agents.clone()));
    tokio::join!(follow_shards(&monitor), measure_first_data(&monitor), sample(&monitor, files), lasting, orphans);
}

/// Measures the data as soon as the node serves, so that its metrics need not wait for the next sample.
async fn measure_first_data(monitor: &Monitor) {
    let serving = monitor.serving.clone().wait_for_some(Option::clone).await.ok();
    if let Some(serving) = serving {
        monitor.measurements.set_data(measure_data(&DataMeter::default(), &serving).await);
    }
}

async fn measure_data(meter: &DataMeter, serving: &Serving) -> u64 {
    let bytes = meter.measure(&serving.kv).await;
    metrics::gauge!("dist_agent_idempotency_bytes").set(meter.idempotency_records().0 as f64);
    bytes
}

/// Checks for events as soon as the node serves requests, and whenever shards have changed. The periodic checks in
/// `sample` are not enough, because a check sees only the difference from the previous one. If a keyspace was created
/// and then split between two checks, the split would never be reported.
async fn follow_shards(monitor: &Monitor) {
    let mut turns = interval(CHECK_INTERVAL);
    turns.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut seen = None;
    loop {
        turns.tick().await;
        let serving = monitor.serving();
        let revision = serving.as_ref().map(|serving| serving.kv.table_revision());
        if revision != seen && check_for_events(monitor, serving.as_deref()) {
            seen = revision;
        }
    }
}

fn check_for_events(monitor: &Monitor, serving: Option<&Serving>) -> bool {
    serving.is_some_and(|serving| monitor.events.check_if_due(std::time::Instant::now(), || View::of(serving)))
}

async fn sample(monitor: &Monitor, files: WatchedFiles) {
    let (start, meter) = (Instant::now(), DataMeter::default());
    let mut steps = interval(STEP);
    // If this task is late, skip the steps that it has missed, so that later samples are still taken at their scheduled
    // times.
    steps.set_missed_tick_behavior(MissedTickBehavior::Skip);
    loop {
        steps.tick().await;
        let number = step_at(start.elapsed());
        let (is_due, files) = (number.is_multiple_of(STEPS_PER_CERTIFICATES), files.clone());
        // Use a blocking thread, because a disk may be slow to report its free space.
        let measure =
            move || (usage(files.data_dir.as_deref()), is_due.then(|| certificate_expiries(&files.certificates)));
        let (mut usage, certificates) = run_blocking(measure).await;
        usage.runner_memory = monitor.app.as_ref().and_then(|pool| pool.memory_bytes());
        if let Some(bytes) = usage.runner_memory {
            metrics::gauge!("dist_agent_app_memory_bytes").set(bytes as f64);
        }
        usage.tables = monitor.fleet().and_then(|fleet| fleet.store().table_stats());
        if let Some(serving) = monitor.serving() {
            usage.data = Some(measure_data(&meter, &serving).await);
        }
        let measurements = &monitor.measurements;
        if let Some(certificates) = certificates {
            measurements.set_certificates(certificates);
        }
        measurements.add(number, totals(monitor), usage);
        if number.is_multiple_of(STEPS_PER_EVENTS) {
            check_for_events(monitor, monitor.serving().as_deref());
        }
    }
}

fn totals(monitor: &Monitor) -> Totals {
    let types =
        monitor.serving().map(|serving| LocalAgents::new(&serving.agents).requests().totals()).unwrap_or_default();
    let Some(fleet) = monitor.fleet() else { return Totals { types, ..Totals::default() } };
    let store = fleet.store();
    Totals { types, log_bytes: Some(store.log_stats().bytes), sync_times: store.log_sync_times() }
}
