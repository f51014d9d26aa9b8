//! `ctl restore --only` and `--only-keyspace`: selects a part of a backup. `ctl` removes everything else from the
//! blocks, so the nodes never see it.
//!
//! A *path* is `QUOTA`, `QUOTA/MODULE` or `QUOTA/MODULE/KEY`.

use std::collections::{BTreeMap, BTreeSet};

use dist_agent_core::id::AgentId;
use dist_agent_core::stored::message::AGENTS_KEYSPACE;
use raft_kv::{KeyHash, RowBatch, saved_parents};

use crate::Error;
use crate::format::Block;

/// The maximum number of names that an error suggests.
const MAX_SUGGESTED: usize = 20;

/// In a page of idempotency keys, the lengths of an entry's key and value take this many bytes.
const ENTRY_HEAD_BYTES: usize = size_of::<u16>() + size_of::<u32>();

/// The paths and keyspaces that the user has selected. If there are none, the whole backup is selected.
#[derive(Debug, Clone, Default)]
pub struct Only {
    paths: BTreeSet<String>,
    keyspaces: BTreeSet<String>,
}

/// The selected part of one backup file.
#[derive(Debug, Default)]
pub(super) struct Part {
    only: Only,
    /// The quotas that the selected agents need, but that the cluster does not have.
    missing_quotas: BTreeSet<String>,
    /// The hashes of the selected agents.
    hashes: BTreeSet<KeyHash>,
    /// The hashes of the selected paths.
    path_hashes: BTreeSet<KeyHash>,
    quotas: Names,
    keyspaces: Names,
    /// For each path above a selected one, the names directly below it.
    below: BTreeMap<String, Names>,
    /// The selections that have matched nothing so far.
    unmatched: Only,
}

/// Some names that a backup has, for an error message.
#[derive(Debug, Default)]
struct Names(BTreeSet<String>);

impl Only {
    pub fn is_whole(&self) -> bool {
        self.paths.is_empty() && self.keyspaces.is_empty()
    }

    pub fn paths(&self) -> impl Iterator<Item = &str> {
        self.paths.iter().map(String::as_str)
    }

    /// Returns the selected paths that contain an agent.
    pub(crate) fn paths_of<'a>(&self, agent: &'a str) -> impl Iterator<Item = &'a str> {
        parents(agent).chain([agent]).filter(|path| self.paths.contains(*path))
    }

    pub(crate) fn has(&self, agent: &str) -> bool {
        self.is_whole() || self.paths_of(agent).next().is_some()
    }

    /// Identifies the selection without naming an agent. Returns `None` if the whole backup is selected.
    pub(super) fn fingerprint(&self) -> Option<u64> {
        let Self { paths, keyspaces } = self;
        (paths.len() + keyspaces.len() > 0).then(|| raft_kv::fingerprint(format!("{paths:?}{keyspaces:?}").as_bytes()))
    }

    /// Checks the values of `--only` and `--only-keyspace`.
    pub fn new(paths: &[String], keyspaces: &[String]) -> Result<Self, Error> {
        for path in paths {
            // Refuse a slash at the end, so that an empty shell variable cannot select a whole module.
            let checked = match path.split_once('/') {
                None => AgentId::prefix(path, None).map(drop),
                Some((quota, module)) if !module.contains('/') => AgentId::prefix(quota, Some(module)).map(drop),
                Some(_) => AgentId::from_stored(path).map(drop),
            };
            let wrong = |error| format!("--only {path:?} must be QUOTA, QUOTA/MODULE or QUOTA/MODULE/KEY: {error}");
            checked.map_err(|error| Error::Input(wrong(error)))?;
        }
        if keyspaces.iter().any(|name| name == AGENTS_KEYSPACE) {
            return Err(Error::Input(format!(
                "--only-keyspace takes a keyspace of plain keys, but {AGENTS_KEYSPACE:?} holds the agents: select \
                 them with --only QUOTA[/MODULE[/KEY]]"
            )));
        }
        Ok(Self { paths: paths.iter().cloned().collect(), keyspaces: keyspaces.iter().cloned().collect() })
    }
}

impl Part {
    pub(super) fn new(only: &Only) -> Self {
        let below = only.paths.iter().flat_map(|path| parents(path)).map(|path| (path.to_owned(), Names::default()));
        let path_hashes = only.paths.iter().map(|path| KeyHash::of(path)).collect();
        Self { only: only.clone(), path_hashes, unmatched: only.clone(), below: below.collect(), ..Self::default() }
    }

    pub(super) fn is_whole(&self) -> bool {
        self.only.is_whole()
    }

    /// Records the content of a block. The first pass over the file calls this for each block.
    pub(super) fn add(&mut self, block: &Block) {
        match block {
            _ if self.is_whole() => {}
            Block::Quotas(quotas) => {
                for (name, _) in quotas {
                    self.quotas.add(name);
                    self.unmatched.paths.remove(name);
                }
            }
            Block::Keyspace { name, .. } | Block::TypedKeyspace { name, .. } if name != AGENTS_KEYSPACE => {
                self.keyspaces.add(name);
                self.unmatched.keyspaces.remove(name);
            }
            Block::Agents { agents, .. } => agents.iter().for_each(|(agent, _)| self.add_agent(agent)),
            _ => {}
        }
    }

    fn add_agent(&mut self, agent: &str) {
        for (parent, name) in parents(agent).zip(agent.splitn(3, '/').skip(1)) {
            if let Some(names) = self.below.get_mut(parent) {
                names.add(name);
            }
        }
        for path in parents(agent).chain([agent]).filter(|path| self.only.paths.contains(*path)) {
            self.unmatched.paths.remove(path);
            self.hashes.insert(KeyHash::of(agent));
        }
    }

    /// After the first pass, checks that each selection has matched something.
    pub(super) fn check(&self) -> Result<(), Error> {
        let paths = self.unmatched.paths.iter().map(|path| (format!("--only {path:?}"), self.names_near(path)));
        let keyspaces = self.unmatched.keyspaces.iter();
        let keyspaces = keyspaces.map(|name| (format!("--only-keyspace {name:?}"), self.keyspaces.text("keyspaces")));
        let lines: String = paths
            .chain(keyspaces)
            .map(|(given, names)| format!("{given} matches nothing: the backup has {names}\n"))
            .collect();
        if lines.is_empty() {
            return Ok(());
        }
        Err(Error::Input(format!("{lines}Nothing is restored: correct the selection, or use another backup")))
    }

    /// Describes the content of the closest path above `path` that has agents.
    fn names_near(&self, path: &str) -> String {
        let texts = parents(path).zip(["modules", "keys"]).filter_map(|(parent, kind)| {
            let names = self.below.get(parent).filter(|names| !names.0.is_empty())?;
            Some(format!("{} in {parent}", names.text(kind)))
        });
        let quotas = || format!("{}, and no agent in {:?}", self.quotas.text("quotas"), quota_of(path));
        texts.last().unwrap_or_else(quotas)
    }

    /// Returns the quotas of which only some agents are selected.
    pub(super) fn quotas_above(&self) -> Vec<String> {
        self.below.keys().filter(|path| !path.contains('/')).cloned().collect()
    }

    /// Adds a quota that must be created for the selected agents. An existing quota belongs to the part only if it is
    /// selected as a whole, because its limits also apply to its other agents.
    pub(super) fn add_missing_quota(&mut self, quota: String) {
        self.missing_quotas.insert(quota);
    }

    /// Removes everything outside the part from a block. Returns `None` if nothing remains.
    pub(super) fn select(&self, mut block: Block) -> Option<Block> {
        let remains = match &mut block {
            Block::Agents { agents, .. } if agents.is_empty() => false,
            _ if self.is_whole() => true,
            Block::Moment { .. } | Block::End => true,
            Block::Quotas(quotas) => {
                quotas.retain(|(name, _)| self.only.paths.contains(name) || self.missing_quotas.contains(name));
                !quotas.is_empty()
            }
            Block::Agents { agents, .. } => {
                agents.retain(|(agent, _)| self.has_agent(agent));
                !agents.is_empty()
            }
            Block::Rows { agent, .. } => self.has_agent(agent),
            Block::Requests { keyspace, requests } if keyspace == AGENTS_KEYSPACE => {
                *requests = self.select_requests(requests);
                !requests.0.is_empty()
            }
            Block::Keyspace { name: keyspace, .. }
            | Block::TypedKeyspace { name: keyspace, .. }
            | Block::TypedKeys { keyspace, .. }
            | Block::Keys { keyspace, .. }
            | Block::ExpiringKeys { keyspace, .. }
            | Block::Requests { keyspace, .. } => self.only.keyspaces.contains(keyspace),
        };
        remains.then_some(block)
    }

    fn has_agent(&self, agent: &str) -> bool {
        parents(agent).chain([agent]).any(|path| self.only.paths.contains(path))
    }

    /// Returns the idempotency keys of the selected agents. `raft-kv/src/shard/requests/saved_requests.rs` defines the
    /// format.
    fn select_requests(&self, page: &RowBatch) -> RowBatch {
        let (mut selected, mut start) = (Vec::new(), 0);
        for (key, value) in page.iter() {
            let end = start + ENTRY_HEAD_BYTES + key.len() + value.map_or(0, <[u8]>::len);
            if self.has_request(key, value.unwrap_or_default()) {
                selected.extend_from_slice(&page.0[start..end]);
            }
            start = end;
        }
        RowBatch(selected)
    }

    fn has_request(&self, entry: &[u8], value: &[u8]) -> bool {
        match entry {
            // The entry for a client's serials names its agent.
            [u8::MAX, _, _, _, _, names @ ..] => {
                String::from_utf8_lossy(names).split_once('\0').is_some_and(|(_, agent)| self.has_agent(agent))
            }
            // From forms 5 on, it has the hashes of the agent's quota and module instead.
            _ if saved_parents(value).is_some_and(|all| all.iter().any(|hash| self.path_hashes.contains(hash))) => true,
            // A receipt has only its agent's hash. If an agent outside the part shares that hash, its receipts are
            // restored too. They only keep commands that have run from running again.
            [_, a, b, c, d, ..] => self.hashes.contains(&KeyHash(u32::from_be_bytes([*a, *b, *c, *d]))),
            _ => false,
        }
    }
}

impl Names {
    fn add(&mut self, name: &str) {
        if self.0.len() <= MAX_SUGGESTED && !self.0.contains(name) {
            self.0.insert(name.to_owned());
        }
    }

    fn text(&self, kind: &str) -> String {
        let names = Vec::from_iter(self.0.iter().take(MAX_SUGGESTED).map(|name| format!("{name:?}"))).join(", ");
        match self.0.len() {
            0 => format!("no {kind}"),
            1..=MAX_SUGGESTED => format!("the {kind} {names}"),
            _ => format!("the {kind} {names} and more"),
        }
    }
}

/// Returns the paths above `path`, the shortest first. Further slashes belong to the agent's key.
fn parents(path: &str) -> impl Iterator<Item = &str> {
    path.match_indices('/').take(2).map(|(at, _)| &path[..at])
}

fn quota_of(path: &str) -> &str {
    parents(path).next().unwrap_or(path)
}
