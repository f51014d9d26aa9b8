//! The task that has the shards' leaders declare the program's jobs (`state_machine/jobs.rs`). Every node runs it.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use raft_fleet::supervise;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::{Agents, Inner};
use crate::config::DEFAULT_TIMEOUT;
use crate::id::AgentId;
use crate::state_machine::local_state::failed_timeouts::key_of_timer;
use crate::stored::timers::TIMEOUT_RETRY_AFTER;

/// Jobs are declared again after this time, because their agent may have been ended, rewound or restored.
const DECLARE_EVERY: Duration = Duration::from_secs(300);

/// Health reports a failure after this time. Shorter failures are normal during a start or an upgrade.
const REPORT_AFTER: Duration = Duration::from_secs(300);

/// The pause after the first round. It doubles up to [`TIMEOUT_RETRY_AFTER`].
const FIRST_PAUSE: Duration = Duration::from_millis(250);

enum Progress {
    Declared(Instant),
    Failing { since: Instant, reason: String },
}

pub(super) fn start(tasks: &mut JoinSet<()>, node: &str, inner: &Arc<Inner>) {
    let (nodes, own) = (Arc::downgrade(&inner.nodes), inner.registry.jobs.fingerprint());
    if own.is_some() {
        supervise(tasks, node, "job declarations", &Arc::downgrade(inner), run);
    }
    inner.registry.local.learn_jobs_from(Box::new(move || Some(nodes.upgrade()?.published().jobs.iter().eq([&own]))));
}

async fn run(inner: Weak<Inner>) {
    let (mut progress, mut pause) = (BTreeMap::new(), FIRST_PAUSE);
    while let Some(inner) = inner.upgrade() {
        let agents = Agents { inner };
        for id in agents.inner.registry.jobs.by_agent.keys() {
            let before = progress.remove(id);
            let after = step(&agents, id, before).await;
            progress.insert(id.clone(), after);
        }
        drop(agents);
        tokio::time::sleep(pause).await;
        pause = TIMEOUT_RETRY_AFTER.min(pause * 2);
    }
}

async fn step(agents: &Agents, id: &AgentId, before: Option<Progress>) -> Progress {
    let checked = check_nodes(&agents.inner, id);
    // A hold may last for days, and the earlier jobs keep running. So it is no problem for health.
    let is_held = checked.is_err() && agents.inner.nodes.published().in_use(id.module()).is_held;
    let result = match (checked, &before) {
        (Err(reason), _) => Err(reason),
        (_, Some(Progress::Declared(at))) if at.elapsed() < DECLARE_EVERY => return Progress::Declared(*at),
        _ => agents.command_bytes(id, Vec::new(), None, DEFAULT_TIMEOUT).await.map_err(|error| error.to_string()),
    };
    let (local, key) = (&agents.inner.registry.local, key_of_timer(id.as_stored(), "#jobs"));
    let Err(reason) = result else {
        local.failed_timeouts.ran(&key);
        return Progress::Declared(Instant::now());
    };
    let (since, is_new) = match before {
        Some(Progress::Failing { since, reason: earlier }) => {
            (if is_held { Instant::now() } else { since }, earlier != reason)
        }
        _ => (Instant::now(), true),
    };
    if is_new {
        tracing::info!(%id, %reason, "jobs cannot be declared yet; will retry");
    }
    if let Some(clock) = local.clock.get().filter(|_| since.elapsed() >= REPORT_AFTER) {
        let message = format!("its jobs cannot be declared, so only those declared earlier run: {reason}");
        local.failed_timeouts.failed(&key, clock.wall(), message);
    }
    Progress::Failing { since, reason }
}

fn check_nodes(inner: &Inner, id: &AgentId) -> Result<(), String> {
    let published = inner.nodes.published();
    if inner.registry.local.has_common_jobs() != Some(true) {
        return Err("the nodes have different jobs or versions: run the same program on all of them".to_owned());
    }
    let in_use = published.in_use(id.module()).version;
    if inner.registry.module(id.module()).is_some_and(|module| module.version() > in_use) {
        return Err("the newest version of the module is not in use: upgrade all nodes, and end any hold".to_owned());
    }
    Ok(())
}
