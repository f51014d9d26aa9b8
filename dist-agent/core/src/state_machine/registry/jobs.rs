//! The *jobs* of a program: the cron timers that it declares at startup.

use std::collections::BTreeMap;

use rafted_value::encode_to_vec;

use super::Registry;
use crate::agent::methods::{Methods, Unsent};
use crate::agent::module::{Inputs, Ran, create_default};
use crate::id::{AgentId, check_name};
use crate::stored::calendar::Calendar;
use crate::stored::effects::VersionedCommand;

type Create = fn(Inputs<'_>) -> Ran;

#[derive(Clone, Default)]
pub(crate) struct Jobs {
    pub(crate) by_agent: BTreeMap<AgentId, AgentJobs>,
    /// The first mistake in a declaration.
    error: Option<String>,
}

#[derive(Clone)]
pub(crate) struct AgentJobs {
    /// Creates the agent with its default state.
    pub(crate) create: Create,
    pub(crate) by_name: BTreeMap<String, (Calendar, VersionedCommand)>,
}

impl Registry {
    /// Adds a job. A mistake in it is reported when the node starts.
    pub fn job<A: Methods + Default>(
        &mut self,
        name: &str,
        (quota, key): (&str, &str),
        calendar: (&str, &str),
        call: impl FnOnce(A::Internal<Unsent>) -> A::Command,
    ) {
        let bytes = encode_to_vec(&call(A::internal(Unsent))).map_err(|error| error.to_string());
        let added = bytes.and_then(|bytes| {
            let id = AgentId::of(quota, A::MODULE, key).map_err(|error| error.to_string())?;
            self.jobs.add(name, id, calendar, VersionedCommand { version: A::VERSION, bytes }, create_default::<A>)
        });
        if let Err(reason) = added {
            self.jobs.error.get_or_insert(format!("the job {name:?}: {reason}"));
        }
    }

    pub(crate) fn check_jobs(&self) -> Result<(), String> {
        for (id, jobs) in &self.jobs.by_agent {
            let version = self.module(id.module()).map(|module| module.version());
            if let Some((name, _)) = jobs.by_name.iter().find(|(_, (_, command))| Some(command.version) != version) {
                return Err(format!("the job {name:?}: the type of agent {id} is not registered: add it with `agent`"));
            }
        }
        self.jobs.error.clone().map_or(Ok(()), Err)
    }
}

impl Jobs {
    fn add(
        &mut self,
        name: &str,
        id: AgentId,
        (expression, zone): (&str, &str),
        command: VersionedCommand,
        create: Create,
    ) -> Result<(), String> {
        check_name("job", name).map_err(|error| error.to_string())?;
        if self.contains(&id, name) {
            return Err(format!("agent {id} has two jobs of this name: rename one"));
        }
        let mut calendar =
            Calendar::new(expression, zone).map_err(|error| format!("for {expression:?} in {zone:?}, {error}"))?;
        calendar.is_job = true;
        let jobs = self.by_agent.entry(id).or_insert(AgentJobs { create, by_name: BTreeMap::new() });
        jobs.by_name.insert(name.to_owned(), (calendar, command));
        Ok(())
    }

    pub(crate) fn contains(&self, id: &AgentId, name: &str) -> bool {
        self.by_agent.get(id).is_some_and(|jobs| jobs.by_name.contains_key(name))
    }

    /// If an encoded command is the request to declare an agent's jobs, returns them. That request is empty, unlike
    /// each call of a method. A former version of the module may have had empty commands, though.
    pub(crate) fn requested_by(&self, id: &AgentId, (version, command): (u32, &[u8])) -> Option<&AgentJobs> {
        if !command.is_empty() {
            return None;
        }
        self.by_agent.get(id).filter(|jobs| jobs.by_name.values().all(|(_, call)| call.version == version))
    }

    /// Identifies the jobs, their times and their modules' versions; `None` without jobs. It omits the calls, because
    /// equal arguments can have different encodings.
    pub(crate) fn fingerprint(&self) -> Option<String> {
        let mut bytes = Vec::new();
        for (id, jobs) in &self.by_agent {
            for (name, (calendar, call)) in &jobs.by_name {
                bytes.extend(format!("{} {name} {} ", id.as_stored(), call.version).bytes().chain(calendar.to_bytes()));
            }
        }
        (!bytes.is_empty()).then(|| format!("{:016x}", raft_kv::fingerprint(&bytes)))
    }
}
