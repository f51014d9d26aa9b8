//! The part of an index that a search reads, its cursors and its pages. Clusters and `TestAgents` share this code.
//!
//! The *position* of an entry consists of the quota's incarnation, the encoded value and the agent's stored key. A
//! cursor is a checksum and a position, in hexadecimal. It refers to no shard, so it survives splits and failovers.

use std::ops::Bound;
use std::time::Duration;

use dist_agent_api::RefusalReason;
use raft_kv::limits::MAX_KEYS_PER_REQUEST;

use crate::agent::indexes::{Index, MAX_INDEX_VALUE_BYTES};
use crate::agent::module::Module;
use crate::agents::invalid;
use crate::caller::Caller;
use crate::config::DEFAULT_TIMEOUT;
use crate::error::AgentError;
use crate::id::AgentId;
use crate::selecting::{Select, Source};

const WRONG_CURSOR: &str = "the cursor is not valid for this search: pass `next` from the previous page unchanged, \
    with the same quota, index, prefix, order, zone and direction. If the index has changed since, begin without a cursor";

/// A query in the newest format of its module.
pub type EncodedQuery<'a> = (&'a dyn Module, &'a [u8]);

/// An answer in the newest format of its module; `None` if the search has no query.
pub type EncodedAnswer = Option<Result<Vec<u8>, AgentError>>;

/// A page with encoded values and answers.
pub type EncodedPage = FoundPage<Vec<u8>, EncodedAnswer>;

/// One page of a search.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct FoundPage<V, T> {
    /// The rows, sorted by value and then by key. The list may be short or empty although more pages follow.
    pub rows: Vec<FoundRow<V, T>>,
    /// The cursor for `Search::after`; `None` on the last page.
    pub next: Option<String>,
}

/// One entry of an index. Its value and its answer come from the same state of the agent.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct FoundRow<V, T> {
    /// The agent.
    pub id: AgentId,
    /// The value by which the agent was found.
    pub value: V,
    /// After `ask`, the agent's answer, or an error if its code panicked or its answer has more than 1 MiB.
    pub answer: T,
    /// The JSON of the selected fields.
    #[doc(hidden)]
    pub fields: Option<Box<str>>,
}

/// How a search has encoded a decimal that has more digits than a float.
#[derive(Debug, Clone, Copy)]
pub enum LongDecimal {
    /// With all digits.
    Exact,
    /// As the nearest float, because the upgrade is not finalized, or the node's app has an earlier SDK.
    Rounded,
}

/// The request for one page, with encoded members. The bounds apply to the member after the prefix.
#[derive(Debug, Clone)]
#[allow(missing_docs, reason = "public only for the node")]
pub struct Selection {
    pub quota: String,
    pub module: String,
    pub index: Index,
    pub prefix: Vec<u8>,
    pub lower: Bound<Vec<u8>>,
    pub upper: Bound<Vec<u8>>,
    pub is_reverse: bool,
    pub allows_incomplete: bool,
    /// Set if the prefix or a bound has more digits than a float. The search waits until all entries have its form.
    pub long_decimal: Option<LongDecimal>,
    pub cursor: Option<String>,
    pub limit: u32,
    pub timeout: Duration,
    /// The caller of the query, if the search has one.
    pub caller: Caller,
    pub select: Select,
}

/// The error for a value that a newer program has stored, such as a new variant of an enum.
pub fn unknown_value(index: &str) -> AgentError {
    let reason = format!("the index {index:?} has a value that this program does not know:");
    AgentError::refusing(RefusalReason::OtherVersion, reason)
}

impl Selection {
    /// Selects a whole index.
    pub fn new(quota: &str, module: &str, index: Index) -> Self {
        Self {
            quota: quota.to_owned(),
            module: module.to_owned(),
            index,
            prefix: Vec::new(),
            lower: Bound::Unbounded,
            upper: Bound::Unbounded,
            is_reverse: false,
            allows_incomplete: false,
            long_decimal: None,
            cursor: None,
            limit: MAX_KEYS_PER_REQUEST,
            timeout: DEFAULT_TIMEOUT,
            caller: Caller::Program,
            select: Select::default(),
        }
    }

    /// Checks the request, and converts it to a range of positions.
    pub(crate) fn positions(&self, incarnation: u64) -> Result<raft_kv::Search, AgentError> {
        self.check_limit()?;
        Ok(raft_kv::Search { after: self.start(incarnation)?, ..self.range(incarnation)? })
    }

    /// Returns the position in the cursor, if there is one.
    pub(super) fn start(&self, incarnation: u64) -> Result<Option<Vec<u8>>, AgentError> {
        let read = |cursor| self.read_cursor(incarnation, cursor).ok_or_else(|| self.wrong_cursor());
        self.cursor.as_deref().map(read).transpose()
    }

    pub(super) fn wrong_cursor(&self) -> AgentError {
        invalid(&self.module, WRONG_CURSOR.to_owned())
    }

    pub(super) fn check_limit(&self) -> Result<(), AgentError> {
        let limit = self.limit;
        if !(1..=MAX_KEYS_PER_REQUEST).contains(&limit) {
            let reason = format!("a page of {limit} rows was requested, but 1 to {MAX_KEYS_PER_REQUEST} are allowed");
            return Err(invalid(&self.module, reason));
        }
        Ok(())
    }

    /// Like [`Selection::positions`], without the cursor.
    pub(super) fn range(&self, incarnation: u64) -> Result<raft_kv::Search, AgentError> {
        let start = match &self.lower {
            Bound::Included(member) => self.first_with(incarnation, member)?,
            Bound::Excluded(member) => past(self.first_with(incarnation, member)?),
            Bound::Unbounded => self.first_with(incarnation, &[])?,
        };
        let end = match &self.upper {
            Bound::Included(member) => past(self.first_with(incarnation, member)?),
            Bound::Excluded(member) => self.first_with(incarnation, member)?,
            Bound::Unbounded => past(self.first_with(incarnation, &[])?),
        };
        Ok(raft_kv::Search {
            key_prefix: AgentId::prefix(&self.quota, Some(&self.module))?,
            index: self.index.id,
            end: end.max(start.clone()),
            start,
            after: None,
            is_reverse: self.is_reverse,
            allows_incomplete: self.allows_incomplete,
        })
    }

    /// The checksum omits the bounds, because a bound such as "yesterday" may move between two pages.
    pub(crate) fn write_cursor(&self, incarnation: u64, position: &[u8]) -> String {
        let Self { quota, module, index, prefix, is_reverse, .. } = self;
        let mut search = format!("{quota}/{module}/{incarnation}/{}/{is_reverse}/{}/", index.id, prefix.len());
        search.extend(self.select.order.iter().flat_map(|order| ["by ", order]));
        // The zone decides where a time without an offset is in an order.
        search.extend(self.select.order.as_ref().and(self.select.zone.as_deref()));
        search.extend(matches!(self.select.source, Source::Keys(_)).then_some("keys"));
        let checksum = raft_kv::fingerprint(&[search.as_bytes(), prefix.as_slice(), position].concat()).to_be_bytes();
        let digits = checksum.iter().chain(position).flat_map(|&byte| [byte >> 4, byte & 15]);
        digits.filter_map(|digit| char::from_digit(u32::from(digit), 16)).collect()
    }

    fn read_cursor(&self, incarnation: u64, cursor: &str) -> Option<Vec<u8>> {
        let pairs = cursor.as_bytes().chunks(2).skip(size_of::<u64>());
        let bytes = pairs.map(|pair| u8::from_str_radix(str::from_utf8(pair).ok()?, 16).ok());
        bytes.collect::<Option<Vec<u8>>>().filter(|position| self.write_cursor(incarnation, position) == cursor)
    }

    /// Returns the lowest position that has the prefix, and then `member`.
    fn first_with(&self, incarnation: u64, member: &[u8]) -> Result<Vec<u8>, AgentError> {
        let bytes = self.prefix.len() + member.len();
        if bytes > MAX_INDEX_VALUE_BYTES {
            let reason = format!(
                "the searched value has {bytes} bytes, but an index allows at most {MAX_INDEX_VALUE_BYTES}: shorten it"
            );
            return Err(invalid(&self.module, reason));
        }
        Ok([incarnation.to_be_bytes().as_slice(), self.prefix.as_slice(), member].concat())
    }
}

/// Returns the lowest position after all that begin with `bytes`. It exists, because no incarnation is `u64::MAX`.
fn past(mut bytes: Vec<u8>) -> Vec<u8> {
    while bytes.last() == Some(&u8::MAX) {
        bytes.pop();
    }
    if let Some(last) = bytes.last_mut() {
        *last += 1;
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cursor_is_valid_only_for_its_search_and_only_as_a_whole() {
        let search = |quota: &str, revision: u32| Selection::new(quota, "m", Index::new("i", "u8", revision));
        let (own, position) = (search("q", 1), vec![0, 255, 16]);
        let cursor = own.write_cursor(7, &position);
        assert_eq!(own.read_cursor(7, &cursor), Some(position));
        assert_eq!(own.read_cursor(8, &cursor), None, "the quota was created again");
        (0..cursor.len()).for_each(|end| assert_eq!(own.read_cursor(7, &cursor[..end]), None, "{end}"));
        let reversed = Selection { is_reverse: true, ..own.clone() };
        for other in [search("r", 1), search("q", 2), reversed, Selection { prefix: vec![0], ..own }] {
            assert_eq!(other.read_cursor(7, &cursor), None, "{other:?}");
        }
    }
}
