//! The arguments of `ctl quota`.

use clap::Subcommand;
use dist_agent_api::size;
use dist_agent_core::Rate;
use dist_agent_core::node_support::rate;

/// The subcommands of `ctl quota`.
#[derive(Debug, Clone, PartialEq, Eq, Subcommand)]
pub(crate) enum QuotaCommand {
    /// Lists the quotas, with their limits, their numbers of agents and their sizes
    List,
    /// Shows the limits of one quota, its number of agents and its size
    Get {
        /// The name of the quota to show
        quota: String,
    },
    /// Creates a quota, or changes its limits
    Put {
        /// The name of the quota to create or change
        quota: String,
        /// The maximum number of agents: a number, or `unlimited`
        #[arg(value_parser = limit)]
        limit: Limit,
        /// Limit the rate of requests to each agent with a token bucket: MS_PER_TOKEN,MAX_TOKENS, such as 100,30. Each
        /// node applies the limit separately. A command costs 3 tokens, and a query costs 1. `unlimited` removes the
        /// limit. If you omit this flag, the quota keeps its limit
        #[arg(long, value_name = "RATE", value_parser = rate_limit)]
        rate_limit: Option<RateLimit>,
        /// Limit the total size of the agents: a size such as 500MiB or 10GiB, a number of bytes, or `unlimited`. If
        /// you omit this flag, the quota keeps its limit
        #[arg(long, value_name = "SIZE", value_parser = max_bytes)]
        max_bytes: Option<Limit>,
    },
    /// Deletes a quota and all its agents. To lift a limit instead, use `quota put NAME unlimited`
    Delete {
        /// The name of the quota to delete
        quota: String,
        /// Delete the quota's agents without asking. Scripts need this flag, unless the quota is empty
        #[arg(long)]
        yes: bool,
        /// Like --yes, but also drop pending effects and dead letters, which prevent the deletion otherwise
        #[arg(long)]
        force: bool,
    },
}

/// How many agents or bytes a quota allows; `None` is unlimited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Limit(pub(crate) Option<u64>);

fn limit(given: &str) -> Result<Limit, String> {
    match given {
        "unlimited" => Ok(Limit(None)),
        number => number.parse().map(|limit| Limit(Some(limit))).map_err(|_| "give a number or `unlimited`".to_owned()),
    }
}

/// A rate limit; `None` is unlimited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RateLimit(pub(crate) Option<Rate>);

fn rate_limit(given: &str) -> Result<RateLimit, String> {
    (given != "unlimited").then(|| rate::read(given)).transpose().map(RateLimit).map_err(|error| error.to_string())
}

fn max_bytes(given: &str) -> Result<Limit, String> {
    let read = limit(given).or_else(|_| size(given).map(|bytes| Limit(Some(bytes))));
    read.map_err(|error| format!("{error}: give a size such as 500MiB, a number of bytes, or `unlimited`"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_is_a_number_or_unlimited() {
        let rows =
            [("0", Some(Some(0))), ("100", Some(Some(100))), ("unlimited", Some(None)), ("-1", None), ("", None)];
        for (given, expected) in rows {
            assert_eq!(limit(given).ok(), expected.map(Limit), "{given:?}");
        }
    }
}
