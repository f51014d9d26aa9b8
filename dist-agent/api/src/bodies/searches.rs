//! The bodies for searches, and for the state of indexes.

use std::collections::BTreeMap;

use super::{RawJson, even_null};

requests! {
    /// Selects entries of an index. The index `-` stands for all agents. Send the same body for each page.
    Find {
        /// The members with which a value must begin. A value that is not a tuple has one member.
        prefix?: Vec<RawJson>,
        /// The first member after the prefix must be at least this value.
        #[serde(default, deserialize_with = "even_null")] from?: RawJson,
        /// In place of `from`: the first member after the prefix must be above this value.
        #[serde(default, deserialize_with = "even_null")] after?: RawJson,
        /// The first member after the prefix must be at most this value.
        #[serde(default, deserialize_with = "even_null")] to?: RawJson,
        /// In place of `to`: the first member after the prefix must be below this value.
        #[serde(default, deserialize_with = "even_null")] before?: RawJson,
        /// Begins with the highest value.
        reverse?: bool,
        /// A query that each found agent answers.
        query?: RawJson,
        /// Omits the agents that are not indexed yet, or whose fields cannot be read, instead of failing.
        allow_incomplete?: bool,
        /// With the index `-`: examines only these agents, up to 1,000.
        keys?: Vec<String>,
        /// Conditions that an agent must all meet. Each has a field, an operator and a value. The operators are `==`,
        /// `!=`, `<`, `<=`, `>`, `>=`, `in`, `contains` and `words`.
        r#where?: Vec<(String, String, RawJson)>,
        /// The fields that each row gets. `*` stands for all.
        fields?: Vec<String>,
        /// Sorts by these fields, with commas between them. A `-` in front reverses a field.
        order?: String,
        /// The time zone of all times without their own zone, whether they are stored or given: `Europe/Berlin`.
        zone?: String,
    }
    /// Selects the entries to count. The fields have the same meanings as in a search.
    Count {
        prefix?: Vec<RawJson>,
        #[serde(default, deserialize_with = "even_null")] from?: RawJson,
        #[serde(default, deserialize_with = "even_null")] after?: RawJson,
        #[serde(default, deserialize_with = "even_null")] to?: RawJson,
        #[serde(default, deserialize_with = "even_null")] before?: RawJson,
        allow_incomplete?: bool,
        keys?: Vec<String>,
        r#where?: Vec<(String, String, RawJson)>,
        /// Groups the agents by these fields. A time may have a period: `closed:hour`, `day`, `week`, `month` or `year`.
        by?: Vec<String>,
        /// The fields for which each group gets totals.
        of?: Vec<String>,
        /// Sorts the groups by `count`, items of `by`, or totals such as `cents:sum`. A `-` reverses one.
        order?: String,
        /// With `order`, returns only this many groups.
        limit?: u32,
        /// The time zone, as in a search. Periods begin in it, too. The default is UTC.
        zone?: String,
    }
    CursorQuery {
        /// The value of `next` from the previous page.
        cursor?: String,
    }
}

answers! {
    FoundAgents { agents: Vec<FoundAgent>, next?: String }
    /// An entry of an index. If the search has a query, the row has either `answer`, or `error` and `message`.
    FoundAgent {
        key: String,
        /// The agent's value in the index. A tuple is an array. It is null for the index `-`.
        value: RawJson,
        /// An object with the fields that the search has named.
        fields?: RawJson,
        #[serde(deserialize_with = "even_null")] answer?: RawJson,
        error?: String, message?: String,
        /// With the code `refused`, the error that the agent's method has returned.
        #[serde(deserialize_with = "even_null")] refusal?: RawJson,
    }
    /// The number of entries in one page. Add up the pages to get the total.
    Counted {
        count: u64, next?: String,
        /// With `by` or `of`: all groups, sorted by their values. There is then no further page.
        #[schemars(with = "Option<Vec<CountedGroup>>")] groups?: RawJson,
    }
    /// The agents that have the same values in the fields of `by`.
    CountedGroup { by: Vec<RawJson>, count: u64, of: BTreeMap<String, FieldTotals> }
    /// The totals of the values that are not null. Times are in RFC 3339, and have no sum.
    FieldTotals { count: u64, sum: RawJson, min: RawJson, max: RawJson, mean: RawJson }
    IndexList { indexes: Vec<IndexState> }
    /// The state of an index, summed over all quotas.
    IndexState {
        module: String, name: String,
        /// The type of the index's values, as it is written in Rust.
        value_type: String,
        revision: u32,
        /// Whether all agents are indexed.
        ready: bool,
        /// The number of agents whose entries are computed.
        indexed: u64,
        /// The number of agents whose entries are known to be missing.
        missing: u64,
        /// The number of agents whose entries are searched, but will be computed again after a change or a failure.
        outdated: u64,
        /// The number of shards that are still looking for agents. Until it is 0, `missing` may grow.
        unfinished_shards: u64,
        /// Whether the programs of all nodes have this revision of the index.
        on_all_nodes: bool,
    }
    /// One page of a check. `checked` counts the page's agents.
    CheckedIndexes { wrong: Vec<WrongEntries>, checked: u64, next?: String }
    /// An agent whose entries in an index differ from those that its code computes, or cannot be computed.
    WrongEntries {
        /// The agent, as `QUOTA/MODULE/KEY`.
        agent: String,
        index: String, reason: String,
    }
}
