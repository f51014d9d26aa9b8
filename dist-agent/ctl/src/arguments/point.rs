//! The arguments of `ctl restore` that select a point of a repository.

use clap::Args;

use super::history::time;

#[derive(Debug, Clone, Default, PartialEq, Eq, Args)]
pub(crate) struct PointArgs {
    /// Use the repository's last point up to this time, such as '10m ago', 'yesterday 18:00 UTC' or
    /// '2026-12-29 14:01 +01:00'. The default is the point of an unfinished restore, and otherwise the newest point
    #[arg(long, value_name = "TIME", value_parser = time, conflicts_with = "end")]
    pub(crate) before: Option<String>,
    /// Use the point with this name from `backups list`. The number before the dash is enough, such as 6
    #[arg(long, value_name = "NAME", conflicts_with_all = ["before", "end"])]
    pub(crate) point: Option<String>,
}

impl PointArgs {
    pub(crate) fn is_given(&self) -> bool {
        self.before.is_some() || self.point.is_some()
    }
}
