//! The cluster group's part of an import. An imported value may be too large for the cluster group, which therefore
//! stores only a reference to it as the new group's initial value.
//!
//! Callers send no requests to a group that `is_importing`, so that a cancellation deletes no acknowledged command.

use rafted_value::encoded::EncodedValue;

use super::{Cluster, Refusal};

/// The node that has an imported value in its memory, and the id of the import there.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ImportSource {
    pub(crate) node: String,
    pub(crate) id: u64,
}

impl ImportSource {
    pub(crate) fn to_value(&self) -> EncodedValue {
        EncodedValue::reference([&self.id.to_le_bytes()[..], self.node.as_bytes()].concat())
    }

    /// Returns `None` for an ordinary initial value.
    pub(crate) fn of(value: &EncodedValue) -> Option<Self> {
        let (id, node) = value.as_reference()?.split_first_chunk()?;
        Some(Self { node: String::from_utf8_lossy(node).into_owned(), id: u64::from_le_bytes(*id) })
    }
}

impl Cluster {
    /// Returns the group, its incarnation and the source of each unfinished import. Copies of the state have none.
    pub(crate) fn imports(&self) -> Vec<(String, u64, ImportSource)> {
        let imports = self.initial_values.iter().filter_map(|(name, initial)| {
            let group = self.group(name).filter(|group| group.is_importing)?;
            Some((name.clone(), group.incarnation, ImportSource::of(&initial.value)?))
        });
        imports.collect()
    }

    pub(super) fn cancel_import(&mut self, index: u64, name: &str, incarnation: u64) -> Result<(), Refusal> {
        if !self.group_of(name, incarnation)?.is_importing {
            return Err(Refusal::Outdated);
        }
        self.remove_group(index, name)
    }
}

#[cfg(test)]
mod tests {
    use rafted_value::{Value, decode, encode, messages};

    use super::*;
    use crate::cluster::replica_report::Recovery;
    use crate::cluster::tests::cluster_of;
    use crate::cluster::{Command, GroupPhase, GroupRecord, Reply};

    messages! {
        struct FormerRecord {
            type_name: String,
            replicas: u32,
            has_initial_value: bool,
            incarnation: u64,
            phase: GroupPhase,
            recovery: Option<Recovery>,
            changed_at: u64,
        }
    }

    #[test]
    fn only_an_import_is_marked_and_older_programs_ignore_the_mark() {
        let ordinary = EncodedValue::in_version(&Cluster::default(), <Cluster as Value>::VERSION).unwrap();
        let imported = ImportSource { node: "n1".into(), id: 7 }.to_value();
        for (value, is_importing) in [(None, false), (Some(ordinary), false), (Some(imported), true)] {
            let mut cluster = cluster_of(&[(true, "t")]);
            cluster.command(Command::AddGroup { group: "g".into(), type_name: "t".into(), replicas: 1, value });
            let group: GroupRecord = cluster.group("g").unwrap().clone();
            assert_eq!(group.is_importing, is_importing);
            let former: FormerRecord = decode(&encode(&group).unwrap()).unwrap();
            let again: GroupRecord = decode(&encode(&former).unwrap()).unwrap();
            assert_eq!(again, GroupRecord { is_importing: false, ..group });
        }
    }

    #[test]
    fn an_import_either_runs_or_is_cancelled() {
        let (mut cluster, source) = (cluster_of(&[(true, "t")]), ImportSource { node: "n1".into(), id: 7 });
        assert_eq!(source.to_value().as_reference(), Some(&b"\x07\0\0\0\0\0\0\0n1"[..]));
        let value = Some(source.to_value());
        cluster.command(Command::AddGroup { group: "g".into(), type_name: "t".into(), replicas: 1, value });
        let incarnation = cluster.group("g").unwrap().incarnation;
        cluster.command(Command::Found { group: "g".into(), incarnation, replicas: vec![("n1".into(), 1, 9)] });
        assert_eq!(cluster.imports(), [("g".to_owned(), incarnation, source)]);
        let cancel = |incarnation| Command::CancelImport { group: "g".into(), incarnation };
        let run = || Command::SetRunning { group: "g".into(), incarnation };
        assert_eq!(cluster.command(cancel(incarnation - 1)), Reply::Refused(Refusal::Outdated));
        for (first, second, exists) in [(run(), cancel(incarnation), true), (cancel(incarnation), run(), false)] {
            let mut cluster = cluster.clone();
            assert!(matches!(cluster.command(first), Reply::Done { .. }));
            assert!(matches!(cluster.command(second), Reply::Refused(_)));
            assert_eq!((cluster.group("g").is_some(), cluster.imports()), (exists, Vec::new()));
        }
    }
}
