//! Takes a backup of the cluster under test, and restores it into an empty cluster.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
};

use anyhow::{Context, Result, ensure};

use super::super::{
    client::Client,
    command::NodeSelection,
    counting::KEYSPACE,
    nodes::{Environment, Nodes, Setup},
    ports, signals,
};
use super::memory;

const RESTORED_NODES: usize = 3;

/// The source and the location of the test's backup.
pub struct Backup {
    /// The executable for `ctl`, and for the nodes of the empty cluster.
    pub program: PathBuf,
    /// The names and HTTP addresses of the nodes under test.
    pub http: Vec<(String, SocketAddr)>,
    /// The directory for the backup, and for the data and logs of the restored cluster.
    pub directory: PathBuf,
    /// The values of `--max-memory` for the restored cluster.
    pub max_memory: Vec<String>,
}

impl Backup {
    /// Takes the backup. It omits the counting clients' keyspace, whose many shards would take long to create again.
    pub fn save(&self) -> Result<()> {
        std::fs::create_dir_all(&self.directory)?;
        self.ctl(&self.http, &["backup", "--without", KEYSPACE])
    }

    /// Starts an empty cluster, restores the backup, and calls `check` with a client of that cluster. The cluster has no
    /// sinks, so it cannot disturb other workloads.
    pub fn with_restored<T>(&self, check: impl FnOnce(&Client) -> Result<T>) -> Result<T> {
        let (program, directory) = (self.program.clone(), self.directory.clone());
        let sizes = self.max_memory.clone();
        let environment: Environment = Arc::new(move |node| Vec::from_iter(memory::variable(&sizes, node)));
        let setup = Setup { program, directory, memory: false, flags: Vec::new(), environment: Some(environment) };
        let mut nodes = Nodes::new(setup, &ports::addresses(RESTORED_NODES, None, None)?, RESTORED_NODES);
        let client = Client::new(nodes.http()).cancel_when(signals::interrupted);
        let restored =
            nodes.start(&NodeSelection::All, &client).and_then(|()| self.ctl(&nodes.http(), &["restore", "--go-live"]));
        let checked = restored.and_then(|()| check(&client));
        nodes.stop_all();
        checked.context("after a restore into an empty cluster")
    }

    fn ctl(&self, nodes: &[(String, SocketAddr)], arguments: &[&str]) -> Result<()> {
        let mut ctl = ctl(&self.program, nodes);
        ctl.args(arguments).arg(self.directory.join("backup"));
        let output = ctl.output().context("cannot run `ctl`")?;
        ensure!(output.status.success(), "`ctl {}` failed: {}", arguments[0], String::from_utf8_lossy(&output.stderr));
        Ok(())
    }
}

/// Returns the command `ctl` for these nodes.
pub fn ctl(program: &Path, nodes: &[(String, SocketAddr)]) -> Command {
    let http = Vec::from_iter(nodes.iter().map(|(_, address)| format!("http://{address}"))).join(",");
    let mut ctl = Command::new(program);
    // The user's settings for `ctl` are meant for another cluster.
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("DIST_AGENT_CTL_")) {
        ctl.env_remove(name);
    }
    ctl.args(["ctl", "--http", &http]);
    ctl
}
