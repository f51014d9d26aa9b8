//! The test shard for callers that know modules only by name, such as tests in other languages.
#![allow(missing_docs, reason = "public only for the node")]

use std::time::Duration;

use rafted_value::LogTime;

use super::shard::TestShard;
use super::shard::calls::HeldCall;
use crate::agent::module::Module;
use crate::agents::batch::BatchCall;
use crate::agents::finding::{EncodedPage, EncodedQuery, Selection};
use crate::caller::Caller;
use crate::error::AgentError;
use crate::id::AgentId;
use crate::state_machine::registry::Registry;
use crate::stored::listeners::feed::Told;
use crate::stored::state::StoredState;

/// Like [`TestAgents`](super::TestAgents), with encoded messages. Its methods panic where those would fail a test.
pub struct EncodedAgents(TestShard);

/// An effect that has left the test.
pub struct Outgoing {
    pub sender: String,
    /// The name of a sink, or the address of an agent.
    pub target: String,
    /// The payload or the command.
    pub bytes: Vec<u8>,
}

impl Default for EncodedAgents {
    fn default() -> Self {
        Self(TestShard::new())
    }
}

impl EncodedAgents {
    /// Adds or replaces modules, as if all nodes had been upgraded.
    pub fn load(&mut self, registry: &Registry) {
        self.0.load(registry);
    }

    /// Runs a command of the given version, and then the effects that it has caused.
    pub fn command(&mut self, id: &AgentId, command: (u32, Vec<u8>), caller: Caller) -> Result<Vec<u8>, AgentError> {
        let module = self.module(id);
        let reply = self.0.command(id, module, command, (caller, None))?;
        self.0.carry_out_effects();
        Ok(reply)
    }

    pub fn atomically(&mut self, calls: Vec<BatchCall>) -> Result<Vec<Vec<u8>>, AgentError> {
        let results = self.0.atomically(calls)?;
        self.0.carry_out_effects();
        Ok(results)
    }

    pub fn query(&self, id: &AgentId, query: Vec<u8>, caller: &Caller) -> Result<Vec<u8>, AgentError> {
        self.0.query(id, self.module(id), query, caller)
    }

    pub fn state(&self, id: &AgentId) -> Option<StoredState<'_>> {
        self.0.stored(id)
    }

    /// Returns the agent's key for each selected entry.
    pub fn find(&self, selection: &Selection) -> Result<Vec<String>, AgentError> {
        Ok(self.0.entries(selection)?.iter().map(|entry| entry.id.key().to_owned()).collect())
    }

    pub fn find_page(&self, selection: &Selection, query: Option<EncodedQuery<'_>>) -> Result<EncodedPage, AgentError> {
        self.0.find_page(selection, query)
    }

    pub fn count(&self, selection: &Selection) -> Result<u64, AgentError> {
        self.0.count(selection)
    }

    #[cfg(feature = "node")]
    pub fn groups(&self, selection: &Selection) -> Result<Vec<crate::selecting::groups::Group>, AgentError> {
        self.0.groups(selection)
    }

    pub fn pass(&mut self, time: Duration) {
        self.0.pass(time);
    }

    pub fn now(&self) -> LogTime {
        self.0.now()
    }

    pub fn hold_calls(&mut self) {
        self.0.hold_calls();
    }

    pub fn shuffle(&mut self, seed: u64) {
        self.0.shuffle(seed);
    }

    pub fn held_calls(&self) -> Vec<HeldCall> {
        self.0.held_calls()
    }

    pub fn deliver(&mut self, id: &str) {
        self.0.deliver(id);
    }

    pub fn deliver_one(&mut self) -> Option<HeldCall> {
        self.0.deliver_one()
    }

    pub fn deliver_all(&mut self) {
        self.0.deliver_all();
    }

    pub fn take_told(&mut self, id: &AgentId) -> Vec<Told> {
        self.0.told.remove(id.as_stored()).unwrap_or_default()
    }

    pub fn take_effects(&mut self) -> Vec<Outgoing> {
        let outgoing = self.0.sent.drain(..).filter_map(|(sender, effect)| {
            let kind = effect.0.as_ref().ok()?;
            let (target, bytes) = match effect.as_delivery() {
                Some((sink, payload)) => (sink.to_owned(), payload.to_vec()),
                None => (kind.target(), kind.command()?.1.to_vec()),
            };
            Some(Outgoing { sender, target, bytes })
        });
        outgoing.collect()
    }

    pub fn module(&self, id: &AgentId) -> &'static dyn Module {
        self.0.module(id).unwrap_or_else(|| panic!("the module {:?} is not in this test: add it", id.module()))
    }
}
