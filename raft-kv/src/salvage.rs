//! Reads keyspaces from the directories of stopped nodes, even if files are damaged (`rafted_value::salvage`).
//!
//! The nodes may have stopped during a move, or at different times. So each hash is read from the shard with the latest
//! tenure for it. If a replica of that shard cannot supply a key, the next replica is tried.
//! Transactions that have committed are finished first.

use std::any::Any;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use itertools::Itertools as _;
use rafted_value::salvage::{Salvage, Salvaged, take_incomplete_reads};
use rafted_value::{Context, Value as _};

use crate::hash::{HashRange, KeyHash};
use crate::keyed_value::KeyedValue;
use crate::keyspaces::{KeyspaceState, Keyspaces, KeyspacesAnswer, KeyspacesQuery};
use crate::policy::Policy;
use crate::routing::dispatcher::KEYSPACES_GROUP;
use crate::rows::batch::RowBatch;
use crate::shard::{Commits, Doubts, KeyRemains, Shard, ShardId};
use crate::types::registry::SHARD_TYPE_PREFIX;

/// A keyspace that the directories know of.
pub struct SalvagedKeyspace {
    /// Its name, or `salvaged-ID` if the name is lost.
    pub name: String,
    /// The type of its values.
    pub type_name: String,
    /// Its policy, unless that is lost.
    pub policy: Option<Policy>,
    groups: BTreeSet<String>,
}

/// Takes the content of a keyspace.
pub trait Visitor<K> {
    /// Takes a key. The context has its rows.
    fn key(&mut self, context: &Context<'_>, key: &str, value: K) -> io::Result<()>;
    /// Takes a key that no replica could supply.
    fn unreadable(&mut self, key: &str) -> io::Result<()>;
    /// Takes a page of the records of requests, after their keys. A record may come twice.
    fn requests(&mut self, page: RowBatch) -> io::Result<()>;
}

type Environment = Option<Arc<dyn Any + Send + Sync>>;
type Replica<K> = Salvaged<Shard<K>, Doubts>;

/// Lists the keyspaces.
pub fn keyspaces(salvage: &Salvage) -> Vec<SalvagedKeyspace> {
    let (mut found, list) = (BTreeMap::new(), salvage.values::<Keyspaces, ()>(KEYSPACES_GROUP, None).next());
    if let Some(KeyspacesAnswer::Table(table)) =
        list.map(|list| list.value.query(KeyspacesQuery::Since { revision: 0 }))
    {
        for (id, record) in table.keyspaces {
            let serving = record.shards.keys().filter(|_| record.state == KeyspaceState::Serving);
            let groups = serving.map(|&shard| ShardId { keyspace: id, shard }.group()).collect();
            let (name, type_name, policy) = (record.name, record.type_name, Some(record.policy));
            found.insert(id, SalvagedKeyspace { name, type_name, policy, groups });
        }
    }
    for (group, detail) in salvage.groups() {
        let (Some(id), Some(type_name)) = (ShardId::of_group(group), raft_fleet::stored_type_name(detail)) else {
            continue;
        };
        // If the list is complete, any other shard belongs to a deleted keyspace.
        if found.contains_key(&id.keyspace) || salvage.has_loss(KEYSPACES_GROUP) {
            let (name, type_name) = (format!("salvaged-{}", id.keyspace), type_name.replacen(SHARD_TYPE_PREFIX, "", 1));
            let unlisted = SalvagedKeyspace { name, type_name, policy: None, groups: BTreeSet::new() };
            found.entry(id.keyspace).or_insert(unlisted).groups.insert(group.to_owned());
        }
    }
    found.into_values().collect()
}

impl SalvagedKeyspace {
    /// Reads all keys. Only the replicas of one shard are in memory at a time, so each shard is rebuilt twice.
    pub fn read<K: KeyedValue>(
        &self,
        salvage: &Salvage,
        environment: &Environment,
        visitor: &mut dyn Visitor<K>,
    ) -> io::Result<()> {
        let mut groups = Vec::from_iter(&self.groups);
        let replicas = |group| salvage.values::<Shard<K>, Doubts>(group, environment.clone());
        let mut commits = Commits::default();
        // This sort rebuilds nothing if there is only one shard.
        groups.sort_by_cached_key(|&group| {
            let first = replicas(group).next().inspect(|first| commits.add(&first.value));
            Reverse(first.and_then(|first| first.value.last_tenure()))
        });
        let mut taken = Vec::<HashRange>::new();
        for &group in &groups {
            let mut further = replicas(group);
            let Some(mut first) = further.next() else { continue };
            if groups.len() == 1 {
                commits.add(&first.value);
            }
            let finish = |Salvaged { value, observer, log_time, .. }: &mut Replica<K>| {
                commits.finish(value, &Context::new(*log_time, 0, environment.as_deref()), observer);
            };
            finish(&mut first);
            let mut further = further.update(finish);
            let Some(range) = first.value.last_tenure().map(|tenure| tenure.range) else { continue };
            let is_wanted = |hash| range.contains(hash) && !taken.iter().any(|newer| newer.contains(hash));
            for key in first.observer.locked(&first.value, range).filter(|key| is_wanted(KeyHash::of(key))) {
                let reason =
                    "a transaction had locked it, and no commit could be applied, so its earlier value is saved";
                salvage.add_loss(&format!("the key {key:?} of {}", self.name), reason);
            }
            let mut shard = ShardReader { replicas: vec![first], further: &mut further, range, environment };
            shard.read(&is_wanted, visitor, &|reason| salvage.add_loss(group, reason))?;
            taken.push(range);
        }
        let missing = missing_hashes(taken);
        if missing > 0 && !self.groups.is_empty() {
            let percent = (100 * missing).div_ceil(1 << u32::BITS);
            let reason = format!("about {percent} % of the keys are in lost shards, and cannot be named");
            salvage.add_loss(&format!("the keyspace {}", self.name), &reason);
        }
        Ok(())
    }
}

/// Counts the hashes that are in none of the ranges.
fn missing_hashes(mut ranges: Vec<HashRange>) -> u64 {
    ranges.sort_by_key(|range| range.lower());
    let (mut missing, mut next) = (0, 0);
    for range in ranges {
        missing += u64::from(range.lower().0).saturating_sub(next);
        next = next.max(u64::from(range.upper().0) + 1);
    }
    missing + (1 << u32::BITS) - next
}

/// The replicas of one shard, which are rebuilt only when they are needed.
struct ShardReader<'a, K: KeyedValue> {
    replicas: Vec<Replica<K>>,
    further: &'a mut dyn Iterator<Item = Replica<K>>,
    range: HashRange,
    environment: &'a Environment,
}

impl<K: KeyedValue> ShardReader<'_, K> {
    fn read(
        &mut self,
        is_wanted: &dyn Fn(KeyHash) -> bool,
        visitor: &mut dyn Visitor<K>,
        add_loss: &dyn Fn(&str),
    ) -> io::Result<()> {
        let (range, environment) = (self.range, self.environment);
        // Begin with a replica that knows all names, if there is one.
        let knows_all = self.find(|replica| {
            Ok(!replica.observer.has_missed_keys && replica.observer.names(&replica.value, range, |_| Ok(()))?)
        })?;
        self.replicas.swap(0, knows_all.unwrap_or(0));
        let (first, mut unreadable) = (&self.replicas[0], Vec::new());
        first.observer.names(&first.value, range, |key| {
            if is_wanted(KeyHash::of(key)) && !read_key(first, environment, key, visitor)? {
                unreadable.push(key.to_owned());
            }
            Ok(())
        })?;
        if knows_all.is_none() {
            add_loss("an index is damaged, so further keys, or recent removals by prefix, may be missing");
        }
        let mut lost = BTreeSet::new();
        for key in unreadable {
            if self.find(|replica| read_key(replica, environment, &key, visitor))?.is_none() {
                visitor.unreadable(&key)?;
                lost.insert(KeyHash::of(&key));
            }
        }
        // A record must not confirm a command whose result is lost.
        let wanted = (range, |hash| is_wanted(hash) && !lost.contains(&hash));
        let has_all_requests = self.find(|replica| {
            replica.observer.requests((&replica.value, replica.log_time), wanted, |page| visitor.requests(page))
        })?;
        if has_all_requests.is_none() {
            add_loss("idempotency keys may be missing, so a retried request may run again");
        }
        Ok(())
    }

    /// Returns the position of the first replica with which `attempt` succeeds.
    fn find(&mut self, mut attempt: impl FnMut(&Replica<K>) -> io::Result<bool>) -> io::Result<Option<usize>> {
        for at in 0.. {
            if at == self.replicas.len() {
                let Some(next) = self.further.next() else { break };
                self.replicas.push(next);
            }
            if attempt(&self.replicas[at])? {
                return Ok(Some(at));
            }
        }
        Ok(None)
    }
}

/// Returns `false` if the replica cannot supply the key.
fn read_key<K: KeyedValue>(
    Salvaged { value: shard, observer, log_time, .. }: &Replica<K>,
    environment: &Environment,
    key: &str,
    visitor: &mut dyn Visitor<K>,
) -> io::Result<bool> {
    let context = Context::new(*log_time, 0, environment.as_deref()).with_table(shard.table(), 0);
    match observer.key(shard, &context, key) {
        KeyRemains::Whole(value) => {
            let was_complete = take_incomplete_reads(shard.table()).is_empty();
            visitor.key(&context, key, value)?;
            if was_complete && !take_incomplete_reads(shard.table()).is_empty() {
                return Err(io::Error::other("a block has become unreadable: copy the directories to another disk"));
            }
            Ok(true)
        }
        KeyRemains::Absent => Ok(true),
        KeyRemains::Unreadable => Ok(false),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_ranges_hide_no_gap() {
        let (halves, quarters) = (HashRange::divide(2), HashRange::divide(4));
        assert_eq!(missing_hashes(vec![quarters[3], halves[0], quarters[0]]), 1 << 30);
        assert_eq!((missing_hashes(halves), missing_hashes(Vec::new())), (0, 1 << 32));
    }
}
