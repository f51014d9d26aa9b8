//! Reports that list only the quotas whose usage has changed, and that are sent in pages. The quota group collects the
//! pages, and applies the report as a whole. So the report's log time never frees slots whose agents are still in a
//! later page.

use std::iter::Peekable;

use super::usage_by_hash::common;
use super::{QuotaUse, ShardReport};

/// The maximum number of quotas in a page. With the longest names, such a page has about 800 KB.
pub(crate) const QUOTAS_PER_PAGE: usize = 5_000;

rafted_value::messages! {
    /// A part of a report.
    #[derive(Eq)]
    pub(crate) struct ReportPage {
        /// A random number, which is the same in all pages of the report.
        id: u64,
        /// The number of quotas in the earlier pages.
        offset: u64,
        is_last: bool,
        /// If this is empty, the report lists all quotas that have agents in the shard. Otherwise, it lists the quotas
        /// that have changed since any of these earlier reports of the same tenure.
        pub(super) bases: Vec<ReportMark>,
        pub(super) report: ShardReport,
        /// The bytes of each quota in `report`. They move into the report when it is complete.
        bytes: Vec<u64>,
    }

    /// Identifies the state of a shard that a report describes. The index alone would not do, because a shard that is
    /// recovered without its majority may use an index again.
    #[derive(Copy, Eq)]
    pub(crate) struct ReportMark {
        pub(crate) index: u64,
        log_time: u64,
    }

    /// The reports whose last page has not arrived, each merged into one page. A tenure has at most one.
    #[derive(Default)]
    pub(crate) struct PartialReports {
        reports: Vec<ReportPage>,
    }
}

/// The result of adding a page.
pub(super) enum Collected {
    /// The report is complete.
    Whole(ReportPage),
    /// More pages follow.
    Partial,
    /// The earlier pages are missing.
    Gap,
}

impl ShardReport {
    pub(crate) fn mark(&self) -> ReportMark {
        ReportMark { index: self.index, log_time: self.log_time }
    }

    /// Divides the report into at least one page of at most `size` quotas.
    pub(crate) fn into_pages(mut self, id: u64, bases: &[ReportMark], size: usize) -> Vec<ReportPage> {
        let (mut left, mut pages) = (std::mem::take(&mut self.used).into_iter(), Vec::new());
        while pages.is_empty() || left.len() > 0 {
            let mut report = Self { used: left.by_ref().take(size).collect(), ..self.clone() };
            let bytes = report.used.iter_mut().map(|used| std::mem::take(&mut used.bytes)).collect();
            let (offset, is_last) = ((pages.len() * size) as u64, left.len() == 0);
            pages.push(ReportPage { id, offset, is_last, bases: bases.to_vec(), report, bytes });
        }
        pages
    }

    /// Returns the entries that turn this report into `later`. Both reports must list all quotas.
    pub(super) fn changes_to(&self, later: Vec<QuotaUse>) -> Vec<QuotaUse> {
        let (mut earlier, mut changes) = (self.used.iter().peekable(), Vec::new());
        for used in later {
            changes.extend(before(&mut earlier, &used).map(QuotaUse::emptied));
            if earlier.next_if(|earlier| earlier.name() == used.name()) != Some(&used) {
                changes.push(used);
            }
        }
        changes.extend(earlier.map(QuotaUse::emptied));
        changes
    }

    /// Takes over the position and the entries of `changes`.
    pub(super) fn update(&mut self, changes: Self) {
        (self.index, self.log_time) = (changes.index, changes.log_time);
        let mut new = Vec::new();
        for used in changes.used {
            match self.used.binary_search_by(|known| known.name().cmp(&used.name())) {
                Ok(at) => self.used[at] = used,
                Err(at) => new.push((at, used)),
            }
        }
        // Move each entry only once, however many are inserted before it.
        let Some(first) = new.first().map(|(at, _)| *at) else { return };
        let (mut rest, mut moved) = (self.used.split_off(first).into_iter(), first);
        for (at, used) in new {
            self.used.extend(rest.by_ref().take(at.saturating_sub(moved)));
            self.used.push(used);
            moved = at;
        }
        self.used.extend(rest);
    }
}

/// Takes the entries that are sorted before `end`.
fn before<'a>(
    entries: &mut Peekable<impl Iterator<Item = &'a QuotaUse>>,
    end: &QuotaUse,
) -> impl Iterator<Item = &'a QuotaUse> {
    std::iter::from_fn(move || entries.next_if(|entry| entry.name() < end.name()))
}

impl QuotaUse {
    /// The key by which a report is sorted.
    pub(crate) fn name(&self) -> (&str, u64) {
        (&self.quota, self.incarnation)
    }

    /// Whether the shard stores nothing of the quota. An ended agent may have bytes although it takes no slot.
    pub(super) fn is_empty(&self) -> bool {
        self.used == 0 && self.bytes == 0
    }

    fn emptied(&self) -> Self {
        Self { quota: self.quota.clone(), incarnation: self.incarnation, used: 0, spent: Vec::new(), bytes: 0 }
    }
}

impl PartialReports {
    pub(super) fn add(&mut self, mut page: ReportPage) -> Collected {
        let tenure = page.report.tenure;
        if page.offset == 0 {
            // The shard, or an earlier owner of its hashes, has given up any report that it had begun.
            self.reports.retain(|begun| {
                begun.report.tenure.since > tenure.since || common(begun.report.tenure.range, tenure.range).is_none()
            });
        } else {
            let continues = |begun: &ReportPage| begun.id == page.id && begun.report.used.len() as u64 == page.offset;
            let Some(at) = self.reports.iter().position(continues) else { return Collected::Gap };
            let mut begun = self.reports.remove(at);
            begun.report.used.append(&mut page.report.used);
            begun.bytes.append(&mut page.bytes);
            (page.report.used, page.bytes) = (begun.report.used, begun.bytes);
        }
        if page.is_last {
            page.report.used.iter_mut().zip(page.bytes.drain(..)).for_each(|(used, bytes)| used.bytes = bytes);
            return Collected::Whole(page);
        }
        self.reports.push(page);
        Collected::Partial
    }
}
