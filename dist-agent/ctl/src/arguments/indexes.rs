//! The arguments of `ctl find` and `ctl indexes`.

use clap::{Args, Subcommand};

/// The arguments of `ctl find`.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(crate) struct FindArgs {
    /// The quota (tenant) that the agents belong to. Every new cluster has the quota `default`
    pub(crate) quota: String,
    /// The agents' module (their type)
    pub(crate) module: String,
    /// The name of the index, as `ctl indexes` lists it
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
    #[arg(long, conflicts_with_all = ["reverse", "limit", "query"])]
    pub(crate) count: bool,
    /// Search even while the index is being built. Agents may then be missing from the result
    #[arg(long)]
    pub(crate) allow_incomplete: bool,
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
