//! Unit tests of the quota group, and a randomized simulation in which shards split and merge, nodes crash, and reports
//! arrive late.

mod backups;
mod restores;
mod byte_limits;
mod formats;
mod pages;
mod replay_rules;
mod version_5;

use std::ops::Range;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::forms::UNPAGED_VERSION;

const QUOTA: &str = "acme";

fn at(group: &mut QuotaGroup, millis: u64, command: QuotaGroupCommand) -> QuotaGroupReply {
    match group.command_in(&Context::new(LogTime::from_millis(millis), 0, None), command) {
        QuotaGroupReply::Pending(pending) => {
            assert_eq!(pending.last_reservation, group.ledger.last_number());
            QuotaGroupReply::Pending(PendingWork { last_reservation: 0, ..pending })
        }
        reply => reply,
    }
}

fn put(group: &mut QuotaGroup, limit: Option<u64>) {
    assert_eq!(at(group, 0, QuotaGroupCommand::Put { quota: QUOTA.into(), limit, rate: None }), QuotaGroupReply::Done);
}

/// Returns the lower (0) or upper (1) half of the hash space. Most tests have one shard per half.
fn half(at: usize) -> HashRange {
    HashRange::divide(2)[at]
}

fn grant(range: HashRange, wanted: u64) -> QuotaGroupCommand {
    QuotaGroupCommand::Grant { quota: QUOTA.into(), range, wanted, holder_time: 0 }
}

/// A shard's usage of a quota: the quota's incarnation, its number of agents, and the slots taken from each
/// reservation. An incarnation distinguishes quotas that have had the same name. A slot is the right to create one
/// agent.
type Told<'a> = (u64, u64, &'a [(u64, u64)]);

fn report(range: HashRange, index: u64, log_time: u64, used: &[Told<'_>]) -> QuotaGroupCommand {
    report_since(0, range, index, log_time, used)
}

fn report_since(since: u64, range: HashRange, index: u64, log_time: u64, used: &[Told<'_>]) -> QuotaGroupCommand {
    let quota_use = |(incarnation, used, spent): &Told<'_>| QuotaUse {
        quota: QUOTA.into(),
        incarnation: *incarnation,
        used: *used,
        spent: spent.to_vec(),
        bytes: 0,
    };
    let used = used.iter().map(quota_use).collect();
    let tenure = Tenure { since, range };
    QuotaGroupCommand::Report(ShardReport { tenure, index, log_time, used, emptied: Vec::new() })
}

fn entry(group: &QuotaGroup) -> QuotaEntry {
    group.entry(QUOTA).unwrap()
}

#[test]
fn deleting_a_quota_or_putting_it_without_a_rate_removes_its_rate() {
    let mut group = QuotaGroup::default();
    let rate = Some(RateLimit { nanos_per_token: 5, max_tokens: 3 });
    for ends in [
        QuotaGroupCommand::Delete { quota: QUOTA.into() },
        QuotaGroupCommand::Put { quota: QUOTA.into(), limit: None, rate: None },
    ] {
        at(&mut group, 0, QuotaGroupCommand::Put { quota: QUOTA.into(), limit: None, rate });
        assert_eq!(entry(&group).rate, rate);
        at(&mut group, 0, ends);
        put(&mut group, None);
        assert_eq!(entry(&group).rate, None);
    }
}

#[test]
fn a_new_cluster_has_one_quota_which_can_be_deleted_like_any_other() {
    let mut group = QuotaGroup::first();
    let all = |group: &QuotaGroup| group.names(None, MAX_LISTED);
    assert_eq!((all(&group), group.entry(DEFAULT_QUOTA).unwrap().limit), (vec![DEFAULT_QUOTA.to_owned()], None));
    assert_eq!(at(&mut group, 0, QuotaGroupCommand::Delete { quota: DEFAULT_QUOTA.into() }), QuotaGroupReply::Done);
    assert_eq!(all(&group), Vec::<String>::new());
}

#[test]
fn an_unknown_quota_grants_nothing_and_cannot_be_deleted() {
    let mut group = QuotaGroup::default();
    assert_eq!(at(&mut group, 0, grant(half(0), 1)), QuotaGroupReply::NotFound);
    assert_eq!(at(&mut group, 0, QuotaGroupCommand::Delete { quota: QUOTA.into() }), QuotaGroupReply::NotFound);
    assert_eq!(group.query(QuotaGroupQuery::Get { quota: QUOTA.into() }), QuotaGroupAnswer::Quota(None));
}

#[test]
fn the_last_slot_is_granted_and_one_more_is_refused() {
    let mut group = QuotaGroup::default();
    put(&mut group, Some(3));
    let mut given = Vec::new();
    while let QuotaGroupReply::Granted { reservation, amount, .. } = at(&mut group, 10, grant(half(0), 100)) {
        given.push((reservation, amount));
    }
    assert_eq!(given.iter().map(|(_, amount)| amount).sum::<u64>(), 3);
    assert_eq!(at(&mut group, 10, grant(half(0), 1)), QuotaGroupReply::Held);
    let incarnation = entry(&group).incarnation;
    let reply = at(&mut group, 20, report(half(0), 7, 15, &[(incarnation, 3, &given)]));
    assert_eq!(reply, QuotaGroupReply::Pending(PendingWork { is_awaited: true, ..PendingWork::default() }));
    assert_eq!(at(&mut group, 20, grant(half(0), 1)), QuotaGroupReply::LimitReached { limit: 3, used: 3 });
}

#[test]
fn a_zero_limit_is_reached_at_once() {
    let mut group = QuotaGroup::default();
    put(&mut group, Some(0));
    assert_eq!(at(&mut group, 0, grant(half(0), 1)), QuotaGroupReply::LimitReached { limit: 0, used: 0 });
}

#[test]
fn an_unused_slot_is_freed_only_by_a_report_after_its_expiry() {
    let mut group = QuotaGroup::default();
    put(&mut group, Some(1));
    let QuotaGroupReply::Granted { use_by, reservation, .. } = at(&mut group, 1_000, grant(half(0), 1)) else {
        panic!()
    };
    assert_eq!(use_by, 1_000 + GRANT_LIFETIME.as_millis() as u64);
    let waiting = PendingWork { reservations: vec![(reservation, use_by)], ..PendingWork::default() };
    let rows: [(usize, u64, u64, PendingWork); 3] = [
        (1, 9, use_by + 1_000, PendingWork::default()),
        (0, 5, use_by, waiting),
        (0, 6, use_by + 1, PendingWork::default()),
    ];
    for (shard, index, log_time, pending) in rows {
        assert_eq!(
            at(&mut group, 2_000, grant(half(0), 1)),
            QuotaGroupReply::Held,
            "the slot must stay held before the report of shard {shard}"
        );
        let report = report(half(shard), index, log_time, &[]);
        assert_eq!(at(&mut group, 2_000, report), QuotaGroupReply::Pending(pending));
    }
    assert!(matches!(at(&mut group, 2_000, grant(half(0), 1)), QuotaGroupReply::Granted { .. }));
}

#[test]
fn a_shard_whose_clock_is_ahead_gets_slots_that_have_not_expired() {
    let mut group = QuotaGroup::default();
    put(&mut group, None);
    let ahead = QuotaGroupCommand::Grant { quota: QUOTA.into(), range: half(0), wanted: 1, holder_time: 90_000 };
    let QuotaGroupReply::Granted { use_by, .. } = at(&mut group, 1_000, ahead) else { panic!() };
    assert!(use_by > 90_000);
}

#[test]
fn a_late_report_changes_nothing() {
    let mut group = QuotaGroup::default();
    put(&mut group, None);
    let incarnation = entry(&group).incarnation;
    at(&mut group, 0, report(half(0), 8, 80, &[(incarnation, 5, &[])]));
    at(&mut group, 0, report(half(0), 7, 70, &[]));
    assert_eq!(entry(&group).used, 5);
    at(&mut group, 0, report(half(0), 9, 90, &[]));
    assert_eq!(entry(&group).used, 0, "a quota that a report leaves out has no agents in that shard");
}

#[test]
fn a_recreated_quota_does_not_count_its_old_agents() {
    let mut group = QuotaGroup::default();
    put(&mut group, Some(10));
    let old = entry(&group).incarnation;
    at(&mut group, 0, report(half(0), 1, 10, &[(old, 4, &[])]));
    at(&mut group, 0, QuotaGroupCommand::Delete { quota: QUOTA.into() });
    put(&mut group, Some(10));
    let new = entry(&group).incarnation;
    assert!(new > old);
    at(&mut group, 0, report(half(0), 2, 20, &[(old, 4, &[]), (new, 1, &[])]));
    assert_eq!(entry(&group).used, 1);
    at(&mut group, 0, report(half(0), 3, 30, &[(old, 4, &[])]));
    assert_eq!(entry(&group).used, 0);
}

#[test]
fn a_tombstone_stays_until_all_hashes_are_clean_after_its_slots_expired() {
    let mut group = QuotaGroup::default();
    put(&mut group, Some(10));
    let incarnation = entry(&group).incarnation;
    let QuotaGroupReply::Granted { use_by, .. } = at(&mut group, 0, grant(half(0), 1)) else { panic!() };
    at(&mut group, 0, QuotaGroupCommand::Delete { quota: QUOTA.into() });
    let clean = |shard, index, log_time| {
        let (tenure, emptied) = (Tenure { since: 0, range: half(shard) }, vec![incarnation]);
        QuotaGroupCommand::Report(ShardReport { tenure, index, log_time, used: Vec::new(), emptied })
    };
    let waiting = PendingWork {
        reservations: vec![(0, use_by)],
        deleted: vec![(incarnation, QUOTA.to_owned())],
        ..PendingWork::default()
    };
    assert_eq!(at(&mut group, 0, clean(0, 1, use_by)), QuotaGroupReply::Pending(waiting));
    assert_eq!(at(&mut group, 0, clean(0, 2, use_by + 1)), QuotaGroupReply::Pending(PendingWork::default()));
    assert_eq!(group.tombstones.len(), 1);
    at(&mut group, 0, clean(1, 1, use_by + 1));
    assert_eq!(group.tombstones, BTreeMap::new());
}

#[test]
fn agents_that_move_are_neither_missed_nor_counted_twice() {
    let mut group = QuotaGroup::default();
    put(&mut group, Some(5));
    let incarnation = entry(&group).incarnation;
    let whole = report(HashRange::ALL, 9, 90, &[(incarnation, 5, &[])]);
    at(&mut group, 100, whole.clone());
    let awaited = PendingWork { is_awaited: true, ..PendingWork::default() };
    let pending = |group: &QuotaGroup| PendingWork { last_reservation: 0, ..group.pending(half(1), 1) };
    assert_eq!(pending(&group), awaited, "a new shard must report even if it has no agents");
    at(&mut group, 100, report_since(7, half(0), 11, 110, &[(incarnation, 2, &[])]));
    assert_eq!(entry(&group).used, 5, "the old count stays until both halves of the split shard report");
    assert_eq!(at(&mut group, 100, grant(half(0), 1)), QuotaGroupReply::Held, "the other half's report may free slots");
    at(&mut group, 100, report_since(7, half(1), 3, 110, &[(incarnation, 2, &[])]));
    assert_eq!(entry(&group).used, 4, "the reports of both halves replace the old count");
    at(&mut group, 100, whole);
    assert_eq!(entry(&group).used, 4, "a late report from before the split is ignored");
    at(&mut group, 100, report_since(8, HashRange::ALL, 5, 120, &[(incarnation, 3, &[])]));
    assert_eq!(entry(&group).used, 3);
    assert!(group.former.is_empty(), "the ledger must forget the halves after the merge");
}

#[test]
fn a_slot_stays_reserved_until_all_shards_of_its_range_report_after_its_expiry() {
    let mut group = QuotaGroup::default();
    put(&mut group, Some(2));
    let incarnation = entry(&group).incarnation;
    let [(taken, use_by), (left, _)] = std::array::from_fn(|_| {
        let reply = at(&mut group, 0, grant(HashRange::ALL, 1));
        let QuotaGroupReply::Granted { reservation, use_by, .. } = reply else { panic!("{reply:?}") };
        (reservation, use_by)
    });
    at(&mut group, 0, report_since(7, half(0), 1, use_by + 1, &[]));
    assert_eq!(at(&mut group, 0, grant(half(0), 1)), QuotaGroupReply::Held);
    at(&mut group, 0, report_since(7, half(1), 1, use_by, &[(incarnation, 1, &[(taken, 1)])]));
    assert_eq!((entry(&group).used, entry(&group).reserved), (1, 1));
    assert_eq!(group.pending(half(1), 1).reservations, [(left, use_by)]);
    at(&mut group, 0, report_since(7, half(1), 2, use_by + 1, &[(incarnation, 1, &[])]));
    assert_eq!((entry(&group).used, entry(&group).reserved), (1, 0));
    assert!(group.former.is_empty());
}

#[test]
fn the_slots_used_by_all_shards_of_a_range_are_added() {
    let mut group = QuotaGroup::default();
    put(&mut group, Some(16));
    let incarnation = entry(&group).incarnation;
    let reply = at(&mut group, 0, grant(HashRange::ALL, 2));
    let QuotaGroupReply::Granted { reservation, amount: 2, .. } = reply else { panic!("{reply:?}") };
    for (shard, expected) in [(0, (1, 1)), (1, (2, 0))] {
        at(&mut group, 0, report_since(7, half(shard), 1, 1, &[(incarnation, 1, &[(reservation, 1)])]));
        assert_eq!((entry(&group).used, entry(&group).reserved), expected);
    }
}

#[test]
fn names_are_listed_in_order_by_pages() {
    let mut group = QuotaGroup::default();
    for quota in ["c", "a", "b"] {
        at(&mut group, 0, QuotaGroupCommand::Put { quota: quota.into(), limit: None, rate: None });
    }
    let list =
        |after: Option<&str>, limit| group.query(QuotaGroupQuery::List { after: after.map(str::to_owned), limit });
    assert_eq!(list(None, 2), QuotaGroupAnswer::Names(vec!["a".into(), "b".into()]));
    assert_eq!(list(Some("b"), 2), QuotaGroupAnswer::Names(vec!["c".into()]));
}

#[test]
fn the_quota_group_is_unchanged_after_encoding_and_decoding() {
    let mut group = QuotaGroup::default();
    put(&mut group, Some(10));
    at(&mut group, 0, grant(half(0), 4));
    at(&mut group, 0, report_since(3, half(1), 1, 1, &[]));
    at(&mut group, 0, QuotaGroupCommand::Put { quota: "gone".into(), limit: None, rate: None });
    at(&mut group, 0, QuotaGroupCommand::Delete { quota: "gone".into() });
    group.term_changes = TermChanges::default();
    for version in [UNPAGED_VERSION, QuotaGroup::VERSION] {
        assert_eq!(restored(&group, version), group);
    }
}

fn pieces(group: &QuotaGroup) -> Vec<Vec<u8>> {
    let mut pieces = Vec::new();
    group.write_pieces(&mut PieceWriter::to_list(&mut pieces)).unwrap();
    pieces
}

/// Each version has only added pieces, so an older one reads the first of today's pieces.
fn restored(group: &QuotaGroup, version: u32) -> QuotaGroup {
    QuotaGroup::read_pieces(version, &mut PieceReader::of_list(&mut pieces(group).into_iter())).unwrap()
}

/// The number of equal parts into which the simulation divides the hash space. Each shard owns whole parts.
const PARTS: u32 = 16;

/// The simulated cluster. Shards have separate clocks, and split and merge. Nodes reserve slots and crash. Reports are
/// late, lost or out of order. Agents are created and deleted.
struct World {
    seed: u64,
    random: StdRng,
    group: QuotaGroup,
    now: u64,
    limit: u64,
    /// The shards, in the order of their hash ranges.
    shards: Vec<Shard>,
    /// The sequence number of the last split or merge.
    workflow: u64,
    /// The slots that nodes hold.
    held: Vec<Held>,
    /// Reports that were sent, and have not arrived.
    reports: Vec<QuotaGroupCommand>,
    fault: Option<Fault>,
}

/// A bug that is injected into the shards, to check that the simulation detects it.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Fault {
    /// A shard accepts expired slots.
    IgnoresTime,
    /// A shard reports its usage during a split. The report covers the shard's old range, but omits the agents that
    /// have already moved.
    TellsOfLess,
}

#[derive(Debug, Clone, Default)]
struct Shard {
    parts: Range<u32>,
    since: u64,
    /// Set while this shard is being split: the split's sequence number, and the parts that this shard had before the
    /// split. The parts that are split off already belong to the new shard.
    leaving: Option<(u64, Range<u32>)>,
    index: u64,
    log_time: u64,
    /// One pair per existing agent: the part that contains the hash of the agent's key, and the reservation that the
    /// agent's slot came from.
    agents: Vec<(u32, u64)>,
    /// The last report that was sent, with the usage of all quotas.
    sent: Option<ShardReport>,
}

/// The slots of one grant.
#[derive(Debug, Clone)]
struct Held {
    parts: Range<u32>,
    reservation: u64,
    incarnation: u64,
    use_by: u64,
    left: u64,
    filled: u64,
}

fn hashes(parts: &Range<u32>) -> HashRange {
    let all = HashRange::divide(PARTS);
    HashRange::new(all[parts.start as usize].lower(), all[parts.end as usize - 1].upper()).unwrap()
}

impl World {
    fn new(seed: u64, fault: Option<Fault>) -> World {
        let mut random = StdRng::seed_from_u64(seed);
        let mut group = QuotaGroup::default();
        let limit = random.random_range(1..30);
        put(&mut group, Some(limit));
        let shards = [0..5, 5..10, 10..PARTS].map(|parts| Shard { parts, ..Shard::default() }).to_vec();
        let (held, reports) = (Vec::new(), Vec::new());
        World { seed, random, group, now: 0, limit, shards, workflow: 0, held, reports, fault }
    }

    fn active(&self) -> u64 {
        self.shards.iter().map(|shard| shard.agents.len() as u64).sum()
    }

    fn step(&mut self) {
        match self.random.random_range(0..28) {
            0..6 => self.take_grant(),
            6..10 => self.activate(),
            10 => self.crash(),
            11 => self.release(),
            12 => self.deactivate(),
            13..17 => self.send_report(),
            17..21 => self.deliver(),
            21 => self.split(),
            22 => self.merge(),
            23..25 => self.finish_move(),
            _ => self.pass_time(),
        }
    }

    /// Requests slots, mostly for the parts of one shard. Sometimes the range is random, as if the node had a stale
    /// routing table.
    fn take_grant(&mut self) {
        let shard = self.random.random_range(0..self.shards.len());
        let mut parts = self.shards[shard].parts.clone();
        if self.random.random_bool(0.3) {
            let start = self.random.random_range(0..PARTS);
            parts = start..self.random.random_range(start..PARTS) + 1;
        }
        let command = grant(hashes(&parts), self.random.random_range(1..12));
        let reply = at(&mut self.group, self.now, command);
        if let QuotaGroupReply::Granted { incarnation, reservation, amount, use_by } = reply {
            self.held.push(Held { parts, reservation, incarnation, use_by, left: amount, filled: 0 });
        }
    }

    /// A command with a slot arrives at its shard, perhaps late.
    fn activate(&mut self) {
        if self.held.is_empty() {
            return;
        }
        let chosen = self.random.random_range(0..self.held.len());
        let held = &mut self.held[chosen];
        let part = self.random.random_range(held.parts.clone());
        let shard = self.shards.iter_mut().find(|shard| shard.parts.contains(&part)).unwrap();
        shard.index += 1;
        if held.left > 0 && (self.fault == Some(Fault::IgnoresTime) || shard.log_time <= held.use_by) {
            held.left -= 1;
            held.filled += 1;
            shard.agents.push((part, held.reservation));
        }
    }

    /// Moves the upper parts of a shard's range to a new shard. The split stays in progress at the old shard until
    /// `finish_move` is called.
    fn split(&mut self) {
        let chosen = self.random.random_range(0..self.shards.len());
        let shard = &mut self.shards[chosen];
        if shard.leaving.is_some() || shard.parts.len() < 2 {
            return;
        }
        self.workflow += 1;
        let border = self.random.random_range(shard.parts.start + 1..shard.parts.end);
        let (went, stayed) = shard.agents.iter().partition(|(part, _)| *part >= border);
        let new = Shard {
            parts: border..shard.parts.end,
            since: self.workflow,
            leaving: None,
            index: 1,
            log_time: shard.log_time,
            agents: went,
            sent: None,
        };
        shard.agents = stayed;
        shard.leaving = Some((self.workflow, shard.parts.clone()));
        shard.parts.end = border;
        self.shards.insert(chosen + 1, new);
    }

    /// Merges a shard into its neighbour with the lower hashes.
    fn merge(&mut self) {
        let chosen = self.random.random_range(0..self.shards.len());
        let both = self.shards.get(chosen..chosen + 2);
        if both.is_none_or(|both| both.iter().any(|shard| shard.leaving.is_some())) {
            return;
        }
        let gone = self.shards.remove(chosen + 1);
        let shard = &mut self.shards[chosen];
        self.workflow += 1;
        shard.since = self.workflow;
        shard.parts.end = gone.parts.end;
        shard.agents.extend(gone.agents);
        (shard.index, shard.log_time) = (shard.index + 1, shard.log_time.max(gone.log_time));
    }

    fn finish_move(&mut self) {
        for shard in &mut self.shards {
            if let Some((workflow, _)) = shard.leaving.take() {
                (shard.since, shard.index) = (workflow, shard.index + 1);
            }
        }
    }

    fn crash(&mut self) {
        if !self.held.is_empty() {
            let lost = self.random.random_range(0..self.held.len());
            self.held.swap_remove(lost);
        }
    }

    fn release(&mut self) {
        if let Some(held) = self.held.pop() {
            let Held { incarnation, reservation, filled, .. } = held;
            let command = QuotaGroupCommand::Release { quota: QUOTA.into(), incarnation, reservation, filled };
            at(&mut self.group, self.now, command);
        }
    }

    fn deactivate(&mut self) {
        let chosen = self.random.random_range(0..self.shards.len());
        let shard = &mut self.shards[chosen];
        shard.index += 1;
        shard.agents.pop();
    }

    /// Returns the shard's report, or `None` while the shard is being split.
    fn shard_report(&self, shard: usize) -> Option<ShardReport> {
        let Shard { index, log_time, since, ref parts, ref leaving, ref agents, .. } = self.shards[shard];
        if leaving.is_some() && self.fault != Some(Fault::TellsOfLess) {
            return None;
        }
        let owned = leaving.as_ref().map_or(parts, |(_, before)| before);
        let mut spent = BTreeMap::<u64, u64>::new();
        for (_, reservation) in agents {
            *spent.entry(*reservation).or_default() += 1;
        }
        let incarnation = entry(&self.group).incarnation;
        let used = QuotaUse {
            quota: QUOTA.into(),
            incarnation,
            used: agents.len() as u64,
            spent: spent.into_iter().collect(),
            bytes: 0,
        };
        let used = if agents.is_empty() { Vec::new() } else { vec![used] };
        let tenure = Tenure { since, range: hashes(owned) };
        Some(ShardReport { tenure, index, log_time, used, emptied: Vec::new() })
    }

    /// Sends a report as an earlier release does, or as a page. A page lists all quotas, or the changes since the
    /// shard's last report, which may not have arrived.
    fn send_report(&mut self) {
        let shard = self.random.random_range(0..self.shards.len());
        let Some(mut report) = self.shard_report(shard) else { return };
        let earlier = self.shards[shard].sent.replace(report.clone()).filter(|sent| sent.tenure == report.tenure);
        if self.random.random_bool(0.2) {
            return self.reports.push(QuotaGroupCommand::Report(report));
        }
        let base = earlier.filter(|_| self.random.random_bool(0.7)).map(|earlier| {
            report.used = earlier.changes_to(std::mem::take(&mut report.used));
            earlier.mark()
        });
        let pages = report.into_pages(0, base.as_slice(), QUOTAS_PER_PAGE).into_iter();
        self.reports.extend(pages.map(|page| QuotaGroupCommand::ReportPage(Box::new(page))));
    }

    fn deliver(&mut self) {
        if !self.reports.is_empty() {
            let chosen = self.random.random_range(0..self.reports.len());
            // In 30 % of the cases, keep the report in the queue, so that it can be delivered again.
            let report = if self.random.random_bool(0.3) {
                self.reports[chosen].clone()
            } else {
                self.reports.swap_remove(chosen)
            };
            at(&mut self.group, self.now, report);
        }
    }

    fn pass_time(&mut self) {
        self.now += self.random.random_range(0..4_000);
        for shard in 0..self.shards.len() {
            // Each shard has its own log time, which is behind the quota group's time, or a little ahead of it.
            let to = (self.now + 300).saturating_sub(self.random.random_range(0..3_000));
            let shard = &mut self.shards[shard];
            shard.log_time = shard.log_time.max(to);
            shard.index += 1;
        }
    }

    /// Checks that the active agents plus the slots that are still usable do not exceed the limit.
    fn check(&self) {
        let can_take = |held: &&Held| {
            let shares = |shard: &&Shard| shard.parts.start < held.parts.end && held.parts.start < shard.parts.end;
            self.shards.iter().filter(shares).any(|shard| shard.log_time <= held.use_by)
        };
        let held: u64 = self.held.iter().filter(can_take).map(|held| held.left).sum();
        let (seed, active, limit) = (self.seed, self.active(), self.limit);
        assert!(active + held <= limit, "seed {seed}: {active} active, {held} slots held, of {limit}");
    }

    /// Advances the clocks until all slots have expired, and makes every shard report. Then checks that the group
    /// grants all `limit - active` free slots, and no more.
    fn settle_and_fill(&mut self) {
        self.held.clear();
        self.finish_move();
        self.now += 60_000;
        for shard in 0..self.shards.len() {
            self.shards[shard].log_time = self.now;
            self.shards[shard].index += 1;
            let report = self.shard_report(shard).unwrap();
            at(&mut self.group, self.now, QuotaGroupCommand::Report(report));
        }
        let seed = self.seed;
        assert_eq!(entry(&self.group).used, self.active(), "seed {seed}");
        assert_eq!(entry(&self.group).reserved, 0, "seed {seed}");
        assert!(self.group.former.is_empty(), "seed {seed}");
        for _ in self.active()..self.limit {
            let reply = at(&mut self.group, self.now, grant(hashes(&(0..1)), 1));
            assert!(matches!(reply, QuotaGroupReply::Granted { amount: 1, .. }), "seed {seed}: {reply:?}");
        }
        let one_more = at(&mut self.group, self.now, grant(hashes(&(0..1)), 1));
        assert!(!matches!(one_more, QuotaGroupReply::Granted { .. }), "seed {seed}: {one_more:?}");
    }
}

#[test]
fn a_limit_is_never_exceeded_and_its_last_slot_is_granted_despite_faults() {
    for seed in 0..300 {
        let mut world = World::new(seed, None);
        for _ in 0..400 {
            world.step();
            world.check();
        }
        world.settle_and_fill();
    }
}

#[test]
fn the_simulation_finds_shards_that_ignore_expiry_or_report_too_few_agents() {
    for fault in [Fault::IgnoresTime, Fault::TellsOfLess] {
        let found = (0..300).any(|seed| {
            let mut world = World::new(seed, Some(fault));
            (0..400).any(|_| {
                world.step();
                world.active() > world.limit
            })
        });
        assert!(found, "the simulation must detect the injected fault {fault:?}");
    }
}
