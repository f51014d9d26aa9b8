//! The size of the year, and the settings of its nodes.

use std::{path::PathBuf, sync::Arc, time::Duration};

use crate::cluster::{
    chaos::memory,
    command::Plant,
    nodes::{Environment, Nodes, Setup},
    ports::Addresses,
};

/// The number of nodes at the start of the year.
pub const FOUNDERS: usize = 3;
/// The number of nodes at the end of the year.
pub const NODES: usize = 5;
/// With fewer users, the data would fit into the smallest `--max-memory`.
pub const MIN_USERS: u64 = 100;
/// Each listener needs a thread, and Linux allows about 16,000 in a process by default.
pub const MAX_USERS: u64 = 100_000;
/// The default of `--max-memory` for each user. A user imports three times as much text.
const MEMORY_PER_USER: usize = 4_000;

pub struct Plan {
    pub program: PathBuf,
    pub directory: PathBuf,
    pub addresses: Vec<Addresses>,
    /// The values of `--max-memory`, which the nodes get in turn. If this is empty, `users` determines the value.
    pub max_memory: Vec<String>,
    pub users: usize,
    pub seed: u64,
    /// The minimum duration of the year. Slow events and sign-ups extend it.
    pub time: Duration,
    pub plant: Option<Plant>,
}

impl Plan {
    /// Returns the file from which a starting node reads its release.
    pub fn release_file(&self) -> PathBuf {
        self.directory.join("release")
    }

    /// Returns all nodes, without starting them. The first `founders` of them form a new cluster.
    pub fn nodes(&self, founders: usize) -> Nodes {
        let mut sizes = self.max_memory.clone();
        if sizes.is_empty() {
            sizes.push(format!("{}MiB", (self.users * MEMORY_PER_USER).div_ceil(1 << 20)));
        }
        let release = ("YEAR_RELEASE_FILE".to_owned(), self.release_file().display().to_string());
        let environment: Environment =
            Arc::new(move |node| memory::variable(&sizes, node).into_iter().chain([release.clone()]).collect());
        let (program, directory) = (self.program.clone(), self.directory.clone());
        let setup = Setup { program, directory, memory: false, flags: Vec::new(), environment: Some(environment) };
        Nodes::new(setup, &self.addresses, founders)
    }
}
