//! The shards of a cluster, as a search by fields sees them.

use std::time::Duration;

use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use raft_kv::{Hits, KeyHash, KvError, PrefixCursor};
use rafted_value::deadline_in;
use tokio::time::Instant;

use super::selected::{Examined, Round, Run, Shards};
use super::selection::{EncodedPage, EncodedQuery, Selection};
use crate::agents::replies::read_row;
use crate::agents::{Searches, left, unexpected_answer};
use crate::error::AgentError;
use crate::id::AgentId;
use crate::selecting::Source;
use crate::selecting::groups::Group;
use crate::state_machine::local_state::search_memory::Reservation;
use crate::stored::message::{AgentAnswer, AgentQuery};

/// A page with few matches ends after this time, or after a quarter of its timeout.
const PAGE_TIME: Duration = Duration::from_secs(1);
/// The number of given keys that are read at the same time, before the sizes of their answers are known.
const FIRST_READS: usize = 4;
/// Afterwards, up to this many keys are read at the same time, if their answers should fit into `READ_BYTES`.
const MAX_READS: usize = 64;
const READ_BYTES: usize = 1 << 20;
/// The first byte of a position among all agents. A hash or a key follows.
const AT_HASH: u8 = 0;
const AFTER_KEY: u8 = 1;

struct Cluster<'a> {
    searches: Searches<'a>,
    selection: &'a Selection,
    incarnation: u64,
    page_end: Instant,
    deadline: Instant,
}

impl<'a> Searches<'a> {
    pub(super) async fn selected_page(
        self,
        selection: &Selection,
        query: Option<EncodedQuery<'_>>,
    ) -> Result<EncodedPage, AgentError> {
        let cluster = self.searched_cluster(selection).await?;
        let caller = query.map(|(module, query)| module.check_query(query, &selection.caller)).transpose()?;
        Run::new(&cluster, selection, cluster.incarnation)?.page(query.zip(caller)).await
    }

    pub(super) async fn selected_count(self, selection: &Selection) -> Result<(u64, Option<String>), AgentError> {
        let cluster = self.searched_cluster(selection).await?;
        Run::new(&cluster, selection, cluster.incarnation)?.count().await
    }

    /// Groups all agents of a search.
    pub fn find_groups(self, selection: &'a Selection) -> impl Future<Output = Result<Vec<Group>, AgentError>> + Send {
        async move {
            let cluster = self.searched_cluster(selection).await?;
            Run::new(&cluster, selection, cluster.incarnation)?.groups().await
        }
        .boxed()
    }

    async fn searched_cluster(self, selection: &'a Selection) -> Result<Cluster<'a>, AgentError> {
        let (deadline, page_end) = (deadline_in(selection.timeout), deadline_in(PAGE_TIME.min(selection.timeout / 4)));
        let incarnation = self.searched_incarnation(selection, deadline).await?;
        Ok(Cluster { searches: self, selection, incarnation, page_end, deadline })
    }
}

impl Cluster<'_> {
    async fn in_index(&self, after: Option<&[u8]>, count: u32, query: AgentQuery) -> Result<Round, AgentError> {
        let Self { searches, selection, incarnation, deadline, .. } = *self;
        let search = raft_kv::Search { after: after.map(<[u8]>::to_vec), ..selection.range(incarnation)? };
        let attempt = || searches.search_index(search.clone(), count, Some(query.clone()));
        let Hits { hits, next } = searches.when_complete(selection, incarnation, deadline, attempt).await?;
        let examined = |hit: raft_kv::Hit| {
            let value = hit.term().get(size_of::<u64>()..).ok_or_else(unexpected_answer)?.to_vec();
            let (id, position) = (AgentId::from_stored(hit.key())?, hit.position().to_vec());
            Ok(Examined { id, position, value, answer: read_row(hit.answer.ok_or_else(unexpected_answer)?) })
        };
        Ok((hits.into_iter().map(examined).collect::<Result<_, AgentError>>()?, next))
    }

    async fn among_all(&self, after: Option<&[u8]>, count: u32, query: AgentQuery) -> Result<Round, AgentError> {
        let prefix = AgentId::prefix(&self.selection.quota, Some(&self.selection.module))?;
        let from = match after.and_then(<[u8]>::split_first) {
            None => Some(PrefixCursor::AtHash(KeyHash(0))),
            Some((&AT_HASH, hash)) => {
                hash.try_into().ok().map(u32::from_be_bytes).map(KeyHash).map(PrefixCursor::AtHash)
            }
            Some((_, key)) => str::from_utf8(key).ok().map(|key| PrefixCursor::AfterKey(format!("{prefix}{key}"))),
        };
        let from = from.ok_or_else(|| self.selection.wrong_cursor())?;
        let scan = self.searches.keyspace.scan_prefix(&prefix, query, from, count);
        let (keys, next) = scan.timeout(left(self.deadline)).await?;
        let after_key = |key: &str| [&[AFTER_KEY], key.strip_prefix(&prefix).unwrap_or(key).as_bytes()].concat();
        let examined = |(key, answer): (String, _)| {
            let id = AgentId::from_stored(&key)?;
            Ok(Examined { id, position: after_key(&key), value: Vec::new(), answer: read_row(answer) })
        };
        let next = next.map(|next| match next {
            PrefixCursor::AtHash(hash) => [&[AT_HASH][..], &hash.0.to_be_bytes()].concat(),
            PrefixCursor::AfterKey(key) => after_key(&key),
        });
        Ok((keys.into_iter().map(examined).collect::<Result<_, AgentError>>()?, next))
    }
}

impl Shards for Cluster<'_> {
    async fn examine(&self, after: Option<&[u8]>, count: u32, query: AgentQuery) -> Result<Round, AgentError> {
        match self.selection.select.source {
            Source::Index => self.in_index(after, count, query).await,
            _ => self.among_all(after, count, query).await,
        }
    }

    async fn ask(&self, ids: Vec<AgentId>, query: AgentQuery) -> Result<Vec<AgentAnswer>, AgentError> {
        let (keyspace, deadline) = (self.searches.keyspace.clone(), self.deadline);
        let ask = move |id: AgentId| {
            let request = keyspace.query(id.as_stored(), query.clone());
            async move {
                match request.timeout(left(deadline)).await {
                    Err(KvError::KeyNotFound { .. }) => Ok(AgentAnswer::NotFound { newer: false }),
                    answer => answer.map_err(AgentError::from),
                }
            }
        };
        let (mut answers, mut memory, mut ids) = (Vec::new(), self.reserve(), ids.into_iter());
        let (mut count, mut bytes, mut largest) = (FIRST_READS, 0, 1);
        while ids.len() > 0 {
            let some = Vec::from_iter(ids.by_ref().take(count));
            let mut asked = stream::iter(some).map(ask.clone()).buffered(count).boxed();
            loop {
                // A query that hangs must not cost the earlier answers.
                let wait = if answers.is_empty() { Duration::MAX } else { PAGE_TIME.min(left(deadline) / 2) };
                let Ok(next) = tokio::time::timeout(wait, asked.try_next()).await else { return Ok(answers) };
                let Some(answer) = next? else { break };
                let size = if let AgentAnswer::Answer(row) = &answer { row.len() } else { 0 };
                (bytes, largest) = (bytes + size, size.max(largest));
                answers.push(answer);
                if !memory.hold_page(bytes) {
                    return Ok(answers);
                }
            }
            count = (READ_BYTES / largest).clamp(1, MAX_READS);
        }
        Ok(answers)
    }

    fn reserve(&self) -> Reservation {
        self.searches.search_memory()
    }

    fn is_page_due(&self) -> bool {
        Instant::now() >= self.page_end
    }

    fn is_late(&self) -> bool {
        left(self.deadline) < self.selection.timeout / 10
    }
}
