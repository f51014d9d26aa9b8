//! Tenants are deleted, created again and added while a backup is read. The backup must show them as of its moment.
//!
//! Another tenant uses the idempotency keys of a deleted one. They must run again, and then outlive the restore.

use std::collections::BTreeSet;
use std::path::Path;
use std::rc::Rc;

use dist_agent::{AgentError, AgentId, Agents, Caller};
use dist_agent_backup::file::{BackupFile, SILENT};
use dist_agent_backup::format::Block;
use dist_agent_backup::nodes::Request;
use dist_agent_backup::saving;

use super::{Network, purse};
use crate::cluster::PATIENT;
use crate::exact::{Requests, TIMEOUT};
use crate::job::{Call, Job, Link};
use crate::points::{Repository, WANTED, explained, fetch};

/// A tenant's limit is also the number of its agents.
const AGENTS: u64 = 4;

/// The tenants change within this many calls after the backup's moment.
const MAX_CALLS: usize = 3;

/// The tenant whose name is used twice.
const REUSED: &str = "reused";

pub(super) async fn reuse_keys(requests: &mut Requests<'_>) {
    for is_first in [true, false] {
        requests.operate("a tenant", async |agents| agents.quotas().put(REUSED, None, TIMEOUT).await).await;
        add_once(requests).await;
        if is_first {
            delete(requests, REUSED).await;
        }
    }
}

/// The program and two users send the same command with the same key.
pub(super) async fn add_once(requests: &mut Requests<'_>) {
    let (shared, user) = (id(REUSED, 0), |subject: &str| Caller::User { subject: subject.to_owned() });
    for caller in [user("ann"), Caller::Program, user("bob")] {
        let add = |agents| purse(&agents, &shared).add(1).on_behalf_of(caller.clone()).run_once("_web:1").into_future();
        requests.operate("a command with a shared key", add).await;
    }
    let statement = requests.retried("a statement", |agents| purse(&agents, &shared).statement().into_future()).await;
    assert_eq!(statement.cents, 3, "the key must count once for each caller");
}

/// Checks a file and a point.
pub(super) async fn check(requests: &mut Requests<'_>, network: &Rc<Network>) {
    let mut round = 0;
    for is_file in [true, false] {
        let attempt = async || {
            round += 1;
            back_up(requests, network, is_file, &format!("t{round}-")).await
        };
        PATIENT.until("a backup while tenants change", attempt).await;
    }
    requests.cluster.reach("a backup of a deleted tenant");
}

async fn back_up(
    requests: &mut Requests<'_>,
    network: &Rc<Network>,
    is_file: bool,
    prefix: &str,
) -> Result<(), String> {
    let [earlier, deleted, renewed, later] =
        ["earlier", "deleted", "renewed", "later"].map(|it| format!("{prefix}{it}"));
    for tenant in [&earlier, &deleted, &renewed] {
        create(requests, tenant, AGENTS).await;
    }
    delete(requests, &earlier).await;
    let (cluster, store) = (requests.cluster, Repository::default().store);
    let mut job = Job::new((cluster, &mut requests.random), &store, network.clone(), move |link: &Link| {
        if !is_file {
            return fetch(link, saving::add_point(link, link, (WANTED, &[]), &mut None)?.manifest.summary.name);
        }
        let mut file = tempfile::NamedTempFile::new().unwrap();
        saving::write_file(link, (Path::new("file"), &mut file), &[], &mut |_, _| ())?;
        BackupFile::open(file.path(), SILENT)
    });
    let mut calls = 1 + requests.random.below(MAX_CALLS);
    let is_due = |call: &Call| {
        calls -= usize::from(matches!(call.request(), Some(Request::Block(query)) if query.cursor.is_some()));
        calls == 0
    };
    if let Some(ended) = job.run_until(is_due).await {
        return Err(explained(cluster, &ended.err().expect("a backup has more blocks")));
    }
    let change = async {
        delete(requests, &deleted).await;
        delete(requests, &renewed).await;
        create(requests, &renewed, 1).await;
        create(requests, &later, 1).await;
    };
    job.beside(change).await;
    let ended = job.run_until(|call| matches!(call.request(), Some(Request::TakeCheckpoint(_)))).await;
    let file = ended.ok_or("the point has lost its moment")?.map_err(|error| explained(cluster, &error))?;
    let mut found = BTreeSet::new();
    let add = |block, _: &[u8]| {
        match block {
            Block::Quotas(quotas) => found.extend(quotas.iter().map(|(name, limits)| {
                format!("{name}: {}", serde_json::from_slice::<serde_json::Value>(limits).unwrap()["limit"])
            })),
            Block::Agents { agents, .. } => found.extend(agents.into_iter().map(|(agent, _)| agent)),
            _ => {}
        }
        Ok(())
    };
    file.for_each_block("read", add).unwrap();
    found.retain(|line| line.starts_with(prefix));
    let lines = |tenant| (0..AGENTS).map(move |key| id(tenant, key).to_string()).chain([format!("{tenant}: {AGENTS}")]);
    let expected = BTreeSet::from_iter([deleted.as_str(), renewed.as_str()].into_iter().flat_map(lines));
    assert_eq!(found, expected, "the backup has other tenants or agents than its moment");
    Ok(())
}

fn id(tenant: &str, key: u64) -> AgentId {
    AgentId::of(tenant, "purse", &key.to_string()).unwrap()
}

async fn create(requests: &mut Requests<'_>, tenant: &str, count: u64) {
    let put = async |agents: Agents, tenant: String, limit| agents.quotas().put(&tenant, limit, TIMEOUT).await;
    // A limit would make each new agent wait for the slots that other nodes have reserved.
    requests.operate("a tenant", |agents| put(agents, tenant.to_owned(), None)).await;
    for key in 0..count {
        requests.operate("a purse", |agents| purse(&agents, &id(tenant, key)).add(1).into_future()).await;
    }
    requests.operate("a limit", |agents| put(agents, tenant.to_owned(), Some(count))).await;
}

async fn delete(requests: &mut Requests<'_>, tenant: &str) {
    let delete = async |agents: Agents, tenant: String| match agents.quotas().delete(&tenant, TIMEOUT).await {
        Err(AgentError::QuotaNotFound { .. }) => Ok(()),
        deleted => deleted,
    };
    requests.operate("the deletion of a tenant", |agents| delete(agents, tenant.to_owned())).await;
}
