//! The replicated state of the *quota group*, the Raft group that stores the limits, usage and reservations of all
//! quotas in the cluster.
//!
//! A slot is the right to create one agent. A reservation is a batch of slots for one range of key hashes. It expires
//! at the time `use_by`. Each shard compares `use_by` with its own clock, which is called its *log time*. A task on
//! each shard's leader, the *reporter*, sends reports with the shard's usage and log time to this group.
//!
//! ```text
//!   node that creates agents    this group                shard (its leader's reporter)
//!        |------ Grant --------->| reserves for a range of keys  |
//!        |<----- slots ----------|                               |
//!        |------ commands, each with a slot -------------------->| accepts the slot until `use_by`
//!        |------ Release ------->| frees the unneeded slots      |
//!        |                       |<------------- Report ---------| agents, and used slots per reservation
//! ```
//!
//! For each quota, `limit >= used + reserved` always holds, unless the limit was lowered. A new agent can only use a
//! slot whose range contains the hash of its key. An unused slot becomes free again when its node releases it, or when
//! the slot has certainly expired. Expiry is certain once every shard in the slot's range has reported a log time after
//! `use_by`.
//!
//! Shards split and merge, so this module tracks ranges of hashes instead of shards. When a hash moves to another
//! shard, the new shard's log time is never behind that of the old shard. So an expired slot stays expired.
//! `usage_by_hash.rs` finds the latest report for each hash.
//!
//! A quota's *incarnation* is a number that distinguishes it from other quotas that have had the same name. A deleted
//! quota leaves a tombstone for its incarnation. The quota's remaining slots can still create agents until they expire.
//! If a shard reports after that expiry that it has no agents of the incarnation, the tombstone marks the shard's
//! hashes as *clean*. When all hashes are clean, the tombstone is removed.

mod snapshots;
mod past;
mod backups;
mod own_slots;
mod key_scopes;
mod tombstones;
mod restores;
mod byte_limits;
mod report_pages;
mod term_changes;
mod usage_by_hash;
mod hash_set;
mod holders;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quota::{GrantError, Incarnation, Ledger, Report, ReservationId};
use raft_kv::{HashRange, Tenure};
use rafted_value::rkyv::with::Skip;
use rafted_value::{Context, LogTime, PieceError, PieceReader, PieceWriter, UpgradeError, Value, decode, encode};

use self::byte_limits::ByteLimit;
use self::hash_set::Hashes;
use self::holders::{holder, range_of};
use self::key_scopes::KeyScopes;
use self::past::Past;
use self::report_pages::{Collected, PartialReports};
use self::term_changes::TermChanges;
use self::usage_by_hash::{Coverage, CoverageChange, common};
use crate::forms::{BACKUPS_SINCE, DRILLS_SINCE, OWN_SLOTS_SINCE, QUOTAS, RESTORES_SINCE, UNPAGED_VERSION};

pub use self::backups::{BackupStep, Backups, MAX_SCHEDULES, Schedule, StoredBackup};
pub(crate) use self::byte_limits::{AllLimits, SizedEntry};
pub use self::past::QuotaMoment;
pub(crate) use self::past::{PastQuery, PastQuotas};
pub(crate) use self::report_pages::{QUOTAS_PER_PAGE, ReportMark, ReportPage};
pub use self::restores::{RestoreStep, Restores, UnfinishedRestore};
pub(crate) use self::term_changes::{ChangedTerms, Revision};

/// The group's name.
pub const GROUP_NAME: &str = "agents.quotas";

/// The name under which the group's type is registered with `raft-fleet`.
pub(crate) const TYPE_NAME: &str = "agents.quotas";

/// The quota that every new cluster has, so that users need not create one before the first command.
pub const DEFAULT_QUOTA: &str = "default";

/// How long granted slots stay valid. If the node that holds them crashes, they are unavailable until they expire.
pub(crate) const GRANT_LIFETIME: Duration = Duration::from_secs(5);

/// The maximum number of slots in one grant.
pub(crate) const MAX_GRANT: u64 = 1_024;

/// The maximum number of quota names in the answer to a `List` query.
pub(crate) const MAX_LISTED: u32 = 1_000;

/// The maximum number of deleted quotas in a shard's pending work. The others follow when these are done.
const MAX_PENDING_DELETIONS: usize = 1_000;

rafted_value::messages! {
    /// The group's replicated state.
    #[derive(Default)]
    pub(crate) struct QuotaGroup {
        /// Limits, usage and reservations. The ledger splits each quota's usage and reservations into accounts, which
        /// it calls *holders*. This group has one holder per range of hashes. A shard's usage is recorded under the
        /// range that the shard owned when it reported. Slots are reserved for a range, no matter which shard owns it.
        ledger: Ledger,
        coverage: Coverage,
        /// The number of shard reports processed so far. The ledger needs an increasing `index` in each report, and
        /// this number serves as that index.
        counted: u64,
        /// Holders whose range is no longer the range of any shard, because of a split or merge. They stay in the
        /// ledger while slots are reserved for them.
        former: BTreeSet<String>,
        /// Deleted quotas, by incarnation.
        tombstones: BTreeMap<u64, Tombstone>,
        /// The rate limit of each quota that has one, and the mark of a cluster that awaits a restore (`restores.rs`).
        rates: BTreeMap<String, RateLimit>,
        /// Snapshots store this field as a second piece, so that the first piece is the same in all versions.
        #[rkyv(with = Skip)]
        partial: PartialReports,
        /// The byte limit of each quota that has one. Snapshots store the limits in a third piece.
        #[rkyv(with = Skip)]
        byte_limits: BTreeMap<String, ByteLimit>,
        /// See [`Restores::steps`]. Snapshots store it together with `restores`.
        #[rkyv(with = Skip)]
        restore_steps: u64,
        /// Snapshots store the unfinished restores in a fourth piece.
        #[rkyv(with = Skip)]
        restores: Vec<UnfinishedRestore>,
        /// Snapshots store the record of backups in a fifth piece.
        #[rkyv(with = Skip)]
        backups: Backups,
        /// See [`Restores::drill_since`]. Snapshots store it in a sixth piece, and `key_scopes` in a seventh.
        #[rkyv(with = Skip)]
        drill_since: Option<u64>,
        #[rkyv(with = Skip)]
        key_scopes: KeyScopes,
        /// The quotas that have reservations. This index is rebuilt when a snapshot is read.
        #[rkyv(with = Skip)]
        reserving: BTreeSet<String>,
        #[rkyv(with = Skip)]
        term_changes: TermChanges,
        #[rkyv(with = Skip)]
        past: Past,
    }

    /// The rate limit for requests to each agent of a quota.
    #[derive(Copy, Eq)]
    pub(crate) struct RateLimit {
        pub(crate) nanos_per_token: u64,
        pub(crate) max_tokens: u32,
    }

    /// A deleted quota whose agents may still exist.
    pub(crate) struct Tombstone {
        quota: String,
        /// The latest `use_by` of its reservations, in ms.
        use_by: u64,
        /// The key hashes for which the quota has no agents left, and no valid slots to create new ones.
        clean: Hashes,
    }

    /// Commands, which change the quotas.
    pub(crate) enum QuotaGroupCommand {
        /// Creates a quota, or changes its limits; `None` is unlimited. Keeps its byte limit.
        Put { quota: String, limit: Option<u64>, rate: Option<RateLimit> },
        /// Deletes a quota.
        Delete { quota: String },
        /// Requests slots.
        Grant {
            quota: String,
            /// The keys for which the slots are valid.
            range: HashRange,
            wanted: u64,
            /// The shard's log time in ms, as the caller last saw it; 0 if unknown.
            holder_time: u64,
        },
        /// Releases the unused slots of a reservation. `filled` is the number of slots that were or may have been used.
        Release { quota: String, incarnation: u64, reservation: u64, filled: u64 },
        /// Reports a shard's usage of all quotas. Only old log entries have this command.
        Report(ShardReport),
        /// Adds a page of a report. The box keeps the encoding of the other commands as it is in earlier versions.
        ReportPage(Box<ReportPage>),
        /// Like `Put`, but also sets or removes the byte limit.
        PutAll(Box<AllLimits>),
        Restore(Box<RestoreStep>),
        Backup(Box<BackupStep>),
        RestoreKeyScope(Box<(String, u64)>),
    }

    /// The number of agents per quota in one shard, as of one entry of the shard's log.
    #[derive(Eq)]
    pub(crate) struct ShardReport {
        /// The range that the shard owned at that entry, together with a sequence number. If two shards own the same
        /// hash one after the other, the later owner has the higher number.
        pub(crate) tenure: Tenure,
        /// The index of the entry.
        pub(crate) index: u64,
        /// The log time of the entry, in ms.
        pub(crate) log_time: u64,
        /// The usage of each quota, sorted by name and incarnation. Quotas without agents in the shard are left out,
        /// unless the report lists changes ([`ReportPage::bases`]).
        pub(crate) used: Vec<QuotaUse>,
        /// The incarnations of deleted quotas that have no agents left in the shard.
        pub(crate) emptied: Vec<u64>,
    }

    /// A shard's usage of one quota.
    #[derive(Eq)]
    pub(crate) struct QuotaUse {
        pub(crate) quota: String,
        pub(crate) incarnation: u64,
        pub(crate) used: u64,
        /// Pairs of a reservation id and the number of slots used from that reservation.
        pub(crate) spent: Vec<(u64, u64)>,
        /// The size of the agents. Earlier versions lack this field, so pages and snapshots store it separately.
        #[rkyv(with = Skip)]
        pub(crate) bytes: u64,
    }

    /// The reply to a command.
    pub(crate) enum QuotaGroupReply {
        Done,
        NotFound,
        Granted { incarnation: u64, reservation: u64, amount: u64, use_by: u64 },
        /// No slot is free now, but some may become free soon.
        Held,
        LimitReached { limit: u64, used: u64 },
        /// The work that is pending for the shard after its report.
        Pending(PendingWork),
        /// The report is older than the one that the group has, or builds on a report or page that the group lacks.
        ReportRefused,
        Restores(Box<Restores>),
    }

    /// The work that a shard's usage reporter still has to do. The reporter is the task on the shard's leader that
    /// sends `Report`.
    #[derive(Default, Eq)]
    pub(crate) struct PendingWork {
        /// Reservations, as `(id, use_by in ms)`. Whenever one of them expires, the shard must send another report. An
        /// entry with the id 0 stands for all reservations of one deleted quota, and has their latest `use_by`.
        pub(crate) reservations: Vec<(u64, u64)>,
        /// Deleted quotas that may have agents in the shard: incarnation and name.
        pub(crate) deleted: Vec<(u64, String)>,
        /// Whether the shard must report even if it has no agents. An earlier report may still list agents in the
        /// shard's range. They count against their quotas until a new report replaces that one. The flag is also set
        /// after a split or merge, until the shard's new range is included in the usage.
        pub(crate) is_awaited: bool,
        /// The last id that the ledger has assigned to a reservation or an incarnation. Future reservations get higher
        /// ids.
        pub(crate) last_reservation: u64,
    }

    /// Queries, which read the quotas.
    pub(crate) enum QuotaGroupQuery {
        Get { quota: String },
        /// Lists the names of quotas in sorted order, starting after `after`.
        List { after: Option<String>, limit: u32 },
        /// Asks for the pending work of each of these shards.
        Pending { shards: Vec<Tenure> },
        /// Asks which quotas were deleted, or have got other terms, since a revision.
        Changes { since: Option<Box<Revision>> },
        /// Like `Get`, with the bytes.
        GetSized { quota: String },
        /// Asks for the unfinished restores.
        Restores,
        /// Asks for the record of backups.
        Backups,
        /// Like `Changes`, with the expiry of own slots (`own_slots.rs`).
        TimedChanges { since: Option<Box<Revision>> },
        Past(Box<PastQuery>),
    }

    /// The answer to a query.
    pub(crate) enum QuotaGroupAnswer {
        Quota(Option<QuotaEntry>),
        Names(Vec<String>),
        Pending(Vec<(Tenure, PendingWork)>),
        Changes(Box<ChangedTerms>),
        Sized(Option<Box<SizedEntry>>),
        /// Replaces `Quota` and `Sized` while a restore blocks the clients.
        Blocked(Option<Box<SizedEntry>>),
        Restores(Box<Restores>),
        Backups(Box<Backups>),
        TimedChanges(Box<(ChangedTerms, u64)>),
        Past(Option<Box<PastQuotas>>),
        /// Replaces `Restores` during a drill, and adds the time at which it began.
        Drill(Box<(Restores, u64)>),
        /// Replaces `Sized` and `Blocked` for a quota with a key scope. Adds that, and whether clients are blocked.
        Scoped(Box<(SizedEntry, u64, bool)>),
    }

    /// One quota.
    #[derive(Copy, Eq)]
    pub(crate) struct QuotaEntry {
        pub(crate) incarnation: u64,
        pub(crate) limit: Option<u64>,
        pub(crate) used: u64,
        pub(crate) reserved: u64,
        pub(crate) rate: Option<RateLimit>,
    }
}

impl Value for QuotaGroup {
    const RUNS_ON_LEADER: bool = false;
    /// Since version 2, usage is stored by hash range instead of by shard. Since version 3, quotas have rate limits.
    /// Since version 4, reports have pages, and may list only changes. Quotas also count and limit bytes. Since
    /// version 5, restores and backups are recorded. Since version 6, a tombstone waits for own slots.
    /// Since version 7, a drill and key scopes are recorded.
    const VERSION: u32 = QUOTAS.newest();

    type Command = QuotaGroupCommand;
    type Reply = QuotaGroupReply;
    type Query = QuotaGroupQuery;
    type Answer = QuotaGroupAnswer;

    fn described_types() -> Option<rafted_value::DescribedTypes> {
        None
    }

    /// Runs a command at log time 0. Only `Grant`, `Restore` and `Backup` depend on the log time.
    fn command(&mut self, command: QuotaGroupCommand) -> QuotaGroupReply {
        self.run(Duration::ZERO, command)
    }

    fn command_in(&mut self, context: &Context<'_>, command: QuotaGroupCommand) -> QuotaGroupReply {
        self.term_changes.advance(context);
        let deleted = if let QuotaGroupCommand::Delete { quota } = &command { self.incarnation(quota) } else { None };
        let before = self.affected_by(&command);
        before.iter().filter(|_| deleted.is_some()).for_each(|(quota, _)| self.key_scopes.retire(quota, context));
        let reply = self.run(Duration::from_millis(context.log_time().as_millis()), command);
        self.remember(context, before);
        deleted.inspect(|incarnation| self.await_own_slots(incarnation.0, context));
        reply
    }

    fn shares_entries(version: u32) -> bool {
        version >= OWN_SLOTS_SINCE
    }

    fn query(&self, query: QuotaGroupQuery) -> QuotaGroupAnswer {
        self.query_in(&Context::new(LogTime::default(), 0, None), query)
    }

    fn query_in(&self, context: &Context<'_>, query: QuotaGroupQuery) -> QuotaGroupAnswer {
        match query {
            QuotaGroupQuery::GetSized { quota } if self.key_scopes.of(&quota) != 0 => self.scoped_answer(&quota),
            QuotaGroupQuery::Get { quota } | QuotaGroupQuery::GetSized { quota }
                if self.restores().blocks_clients() =>
            {
                QuotaGroupAnswer::Blocked(self.sized_entry(&quota).map(Box::new))
            }
            QuotaGroupQuery::Restores => self.restores().into_answer(),
            QuotaGroupQuery::Get { quota } => QuotaGroupAnswer::Quota(self.entry(&quota)),
            QuotaGroupQuery::GetSized { quota } => QuotaGroupAnswer::Sized(self.sized_entry(&quota).map(Box::new)),
            QuotaGroupQuery::Backups => QuotaGroupAnswer::Backups(Box::new(self.backups.clone())),
            QuotaGroupQuery::List { after, limit } => QuotaGroupAnswer::Names(self.names(after.as_deref(), limit)),
            QuotaGroupQuery::Pending { shards } => {
                let pending = |shard: Tenure| (shard, self.pending(shard.range, MAX_PENDING_DELETIONS));
                QuotaGroupAnswer::Pending(shards.into_iter().map(pending).collect())
            }
            QuotaGroupQuery::TimedChanges { since } => self.timed_changes(since.map(|since| *since), context),
            QuotaGroupQuery::Past(query) => QuotaGroupAnswer::Past(self.past_quotas(context, *query).map(Box::new)),
            QuotaGroupQuery::Changes { since } => {
                QuotaGroupAnswer::Changes(Box::new(self.term_changes.since(since.map(|since| *since), context)))
            }
        }
    }

    fn version_in(forms: u32) -> u32 {
        QUOTAS.at(forms)
    }

    fn upgrade_command(version: u32, bytes: &[u8]) -> Result<QuotaGroupCommand, UpgradeError> {
        check_version(version)?;
        Ok(decode(bytes)?)
    }

    fn downgrade_command(version: u32, command: &QuotaGroupCommand) -> Option<Vec<u8>> {
        // During a hold, a leader with forms 6 accepts only the version that the group has used so far.
        const _: rafted_value::Gate = rafted_value::Gate::new(7);
        let since = match command {
            QuotaGroupCommand::Restore(step) if step.is_of_drill() => DRILLS_SINCE,
            QuotaGroupCommand::RestoreKeyScope(_) => crate::forms::KEY_SCOPES_SINCE,
            QuotaGroupCommand::Restore(_) => RESTORES_SINCE,
            QuotaGroupCommand::Backup(_) => BACKUPS_SINCE,
            QuotaGroupCommand::ReportPage(_) | QuotaGroupCommand::PutAll(_) => UNPAGED_VERSION + 1,
            _ => UNPAGED_VERSION,
        };
        let exists = (since..Self::VERSION).contains(&version);
        exists.then(|| Some(encode(command).ok()?.to_vec())).flatten()
    }

    fn write_pieces(&self, pieces: &mut PieceWriter<'_>) -> Result<(), PieceError> {
        self.write_pieces_as(Self::VERSION, pieces).map(drop)
    }

    fn write_pieces_as(&self, version: u32, pieces: &mut PieceWriter<'_>) -> Result<bool, PieceError> {
        self.write_snapshot(version, pieces)
    }

    fn read_pieces(version: u32, pieces: &mut PieceReader<'_>) -> Result<Self, UpgradeError> {
        Self::read_snapshot(version, pieces)
    }
}

impl QuotaGroup {
    /// Returns the state of a new cluster. It has only [`DEFAULT_QUOTA`], without a limit.
    pub(crate) fn first() -> Self {
        let mut first = Self::default();
        first.run(Duration::ZERO, QuotaGroupCommand::Put { quota: DEFAULT_QUOTA.to_owned(), limit: None, rate: None });
        first
    }

    fn run(&mut self, now: Duration, command: QuotaGroupCommand) -> QuotaGroupReply {
        match command {
            QuotaGroupCommand::Put { quota, limit, rate } => {
                if self.entry(&quota).is_some_and(|old| old.rate != rate || old.limit.is_some() != limit.is_some()) {
                    self.term_changes.record(&quota);
                }
                self.ledger.put(&quota, limit);
                self.key_scopes.assign(&quota);
                match rate {
                    Some(rate) => drop(self.rates.insert(quota, rate)),
                    None => drop(self.rates.remove(&quota)),
                }
                QuotaGroupReply::Done
            }
            QuotaGroupCommand::PutAll(limits) => {
                let AllLimits { quota, limit, rate, max_bytes } = *limits;
                let reply = self.run(now, QuotaGroupCommand::Put { quota: quota.clone(), limit, rate });
                self.limit_bytes(&quota, max_bytes);
                reply
            }
            QuotaGroupCommand::Restore(step) => {
                QuotaGroupReply::Restores(Box::new(self.change_restores(*step, millis(now))))
            }
            QuotaGroupCommand::Backup(step) => self.backups.change(*step, millis(now)),
            QuotaGroupCommand::RestoreKeyScope(saved) => self.restore_key_scope(&saved.0, saved.1),
            QuotaGroupCommand::Delete { quota } => self.delete(&quota),
            QuotaGroupCommand::Grant { quota, range, wanted, holder_time } => {
                let since = now.max(Duration::from_millis(holder_time));
                let reply = self.grant(&quota, range, wanted, since + GRANT_LIFETIME);
                self.index(quota);
                reply
            }
            QuotaGroupCommand::Release { quota, incarnation, reservation, filled } => {
                let (incarnation, reservation) = (Incarnation(incarnation), ReservationId(reservation));
                // If the quota was deleted, there is nothing to release.
                let _ = self.ledger.release(&quota, incarnation, reservation, filled);
                self.index(quota);
                self.forget_former();
                QuotaGroupReply::Done
            }
            QuotaGroupCommand::Report(report) => self.report(report),
            QuotaGroupCommand::ReportPage(page) => match self.partial.add(*page) {
                Collected::Whole(ReportPage { bases, report, .. }) => self.paged_report(&bases, report),
                Collected::Partial => QuotaGroupReply::Done,
                Collected::Gap => QuotaGroupReply::ReportRefused,
            },
        }
    }

    fn grant(&mut self, quota: &str, range: HashRange, wanted: u64, use_by: Duration) -> QuotaGroupReply {
        // The ledger's `Recall` error suggests asking the nodes to return their unused slots. That is unnecessary here,
        // because nodes soon release their unused slots automatically. So treat `Recall` like `Held`, and let the
        // caller retry.
        match self.ledger.grant(quota, &holder(range), wanted.clamp(1, MAX_GRANT), use_by) {
            Ok(grant) => QuotaGroupReply::Granted {
                incarnation: grant.incarnation.0,
                reservation: grant.reservation.0,
                amount: grant.amount,
                use_by: millis(grant.use_by),
            },
            Err(GrantError::UnknownQuota { .. }) => QuotaGroupReply::NotFound,
            Err(GrantError::Recall { .. } | GrantError::Held { .. }) => QuotaGroupReply::Held,
            // Let the caller retry. After a split or merge, some reports have arrived but are not yet included in the
            // usage. They may show that agents were deleted, so the quota may have room after all.
            Err(GrantError::LimitReached { .. }) if self.coverage.is_waiting() => QuotaGroupReply::Held,
            Err(GrantError::LimitReached { limit, used }) => QuotaGroupReply::LimitReached { limit, used },
        }
    }

    fn report(&mut self, report: ShardReport) -> QuotaGroupReply {
        let range = report.tenure.range;
        self.mark_clean(range, report.log_time, &report.emptied);
        let change = self.coverage.add_report(report);
        self.count(&change);
        QuotaGroupReply::Pending(self.pending(range, usize::MAX))
    }

    /// Applies a report whose pages have all arrived. See [`ReportPage::bases`].
    fn paged_report(&mut self, bases: &[ReportMark], mut report: ShardReport) -> QuotaGroupReply {
        let (tenure, log_time, emptied) = (report.tenure, report.log_time, std::mem::take(&mut report.emptied));
        match self.coverage.report_of(tenure) {
            // Compare the log times first, because the indexes of a recovered shard may have gone back.
            Some(known) if (known.log_time, known.index) > (log_time, report.index) => {
                return QuotaGroupReply::ReportRefused;
            }
            Some(known) if bases.is_empty() => {
                report.used = known.changes_to(report.used);
                self.count_changes(report);
            }
            Some(known) if bases.contains(&known.mark()) => self.count_changes(report),
            None if bases.is_empty() => {
                let change = self.coverage.add_report(report);
                self.count(&change);
            }
            _ => return QuotaGroupReply::ReportRefused,
        }
        // The report is missing if another shard has since reported on its hashes.
        if self.coverage.report_of(tenure).is_none() {
            return QuotaGroupReply::ReportRefused;
        }
        self.mark_clean(tenure.range, log_time, &emptied);
        QuotaGroupReply::Pending(self.pending(tenure.range, MAX_PENDING_DELETIONS))
    }

    /// Adds `changes` to the known report of the same tenure.
    fn count_changes(&mut self, changes: ShardReport) {
        let (tenure, has_emptied) = (changes.tenure, changes.used.iter().any(QuotaUse::is_empty));
        let quotas = changes.used.iter().map(|used| used.quota.clone()).collect();
        self.coverage.update_report(changes);
        if self.coverage.counted_report(tenure.range).is_some_and(|counted| counted.tenure == tenure) {
            self.settle_all(BTreeMap::from([(tenure.range, quotas)]), &[tenure.range]);
        }
        // The entries without agents were needed until now, because they list the slots that ended agents have used.
        if has_emptied {
            self.coverage.change_report(tenure, |known| known.used.retain(|used| !used.is_empty()));
        }
    }

    /// Updates the ledger after the set of counted reports has changed. A report is *counted* if it is included in the
    /// quotas' usage.
    fn count(&mut self, change: &CoverageChange) {
        let mut quotas = BTreeMap::<HashRange, BTreeSet<String>>::new();
        let now = change.counted.iter().filter_map(|&range| self.coverage.counted_report(range));
        for report in change.gone.iter().chain(now) {
            let of_range = quotas.entry(report.tenure.range).or_default();
            of_range.extend(report.used.iter().map(|used| used.quota.clone()));
        }
        self.settle_all(quotas, &change.counted);
    }

    /// Updates the ledger for the given quotas of each range, and for all reservations that overlap a `reported` range.
    fn settle_all(&mut self, mut quotas: BTreeMap<HashRange, BTreeSet<String>>, reported: &[HashRange]) {
        for open in self.reservations() {
            if reported.iter().any(|&counted| common(open.range, counted).is_some()) {
                quotas.entry(open.range).or_default().insert(open.quota.to_owned());
            }
        }
        self.counted += 1;
        for (range, quotas) in quotas {
            for quota in quotas {
                self.settle(range, &quota);
                self.check_bytes(&quota);
                self.index(quota);
            }
            if self.coverage.counted_report(range).is_some() {
                self.former.remove(&holder(range));
            } else {
                self.former.insert(holder(range));
            }
        }
        self.forget_former();
    }

    /// Updates `reserving` after the reservations of a quota may have changed.
    fn index(&mut self, quota: String) {
        if self.is_reserving(&quota) {
            self.reserving.insert(quota);
        } else {
            self.reserving.remove(&quota);
        }
    }

    fn is_reserving(&self, quota: &str) -> bool {
        self.ledger.account(quota).is_some_and(|account| account.reservations().next().is_some())
    }

    fn settle(&mut self, range: HashRange, quota: &str) {
        let Some(incarnation) = self.incarnation(quota) else { return };
        // Agents of an earlier incarnation of the quota are not counted.
        let used = self.coverage.counted_report(range).and_then(|report| report.used_of(quota, incarnation));
        let used = used.map_or(0, |used| used.used);
        // Each shard that owns a part of the range may have used some of the range's slots, so add them up.
        let mut spent = BTreeMap::<ReservationId, u64>::new();
        for of_part in self.coverage.overlapping(range).filter_map(|report| report.used_of(quota, incarnation)) {
            for (reservation, count) in &of_part.spent {
                *spent.entry(ReservationId(*reservation)).or_default() += count;
            }
        }
        let spent = spent.into_iter().collect();
        let time = Duration::from_millis(self.coverage.log_time(range));
        // This cannot fail: the quota was found above, and the report's index is higher than all earlier ones.
        let _ =
            self.ledger.settle(quota, incarnation, &holder(range), &Report { index: self.counted, time, used, spent });
    }

    /// Removes the holders in `former` from the ledger, unless slots are still reserved for them.
    fn forget_former(&mut self) {
        if self.former.is_empty() {
            return;
        }
        let reserved: BTreeSet<String> = self.reservations().map(|open| holder(open.range)).collect();
        let ledger = &mut self.ledger;
        self.former.retain(|former| {
            let is_reserved = reserved.contains(former);
            if !is_reserved {
                ledger.forget_holder(former);
            }
            is_reserved
        });
    }

    fn incarnation(&self, quota: &str) -> Option<Incarnation> {
        self.ledger.account(quota).map(quota::Account::incarnation)
    }

    fn reservations(&self) -> impl Iterator<Item = OpenReservation<'_>> {
        let accounts = self.reserving.iter().filter_map(|quota| Some((quota.as_str(), self.ledger.account(quota)?)));
        accounts.flat_map(|(quota, account)| {
            account.reservations().filter_map(move |(id, reservation)| {
                let range = range_of(reservation.holder())?;
                Some(OpenReservation { quota, id: id.0, range, use_by: millis(reservation.use_by()) })
            })
        })
    }

    /// The pending work of the shard that owns this range, with at most `max_deleted` deleted quotas.
    fn pending(&self, range: HashRange, max_deleted: usize) -> PendingWork {
        let is_open = |open: &OpenReservation<'_>| {
            common(open.range, range).is_some_and(|common| self.coverage.log_time(common) <= open.use_by)
        };
        let mut reservations: Vec<(u64, u64)> =
            self.reservations().filter(is_open).map(|open| (open.id, open.use_by)).collect();
        let unclean = self.tombstones.iter().filter(|(_, tombstone)| !tombstone.clean.covers(range));
        let deleted = unclean.take(max_deleted).map(|(incarnation, tombstone)| {
            // Ask the shard to report again after the deleted quota's slots have expired. Only such a report can mark
            // the shard's hashes as clean.
            if tombstone.use_by > 0 {
                reservations.push((0, tombstone.use_by));
            }
            (*incarnation, tombstone.quota.clone())
        });
        let deleted = deleted.collect();
        let last_reservation = self.ledger.last_number();
        PendingWork { reservations, deleted, is_awaited: self.coverage.is_awaiting(range), last_reservation }
    }

    fn entry(&self, quota: &str) -> Option<QuotaEntry> {
        let account = self.ledger.account(quota)?;
        let usage = account.usage();
        Some(QuotaEntry {
            incarnation: account.incarnation().0,
            limit: usage.limit,
            used: usage.used,
            reserved: usage.reserved,
            rate: self.rates.get(quota).copied(),
        })
    }

    fn names(&self, after: Option<&str>, limit: u32) -> Vec<String> {
        // No quota has an empty name.
        self.ledger
            .quotas_after(after.unwrap_or_default())
            .take(limit.min(MAX_LISTED) as usize)
            .map(str::to_owned)
            .collect()
    }
}

impl ShardReport {
    fn used_of(&self, quota: &str, incarnation: Incarnation) -> Option<&QuotaUse> {
        let order = |used: &QuotaUse| used.name().cmp(&(quota, incarnation.0));
        self.used.binary_search_by(order).ok().map(|at| &self.used[at])
    }
}

/// A reservation of the ledger.
struct OpenReservation<'a> {
    quota: &'a str,
    id: u64,
    /// The hashes for which the reservation is valid.
    range: HashRange,
    use_by: u64,
}

fn check_version(found: u32) -> Result<(), UpgradeError> {
    let known = QuotaGroup::VERSION;
    if (UNPAGED_VERSION..=known).contains(&found) { Ok(()) } else { Err(UpgradeError::UnknownVersion { found, known }) }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests;
