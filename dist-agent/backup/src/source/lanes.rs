//! Reads the agents or keys of one keyspace from several shards at once, and returns them in the order of their
//! hashes. Each shard has a *lane*, with at most one request in flight. While users write to a shard, its lane rests
//! after each page for as long as that page has taken.

use std::collections::VecDeque;
use std::time::Duration;

use dist_agent_api::bodies::SavedValuesQuery;

use crate::Error;
use crate::nodes::{Nodes, RETRY_TIMEOUT, Reply, Request, unexpected};
use crate::points::Mark;
use crate::value_page::ValuePage;

const LANES_AT_ONCE: usize = 4;

/// A lane reads ahead until its pages have this size.
const MAX_WAITING_BYTES: usize = 8 << 20;

/// A page that has taken longer has mostly waited, such as for an election.
const MAX_REST: Duration = Duration::from_millis(100);

pub(super) struct Lanes<'a> {
    nodes: &'a dyn Nodes,
    keyspace: String,
    lanes: Vec<Lane>,
    /// The lane that has the next page.
    current: usize,
}

#[derive(Default)]
struct Lane {
    /// The request for the next page; `None` after the last one.
    next: Option<SavedValuesQuery>,
    /// When the request in flight was due to begin.
    began: Option<Duration>,
    /// The earliest time for the next request.
    rests_until: Duration,
    /// The shard's last version when the previous page was read.
    live_version: Option<u64>,
    /// The pages that wait, each with its size.
    pages: VecDeque<(ValuePage, usize)>,
    /// The mark for the next point, once a page has arrived.
    mark: Option<Mark>,
}

impl<'a> Lanes<'a> {
    /// `ends` has the last hash of each shard, and `known` the marks of the base.
    pub(super) fn new(
        nodes: &'a dyn Nodes,
        (checkpoint, keyspace): (&str, &str),
        ends: &[u32],
        known: &[Mark],
    ) -> Self {
        let (mut lanes, mut lower) = (Vec::new(), 0);
        for upper in ends.iter().copied().filter(|end| *end < u32::MAX).chain([u32::MAX]) {
            let (known_version, known_stamp) = known_in(known, lower, upper);
            let (checkpoint, keyspace) = (checkpoint.to_owned(), keyspace.to_owned());
            let next = SavedValuesQuery { checkpoint, keyspace, lower, upper, after: None, known_version, known_stamp };
            lanes.push(Lane { next: Some(next), ..Lane::default() });
            lower = upper.saturating_add(1);
        }
        Self { nodes, keyspace: keyspace.to_owned(), lanes, current: 0 }
    }

    pub(super) fn next_page(&mut self) -> Result<Option<ValuePage>, Error> {
        while let Some(lane) = self.lanes.get_mut(self.current) {
            let page = lane.pages.pop_front();
            let is_finished = lane.next.is_none();
            self.start_requests();
            match page {
                Some((page, _)) => return Ok(Some(page)),
                None if is_finished => self.current += 1,
                None => self.receive()?,
            }
        }
        Ok(None)
    }

    /// Returns the keyspace and its marks, after the last page.
    pub(super) fn marks(&self) -> (String, Vec<Mark>) {
        (self.keyspace.clone(), self.lanes.iter().filter_map(|lane| lane.mark).collect())
    }

    fn start_requests(&mut self) {
        for (at, lane) in self.lanes.iter_mut().enumerate().skip(self.current).take(LANES_AT_ONCE) {
            let has_room = lane.pages.iter().map(|(_, bytes)| bytes).sum::<usize>() < MAX_WAITING_BYTES;
            if let Some(query) = lane.next.as_ref().filter(|_| has_room && lane.began.is_none()) {
                let now = self.nodes.now();
                self.nodes.start(at as u64, Request::Values(query.clone()), lane.rests_until.saturating_sub(now));
                lane.began = Some(lane.rests_until.max(now));
            }
        }
    }

    fn receive(&mut self) -> Result<(), Error> {
        let (at, reply) = self.nodes.wait();
        let lane = self.lanes.get_mut(at as usize).ok_or_else(unexpected)?;
        let now = self.nodes.now();
        let took = now.saturating_sub(lane.began.take().unwrap_or(now));
        let mut query = lane.next.take().ok_or_else(unexpected)?;
        let reply = match reply {
            Err(error) if error.is_temporary() => self.nodes.ask(&Request::Values(query.clone()), RETRY_TIMEOUT),
            reply => reply,
        };
        let Reply::Bytes(bytes, _) = reply? else { return Err(unexpected()) };
        let page = ValuePage::from_bytes(&bytes)?;
        if lane.live_version.replace(page.live_version).is_some_and(|before| before != page.live_version) {
            lane.rests_until = now + took.min(MAX_REST);
        }
        // If the node had an outdated list of shards, a lane covers several of them.
        let mark = lane.mark.get_or_insert(Mark { upper: query.upper, version: page.last_version, stamp: page.stamp });
        mark.version = mark.version.min(page.last_version);
        (query.after, query.known_stamp) = (page.next.clone(), None);
        let is_finished = query.after.is_none() && page.upper >= query.upper;
        if query.after.is_none() {
            query.lower = page.upper.saturating_add(1);
        }
        lane.next = (!is_finished).then_some(query);
        lane.pages.push_back((page, bytes.len()));
        Ok(())
    }
}

/// A later reader must not get the answers to these requests.
impl Drop for Lanes<'_> {
    fn drop(&mut self) {
        self.lanes.iter().filter(|lane| lane.began.is_some()).for_each(|_| drop(self.nodes.wait()));
    }
}

/// Returns the version up to which the base has all values of a range, and the stamp that its shard had then.
fn known_in(marks: &[Mark], lower: u32, upper: u32) -> (u64, Option<u64>) {
    let [first, last] = [lower, upper].map(|hash| marks.partition_point(|mark| mark.upper < hash));
    let Some(overlapping) = marks.get(first..=last) else { return (0, None) };
    (overlapping.iter().map(|mark| mark.version).min().unwrap_or(0), Some(marks[first].stamp))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_merged_shard_is_compared_with_its_oldest_part() {
        let marks = [(9, 70), (19, 50), (u32::MAX, 90)].map(|(upper, version)| Mark { upper, version, stamp: version });
        for (lower, upper, version) in [(0, 9, 70), (0, 4, 70), (5, 10, 50), (20, u32::MAX, 90), (0, u32::MAX, 50)] {
            assert_eq!(known_in(&marks, lower, upper).0, version, "{lower} to {upper}");
        }
        assert_eq!(known_in(&[], 0, u32::MAX), (0, None));
    }
}
