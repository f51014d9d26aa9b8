//! Runs a search that names fields or keys, or covers all agents. Clusters and `TestAgents` share this code, and differ
//! only in their [`Shards`].
//!
//! The search proceeds in *rounds*. Each examines some agents, and ends at a position from which the next one continues.

use std::cmp::Ordering;

use dist_agent_api::RefusalReason;
use raft_kv::limits::MAX_KEYS_PER_REQUEST;
use rafted_value::{decode, encode_to_vec};

use super::selection::{EncodedAnswer, EncodedPage, EncodedQuery, FoundPage, FoundRow, Selection};
use crate::agents::replies::{answered, too_large_for_page};
use crate::agents::{invalid, other_version, unexpected_answer};
use crate::caller::Caller;
use crate::error::AgentError;
use crate::id::AgentId;
use crate::selecting::groups::{Group, Grouping};
use crate::selecting::plan::{Planner, is_ordered};
use crate::selecting::reading::quoted;
use crate::selecting::scalar::Scalar;
use crate::selecting::{MAX_EXAMINED_AGENTS, MAX_SEARCHED_KEYS, Shape, Source, WHOLE_STATE};
use crate::state_machine::local_state::search_memory::Reservation;
use crate::stored::message::{AgentAnswer, AgentQuery, SelectQuery, Selected, UserQuery};

/// The memory that a returned field needs beside its text.
const FIELD_OVERHEAD_BYTES: usize = 16;
/// Texts are sorted by this many bytes at their beginning, so that a cursor fits into a URL.
const SORTED_TEXT_BYTES: usize = 256;

/// An agent that a round has examined.
pub(crate) struct Examined {
    pub(crate) id: AgentId,
    pub(crate) position: Vec<u8>,
    /// Its value in the index, if the search has one.
    pub(crate) value: Vec<u8>,
    pub(crate) answer: Result<AgentAnswer, AgentError>,
}

/// The agents of a round, and the position at which it has ended. That is `None` after the last round.
pub(crate) type Round = (Vec<Examined>, Option<Vec<u8>>);

/// The place where the agents are.
pub(crate) trait Shards {
    /// Sends the query to at most `count` agents of the index, or of all agents, that follow the position `after`.
    async fn examine(&self, after: Option<&[u8]>, count: u32, query: AgentQuery) -> Result<Round, AgentError>;
    /// Sends the query to these agents in turn. May stop early, but not before the first answer.
    async fn ask(&self, ids: Vec<AgentId>, query: AgentQuery) -> Result<Vec<AgentAnswer>, AgentError>;
    /// Returns an empty reservation in the memory for searches.
    fn reserve(&self) -> Reservation;
    /// Whether a page should end with the rows that it has.
    fn is_page_due(&self) -> bool;
    /// Whether a further round would probably miss the deadline.
    fn is_late(&self) -> bool;
}

/// An agent that meets all conditions.
struct Match {
    id: AgentId,
    position: Vec<u8>,
    value: Vec<u8>,
    fields: Vec<String>,
    answer: EncodedAnswer,
}

/// The values by which a row is sorted, and then its key and its value in the index.
type Place = (Vec<Scalar>, String, Vec<u8>);

/// The user's query, with its caller, and with the version and the bytes that are sent.
type Asked<'a> = (EncodedQuery<'a>, &'a Caller, (u32, Vec<u8>));

/// One request.
pub(crate) struct Run<'a, S> {
    shards: &'a S,
    selection: &'a Selection,
    incarnation: u64,
    planner: Planner<'a>,
    query: Option<Asked<'a>>,
    examined: u64,
    memory: Reservation,
}

impl<'a, S: Shards> Run<'a, S> {
    pub(crate) fn new(shards: &'a S, selection: &'a Selection, incarnation: u64) -> Result<Self, AgentError> {
        selection.check_limit()?;
        if let Source::Keys(keys) = &selection.select.source
            && keys.len() > MAX_SEARCHED_KEYS
        {
            let reason = format!("{} keys were given, and at most {MAX_SEARCHED_KEYS} are allowed", keys.len());
            return Err(invalid(&selection.module, reason));
        }
        if selection.is_reverse && (selection.select.source != Source::Index || selection.select.order.is_some()) {
            let reason = "`reverse` applies to the order of an index: use `order`, with a `-`";
            return Err(invalid(&selection.module, reason.to_owned()));
        }
        let planner = Planner::new(&selection.select).map_err(|reason| invalid(&selection.module, reason))?;
        let memory = shards.reserve();
        memory.check()?;
        Ok(Self { shards, selection, incarnation, planner, query: None, examined: 0, memory })
    }

    pub(crate) async fn page(
        mut self,
        query: Option<(EncodedQuery<'a>, &'a Caller)>,
    ) -> Result<EncodedPage, AgentError> {
        let Selection { select, limit, .. } = self.selection;
        for name in &select.fields {
            self.planner.returning(name).map_err(|reason| self.invalid(reason))?;
        }
        let query =
            query.map(|(query @ (module, bytes), caller)| (query, caller, (module.query_version(), bytes.to_vec())));
        let (rows, next) = match &select.order {
            Some(order) => {
                let (rows, next) = self.top(order).await?;
                self.query = query;
                if self.query.is_some() { self.with_answers(rows, next).await? } else { (rows, next) }
            }
            None => {
                self.query = query;
                self.first(*limit as usize).await?
            }
        };
        let row = |Match { id, value, fields, answer, .. }| FoundRow {
            id,
            value,
            answer,
            fields: object(&select.fields, fields).map(String::into_boxed_str),
        };
        Ok(FoundPage { rows: rows.into_iter().map(row).collect(), next: self.cursor(next) })
    }

    /// Counts the matches until the page is due.
    pub(crate) async fn count(mut self) -> Result<(u64, Option<String>), AgentError> {
        let (mut count, mut after) = (0, self.selection.start(self.incarnation)?);
        loop {
            let (found, next) = self.round(after.as_deref(), MAX_KEYS_PER_REQUEST).await?;
            (count, after) = (count + found.len() as u64, next);
            if after.is_none() || self.shards.is_page_due() {
                return Ok((count, self.cursor(after)));
            }
        }
    }

    pub(crate) async fn groups(mut self) -> Result<Vec<Group>, AgentError> {
        let grouping = Grouping::new(&self.selection.select, &mut self.planner);
        let (mut grouping, mut after) = (grouping.map_err(|reason| self.invalid(reason))?, None);
        loop {
            let (found, next) = self.round_of_all(after.as_deref()).await?;
            for Match { id, fields, .. } in found {
                match grouping.read(&fields) {
                    Ok(values) => grouping.add(values).map_err(|reason| self.invalid(reason))?,
                    Err(reason) => self.skip(&id, &reason)?,
                }
                self.memory.hold_report(grouping.bytes()).map_err(|limit| self.invalid(grouping.too_large(limit)))?;
                self.memory.check()?;
            }
            after = next;
            if after.is_none() {
                return Ok(grouping.finish());
            }
        }
    }

    /// Returns the first matches in the order of the source. Each round examines twice as many agents as the last.
    async fn first(&mut self, limit: usize) -> Result<(Vec<Match>, Option<Vec<u8>>), AgentError> {
        let (mut rows, mut bytes, mut after) = (Vec::new(), 0, self.selection.start(self.incarnation)?);
        let mut count = limit as u32;
        loop {
            let (found, next) = match self.round(after.as_deref(), count).await {
                // A query that hangs must not cost the rows of earlier rounds.
                Err(_) if !rows.is_empty() && self.shards.is_late() => return Ok((rows, after)),
                round => round?,
            };
            let mut found = found.into_iter();
            while let Some(row) = found.next() {
                bytes += row.bytes();
                if rows.len() + 1 == limit || !self.memory.hold_page(bytes) {
                    let next = if found.len() > 0 { Some(row.position.clone()) } else { next };
                    rows.push(row);
                    return Ok((rows, next));
                }
                rows.push(row);
            }
            (after, count) = (next, (2 * count).min(MAX_KEYS_PER_REQUEST));
            if after.is_none() || self.shards.is_page_due() {
                return Ok((rows, after));
            }
        }
    }

    /// Examines all agents, and keeps the first matches in this order that follow the cursor.
    async fn top(&mut self, order: &'a str) -> Result<(Vec<Match>, Option<Vec<u8>>), AgentError> {
        let mut keys: Vec<(usize, &Shape, bool)> = Vec::new();
        for given in order.split(',').map(str::trim) {
            let name = given.strip_prefix('-').unwrap_or(given);
            let (position, shape) = self.planner.returning(name).map_err(|reason| self.invalid(reason))?;
            if !is_ordered(shape) {
                return Err(self.invalid(format!("{name:.100} is {}, which has no order", shape.name())));
            }
            keys.push((position, shape, name != given));
        }
        let compare = |one: &Place, other: &Place| {
            let by_key = |((one, other), key): ((&Scalar, &Scalar), &(_, _, bool))| one.rank(other, key.2);
            let first = one.0.iter().zip(&other.0).zip(&keys).map(by_key).find(|order| order.is_ne());
            first.unwrap_or_else(|| (&one.1, &one.2).cmp(&(&other.1, &other.2)))
        };
        let start = self.selection.start(self.incarnation)?.map(|bytes| decode::<Place>(&bytes));
        let start = start.transpose().map_err(|_| self.selection.wrong_cursor())?;
        // No row at or after `end` belongs to the page.
        let (mut rows, mut bytes, mut end, mut after) = (Vec::<(Place, Match)>::new(), 0, None::<Place>, None);
        loop {
            let (found, next) = self.round_of_all(after.as_deref()).await?;
            for row in found {
                let values = keys.iter().map(|(at, shape, _)| {
                    Scalar::read_in(shape, row.fields.get(*at)?, &self.planner.zone).map(shortened)
                });
                let Some(values) = values.collect() else {
                    self.skip(&row.id, "a field of its order does not fit its type")?;
                    continue;
                };
                let place = (values, row.id.key().to_owned(), row.value.clone());
                let is = |bound: &Option<Place>, side| bound.as_ref().is_none_or(|it| compare(&place, it) == side);
                if is(&start, Ordering::Greater) && is(&end, Ordering::Less) {
                    bytes += row.bytes();
                    rows.insert(rows.partition_point(|(other, _)| compare(other, &place).is_lt()), (place, row));
                }
                while (rows.len() > self.selection.limit as usize || (!self.memory.hold_page(bytes) && rows.len() > 1))
                    && let Some((place, dropped)) = rows.pop()
                {
                    (bytes, end) = (bytes - dropped.bytes(), Some(place));
                }
            }
            after = next;
            if after.is_none() {
                let placed = |(place, row)| encode_to_vec(&place).map(|position| Match { position, ..row });
                let rows =
                    rows.into_iter().map(placed).collect::<Result<Vec<_>, _>>().map_err(|_| unexpected_answer())?;
                let next = rows.last().filter(|_| end.is_some()).map(|row| row.position.clone());
                return Ok((rows, next));
            }
        }
    }

    /// Reads these rows again, with their answers. Those that no longer match are dropped. Large answers end the
    /// page early.
    async fn with_answers(
        &mut self,
        rows: Vec<Match>,
        next: Option<Vec<u8>>,
    ) -> Result<(Vec<Match>, Option<Vec<u8>>), AgentError> {
        loop {
            let answers = self.shards.ask(rows.iter().map(|row| row.id.clone()).collect(), self.sent(false)?).await?;
            let last = rows.iter().take(answers.len()).next_back().filter(|_| answers.len() < rows.len());
            let again = rows.iter().zip(answers).map(|(row, answer)| Examined {
                id: row.id.clone(),
                position: Vec::new(),
                value: row.value.clone(),
                answer: Ok(answer),
            });
            if let Some(found) = self.matches(again.collect())? {
                return Ok((found, last.map(|row| row.position.clone()).or(next)));
            }
        }
    }

    /// Like [`Self::round`], for a request that must examine all agents.
    async fn round_of_all(&mut self, after: Option<&[u8]>) -> Result<(Vec<Match>, Option<Vec<u8>>), AgentError> {
        const ADVICE: &str = "narrow it with an index";
        if self.examined > MAX_EXAMINED_AGENTS {
            return Err(self.invalid(format!("a search may sort or group {MAX_EXAMINED_AGENTS} agents: {ADVICE}")));
        } else if self.shards.is_late() {
            // Clients give their first attempt only a part of the timeout. After this error, they allow more time.
            let reason = format!("the timeout ended a search after {} agents: raise it, or {ADVICE}", self.examined);
            return Err(AgentError::unknown(reason));
        }
        self.memory.check()?;
        self.round(after, MAX_KEYS_PER_REQUEST).await
    }

    async fn round(&mut self, after: Option<&[u8]>, count: u32) -> Result<(Vec<Match>, Option<Vec<u8>>), AgentError> {
        loop {
            let (examined, next) = match &self.selection.select.source {
                Source::Keys(keys) => self.given_keys(keys, after, count).await?,
                Source::Index | Source::All => self.shards.examine(after, count, self.sent(true)?).await?,
            };
            self.examined += examined.len() as u64;
            if let Some(found) = self.matches(examined)? {
                return Ok((found, next));
            }
        }
    }

    /// Examines given keys in their own order. A key is its own position.
    async fn given_keys(&self, keys: &[String], after: Option<&[u8]>, count: u32) -> Result<Round, AgentError> {
        let Selection { quota, module, .. } = self.selection;
        let sorted = std::collections::BTreeSet::from_iter(keys.iter().filter(|key| Some(key.as_bytes()) > after));
        let ids = sorted.iter().take(count as usize).map(|key| AgentId::of(quota, module, key));
        let mut ids = ids.collect::<Result<Vec<_>, _>>()?;
        let answers = self.shards.ask(ids.clone(), self.sent(false)?).await?;
        ids.truncate(answers.len());
        let position = |id: &AgentId| id.key().as_bytes().to_vec();
        let next = ids.last().filter(|_| sorted.len() > ids.len()).map(position);
        let examined = |(id, answer)| Examined { position: position(&id), id, value: Vec::new(), answer: Ok(answer) };
        Ok((ids.into_iter().zip(answers).map(examined).collect(), next))
    }

    /// Returns the query for the shards.
    fn sent(&self, is_for_page: bool) -> Result<AgentQuery, AgentError> {
        let (incarnation, needs_code) = (self.incarnation, self.planner.may_need_code || self.query.is_some());
        let asked = self.query.as_ref().map(|(_, caller, (version, query))| {
            encode_to_vec(&UserQuery { incarnation, version: *version, query: query.clone() }.sent_by(caller))
        });
        let unsent = |error: rafted_value::WireError| self.invalid(error.to_string());
        let (plan, asked) = (encode_to_vec(&self.planner.plan).map_err(unsent)?, asked.transpose().map_err(unsent)?);
        Ok(AgentQuery::Select(Box::new(SelectQuery { incarnation, plan, asked, needs_code, is_for_page })))
    }

    /// Returns `None` if the agents must be asked again, because the request has been adapted to an older leader.
    fn matches(&mut self, examined: Vec<Examined>) -> Result<Option<Vec<Match>>, AgentError> {
        let mut found = Vec::new();
        for Examined { id, position, value, answer } in examined {
            let Selected { mut fields, answer, omitted_bytes } = match answer {
                Ok(AgentAnswer::NotFound { .. }) => continue,
                Ok(AgentAnswer::Answer(bytes)) => decode(&bytes).map_err(|_| unexpected_answer())?,
                Ok(AgentAnswer::Malformed(_)) if self.planner.keep_tests_with_rules() => return Ok(None),
                Ok(AgentAnswer::Malformed(field)) => return Err(differs(&format!("the field {field:.100}"))),
                Ok(AgentAnswer::UnknownModule) => return Err(differs(&format!("the module {}", id.module()))),
                Ok(AgentAnswer::Failed(reason)) => {
                    self.skip(&id, &reason)?;
                    continue;
                }
                Ok(_) => return Err(unexpected_answer()),
                Err(error) => {
                    self.skip(&id, &error.to_string())?;
                    continue;
                }
            };
            if !self.planner.passes(&mut fields).or_else(|reason| self.skip(&id, &reason).map(|()| false))? {
                continue;
            }
            let answer = answer.map(|bytes| decode(&bytes).map_err(|_| unexpected_answer())).transpose()?;
            let answer = match self.query.as_mut().zip(answer) {
                Some((((module, query), _, sent), AgentAnswer::OtherVersion { known })) => {
                    let adapted = module.adapt_query(sent.0, known, query);
                    *sent = adapted.ok_or_else(|| other_version(&id, module.query_version(), known))?;
                    return Ok(None);
                }
                Some((((module, _), _, sent), answer)) => Some(answered(&id, *module, sent.0, answer)),
                None => omitted_bytes.map(|bytes| Err(too_large_for_page(bytes))),
            };
            found.push(Match { id, position, value, fields, answer });
        }
        Ok(Some(found))
    }

    /// Fails the search, unless it may omit an agent that cannot be read.
    fn skip(&self, id: &AgentId, reason: &str) -> Result<(), AgentError> {
        let reason = format!("the search cannot read agent {id}: {reason}; repair it, or set `allow_incomplete`");
        if self.selection.allows_incomplete { Ok(()) } else { Err(AgentError::AgentFailed { reason }) }
    }

    fn cursor(&self, position: Option<Vec<u8>>) -> Option<String> {
        position.map(|position| self.selection.write_cursor(self.incarnation, &position))
    }

    fn invalid(&self, reason: String) -> AgentError {
        invalid(&self.selection.module, reason)
    }
}

impl Match {
    fn bytes(&self) -> usize {
        let answer: usize = self.answer.iter().flatten().map(Vec::len).sum();
        let fields: usize = self.fields.iter().map(|field| field.len() + FIELD_OVERHEAD_BYTES).sum();
        self.id.key().len() + self.value.len() + fields + answer
    }
}

/// Returns the JSON of a row's `fields`. The whole state replaces all other fields.
fn object(names: &[String], mut values: Vec<String>) -> Option<String> {
    if let Some(at) = names.iter().position(|name| name == WHOLE_STATE) {
        return (at < values.len()).then(|| values.swap_remove(at));
    }
    let distinct = names.iter().zip(values).enumerate().filter(|(at, (name, _))| !names[..*at].contains(name));
    let members = Vec::from_iter(distinct.map(|(_, (name, json))| format!("{}:{json}", quoted(name))));
    (!names.is_empty()).then(|| format!("{{{}}}", members.join(",")))
}

fn shortened(mut value: Scalar) -> Scalar {
    if let Scalar::Text(text) | Scalar::Composite(text) = &mut value {
        text.truncate((0..=SORTED_TEXT_BYTES).rfind(|end| text.is_char_boundary(*end)).unwrap_or(0));
    }
    value
}

fn differs(what: &str) -> AgentError {
    let reason = format!("the program of a shard's leader lacks {what}, or gives it another type:");
    AgentError::refusing(RefusalReason::OtherVersion, reason)
}
