//! The arguments of `ctl find` and `ctl indexes`.

use clap::{Args, Subcommand};

/// The arguments of `ctl find`.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(crate) struct FindArgs {
    /// The quota (tenant) that the agents belong to. Every new cluster has the quota `default`
    pub(crate) quota: String,
    /// The agents' module (their type)
    pub(crate) module: String,
    /// The name of the index, as `ctl indexes` lists it. `-` stands for all agents
    #[arg(default_value = "-")]
    pub(crate) index: String,
    /// The value to find, or the first members of a tuple, one in each argument. Values are JSON, but a text needs
    /// quotes only if it looks like other JSON, as '"42"' does
    #[arg(allow_negative_numbers = true)]
    pub(crate) prefix: Vec<String>,
    /// The first member after the prefix must be at least this value
    #[arg(long, value_name = "VALUE", allow_negative_numbers = true, conflicts_with = "after")]
    pub(crate) from: Option<String>,
    /// The first member after the prefix must be above this value
    #[arg(long, value_name = "VALUE", allow_negative_numbers = true)]
    pub(crate) after: Option<String>,
    /// The first member after the prefix must be at most this value
    #[arg(long, value_name = "VALUE", allow_negative_numbers = true, conflicts_with = "before")]
    pub(crate) to: Option<String>,
    /// The first member after the prefix must be below this value
    #[arg(long, value_name = "VALUE", allow_negative_numbers = true)]
    pub(crate) before: Option<String>,
    /// Begin with the highest value
    #[arg(long)]
    pub(crate) reverse: bool,
    /// Print at most this many rows. The default is all rows
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) limit: Option<u64>,
    /// Also print each agent's answer to this query. One word needs no JSON quotes
    #[arg(long, value_name = "JSON")]
    pub(crate) query: Option<String>,
    /// Print only the number of rows
    #[arg(long, conflicts_with_all = ROW_FLAGS)]
    pub(crate) count: bool,
    /// Omit the agents that are not indexed yet, or whose fields cannot be read, instead of failing
    #[arg(long)]
    pub(crate) allow_incomplete: bool,
    /// A field, an operator and a value, such as 'status == open'. The operators are == != < <= > >= in contains words.
    /// Repeat the flag for further conditions
    #[arg(long = "where", value_name = "CONDITION")]
    pub(crate) conditions: Vec<String>,
    /// Examine only the agent with this key. Repeat the flag for further agents
    #[arg(long = "key", value_name = "KEY")]
    pub(crate) keys: Vec<String>,
    /// Also print these fields of each agent. '*' stands for all
    #[arg(long, value_name = "FIELDS", value_delimiter = ',')]
    pub(crate) fields: Vec<String>,
    /// Sort by these fields, such as -priority,created. A `-` reverses a field. Sort groups by count, by an item of
    /// --by, or by a total such as -cents:sum
    #[arg(long, value_name = "FIELDS", allow_hyphen_values = true)]
    pub(crate) order: Option<String>,
    /// Count the agents by the values of these fields. A time may have a period, as in closed:week
    #[arg(long, value_name = "FIELDS", value_delimiter = ',', conflicts_with_all = ROW_ONLY_FLAGS)]
    pub(crate) by: Vec<String>,
    /// Print the sum, the lowest and highest value, and the mean of these fields, for each group
    #[arg(long, value_name = "FIELDS", value_delimiter = ',', conflicts_with_all = ROW_ONLY_FLAGS)]
    pub(crate) of: Vec<String>,
    /// The time zone of the periods and of all stored or given times without their own zone, such as Europe/Berlin.
    /// The default is UTC
    #[arg(long, value_name = "NAME")]
    pub(crate) zone: Option<String>,
    /// Print a plan for `ctl load` that sends this command to each found agent. Nothing is sent
    #[arg(long, value_name = "JSON", conflicts_with_all = ["query", "fields"])]
    pub(crate) command: Option<String>,
}

/// The subcommands of `ctl indexes`.
#[derive(Debug, Clone, PartialEq, Eq, Subcommand)]
pub(crate) enum IndexCommand {
    /// Computes the entries of all agents again, and compares them with the stored ones. Prints each difference, and
    /// exits with 1 if there is one. It changes nothing
    Check {
        /// Only the agents of this quota (tenant). The default is all quotas
        quota: Option<String>,
        /// Only the agents of this module. The default is all modules with indexes
        module: Option<String>,
    },
}

/// The flags of `ctl find` that concern rows.
const ROW_FLAGS: [&str; 6] = ["reverse", "limit", "query", "fields", "order", "command"];
/// Groups can be sorted and limited, too.
const ROW_ONLY_FLAGS: [&str; 4] = ["reverse", "query", "fields", "command"];
