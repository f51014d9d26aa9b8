//! The arguments of `ctl restore`.

use std::path::PathBuf;

use clap::Args;

use super::history::time;

#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(crate) struct RestoreArgs {
    /// The file that `backup` wrote, which may be compressed with gzip or zstd. Or `-` for standard input, or a
    /// repository: a folder, or s3://BUCKET/PREFIX. A pipe or a repository needs room for one backup in TMPDIR
    #[arg(required_unless_present = "end")]
    pub(crate) file: Option<PathBuf>,
    /// Use the repository's last point up to this time, such as '10m ago', 'yesterday 18:00 UTC' or
    /// '2026-12-29 14:01 +01:00'. The default is the point of an unfinished restore, and otherwise the newest point
    #[arg(long, value_name = "TIME", value_parser = time, conflicts_with = "end")]
    pub(crate) before: Option<String>,
    /// Use the point with this name from `backups list`. The number before the dash is enough, such as 6
    #[arg(long, value_name = "NAME", conflicts_with_all = ["before", "end"])]
    pub(crate) point: Option<String>,
    /// Reject the writes of all clients with status 503 until the restore has ended, even if it is interrupted
    #[arg(long, conflicts_with_all = ["check", "dry_run"])]
    pub(crate) block_clients: bool,
    /// Restore nothing. Give up all unfinished or awaited restores, and let clients write again
    #[arg(long, conflicts_with_all = ["file", "block_clients", "replace", "check", "dry_run", "only", "only_keyspace"])]
    pub(crate) end: bool,
    /// Overwrite data that already exists in the cluster. By default, existing data is kept
    #[arg(long)]
    pub(crate) replace: bool,
    /// Contact no node, and report which parts of the backup can be restored with the modules of this program
    #[arg(long, conflicts_with = "replace")]
    pub(crate) check: bool,
    /// For --check: the command that starts your agents in Python, as in the nodes' --app
    #[arg(long, env = "DIST_AGENT_APP", value_name = "COMMAND")]
    pub(crate) app: Option<String>,
    /// Write nothing, and report which parts of the backup the running cluster can restore
    #[arg(long, conflicts_with_all = ["replace", "check"])]
    pub(crate) dry_run: bool,
    /// Restore only these agents. May be repeated. Other agents keep the results of their effects, so this can
    /// create or destroy money
    #[arg(long, value_name = "QUOTA[/MODULE[/KEY]]", conflicts_with = "check")]
    pub(crate) only: Vec<String>,
    /// Restore only this keyspace. May be repeated, and combined with --only
    #[arg(long, value_name = "NAME", conflicts_with = "check")]
    pub(crate) only_keyspace: Vec<String>,
    /// Restore even if the program has changed its types without marks, so that it may misread the backup
    #[arg(long, conflicts_with = "end")]
    pub(crate) ignore_types: bool,
}
