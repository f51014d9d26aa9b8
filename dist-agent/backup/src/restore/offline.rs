//! `ctl restore --check`: checks a backup without a node. It reports which parts of the backup a new cluster could
//! restore, assuming that the cluster's nodes run this program.

use std::collections::HashSet;
use std::time::{SystemTime, UNIX_EPOCH};

use dist_agent_core::agents::saved_versions::check_conversions;
use dist_agent_core::agents::{self, CELL_VERSIONS};
use dist_agent_core::id::AgentId;
use dist_agent_core::quotas::state::DEFAULT_QUOTA;
use dist_agent_core::state_machine::registry::Registry;

use super::report::Report;
use super::row_check::RowCheck;
use super::row_pages::RowPages;
use super::survey::Survey;
use crate::Error;
use crate::file::BackupFile;
use crate::format::Block;

pub fn check(registry: &Registry, file: &BackupFile, ignore_types: bool) -> Result<Report, Error> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
    let (mut totals, mut quotas) = (Report::default(), HashSet::from([DEFAULT_QUOTA.to_owned()]));
    let (mut rows, mut pages) = (RowCheck::default(), None::<RowPages>);
    let mut survey = Survey::default();
    file.for_each_block("checked", |mut block, _| {
        survey.take_types(&mut block);
        survey.add(&mut block);
        rows.add(&block);
        // The number of the block's items that a restore would write. `None` stands for all of them.
        let mut count = None;
        match &block {
            Block::Moment { time } => totals.moment = Some(*time),
            Block::Rows { agent, stamp, rows } => {
                pages.take_if(|pages| (&pages.agent, pages.stamp) != (agent, *stamp));
                pages.get_or_insert_with(|| RowPages::new(agent, *stamp)).add(&rows.0);
            }
            Block::TypedKeyspace { name, .. } => {
                eprintln!("only the checksums of the keyspace {name} are checked: to check its type, use --dry-run");
            }
            Block::Quotas(saved) => quotas.extend(saved.iter().map(|(name, _)| name.clone())),
            Block::ExpiringKeys { keys, .. } => {
                let expired = keys.iter().filter(|(_, _, end)| end.is_some_and(|end| u128::from(end) <= now)).count();
                totals.expired += expired as u64;
                count = Some(keys.len() - expired);
            }
            Block::Agents { version, agents } if !CELL_VERSIONS.contains(version) => {
                totals.failed.extend([format!("{} agents: {}", agents.len(), agents::other_cell_version(*version))]);
                count = Some(0);
            }
            Block::Agents { agents, .. } => {
                let before = totals.failed.count;
                totals.failed.extend(agents.iter().filter_map(|(key, cell)| {
                    let checked = check_agent(registry, &quotas, key, cell).and_then(|id| {
                        rows.check(key, cell)?;
                        let own = pages.take_if(|pages| pages.agent == *key);
                        check_conversions(registry, &id, cell, &mut own.into_iter().flat_map(RowPages::read))
                    });
                    checked.err().map(|reason| format!("{key}: {reason}"))
                }));
                count = Some(agents.len() - (totals.failed.count - before));
            }
            _ => {}
        }
        totals.restored.add(&block, count.map(|count| count as u64));
        Ok(())
    })?;
    if let Some((saved, modules)) = survey.types().filter(|_| !ignore_types) {
        let conflicts = registry.conflicts_with(saved, &modules).into_iter();
        totals.failed.extend(conflicts.map(|conflict| format!("a restore needs --ignore-types: {conflict}")));
    }
    Ok(totals)
}

fn check_agent(registry: &Registry, quotas: &HashSet<String>, key: &str, cell: &[u8]) -> Result<AgentId, String> {
    let id = AgentId::from_stored(key).map_err(|error| error.to_string())?;
    if !quotas.contains(id.quota()) {
        return Err("its quota is missing, because it was created during the backup: back up again".to_owned());
    }
    agents::check_readable(registry, &id, cell).map(|()| id)
}

#[cfg(test)]
mod tests {
    use crate::format::head;
    use dist_agent_core::agent::{Agent, Outcome};
    use dist_agent_core::stored::message::{Activation, AgentCell};
    use dist_agent_core::stored::timers::Schedule;
    use rafted_value::encode_to_vec;

    use super::*;

    rafted_value::messages! { struct Note { text: String } }

    impl Agent for Note {
        const MODULE: &'static str = "note";
        const VERSION: u32 = 3;
        type Command = ();
        type Reply = ();
        type Query = ();
        type Answer = ();

        fn handle_command(_: &AgentId, _: Option<&Self>, (): ()) -> Outcome<Self, ()> {
            Outcome::keep(())
        }

        fn handle_query(&self, _: &AgentId, (): ()) {}
    }

    fn cell(version: u32, state: Vec<u8>) -> Vec<u8> {
        let (activation, schedule) = (Activation { incarnation: 1, reservation: 1 }, Schedule::Timeout { due: 1 });
        let (state, tick_millis) = (Some(state), 1_000);
        let cell = AgentCell {
            activation,
            version,
            tick_millis,
            schedule,
            state,
            outbox: None,
            name: 0,
            form: 0,
            extras: None,
            rows: Default::default(),
        };
        cell.to_saved().unwrap()
    }

    #[test]
    fn each_agent_that_a_restore_would_refuse_is_named_although_the_checksums_are_right() {
        let note = |bytes| encode_to_vec(&Note { text: "x".repeat(bytes) }).unwrap();
        let refused = [
            ("q/note/old", cell(1, note(1)), "version 1"),
            ("q/note/new", cell(4, note(1)), "version 4"),
            ("q/note/bad", cell(3, vec![1]), "cannot be read"),
            ("q/note/big", Vec::new(), "too large"),
            ("q/other/a", cell(3, note(1)), "no module \"other\""),
            ("late/note/a", cell(3, note(1)), "its quota"),
        ];
        let mut agents: Vec<_> = refused.iter().map(|(key, cell, _)| (key.to_string(), cell.clone())).collect();
        agents.push(("q/note/good".to_owned(), cell(3, note(1))));
        let keys = [Some(1), Some(u64::MAX - 1), None].map(|end| ("k".to_owned(), Vec::new(), end)).to_vec();
        let blocks = [
            Block::Quotas(vec![("q".to_owned(), br#"{"limit": null}"#.to_vec())]),
            Block::Agents { version: CELL_VERSIONS[0], agents },
            Block::ExpiringKeys { keyspace: "demo".to_owned(), keys },
            Block::End,
        ];
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, [head(), blocks.iter().flat_map(Block::to_bytes).collect()].concat()).unwrap();
        let mut registry = Registry::new();
        registry.register::<Note>().unwrap();
        let report = check(&registry, &BackupFile::open(file.path(), crate::file::SILENT).unwrap(), false).unwrap();
        assert_eq!((report.expired, report.restored.agents, report.restored.keys), (1, 1, 2));
        assert_eq!(report.failed.count, refused.len());
        for (failed, (key, _, reason)) in report.failed.into_list().iter().zip(refused) {
            assert!(failed.starts_with(key) && failed.contains(reason), "{failed}");
        }
    }
}
