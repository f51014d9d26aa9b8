//! Adds points to a repository, and compares each with a full read of its checkpoint. So a point that misses a change
//! is a finding, even if nobody restores it.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use dist_agent::agents::{SavedAt, Saver};
use dist_agent::blob::Blob;
use dist_agent::quotas::state::QuotaMoment;
use dist_agent::{AgentError, Agents};
use dist_agent_backup::file::{BackupFile, SILENT};
use dist_agent_backup::format::Block;
use dist_agent_backup::nodes::Request;
use dist_agent_backup::repository::{self, Choice, Name, TakeOver, Wanted};
use dist_agent_backup::restore::point;
use dist_agent_backup::store::{Memory, Store};
use dist_agent_backup::{Error, points, saving};
use raft_kv::{KeyedValue as _, fingerprint};
use testkit::Random;
use testkit::faults::Nodes as _;

use crate::cluster::{Cluster, PATIENT};
use crate::job::{Call, Job, Link, Tamper};

const TIMEOUT: Duration = Duration::from_secs(10);
const DAY: Duration = Duration::from_secs(86_400);
pub const WANTED: Wanted =
    Wanted { full: false, full_every: DAY, max_step: DAY, take_over: TakeOver::Never, every: None };

/// The hash of each agent's cell and of each plain value, by keyspace and key. Agents have no keyspace here.
type Content = BTreeMap<(String, String), u64>;

#[derive(Clone, Default)]
pub struct Repository {
    pub store: Arc<Memory>,
}

impl Repository {
    /// Adds a point despite all faults.
    pub async fn add(&self, cluster: &Cluster<'_>, random: &mut Random, tamper: Rc<dyn Tamper>) -> Name {
        PATIENT
            .until("a point is added", async || self.try_add(cluster, random, tamper.clone(), usize::MAX).await)
            .await
    }

    /// Kills the job after this many calls.
    pub async fn try_add(
        &self,
        cluster: &Cluster<'_>,
        random: &mut Random,
        tamper: Rc<dyn Tamper>,
        mut calls: usize,
    ) -> Result<Name, String> {
        let add = |link: &Link| saving::add_point(link, link, (WANTED, &[]), &mut None);
        let (mut job, mut expected) = (Job::new((cluster, random), &self.store, tamper, add), None);
        let added = loop {
            let stops = |call: &Call| {
                calls = calls.saturating_sub(usize::from(!matches!(call, Call::Now)));
                calls == 0 || matches!(call, Call::Repeat(Some(_)))
            };
            if let Some(added) = job.run_until(stops).await {
                break added.map_err(|error| explained(cluster, &error))?;
            }
            let Some(Call::Repeat(Some((Request::KeepCheckpoint(kept), _)))) = job.next.as_ref().filter(|_| calls > 0)
            else {
                cluster.reach("a killed point");
                return Err("the job is killed".into());
            };
            let at = saved_at(&kept.checkpoint);
            // Start the renewals first.
            job.run_until(|_| true).await;
            expected = job.beside(cluster.on_node(random, |agents| content_at(agents, at))).await.ok().flatten();
        };
        let summary = added.manifest.summary;
        assert!(added.not_restorable.is_empty(), "{:?}", added.not_restorable);
        if let Some(expected) = expected {
            let found = self.content(summary.name);
            let wrong = expected.keys().chain(found.keys()).find(|key| expected.get(key) != found.get(key));
            assert!(wrong.is_none(), "the point {} misses a change of {wrong:?}", summary.name);
            cluster.reach(if summary.base.is_some() { "a checked point of changes" } else { "a checked full point" });
        }
        Ok(summary.name)
    }

    pub fn blocks(&self, name: Name) -> Vec<Block> {
        let chain = repository::chain(&*self.store, Choice::Named(&name.to_string())).unwrap();
        let mut reader = points::read(&*self.store, &repository::layers(&chain)).unwrap();
        std::iter::from_fn(|| Some(reader.next_block().unwrap()).filter(|block| *block != Block::End)).collect()
    }

    fn content(&self, name: Name) -> Content {
        let values = self.blocks(name).into_iter().flat_map(|block| {
            let (keyspace, values) = match block {
                Block::Agents { agents, .. } => (String::new(), agents),
                Block::Keys { keyspace, keys } => (keyspace, keys),
                _ => Default::default(),
            };
            values.into_iter().map(move |(key, value)| ((keyspace.clone(), key), fingerprint(&value)))
        });
        values.collect()
    }
}

/// Copies a point, as a restore does.
pub fn fetch(store: &dyn Store, name: Name) -> Result<BackupFile, Error> {
    point::fetch(store, &repository::chain(store, Choice::Named(&name.to_string()))?, SILENT)
}

/// Returns the text of an error that a fault can explain. Panics on any other error.
pub fn explained(cluster: &Cluster<'_>, error: &Error) -> String {
    let cause = if let Error::Unfinished(cause) = error { cause } else { error };
    assert!(matches!(cause, Error::NoNode { .. } | Error::Refused { .. }), "no fault explains this error: {error}");
    cluster.note(format!("ctl fails: {cause}"));
    error.to_string()
}

fn saved_at(hex: &str) -> SavedAt {
    let json = Vec::from_iter((0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap()));
    let moment: serde_json::Value = serde_json::from_slice(&json).unwrap();
    let (index, last_number) = serde_json::from_value(moment["quotas"].clone()).unwrap();
    (moment["id"].as_u64().unwrap(), Some(QuotaMoment { index, last_number }))
}

/// Reads all values of a checkpoint, as a backup to a file does.
async fn content_at(agents: Agents, at @ (id, _): SavedAt) -> Result<Option<Content>, AgentError> {
    let (kv, mut content, mut from) = (agents.kv().unwrap(), Content::new(), Some(None));
    while let Some(cursor) = from {
        let Some((cells, next)) = Saver::new(&agents).save_at(at, cursor, TIMEOUT).await? else { return Ok(None) };
        content.extend(cells.into_iter().map(|(key, cell)| ((String::new(), key), fingerprint(&cell))));
        from = next.map(Some);
    }
    for keyspace in kv.keyspaces().await?.into_iter().filter(|keyspace| keyspace.type_name == Blob::NAME) {
        let mut from = Some(None);
        while let Some(cursor) = from {
            let Some(scan) = kv.keyspace::<Blob>(&keyspace.name).scan_at(id, (), cursor).await? else {
                return Ok(None);
            };
            let values = scan.keys.into_iter().map(|(key, (value, _))| (key, fingerprint(&value)));
            content.extend(values.map(|(key, hash)| ((keyspace.name.clone(), key), hash)));
            from = scan.next.map(Some);
        }
    }
    Ok(Some(content))
}
