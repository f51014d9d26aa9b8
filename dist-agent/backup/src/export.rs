//! `ctl export`: writes the agents of one moment as JSON Lines, with a file for each module and for each collection.
//!
//! The source is always a backup. A cluster is first copied to a temporary one, so that slow conversions do not keep
//! its checkpoint open.

mod tables;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use dist_agent_core::agents::saved_json::Exporter;
use dist_agent_core::agents::{self, CELL_VERSIONS};
use dist_agent_core::id::AgentId;
use dist_agent_core::state_machine::registry::{Registry, SavedTypes};

pub use self::tables::Content;
use self::tables::Tables;
use crate::Error;
use crate::file::{BackupFile, Meter};
use crate::format::Block;
use crate::nodes::Nodes;
use crate::restore::{Failures, Only, RowPages};
use crate::saving;

/// The modules with which a backup is read.
#[derive(Clone, Copy)]
pub struct Program<'a> {
    pub registry: &'a Registry,
    /// The modules that show their states.
    pub shown: &'a [&'a str],
}

/// The content of an export.
#[derive(Debug, Default)]
pub struct Exported {
    /// The time of the backup in ms since 1970, if all shards were saved as of the same moment.
    pub moment: Option<u64>,
    /// The files, by their names.
    pub files: BTreeMap<String, Content>,
    /// The modules that were skipped, because they do not show their states.
    pub hidden: BTreeSet<String>,
    /// The modules that were skipped, because this program does not have them.
    pub unknown: BTreeSet<String>,
    /// The agents that cannot be read.
    pub failed: Failures,
}

/// Copies the selected agents of a cluster. `without` names its other keyspaces.
pub fn fetch(nodes: &dyn Nodes, without: &[String], only: &Only, meter: Meter) -> Result<BackupFile, Error> {
    BackupFile::copy(Path::new("the cluster's data"), meter, |take| {
        saving::for_each_block(nodes, without, false, &mut |mut block, mut bytes| {
            match &mut block {
                Block::Moment { .. } | Block::Quotas(_) | Block::Keyspace { .. } => {}
                Block::Rows { agent, .. } if only.has(agent) => {}
                Block::Agents { .. } if only.is_whole() => {}
                Block::Agents { agents, .. } => {
                    agents.retain(|(agent, _)| only.has(agent));
                    bytes = block.to_bytes();
                }
                _ => return Ok(()),
            }
            take(block, &bytes)
        })
    })
}

/// Writes the files into an empty folder.
pub fn write(program: Program<'_>, file: &BackupFile, only: &Only, folder: &Path) -> Result<Exported, Error> {
    let (unmatched, (modules, found)) = (only.paths().collect(), Default::default());
    let mut export = Export { program, folder, unmatched, types: None, modules, found };
    let mut pages = None::<RowPages>;
    file.for_each_block("exported", |mut block, _| {
        export.types = block.take_types().or(export.types.take());
        match block {
            Block::Moment { time } => export.found.moment = Some(time),
            Block::Quotas(quotas) => quotas.iter().for_each(|(name, _)| _ = export.unmatched.remove(name.as_str())),
            Block::Rows { agent, stamp, rows } if only.has(&agent) => {
                pages.take_if(|pages| (&pages.agent, pages.stamp) != (&agent, stamp));
                pages.get_or_insert_with(|| RowPages::new(&agent, stamp)).add(&rows.0);
            }
            Block::Agents { version, agents } => {
                for (agent, cell) in agents.iter().filter(|(agent, _)| only.has(agent)) {
                    only.paths_of(agent).for_each(|path| _ = export.unmatched.remove(path));
                    export.add(agent, (version, cell), pages.take_if(|pages| pages.agent == *agent))?;
                }
            }
            _ => {}
        }
        Ok(())
    })?;
    export.finish()
}

struct Export<'a> {
    program: Program<'a>,
    folder: &'a Path,
    /// The selected paths that have matched no quota and no agent so far.
    unmatched: BTreeSet<&'a str>,
    types: Option<SavedTypes>,
    modules: BTreeMap<String, (Exporter<'a>, Tables)>,
    found: Exported,
}

impl<'a> Export<'a> {
    fn add(&mut self, agent: &str, (version, cell): (u64, &[u8]), pages: Option<RowPages>) -> Result<(), Error> {
        let written = match AgentId::from_stored(agent) {
            Ok(_) if !CELL_VERSIONS.contains(&version) => Err(agents::other_cell_version(version)),
            Ok(id) => {
                let Some((exporter, tables)) = self.module(id.module())? else { return Ok(()) };
                let mut pages = pages.into_iter().flat_map(RowPages::read);
                let written = exporter.export(&id, cell, &mut pages, &mut |table, line| tables.add(table, line));
                tables.end_agent(written.is_ok())?;
                written
            }
            Err(error) => Err(error.to_string()),
        };
        self.found.failed.extend(written.err().map(|reason| format!("{agent}: {reason}")));
        Ok(())
    }

    /// Opens the files of a module at its first agent. Returns `None` if the module is skipped.
    fn module(&mut self, name: &str) -> Result<Option<&mut (Exporter<'a>, Tables)>, Error> {
        if !self.modules.contains_key(name) {
            let Program { registry, shown } = self.program;
            if !shown.contains(&name) {
                let Exported { hidden, unknown, .. } = &mut self.found;
                if registry.module(name).is_some() { hidden } else { unknown }.insert(name.to_owned());
                return Ok(None);
            }
            let exporter = Exporter::new(registry, name).ok_or_else(|| {
                Error::Input(format!("the app does not describe the fields of {name:?}: give --app a newer SDK"))
            })?;
            let mut conflicts = self.types.iter().flat_map(|saved| registry.conflicts_with(saved, &[name.to_owned()]));
            if let Some(conflict) = conflicts.next() {
                return Err(Error::Input(format!(
                    "this program would misread the agents of {name:?}, so export with the program that has written \
                     them: {conflict}"
                )));
            }
            let collections = exporter.collections().map(|collection| format!("{name}.{collection}.jsonl"));
            let names = [format!("{name}.jsonl")].into_iter().chain(collections);
            let tables = Tables::create(self.folder, names.zip(exporter.columns()))?;
            self.modules.insert(name.to_owned(), (exporter, tables));
        }
        Ok(self.modules.get_mut(name))
    }

    fn finish(mut self) -> Result<Exported, Error> {
        if let Some(path) = self.unmatched.first() {
            return Err(Error::Input(format!("--only {path:?} matches no agent: correct it, or omit it")));
        }
        for (_, tables) in self.modules.into_values() {
            self.found.files.extend(tables.finish()?);
        }
        Ok(self.found)
    }
}
