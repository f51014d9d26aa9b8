//! Compares searches with a sorted `query_all`. Each page is read from a random place, and retried after an error. So a
//! page that succeeds must be complete.

use dist_agent::agent::module::Module;
use dist_agent::agents::Searches;
use dist_agent::agents::finding::Selection;
use dist_agent::generated::IndexValue as _;
use dist_agent::{Agent, AgentError, AgentId, Agents};
use futures_util::future::BoxFuture;
use rafted_value::{decode, encode_to_vec};
use testkit::faults::Nodes as _;

use super::requests::Requests;
use crate::plan::Feature;
use crate::replicas;

pub const MAX_PAGE_ROWS: usize = 5;
/// A search with more pages makes no progress.
pub const MAX_PAGES: usize = 200;

/// A value of an index: a *section* and a text. A search reads one section, while the others may change.
pub type Label = (u64, String);
/// A label and its agent's key.
pub type Entry = (Label, String);
/// Reads the labels of all agents of a module with `query_all`.
pub type ReadAll = fn(Agents) -> BoxFuture<'static, Result<Vec<Entry>, AgentError>>;

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Kind {
    Forward,
    Reverse,
    Count,
}

pub const KINDS: [Kind; 3] = [Kind::Forward, Kind::Reverse, Kind::Count];

pub struct Section {
    number: u64,
    pub selection: Selection,
    read_all: ReadAll,
    /// If this is set, some searches send the query `()`, to which an agent answers with its labels.
    module: Option<&'static dyn Module>,
}

pub fn entries(id: &AgentId, labels: Vec<Label>) -> Vec<Entry> {
    labels.into_iter().map(|label| (label, id.key().to_owned())).collect()
}

impl Section {
    /// Selects a section of the first index of `A`.
    pub fn of<A: Agent>(number: u64, read_all: ReadAll, module: Option<&'static dyn Module>) -> Self {
        let mut selection = Selection::new("default", A::MODULE, A::declared_indexes().remove(0));
        number.write_value(&mut selection.prefix);
        Self { number, selection, read_all, module }
    }

    pub async fn expected(&self, requests: &mut Requests<'_>) -> Vec<Entry> {
        let mut all = requests.retried("a query of all agents", self.read_all).await;
        all.retain(|((section, _), _)| *section == self.number);
        all.sort();
        all
    }

    /// Checks all kinds of searches, and the replicas. `ids` are the section's agents, which must not change meanwhile.
    pub async fn check_at_rest(&self, requests: &mut Requests<'_>, ids: &[AgentId]) {
        let expected = self.expected(requests).await;
        // Otherwise these searches would find a planted bug before a filter does.
        let has_filters = requests.cluster.plan.has(Feature::Filters);
        for kind in KINDS.into_iter().filter(|_| !has_filters) {
            self.check(requests, kind, &expected).await;
        }
        replicas::compare_index_rows(requests.cluster, ids).await;
        let (module, section) = (&self.selection.module, self.number);
        requests.cluster.note(format!("searches find {} entries in section {section} of {module}", expected.len()));
    }

    pub async fn check(&self, requests: &mut Requests<'_>, kind: Kind, expected: &[Entry]) {
        let limit = 1 + requests.random.below(MAX_PAGE_ROWS) as u32;
        let mut selection = Selection { is_reverse: kind == Kind::Reverse, limit, ..self.selection.clone() };
        let module = self.module.filter(|_| requests.random.percent(30));
        let (mut count, mut found) = (0, Vec::new());
        for _ in 0..MAX_PAGES {
            let page = requests.retried("a search", |agents| read_page(agents, selection.clone(), kind, module)).await;
            count += page.count;
            found.extend(page.entries);
            selection.cursor = page.next;
            if selection.cursor.is_none() {
                break;
            }
        }
        if kind == Kind::Reverse {
            found.reverse();
        }
        assert!(
            selection.cursor.is_none() && count == expected.len() && (kind == Kind::Count || found == expected),
            "a search is wrong: {kind:?} of {selection:?}\nhas {count} entries {found:?},\ninstead of {expected:?}"
        );
    }
}

struct Page {
    count: usize,
    entries: Vec<Entry>,
    next: Option<String>,
}

async fn read_page(
    agents: Agents,
    selection: Selection,
    kind: Kind,
    module: Option<&'static dyn Module>,
) -> Result<Page, AgentError> {
    if kind == Kind::Count {
        let (count, next) = Searches::new(&agents).count_page(&selection).await?;
        return Ok(Page { count: count as usize, entries: Vec::new(), next });
    }
    let (bytes, mut entries) = (encode_to_vec(&()).unwrap(), Vec::new());
    let query = module.zip(Some(&bytes[..]));
    let page = Searches::new(&agents).find_page(&selection, query).await?;
    assert!(page.rows.len() <= selection.limit as usize, "a page of {selection:?} is too long");
    for row in page.rows {
        let label = Label::read_value(&mut &row.value[..]).unwrap();
        if module.is_some() {
            let labels: Vec<Label> = decode(&row.answer.unwrap()?).unwrap();
            assert!(labels.contains(&label), "{} was found by {label:?}, but has answered {labels:?}", row.id);
        }
        entries.push((label, row.id.key().to_owned()));
    }
    Ok(Page { count: entries.len(), entries, next: page.next })
}
