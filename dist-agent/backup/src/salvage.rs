//! Turns what is left in the directories of stopped nodes into the blocks of a backup (`raft_kv::salvage`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::{io, mem};

use dist_agent_core::agents::CELL_VERSION;
use dist_agent_core::agents::saved_rows::missing_rows;
use dist_agent_core::blob::Blob;
use dist_agent_core::quotas::client::{Quota, lost_quota, salvaged_quotas};
use dist_agent_core::quotas::state::GROUP_NAME;
use dist_agent_core::state_machine::registry::Registry;
use dist_agent_core::stored::effects::dead_letter::{DeadLetter, SAVED_WHILE_WAITING};
use dist_agent_core::stored::message::{AGENTS_KEYSPACE, AgentCell};
use raft_kv::salvage::{SalvagedKeyspace, Visitor};
use raft_kv::{KeyedValue as _, Policy, RowBatch};
use rafted_value::salvage::Salvage;
use rafted_value::{Context, LogTime};

use crate::format::{Block, SavedKey};

/// A block ends once it has this size, or [`VALUES_PER_BLOCK`] values.
const BLOCK_BYTES: usize = 256 << 10;
const VALUES_PER_BLOCK: usize = 200;

/// Takes the result of a salvage.
pub trait Output {
    fn quotas(&mut self, quotas: &[Quota]) -> io::Result<()>;
    fn keyspace(&mut self, name: &str, policy: &Policy) -> io::Result<()>;
    fn block(&mut self, block: &Block) -> io::Result<()>;
    /// Takes an agent or a key that is left out.
    fn unreadable(&mut self, keyspace: &str, key: &str) -> io::Result<()>;
}

/// The content of a finished salvage.
#[derive(Debug, Default)]
pub struct Totals {
    pub agents: u64,
    pub keys: u64,
    pub unreadable: u64,
    /// The commands between agents that have become dead letters.
    pub dead_letters: u64,
}

/// Passes on everything that belongs between a backup's first and last block.
pub fn save(salvage: &Salvage, registry: &Arc<Registry>, output: &mut dyn Output) -> io::Result<Totals> {
    let (numbers, quotas): (Vec<_>, Vec<_>) = salvaged_quotas(salvage).into_iter().unzip();
    quotas.chunks(VALUES_PER_BLOCK).try_for_each(|quotas| output.quotas(quotas))?;
    let incarnations = quotas.into_iter().map(|quota| quota.name).zip(numbers).collect();
    let (keyspace, values, bytes, totals) = Default::default();
    let mut writer = Writer { salvage, output, incarnations, keyspace, values, bytes, totals };
    for keyspace in raft_kv::salvage::keyspaces(salvage) {
        writer.add_keyspace(&keyspace, registry)?;
    }
    Ok(writer.totals)
}

struct Writer<'a> {
    salvage: &'a Salvage,
    output: &'a mut dyn Output,
    /// The incarnation of each quota.
    incarnations: BTreeMap<String, u64>,
    keyspace: String,
    /// The content of the next block, and its size.
    values: Vec<SavedKey>,
    bytes: usize,
    totals: Totals,
}

impl Writer<'_> {
    fn add_keyspace(&mut self, keyspace: &SalvagedKeyspace, registry: &Arc<Registry>) -> io::Result<()> {
        let SalvagedKeyspace { name, type_name, policy, .. } = keyspace;
        match type_name.as_str() {
            AgentCell::NAME => {
                AGENTS_KEYSPACE.clone_into(&mut self.keyspace);
                policy.iter().try_for_each(|policy| self.output.keyspace(AGENTS_KEYSPACE, policy))?;
                keyspace.read::<AgentCell>(self.salvage, &Some(registry.clone()), self)?;
            }
            Blob::NAME => {
                self.keyspace.clone_from(name);
                self.output.keyspace(name, policy.as_ref().unwrap_or(&Policy::default()))?;
                keyspace.read::<Blob>(self.salvage, &None, self)?;
            }
            _ => self.salvage.add_loss(&format!("the keyspace {name}"), "only agents and plain keys can be salvaged"),
        }
        self.flush()
    }

    /// Whether an agent's quota still exists. If that is unknown, the agent is saved, with a quota without limits.
    fn has_quota(&mut self, name: &str, incarnation: u64) -> io::Result<bool> {
        if !self.incarnations.contains_key(name) && self.salvage.has_loss(GROUP_NAME) {
            self.salvage.add_loss(&format!("the quota {name}"), "the limits are lost, so none are set");
            self.output.quotas(&[lost_quota(name.to_owned())])?;
            self.incarnations.insert(name.to_owned(), 0);
        }
        Ok(self.incarnations.get(name).is_some_and(|known| *known <= incarnation))
    }

    /// Turns the pending commands into dead letters. Their targets may have run them, or may be lost.
    fn stop_commands(&mut self, cell: &mut AgentCell) {
        let Some(outbox) = &mut cell.outbox else { return };
        for effect in outbox.waiting.extract_if(.., |effect| effect.kind.command().is_some()) {
            outbox.dead.push(DeadLetter { kind: effect.kind, reason: SAVED_WHILE_WAITING.to_owned() });
            self.totals.dead_letters += 1;
        }
    }

    fn add_rows(&mut self, context: &Context<'_>, key: &str, cell: &AgentCell) -> io::Result<()> {
        self.flush()?;
        let mut next = Some(Vec::new());
        while let Some(from) = next {
            let (stamp, rows, after) = cell.saved_page(context, key, &from, BLOCK_BYTES);
            self.output.block(&Block::Rows { agent: key.to_owned(), stamp, rows })?;
            next = after;
        }
        Ok(())
    }

    fn add_value(&mut self, value: SavedKey) -> io::Result<()> {
        self.bytes += value.0.len() + value.1.len();
        self.values.push(value);
        if self.bytes >= BLOCK_BYTES || self.values.len() >= VALUES_PER_BLOCK { self.flush() } else { Ok(()) }
    }

    fn flush(&mut self) -> io::Result<()> {
        let values = mem::take(&mut self.values);
        self.bytes = 0;
        if values.is_empty() {
            return Ok(());
        }
        if self.keyspace != AGENTS_KEYSPACE {
            self.totals.keys += values.len() as u64;
            return self.output.block(&Block::of_keys(self.keyspace.clone(), values));
        }
        self.totals.agents += values.len() as u64;
        let agents = Vec::from_iter(values.into_iter().map(|(key, cell, _)| (key, cell)));
        self.output.block(&Block::Agents { version: CELL_VERSION, agents })
    }

    fn leave_out(&mut self, key: &str) -> io::Result<()> {
        self.totals.unreadable += 1;
        self.output.unreadable(&self.keyspace, key)
    }
}

/// A type of values that a backup can hold.
trait Saved {
    fn save(self, writer: &mut Writer<'_>, context: &Context<'_>, key: &str) -> io::Result<()>;
}

impl Saved for Blob {
    fn save(self, writer: &mut Writer<'_>, _: &Context<'_>, key: &str) -> io::Result<()> {
        writer.add_value((key.to_owned(), self.query(key, ()), self.deadline().map(LogTime::as_millis)))
    }
}

impl Saved for AgentCell {
    fn save(self, writer: &mut Writer<'_>, context: &Context<'_>, key: &str) -> io::Result<()> {
        if !writer.has_quota(Self::account(key).unwrap_or_default(), self.activation.incarnation)? {
            return Ok(());
        }
        let mut agent = self.without_hold().unwrap_or(self);
        writer.stop_commands(&mut agent);
        let Ok(cell) = agent.saved_whole(context, key) else {
            return writer.leave_out(key);
        };
        if missing_rows(&cell).is_some() {
            writer.add_rows(context, key, &agent)?;
        }
        writer.add_value((key.to_owned(), cell, None))
    }
}

impl<K: Saved> Visitor<K> for Writer<'_> {
    fn key(&mut self, context: &Context<'_>, key: &str, value: K) -> io::Result<()> {
        value.save(self, context, key)
    }

    fn unreadable(&mut self, key: &str) -> io::Result<()> {
        self.leave_out(key)
    }

    fn requests(&mut self, requests: RowBatch) -> io::Result<()> {
        self.flush()?;
        self.output.block(&Block::Requests { keyspace: self.keyspace.clone(), requests })
    }
}
