//! Takes backups of the cluster under test, and restores them into empty clusters.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::super::{
    client::Client,
    command::NodeSelection,
    counting::KEYSPACE,
    nodes::{Environment, Nodes, Setup},
    ports, signals,
};
use super::memory;

const RESTORED_NODES: usize = 3;
const FILE: &str = "backup";
const REPOSITORY: &str = "points";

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
        self.ctl(&self.http, &["backup", "--without", KEYSPACE], FILE).map(drop)
    }

    /// Adds a point to the test's repository, and returns its name.
    pub fn add_point(&self) -> Result<String> {
        let added = self.ctl(&self.http, &["--output", "json", "backups", "add", "--without", KEYSPACE], REPOSITORY)?;
        Ok(serde_json::from_slice::<Value>(&added)?["point"].as_str().context("the point has no name")?.to_owned())
    }

    /// Starts an empty cluster, restores a point or else the backup, and calls `check` with a client of that cluster.
    /// The cluster has no sinks, so it cannot disturb other workloads.
    pub fn with_restored<T>(&self, point: Option<&str>, check: impl FnOnce(&Client) -> Result<T>) -> Result<T> {
        let (program, directory) = (self.program.clone(), self.directory.join(point.unwrap_or("whole")));
        std::fs::create_dir_all(&directory)?;
        let sizes = self.max_memory.clone();
        let environment: Environment = Arc::new(move |node| Vec::from_iter(memory::variable(&sizes, node)));
        let setup = Setup { program, directory, memory: false, flags: Vec::new(), environment: Some(environment) };
        let mut nodes = Nodes::new(setup, &ports::addresses(RESTORED_NODES, None, None)?, RESTORED_NODES);
        let http = nodes.http();
        let client = Client::new(http.clone()).cancel_when(signals::interrupted);
        let arguments = Vec::from_iter(
            ["restore", "--go-live"].into_iter().chain(point.into_iter().flat_map(|it| ["--point", it])),
        );
        let restore = || self.ctl(&http, &arguments, if point.is_some() { REPOSITORY } else { FILE });
        let restored = nodes.start(&NodeSelection::All, &client).and_then(|()| restore()).map(drop);
        let checked = restored.and_then(|()| check(&client));
        nodes.stop_all();
        checked.context("after a restore into an empty cluster")
    }

    fn ctl(&self, nodes: &[(String, SocketAddr)], arguments: &[&str], file: &str) -> Result<Vec<u8>> {
        std::fs::create_dir_all(&self.directory)?;
        let mut ctl = ctl(&self.program, nodes);
        ctl.args(arguments).arg(self.directory.join(file));
        let output = ctl.output().context("cannot run `ctl`")?;
        ensure!(output.status.success(), "`ctl` {arguments:?} failed: {}", String::from_utf8_lossy(&output.stderr));
        Ok(output.stdout)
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
