//! The arguments of `ctl restore`.

use std::path::PathBuf;

use clap::Args;
use clap::builder::{BoolishValueParser, TypedValueParser as _};

use super::history::time;

const ALWAYS_BLOCKS: &str = "delete this flag: a whole restore always blocks the clients";

#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(crate) struct RestoreArgs {
    /// The file that `backup` wrote, which may be compressed with gzip or zstd. Or `-` for standard input, or a
    /// repository: a folder, or s3://BUCKET/PREFIX. A pipe or a repository needs room for one backup in TMPDIR
    #[arg(required_unless_present_any = ["end", "go_live"])]
    pub(crate) file: Option<PathBuf>,
    /// Use the repository's last point up to this time, such as '10m ago', 'yesterday 18:00 UTC' or
    /// '2026-12-29 14:01 +01:00'. The default is the point of an unfinished restore, and otherwise the newest point
    #[arg(long, value_name = "TIME", value_parser = time, requires = "file")]
    pub(crate) before: Option<String>,
    /// Use the point with this name from `backups list`. The number before the dash is enough, such as 6
    #[arg(long, value_name = "NAME", conflicts_with = "before", requires = "file")]
    pub(crate) point: Option<String>,
    /// Let timers, effects and tasks run. Without this flag, a restore from another cluster into an empty one is a
    /// drill, which holds them. Without FILE, this only ends the drill
    #[arg(long, conflicts_with_all = ["check", "dry_run"])]
    pub(crate) go_live: bool,
    /// Restore nothing. Give up all unfinished or awaited restores, and let clients write again. A drill continues
    #[arg(long, conflicts_with_all = [
        "file", "before", "point", "replace", "keep_existing", "check", "dry_run", "only", "only_keyspace", "ignore_types"
    ])]
    pub(crate) end: bool,
    /// Overwrite data that already exists. If the cluster has data, a whole restore needs this flag or --keep-existing
    #[arg(long, requires = "file")]
    pub(crate) replace: bool,
    /// Keep data that already exists, and add only the rest. This is the default for a part
    #[arg(long, requires = "file", conflicts_with_all = ["replace", "check"])]
    pub(crate) keep_existing: bool,
    #[arg(long = "block-clients", hide = true)]
    #[arg(value_parser = BoolishValueParser::new().try_map(|is_on| if is_on { Err(ALWAYS_BLOCKS) } else { Ok(false) }))]
    _block_clients: bool,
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
    #[arg(long, value_name = "QUOTA[/MODULE[/KEY]]", conflicts_with = "check", requires = "file")]
    pub(crate) only: Vec<String>,
    /// Restore only this keyspace. May be repeated, and combined with --only
    #[arg(long, value_name = "NAME", conflicts_with = "check", requires = "file")]
    pub(crate) only_keyspace: Vec<String>,
    /// Restore even if the program has changed its types without marks, so that it may misread the backup
    #[arg(long, requires = "file")]
    pub(crate) ignore_types: bool,
}
