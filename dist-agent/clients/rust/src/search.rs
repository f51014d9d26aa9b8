//! Searches in the indexes of agents.

use std::{
    ops::{Bound, RangeBounds},
    time::Duration,
};

use dist_agent_api::{
    Call, Code,
    bodies::{Body, Count, CountedGroup, CursorQuery, Find, FoundAgent, FoundAgents, PageQuery, RawJson},
    routes,
};
use serde::Serialize;
use serde_json::value::to_raw_value;

use super::{
    Client, Request,
    call::{Kind, Problem},
};

/// A search in one index, from [`Client::find`]. Run it with [`rows`](Self::rows), [`page`](Self::page) or
/// [`count`](Self::count).
///
/// Each page is a separate call, and is read at a different moment. While the index is being built, a call is retried
/// until its timeout.
#[derive(Clone)]
#[must_use = "a search sends nothing until you call `rows`, `page` or `count`"]
pub struct Search<'a> {
    client: &'a Client,
    /// The quota, the module and the index.
    path: [&'a str; 3],
    body: Find,
    page_size: Option<u32>,
    headers: Vec<(&'static str, String)>,
    deadline: Option<Duration>,
    /// Why an argument cannot be sent. Running the search returns this error.
    mistake: Option<String>,
}

impl Client {
    /// Begins a search among a quota's agents of one module. By default, it finds all entries of the index, sorted by
    /// value and then by the agent's key. The index `-` stands for all agents.
    pub fn find<'a>(&'a self, quota: &'a str, module: &'a str, index: &'a str) -> Search<'a> {
        let (path, body) = ([quota, module, index], Find::default());
        Search { client: self, path, body, page_size: None, headers: Vec::new(), deadline: None, mistake: None }
    }
}

impl<'a> Search<'a> {
    /// Finds only values that begin with these members, such as `["ann"]` or `("ann", 7)`. A value that is not a tuple
    /// has one member.
    pub fn prefix(mut self, members: impl Serialize) -> Self {
        if let Some(json) = self.json("prefix", &members) {
            self.body.prefix = serde_json::from_str(json.get()).ok();
            if self.body.prefix.is_none() {
                self.mistake = Some(format!("the prefix {json} is not an array or a tuple: write [{json}]"));
            }
        }
        self
    }

    /// Finds only values whose first member after the prefix is in this range.
    pub fn range<T: Serialize>(mut self, range: impl RangeBounds<T>) -> Self {
        let [start, end] = [range.start_bound(), range.end_bound()].map(|bound| match bound {
            Bound::Included(value) => (self.json("bound", value), None),
            Bound::Excluded(value) => (None, self.json("bound", value)),
            Bound::Unbounded => (None, None),
        });
        (self.body.from, self.body.after) = start;
        (self.body.to, self.body.before) = end;
        self
    }

    /// Begins with the highest value.
    pub fn reverse(mut self) -> Self {
        self.body.reverse = Some(true);
        self
    }

    /// Adds each agent's answer to this query. If the query fails for an agent, its row has `error` instead.
    pub fn query(mut self, query: impl Serialize) -> Self {
        self.body.query = self.json("query", &query);
        self
    }

    /// Keeps only the agents whose field meets a condition, such as `("status", "==", "open")`.
    pub fn filter(mut self, field: &str, operator: &str, operand: impl Serialize) -> Self {
        let condition = self.json("operand", &operand).map(|json| (field.to_owned(), operator.to_owned(), json));
        self.body.r#where.get_or_insert_default().extend(condition);
        self
    }

    /// Examines only these agents. The index must be `-`.
    pub fn keys(mut self, keys: impl IntoIterator<Item: AsRef<str>>) -> Self {
        self.body.keys = Some(texts(keys));
        self
    }

    /// Adds these fields of each agent to its row.
    pub fn fields(mut self, names: impl IntoIterator<Item: AsRef<str>>) -> Self {
        self.body.fields = Some(texts(names));
        self
    }

    /// Sorts by fields, such as `"-priority,created"`. A `-` reverses a field.
    pub fn order(mut self, fields: &str) -> Self {
        self.body.order = Some(fields.to_owned());
        self
    }

    /// Sets the time zone, such as `Europe/Berlin`, for the periods of groups, and for all times without their own zone,
    /// whether they are stored or given.
    pub fn zone(mut self, name: &str) -> Self {
        self.body.zone = Some(name.to_owned());
        self
    }

    /// Omits the agents that are not indexed yet, or whose fields cannot be read, instead of failing.
    pub fn allow_incomplete(mut self) -> Self {
        self.body.allow_incomplete = Some(true);
        self
    }

    /// Sets the maximum number of rows in a page, from 1 to 1,000. The default is 1,000.
    pub fn page_size(self, rows: u32) -> Self {
        Self { page_size: Some(rows), ..self }
    }

    /// Adds a header to each request, such as `Authorization`.
    pub fn with(mut self, header: &'static str, value: impl Into<String>) -> Self {
        self.headers.push((header, value.into()));
        self
    }

    /// Sets the timeout of each page, including all retries.
    pub fn within(self, deadline: Duration) -> Self {
        Self { deadline: Some(deadline), ..self }
    }

    /// Fetches one page. `cursor` is `next` of the previous page. A page may be empty although more pages follow.
    pub fn page(&self, cursor: Option<&str>) -> Result<FoundAgents, Problem> {
        let page = PageQuery { cursor: cursor.map(str::to_owned), limit: self.page_size };
        self.send(&routes::FIND.at(&self.path).query(&page).json(&self.body))
    }

    /// Returns all rows. The iterator fetches each page when it is needed, and ends after the first error.
    pub fn rows(self) -> impl Iterator<Item = Result<FoundAgent, Problem>> + 'a {
        let (mut rows, mut cursor, mut has_more) = (Vec::new().into_iter(), None::<String>, true);
        std::iter::from_fn(move || {
            while rows.as_slice().is_empty() && std::mem::take(&mut has_more) {
                let FoundAgents { agents, next } = match self.page(cursor.as_deref()) {
                    Ok(page) => page,
                    Err(problem) => return Some(Err(problem)),
                };
                (rows, has_more, cursor) = (agents.into_iter(), next.is_some(), next);
            }
            rows.next().map(Ok)
        })
    }

    /// Groups the agents by the fields in `by`, and computes the totals of those in `of`. A time may have a period, as
    /// in `closed:week`, which begins in `zone`. `None` keeps the search's [`zone`](Self::zone), by default UTC.
    ///
    /// With an [`order`](Self::order), such as `-cents:sum`, [`page_size`](Self::page_size) limits the groups.
    pub fn groups(&self, by: &[&str], of: &[&str], zone: Option<&str>) -> Result<Vec<CountedGroup>, Problem> {
        let zone = zone.map(str::to_owned).or_else(|| self.body.zone.clone());
        let (order, limit) = (self.body.order.clone(), self.page_size.filter(|_| self.body.order.is_some()));
        let body = Count { by: Some(texts(by)), of: Some(texts(of)), zone, order, limit, ..self.counted() };
        let page = self.send(&routes::COUNT.at(&self.path).query(&CursorQuery { cursor: None }).json(&body))?;
        let groups = page.groups.and_then(|json| serde_json::from_str(json.get()).ok());
        groups.ok_or_else(|| {
            Problem::new(Kind::Refused, "the cluster", "http_200", "the answer has no groups".to_owned())
        })
    }

    fn counted(&self) -> Count {
        let Find { prefix, from, after, to, before, allow_incomplete, keys, r#where, zone, .. } = self.body.clone();
        Count { prefix, from, after, to, before, allow_incomplete, keys, r#where, zone, ..Count::default() }
    }

    /// Counts the rows. Only a filter reads the agents.
    pub fn count(&self) -> Result<u64, Problem> {
        let body = self.counted();
        let (mut total, mut cursor) = (0, None);
        loop {
            let page = self.send(&routes::COUNT.at(&self.path).query(&CursorQuery { cursor }).json(&body))?;
            total += page.count;
            cursor = page.next;
            if cursor.is_none() {
                return Ok(total);
            }
        }
    }

    /// Encodes an argument, or records the mistake.
    fn json(&mut self, what: &str, value: &impl Serialize) -> Option<RawJson> {
        let json = to_raw_value(value);
        if let Err(error) = &json {
            self.mistake = Some(format!("the {what} cannot be written as JSON: {error}"));
        }
        json.ok()
    }

    fn send<Q: Body, B: Body, A: Body>(&self, call: &Call<Q, B, A>) -> Result<A, Problem> {
        if let Some(mistake) = &self.mistake {
            return Err(Problem::new(Kind::Refused, "the client", Code::InvalidRequest.name(), mistake.clone()));
        }
        let mut request = Request { deadline: self.deadline, ..Request::of(call) };
        request.headers.extend_from_slice(&self.headers);
        call.answer(&self.client.send(&request, || false)?.body).map_err(|error| {
            let message = format!("the answer is not the result of a search ({error}); give the address of a node");
            Problem::new(Kind::Refused, "the cluster", "http_200", message)
        })
    }
}

fn texts(all: impl IntoIterator<Item: AsRef<str>>) -> Vec<String> {
    all.into_iter().map(|text| text.as_ref().to_owned()).collect()
}
