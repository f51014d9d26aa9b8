//! Makes the cluster's state a replicated value: dispatches its commands and queries, and reads and writes its versions.

use rafted_value::{Context, Gate, PieceError, PieceReader, PieceWriter, UpgradeError, Value, decode, encode_to_vec};

use super::{Answer, Cluster, Command, Drain, InitialValue, Query, Reply};
use crate::forms::{ASSIGNMENTS_SINCE, CLUSTER, FIRST_RELEASE_VERSION};

impl Value for Cluster {
    const RUNS_ON_LEADER: bool = false;
    /// Since version 2, nodes report the group types that they know. Since version 3, groups can have an initial value.
    /// Since version 4, the number of replicas can change. Since version 5, the minimum number of
    /// replicas affects the choice of founders. Since version 6, a second piece has the assignments.
    const VERSION: u32 = CLUSTER.newest();

    type Command = Command;
    type Reply = Reply;
    type Query = Query;
    type Answer = Answer;

    fn described_types() -> Option<rafted_value::DescribedTypes> {
        None
    }

    fn version_in(forms: u32) -> u32 {
        CLUSTER.at(forms)
    }

    fn upgrade_command(version: u32, bytes: &[u8]) -> Result<Command, UpgradeError> {
        check_version(version)?;
        Ok(decode(bytes)?)
    }

    fn downgrade_command(version: u32, command: &Command) -> Option<Vec<u8>> {
        // During a hold, a leader with forms 6 accepts only the version that the group has used so far.
        const _: Gate = Gate::new(7);
        let since = if matches!(command, Command::Assign(_)) { ASSIGNMENTS_SINCE } else { FIRST_RELEASE_VERSION };
        encode_to_vec(command).ok().filter(|_| (since..Self::VERSION).contains(&version))
    }

    fn write_pieces(&self, pieces: &mut PieceWriter<'_>) -> Result<(), PieceError> {
        pieces.write(self)?;
        pieces.write(&self.assignments)
    }

    fn read_pieces(version: u32, pieces: &mut PieceReader<'_>) -> Result<Self, UpgradeError> {
        check_version(version)?;
        let mut cluster: Self = pieces.read()?.ok_or(PieceError::Missing)?;
        if version >= ASSIGNMENTS_SINCE {
            cluster.assignments = pieces.read()?.ok_or(PieceError::Missing)?;
        }
        Ok(cluster)
    }

    /// Runs a command without a log entry. Only tests do this. The command gets the log index `changed_at + 1`.
    fn command(&mut self, command: Command) -> Reply {
        let context = Context::new(Default::default(), self.changed_at + 1, None);
        self.command_in(&context, command)
    }

    fn query(&self, query: Query) -> Answer {
        match query {
            Query::Incarnation { group } => Answer::Incarnation {
                current: self.groups.get(&group).map(|group| group.incarnation),
                spared: self.groups.get(&group).map(|group| group.spared()).unwrap_or_default(),
                index: self.changed_at,
            },
            Query::InitialValue { group, incarnation } => {
                Answer::InitialValue(self.initial_value(&group, incarnation).cloned())
            }
            Query::ChangedAt => Answer::ChangedAt(self.changed_at),
        }
    }

    fn command_in(&mut self, context: &Context<'_>, command: Command) -> Reply {
        let index = context.index();
        let now = context.log_time().as_millis();
        let result = match command {
            Command::Register(registration) => self.register(index, now, registration),
            Command::SetReachable { node, node_id, reachable } => {
                self.set_reachable(index, &node, node_id, (!reachable).then_some(now))
            }
            Command::Purge { node, node_id } => self.purge(index, now, &node, node_id),
            Command::Drain { node } => self.drain(index, now, &node),
            Command::ReportDrain { node, node_id, replicas, leaderships } => {
                self.report_drain(index, &node, node_id, Drain { replicas, leaderships, since: now })
            }
            Command::Activate { node } => self.activate(index, now, &node),
            Command::RemoveNode { node } => self.remove_node(index, &node),
            Command::AddGroup { group, type_name, replicas, value } => {
                let value = value.map(|value| InitialValue { value, log_time_ms: now });
                self.add_group(index, group, type_name, replicas, value)
            }
            Command::Reform { group, incarnation, without } => self.reform(index, &group, incarnation, &without),
            Command::Found { group, incarnation, replicas } => self.found(index, &group, incarnation, &replicas),
            Command::SetRunning { group, incarnation } => self.set_running(index, &group, incarnation),
            Command::RemoveGroup { group } => self.remove_group(index, &group),
            Command::SetReplicas { group, replicas } => self.set_replicas(index, &group, replicas),
            Command::Recover { group, recovery, absent } => self.recover(index, &group, recovery, &absent),
            Command::CleanedUp { node, groups } => self.cleaned_up(index, &node, &groups),
            Command::CancelImport { group, incarnation } => self.cancel_import(index, &group, incarnation),
            Command::Assign(change) => self.assign(index, *change),
        };
        match result {
            Ok(()) => Reply::Done { index: self.changed_at },
            Err(refusal) => Reply::Refused(refusal),
        }
    }
}

fn check_version(found: u32) -> Result<(), UpgradeError> {
    let known = Cluster::VERSION;
    (FIRST_RELEASE_VERSION..=known).contains(&found).then_some(()).ok_or(UpgradeError::UnknownVersion { found, known })
}
