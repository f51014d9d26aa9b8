//! The arguments of `ctl backups`.

use std::time::Duration;

use clap::{Args, Subcommand};
use dist_agent_api::Location;
use dist_agent_api::duration::duration;

/// The subcommands of `ctl backups`.
#[derive(Debug, Clone, PartialEq, Eq, Subcommand)]
pub(crate) enum BackupsCommand {
    /// Adds a point every few minutes, and removes old points. Runs until it is stopped, and retries after errors
    Run {
        #[command(flatten)]
        point: AddArgs,
        /// The time from the start of one point to the start of the next
        #[arg(long, value_name = "TIME", default_value = "5m", value_parser = period)]
        every: Duration,
        /// Keep all points for this long
        #[arg(long, value_name = "TIME", default_value = "1d", value_parser = keep)]
        keep_all: Keep,
        /// Keep one point of each day for this long
        #[arg(long, value_name = "TIME", default_value = "30d", value_parser = keep)]
        keep_daily: Keep,
    },
    /// Adds one point, and removes nothing
    Add {
        #[command(flatten)]
        point: AddArgs,
        /// Store all data, not only the changes
        #[arg(long)]
        full: bool,
        /// Make this cluster the owner of the repository. Do this once after a restore into a new cluster
        #[arg(long)]
        take_over: bool,
        /// Take over even if the cluster has less than half as many keys and agents as the newest point
        #[arg(long, requires = "take_over")]
        force: bool,
    },
    /// Lists the points, the oldest first. Notices missing objects, but only `verify` reads the data. Contacts no node
    List(RepositoryArgs),
    /// Reads all objects, and names those that are missing or damaged. Contacts no node
    Verify {
        #[command(flatten)]
        location: RepositoryArgs,
        /// Verify only this point, and the points that it builds on
        point: Option<String>,
    },
    /// Makes the cluster stop expecting points in this repository. Stop its job first
    EndSchedule(RepositoryArgs),
}

/// The location of a repository.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(crate) struct RepositoryArgs {
    /// A folder, or s3://BUCKET/PREFIX
    #[arg(env = "DIST_AGENT_BACKUP_REPOSITORY")]
    pub(crate) repository: Location,
}

/// The arguments of the commands that add points.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(crate) struct AddArgs {
    #[command(flatten)]
    pub(crate) location: RepositoryArgs,
    /// Store all data again when the last full point is this old
    #[arg(long, value_name = "TIME", default_value = "1d", value_parser = period)]
    pub(crate) full_every: Duration,
    /// Leave out these keyspaces
    #[arg(long, value_name = "KEYSPACE", value_delimiter = ',')]
    pub(crate) without: Vec<String>,
}

/// How long points are kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Keep {
    pub(crate) time: Duration,
    /// The number before a lone `m`. Other backup tools read that unit as months.
    pub(crate) minutes_or_months: Option<u64>,
}

fn keep(given: &str) -> Result<Keep, String> {
    let minutes_or_months = given.trim_end().strip_suffix('m').and_then(|count| count.trim_end().parse().ok());
    Ok(Keep { time: period(given)?, minutes_or_months })
}

const MIN_PERIOD: Duration = Duration::from_secs(1);
const MAX_PERIOD: Duration = Duration::from_secs(36_500 * 86_400);

/// Parses a duration. Zero is refused, because a user could mistake it for "unlimited".
fn period(given: &str) -> Result<Duration, String> {
    Some(duration(given)?)
        .filter(|period| (MIN_PERIOD..=MAX_PERIOD).contains(period))
        .ok_or_else(|| format!("{given:?} is out of range: give a time from 1s to 36500d, such as 5m or 30d"))
}
