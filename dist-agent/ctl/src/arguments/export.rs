//! The arguments of `ctl export`.

use std::path::PathBuf;

use clap::Args;

use super::history::time;

#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(crate) struct ExportArgs {
    /// The folder for the files. An earlier export in it is replaced once the new one is finished
    pub(crate) folder: PathBuf,
    /// Export only these agents. May be repeated
    #[arg(long, value_name = "QUOTA[/MODULE[/KEY]]")]
    pub(crate) only: Vec<String>,
    /// The command that starts your agents in Python, as in the nodes' --app
    #[arg(long, env = "DIST_AGENT_APP", value_name = "COMMAND")]
    pub(crate) app: Option<String>,
    /// Contact no node, and read this backup file or repository. A cluster or a repository needs room for its agents
    /// in TMPDIR
    #[arg(long, value_name = "BACKUP")]
    pub(crate) from: Option<PathBuf>,
    /// Use the repository's last point up to this time, such as 'yesterday 18:00 UTC'. The default is the newest point
    #[arg(long, value_name = "TIME", value_parser = time, requires = "from")]
    pub(crate) before: Option<String>,
    /// Use the point with this name from `backups list`
    #[arg(long, value_name = "NAME", requires = "from", conflicts_with = "before")]
    pub(crate) point: Option<String>,
}
