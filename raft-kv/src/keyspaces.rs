//! The replicated state of the Raft group `keyspaces`: all keyspaces with their shards, and the workflows that change
//! them. A *workflow* is a sequence of steps that creates a keyspace, deletes one, or moves a hash range between
//! shards.
//!
//! ```text
//!   Create --> Creating ----registered----> Serving
//!                 |                            |
//!                 +---- Delete ----+---Delete--+
//!                                  v
//!                              Deleting --deregistered--> forgotten
//! ```
//!
//! While a keyspace serves, its shards are split and merged as its policy requires (`split_merge_plan.rs`). Each split
//! or merge is a *move* of a hash range from a source shard to a target shard (`move_state.rs`). Nodes and clients
//! route requests by the *table of shards*. This table lists the hash range of each shard. When a range gets a new
//! owner, a single command updates both the state of the move and the table. After a move, a shard must wait for the
//! policy's *cool-down* time before it is split or merged again.
//!
//! The node that leads this group is called the *driver*. It carries out the actions that the workflows require, such
//! as creating a shard's Raft group. These actions are called *effects*.
//!
//! The id of a keyspace is the log index of the command that created it. So ids are never reused. The name of a shard's
//! Raft group contains the keyspace's id, so group names are never reused either. When a keyspace is deleted, its name
//! is free immediately.

pub(crate) mod shard_load;
pub(crate) mod node_demand;
pub(crate) mod split_merge_plan;
pub(crate) mod workflow;
pub(crate) mod move_state;
pub(crate) mod drafts;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rafted_value::{Context, DescribedTypes, LogTime, UpgradeError, Value, Wire, decode, encode};

use crate::forms::{FIRST_RELEASE_VERSION, KEYSPACES};
use crate::hash::{HashRange, Remainder};
use crate::keyspaces::move_state::{Ended, Move, MoveNext, MoveStep};
use crate::keyspaces::shard_load::LARGE_REPORT_INTERVAL;
use crate::keyspaces::split_merge_plan::{PlannedMove, Report, ShardState};
use crate::keyspaces::workflow::{Deregistration, Effect, Registration};
use crate::policy::Policy;
use crate::shard::ShardId;

/// The maximum number of keyspaces.
pub const MAX_KEYSPACES: usize = 1_024;

/// The maximum number of shard reports in one `Report` command.
pub const MAX_REPORTS_AT_ONCE: usize = 512;

rafted_value::messages! {
    /// The keyspaces and their shards.
    #[derive(Default)]
    pub struct Keyspaces {
        /// The revision of the table of shards. Each change of the table increments it.
        pub(crate) revision: u64,
        /// The highest id that was given to a keyspace or a move.
        last_id: u64,
        by_id: BTreeMap<u64, KeyspaceRecord>,
    }

    /// The state of a keyspace.
    pub struct KeyspaceRecord {
        /// Its name, which is unique among the keyspaces that are not being deleted.
        pub name: String,
        /// The type of its values.
        pub type_name: String,
        /// How it is divided into shards and replicated.
        pub policy: Policy,
        /// The hash range of each shard, by shard number. Together, the ranges cover all hashes.
        pub shards: BTreeMap<u64, HashRange>,
        /// The number of the next new shard. No number is used twice.
        pub next_shard: u64,
        /// The moves in progress, by workflow number. Each move has a higher number than all earlier ones.
        pub moves: BTreeMap<u64, Move>,
        /// Whether its shards are never split or merged.
        pub is_fixed: bool,
        /// The earliest time at which the next move may begin, in milliseconds of *log time* (the group's replicated
        /// clock). Aborting a move sets this time, because an immediate retry would be aborted for the same reason.
        pub rests_until: u64,
        /// For each shard, the log time of its last move, in milliseconds. A [`Table`] leaves this field out.
        pub since: BTreeMap<u64, u64>,
        /// Each shard's last report on its size and load, with the log time of that report. A [`Table`] leaves this
        /// field out.
        ///
        /// The highest bit of the time is the flag `ENDS_COOL_DOWN`. It is set if the shard is far over the policy's
        /// limit on size or load. Such a shard may be split even during its cool-down.
        pub reports: BTreeMap<u64, (Report, u64)>,
        /// Whether it is being created, serves or is being deleted.
        pub state: KeyspaceState,
    }

    /// Whether a keyspace is being created, serves or is being deleted.
    #[derive(Eq)]
    pub enum KeyspaceState {
        /// Its shards are not serving requests yet.
        Creating(Registration),
        /// Its shards are serving requests.
        Serving,
        /// Users can no longer see it, and its groups are being removed.
        Deleting(Deregistration),
    }

    /// A command for the keyspaces. Add new variants at the end: the order is part of the format.
    pub enum KeyspacesCommand {
        /// Creates a keyspace.
        Create {
            /// Its name.
            name: String,
            /// The type of its values.
            type_name: String,
            /// How it is divided into shards and replicated.
            policy: Policy,
            /// Whether its shards are never split or merged.
            is_fixed: bool,
        },
        /// Changes the policy of a keyspace.
        SetPolicy {
            /// Its name.
            name: String,
            /// The new policy.
            policy: Policy,
        },
        /// Deletes a keyspace.
        Delete {
            /// Its name.
            name: String,
        },
        /// Records the result of an effect that a driver has carried out.
        Done {
            /// The keyspace's id.
            keyspace: u64,
            /// The effect.
            effect: Effect,
            /// The result of the effect.
            ended: Ended,
        },
        /// Aborts a move that cannot be finished, unless the target shard already owns the range.
        Abort {
            /// The keyspace's id.
            keyspace: u64,
            /// The move's workflow number.
            workflow: u64,
        },
        /// Records the size and load of shards, as reported by their leader, and then begins the moves that are due. To
        /// begin the due moves without recording anything, send an empty list of reports.
        Report {
            /// The keyspace's id.
            keyspace: u64,
            /// The reports by shard, at most [`MAX_REPORTS_AT_ONCE`]. Further ones are ignored.
            reports: Vec<(u64, Report)>,
        },
        /// Changes the policy of a keyspace, unless another command has changed it in the meantime.
        ReplacePolicy {
            /// The keyspace's name.
            name: String,
            /// The expected policy, and the new one.
            policies: Box<(Policy, Policy)>,
        },
        /// Renames a keyspace, unless the new name is in use.
        Rename {
            /// Its name.
            from: String,
            /// Its new name.
            to: String,
        },
    }

    /// The reply to a command.
    pub enum KeyspacesReply {
        /// The command was carried out, or its workflow has begun.
        Accepted {
            /// The keyspace's id.
            id: u64,
        },
        /// A keyspace with this name exists.
        AlreadyExists {
            /// Its id.
            id: u64,
            /// The type of its values.
            type_name: String,
        },
        /// No keyspace has this name.
        NotFound,
        /// There are [`MAX_KEYSPACES`] keyspaces already.
        TooMany,
        /// The new policy requires a different number of shards, but this keyspace's number of shards is fixed. Its
        /// value type does not let keys move between shards.
        Fixed {
            /// The number of shards.
            shards: u32,
        },
        /// The report was recorded.
        Noted,
    }

    /// A query to the keyspaces.
    pub enum KeyspacesQuery {
        /// Asks for the table, if it has changed.
        Since {
            /// The revision that the reader has; 0 for none.
            revision: u64,
        },
        /// Asks whether a keyspace was deleted and all its shards have stopped serving.
        IsClosed {
            /// The keyspace's id.
            id: u64,
        },
    }

    /// The answer to a query.
    pub enum KeyspacesAnswer {
        /// The reader has the latest revision.
        Unchanged,
        /// The new table.
        Table(Table),
        /// Whether the keyspace was deleted and all its shards have stopped serving.
        Closed(bool),
    }

    /// The table of shards at one revision. It contains all keyspaces that are not being deleted.
    #[derive(Default)]
    pub struct Table {
        /// The revision. A newer table has a higher revision.
        pub revision: u64,
        /// The keyspaces by id.
        pub keyspaces: BTreeMap<u64, KeyspaceRecord>,
    }
}

impl Value for Keyspaces {
    const RUNS_ON_LEADER: bool = false;
    /// Changes by version:
    ///
    /// - 2: hash ranges can move between shards.
    /// - 3: leaders report on their shards.
    /// - 4: a policy stores the load of a query to a missing key. The new field occupies bytes that were always zero in
    ///   version 3.
    /// - 5: a report can end a shard's cool-down early.
    /// - 6: a split can move its lower part; `ReplacePolicy`.
    /// - 7: `Rename`.
    const VERSION: u32 = KEYSPACES.newest();

    type Command = KeyspacesCommand;
    type Reply = KeyspacesReply;
    type Query = KeyspacesQuery;
    type Answer = KeyspacesAnswer;

    fn described_types() -> Option<DescribedTypes> {
        None
    }

    /// Runs the command at log time 0.
    fn command(&mut self, command: KeyspacesCommand) -> KeyspacesReply {
        self.command_in(&Context::new(LogTime::default(), 0, None), command)
    }

    fn command_in(&mut self, context: &Context<'_>, command: KeyspacesCommand) -> KeyspacesReply {
        match command {
            KeyspacesCommand::Create { name, type_name, policy, is_fixed } => {
                self.create(context, name, type_name, policy, is_fixed)
            }
            KeyspacesCommand::SetPolicy { name, policy } => self.set_policy(context, &name, policy),
            KeyspacesCommand::Delete { name } => self.delete(&name),
            KeyspacesCommand::Rename { from, to } => self.rename(&from, to),
            KeyspacesCommand::Done { keyspace, effect, ended } => self.done(context, keyspace, effect, ended),
            KeyspacesCommand::Report { keyspace, reports } => self.report(context, keyspace, reports),
            KeyspacesCommand::Abort { keyspace, workflow } => self.abort(context, keyspace, workflow),
            KeyspacesCommand::ReplacePolicy { name, policies } => match self.find(&name) {
                Some((_, keyspace)) if keyspace.policy == policies.0 => self.set_policy(context, &name, policies.1),
                _ => KeyspacesReply::Noted,
            },
        }
    }

    fn version_in(forms: u32) -> u32 {
        KEYSPACES.at(forms)
    }

    fn upgrade_command(version: u32, bytes: &[u8]) -> Result<KeyspacesCommand, UpgradeError> {
        let mut command = decode_same_format(version, bytes)?;
        if let KeyspacesCommand::Report { reports, .. } = &mut command
            && version <= FIRST_RELEASE_VERSION
        {
            let nothing = Report { range: HashRange::ALL, keys: 0, bytes: 0, load: 0, split_at: None };
            reports.push((OLDER_VERSION_MARKER, nothing));
        }
        Ok(command)
    }

    fn downgrade_command(version: u32, command: &KeyspacesCommand) -> Option<Vec<u8>> {
        // During a hold, a leader with forms 6 accepts only the version that the group has used so far.
        const _: rafted_value::Gate = rafted_value::Gate::new(7);
        let command = match *command {
            KeyspacesCommand::Rename { .. } => return None,
            _ if version >= KEYSPACES.at(4) => command,
            KeyspacesCommand::ReplacePolicy { .. } => return None,
            KeyspacesCommand::Done { keyspace, effect, ended: Ended::LowerIsLighter } => {
                &KeyspacesCommand::Done { keyspace, effect, ended: Ended::Done }
            }
            _ => command,
        };
        has_same_format(version).then(|| encode(command).ok().map(|bytes| bytes.to_vec())).flatten()
    }

    fn upgrade(version: u32, bytes: &[u8]) -> Result<Self, UpgradeError> {
        decode_same_format(version, bytes)
    }

    fn query(&self, query: KeyspacesQuery) -> KeyspacesAnswer {
        match query {
            KeyspacesQuery::Since { revision } if revision == self.revision => KeyspacesAnswer::Unchanged,
            KeyspacesQuery::Since { .. } => {
                let named = self.by_id.iter().filter(|(_, keyspace)| keyspace.holds_name());
                let keyspaces = named.map(|(&id, keyspace)| (id, keyspace.for_tables())).collect();
                KeyspacesAnswer::Table(Table { revision: self.revision, keyspaces })
            }
            KeyspacesQuery::IsClosed { id } => KeyspacesAnswer::Closed(self.is_closed(id)),
        }
    }
}

impl Keyspaces {
    /// Returns the effects to carry out now, with the ids of their keyspaces, in any order.
    pub fn effects(&self) -> Vec<(u64, Effect)> {
        let move_effect = |(&workflow, &Move { step, .. })| Effect::Move { workflow, step };
        let mut effects = Vec::new();
        for (&id, keyspace) in &self.by_id {
            let add = |effect| effects.push((id, effect));
            match &keyspace.state {
                KeyspaceState::Creating(workflow) => workflow.effects().for_each(add),
                KeyspaceState::Serving => keyspace.moves.iter().map(move_effect).for_each(add),
                KeyspaceState::Deleting(workflow) => workflow.effects().for_each(add),
            }
        }
        effects
    }

    /// Returns the keyspaces in which a move is due at log time `now`, but has not begun. A move can become due between
    /// two commands, when a shard's cool-down ends. But only a command can begin a move. So the move waits for the next
    /// command, such as an empty [`Report`](KeyspacesCommand::Report).
    pub(crate) fn overdue(&self, now: LogTime) -> Vec<u64> {
        let overdue = self.by_id.iter().filter(|(_, keyspace)| !keyspace.due_moves(now).is_empty());
        overdue.map(|(&id, _)| id).collect()
    }

    /// Returns the keyspace with this id, even if it is being deleted.
    pub fn get(&self, id: u64) -> Option<&KeyspaceRecord> {
        self.by_id.get(&id)
    }

    /// Whether the shard was removed, alone or with its keyspace. Such a shard normally has no Raft group. But a
    /// driver's request to create the group may have been delayed, and may have arrived after the shard was removed.
    pub fn is_forgotten(&self, shard: ShardId) -> bool {
        let Some(keyspace) = self.by_id.get(&shard.keyspace) else { return shard.keyspace <= self.last_id };
        shard.shard < keyspace.next_shard && !keyspace.every_shard().contains(&shard.shard)
    }

    fn is_closed(&self, id: u64) -> bool {
        let Some(keyspace) = self.by_id.get(&id) else { return id <= self.last_id };
        matches!(&keyspace.state, KeyspaceState::Deleting(workflow) if workflow.is_closed())
    }

    fn create(
        &mut self,
        context: &Context<'_>,
        name: String,
        type_name: String,
        policy: Policy,
        is_fixed: bool,
    ) -> KeyspacesReply {
        if let Some((id, keyspace)) = self.find(&name) {
            return KeyspacesReply::AlreadyExists { id, type_name: keyspace.type_name.clone() };
        }
        if self.by_id.len() >= MAX_KEYSPACES {
            return KeyspacesReply::TooMany;
        }
        let id = self.next_id(context);
        let shards: BTreeMap<u64, HashRange> = (0..).zip(HashRange::divide(*policy.shards().start())).collect();
        let state = Registration::first(shards.keys().copied()).map_or(KeyspaceState::Serving, KeyspaceState::Creating);
        let record = KeyspaceRecord {
            name,
            type_name,
            policy,
            next_shard: shards.len() as u64,
            since: BTreeMap::new(),
            shards,
            moves: BTreeMap::new(),
            is_fixed,
            rests_until: 0,
            reports: BTreeMap::new(),
            state,
        };
        self.by_id.insert(id, record);
        self.revision += 1;
        KeyspacesReply::Accepted { id }
    }

    fn set_policy(&mut self, context: &Context<'_>, name: &str, policy: Policy) -> KeyspacesReply {
        let Some((id, _)) = self.find(name) else { return KeyspacesReply::NotFound };
        let Some(keyspace) = self.by_id.get_mut(&id) else { return KeyspacesReply::NotFound };
        // There are at most `MAX_SHARDS` shards, so the count fits into a `u32`.
        let shards = keyspace.shards.len() as u32;
        if keyspace.is_fixed && !policy.shards().contains(&shards) {
            return KeyspacesReply::Fixed { shards };
        }
        keyspace.policy = policy;
        self.revision += 1;
        self.begin_moves(context, id);
        KeyspacesReply::Accepted { id }
    }

    /// Begins the moves that the policy requires now.
    fn begin_moves(&mut self, context: &Context<'_>, id: u64) {
        let Some(keyspace) = self.by_id.get(&id) else { return };
        for planned in keyspace.due_moves(context.log_time()) {
            let workflow = self.next_id(context);
            self.revision += 1;
            if let Some(keyspace) = self.by_id.get_mut(&id) {
                keyspace.begin(workflow, planned);
            }
        }
    }

    fn report(&mut self, context: &Context<'_>, id: u64, reports: Vec<(u64, Report)>) -> KeyspacesReply {
        let Some(keyspace) = self.by_id.get_mut(&id) else { return KeyspacesReply::Noted };
        let can_end_cool_down = reports.last().is_none_or(|(shard, _)| *shard != OLDER_VERSION_MARKER);
        for (shard, report) in reports.into_iter().take(MAX_REPORTS_AT_ONCE) {
            // Ignore a stale report, which describes a range that the shard no longer has.
            if keyspace.shards.get(&shard) == Some(&report.range) {
                let ends_cool_down = can_end_cool_down && report.usage_ratio(&keyspace.policy) > FAR_OVER_LIMIT;
                let at = context.log_time().as_millis() | if ends_cool_down { ENDS_COOL_DOWN } else { 0 };
                keyspace.reports.insert(shard, (report, at));
            }
        }
        self.begin_moves(context, id);
        KeyspacesReply::Noted
    }

    fn abort(&mut self, context: &Context<'_>, id: u64, workflow: u64) -> KeyspacesReply {
        if let Some(keyspace) = self.by_id.get_mut(&id)
            && let Some(range_move) = keyspace.moves.get_mut(&workflow)
            && let Some(step) = range_move.abort()
        {
            range_move.step = step;
            // For the move's two shards, drop any report that the shard is too large. Otherwise that report would start
            // the same move again. If the shard stays too large, its leader sends a new report. Keep all other reports,
            // because leaders do not repeat them.
            let (shards, policy) = ([range_move.source, range_move.target], &keyspace.policy);
            keyspace.reports.retain(|shard, (report, _)| !(shards.contains(shard) && report.is_large(policy)));
            keyspace.rests_until = context.log_time().saturating_add(BACKOFF_AFTER_ABORT).as_millis();
        }
        KeyspacesReply::Noted
    }

    /// Returns a new id. Normally, this is the log index of the command. If that index is not above the last id, the
    /// new id is the last id plus 1. That happens if one command needs several ids, or if this state machine runs
    /// outside a Raft group, where the index is 0.
    fn next_id(&mut self, context: &Context<'_>) -> u64 {
        self.last_id = context.index().max(self.last_id + 1);
        self.last_id
    }

    fn rename(&mut self, from: &str, to: String) -> KeyspacesReply {
        if let Some((id, keyspace)) = self.find(&to) {
            return KeyspacesReply::AlreadyExists { id, type_name: keyspace.type_name.clone() };
        }
        let Some((id, _)) = self.find(from) else { return KeyspacesReply::NotFound };
        self.by_id.entry(id).and_modify(|keyspace| keyspace.name = to);
        self.revision += 1;
        KeyspacesReply::Accepted { id }
    }

    fn delete(&mut self, name: &str) -> KeyspacesReply {
        let Some((id, keyspace)) = self.find(name) else { return KeyspacesReply::NotFound };
        let first = Deregistration::first(keyspace.every_shard().into_iter());
        match (first, self.by_id.get_mut(&id)) {
            (Some(first), Some(keyspace)) => keyspace.state = KeyspaceState::Deleting(first),
            _ => drop(self.by_id.remove(&id)),
        }
        self.revision += 1;
        KeyspacesReply::Accepted { id }
    }

    fn done(&mut self, context: &Context<'_>, id: u64, effect: Effect, ended: Ended) -> KeyspacesReply {
        let Some(keyspace) = self.by_id.get_mut(&id) else { return KeyspacesReply::Noted };
        let all = keyspace.every_shard().into_iter();
        match std::mem::replace(&mut keyspace.state, KeyspaceState::Serving) {
            KeyspaceState::Serving => {
                let Effect::Move { workflow, step } = effect else { return KeyspacesReply::Noted };
                if keyspace.step_ended(context.log_time(), workflow, step, ended) {
                    self.revision += 1;
                    self.begin_moves(context, id);
                }
            }
            KeyspaceState::Creating(workflow) => match workflow.next(effect, all) {
                Some(next) => keyspace.state = KeyspaceState::Creating(next),
                None => {
                    self.revision += 1;
                    self.begin_moves(context, id);
                }
            },
            KeyspaceState::Deleting(workflow) => match workflow.next(effect, ended, all) {
                Some(next) => keyspace.state = KeyspaceState::Deleting(next),
                None => drop(self.by_id.remove(&id)),
            },
        }
        KeyspacesReply::Noted
    }

    fn find(&self, name: &str) -> Option<(u64, &KeyspaceRecord)> {
        let found = self.by_id.iter().find(|(_, keyspace)| keyspace.holds_name() && keyspace.name == name);
        found.map(|(&id, keyspace)| (id, keyspace))
    }
}

impl KeyspaceRecord {
    /// Whether the keyspace still holds its name. The name is freed as soon as the deletion begins.
    fn holds_name(&self) -> bool {
        !matches!(self.state, KeyspaceState::Deleting(_))
    }

    /// Returns a copy for a `Table`, without the fields that are only needed to plan moves.
    fn for_tables(&self) -> Self {
        Self { since: BTreeMap::new(), reports: BTreeMap::new(), ..self.clone() }
    }

    /// Returns the shards that may have a group, including shards that are being created or removed.
    pub(crate) fn every_shard(&self) -> BTreeSet<u64> {
        let moving = self.moves.values().flat_map(|range_move| [range_move.source, range_move.target]);
        self.shards.keys().copied().chain(moving).collect()
    }

    /// Returns the moves to begin at log time `now`.
    fn due_moves(&self, now: LogTime) -> Vec<PlannedMove> {
        // There are at most `MAX_SHARDS` shards, so the count fits into a `u32`.
        let is_settled = self.reports.is_empty() && self.policy.shards().contains(&(self.shards.len() as u32));
        let is_backing_off = now.as_millis() < self.rests_until;
        #[cfg(feature = "test-switches")]
        let is_backing_off = is_backing_off && !crate::test_switches::TestSwitch::NoAbortBackoff.is_enabled();
        if self.state != KeyspaceState::Serving || self.is_fixed || is_backing_off || is_settled {
            return Vec::new();
        }
        split_merge_plan::plan_moves(&self.policy, &self.shard_states(now), &self.moves)
    }

    /// Returns the planner's input for each shard at log time `now`: its range, cool-down state and last valid report.
    fn shard_states(&self, now: LogTime) -> BTreeMap<u64, ShardState> {
        let cool_down = self.policy.cool_down();
        let state = |(&shard, &range): (&u64, &HashRange)| {
            let passed = |since: u64, time: Duration| LogTime::from_millis(since).saturating_add(time) <= now;
            let holds = |(report, at): &&(Report, u64)| {
                !report.is_large(&self.policy) || !passed(*at & !ENDS_COOL_DOWN, LARGE_REPORT_VALID_FOR)
            };
            let report = self.reports.get(&shard).filter(holds);
            let has_cooled_down = self.since.get(&shard).is_none_or(|&since| passed(since, cool_down));
            let is_cooling_down = !has_cooled_down && report.is_none_or(|(_, at)| at & ENDS_COOL_DOWN == 0);
            (shard, ShardState { range, is_cooling_down, report: report.map(|(report, _)| *report) })
        };
        self.shards.iter().map(state).collect()
    }

    fn begin(&mut self, workflow: u64, planned: PlannedMove) {
        let range_move = match planned {
            PlannedMove::Split { source, at } => {
                let Some(range) = self.shards.get(&source).and_then(|own| HashRange::new(at, own.upper())) else {
                    return;
                };
                let target = self.next_shard;
                self.next_shard += 1;
                Move::split(source, target, range)
            }
            PlannedMove::Merge { source, target } => {
                let Some(&range) = self.shards.get(&source) else { return };
                Move::merge(source, target, range)
            }
        };
        self.moves.insert(workflow, range_move);
    }

    /// Records the result of a move's step. Returns whether the table has changed.
    fn step_ended(&mut self, now: LogTime, workflow: u64, step: MoveStep, ended: Ended) -> bool {
        let Some(range_move) = self.moves.get_mut(&workflow) else { return false };
        match range_move.next(step, ended) {
            MoveNext::Stays => false,
            MoveNext::Goes(step) => {
                range_move.step = step;
                let own = self.shards.get(&range_move.source).filter(|_| ended == Ended::LowerIsLighter);
                let Some(Remainder::Range(lower)) = own.map(|own| own.without(range_move.range)) else { return false };
                range_move.range = lower;
                true
            }
            MoveNext::Ends => {
                self.moves.remove(&workflow);
                true
            }
            MoveNext::Owned(step) => {
                range_move.step = step;
                let Move { source, target, range, .. } = *range_move;
                match self.shards.get(&source).map(|own| own.without(range)) {
                    Some(Remainder::Range(rest)) => drop(self.shards.insert(source, rest)),
                    _ => drop(self.shards.remove(&source)),
                }
                let joined = self.shards.get(&target).map_or(Some(range), |own| own.join(range));
                self.shards.insert(target, joined.unwrap_or(range));
                for shard in [source, target] {
                    // Drop the shard's report, because it describes the shard's former range.
                    self.reports.remove(&shard);
                    self.since.remove(&shard);
                    if self.shards.contains_key(&shard) {
                        self.since.insert(shard, now.as_millis());
                    }
                }
                true
            }
        }
    }
}

impl ShardId {
    /// Returns the name of the shard's group.
    pub fn group(self) -> String {
        format!("{GROUP_PREFIX}{}.{}", self.keyspace, self.shard)
    }

    /// Returns the shard of a group; `None` if the group belongs to no shard.
    pub fn of_group(name: &str) -> Option<Self> {
        let (keyspace, shard) = name.strip_prefix(GROUP_PREFIX)?.split_once('.')?;
        let id = Self { keyspace: keyspace.parse().ok()?, shard: shard.parse().ok()? };
        // Names such as "kv.01.2" and "kv.+1.2" belong to other groups.
        (id.group() == name).then_some(id)
    }
}

/// Decodes data of an earlier version whose format is the same as the current one.
fn decode_same_format<T: Wire>(version: u32, bytes: &[u8]) -> Result<T, UpgradeError> {
    if has_same_format(version) {
        return Ok(decode(bytes)?);
    }
    Err(UpgradeError::UnknownVersion { found: version, known: Keyspaces::VERSION })
}

/// Whether `version` is an earlier version with the same format as the current one.
fn has_same_format(version: u32) -> bool {
    (FIRST_VERSION_OF_THIS_FORMAT..Keyspaces::VERSION).contains(&version)
}

const FIRST_VERSION_OF_THIS_FORMAT: u32 = 3;

/// A fake shard number that marks old commands. If a [`KeyspacesCommand::Report`] was written in version 4 or older,
/// `upgrade_command` appends a dummy report with this shard number.
///
/// In those versions, a report never ends a shard's cool-down early. A command must have the same result in the older
/// program and in this one. So this program does not end a cool-down for a marked command either.
const OLDER_VERSION_MARKER: u64 = u64::MAX;

/// If a shard's size or load exceeds `FAR_OVER_LIMIT * the policy's limit`, the shard is split even during its
/// cool-down. The cool-down keeps a shard from alternating between splits and merges. It is not needed here, because
/// the halves are too large to be merged again.
const FAR_OVER_LIMIT: f64 = 2.0;

/// A flag in the timestamp of a report, set if the report ends the shard's cool-down. Real log times never reach this
/// bit.
const ENDS_COOL_DOWN: u64 = 1 << 63;

const GROUP_PREFIX: &str = "kv.";

/// A report that a shard is too large expires after this time. The shard's leader repeats such a report as long as the
/// shard is too large and can be split. Any other report stays valid until the next report replaces it.
const LARGE_REPORT_VALID_FOR: Duration = LARGE_REPORT_INTERVAL.saturating_mul(3);

/// The backoff after an aborted move. During this time, no move begins in the keyspace.
const BACKOFF_AFTER_ABORT: Duration = Duration::from_secs(60);

#[cfg(test)]
mod long_run_tests;
#[cfg(test)]
mod tests;
