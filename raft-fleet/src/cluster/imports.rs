//! The cluster group's part of an import. An imported value may be too large for the cluster group, which therefore
//! stores only a reference to it as the new group's initial value.

use rafted_value::EncodedValue;

use super::{Cluster, GroupPhase, GroupRecord, Refusal};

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

impl GroupRecord {
    /// Whether the group has yet to report that a majority has its initial value. Until then, callers send it no
    /// requests, so that a cancelled import deletes no acknowledged command.
    pub(crate) fn awaits_value(&self) -> bool {
        self.has_initial_value && matches!(self.phase, GroupPhase::Forming { .. } | GroupPhase::Founded { .. })
    }
}

impl Cluster {
    /// Returns the group, its incarnation and the source of each unfinished import. Copies of the state have none.
    pub(crate) fn imports(&self) -> Vec<(String, u64, ImportSource)> {
        let imports = self.initial_values.iter().filter_map(|(name, initial)| {
            let group = self.group(name).filter(|group| group.awaits_value())?;
            Some((name.clone(), group.incarnation, ImportSource::of(&initial.value)?))
        });
        imports.collect()
    }

    pub(super) fn cancel_import(&mut self, index: u64, name: &str, incarnation: u64) -> Result<(), Refusal> {
        if !self.group_of(name, incarnation)?.awaits_value() {
            return Err(Refusal::Outdated);
        }
        self.remove_group(index, name)
    }
}

#[cfg(test)]
mod tests {
    use rafted_value::Value;

    use super::*;
    use crate::cluster::tests::cluster_of;
    use crate::cluster::{Command, Reply};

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
