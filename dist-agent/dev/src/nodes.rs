//! Manages the node processes of one local cluster: starts, kills, pauses and stops them.

use std::{
    fs, io,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, bail, ensure};

use super::{
    client::Client,
    command::NodeSelection,
    guard::Guard,
    ports::{self, Addresses},
    processes::{Launch, Process, ProcessStatus},
    signals,
};

/// The maximum number of nodes. All nodes run on one machine, and each process can use a few hundred megabytes.
pub const MAX_NODES: u64 = 99;

/// The number of zones. Nodes are assigned to them round-robin.
const ZONE_COUNT: usize = 3;

/// How long a node may take to become ready after its start.
const READY_DEADLINE: Duration = Duration::from_secs(60);

/// How often a starting node is asked whether it is ready.
const READY_POLL: Duration = Duration::from_millis(50);

/// How long a node may take to exit after SIGTERM. This is slightly longer than the node's own shutdown timeout.
const STOP_DEADLINE: Duration = Duration::from_secs(22);

/// The environment variable with the number of nodes that share this machine's memory. Unlike a flag, it does not
/// override the user's `--max-memory`.
pub const NODES_VARIABLE: &str = "DIST_AGENT_DEV_NODES";

/// How many lines of a log are shown.
const LOG_LINES: usize = 20;

/// Returns the environment variables for a node's process, by the node's name.
pub type Environment = Arc<dyn Fn(&str) -> Vec<(String, String)> + Send + Sync>;

/// The settings with which all nodes are started.
#[derive(Clone)]
pub struct Setup {
    /// The executable of the nodes.
    pub program: PathBuf,
    /// The directory for data and logs.
    pub directory: PathBuf,
    /// Whether the nodes keep all data in memory.
    pub memory: bool,
    /// Extra flags for each node.
    pub flags: Vec<String>,
    /// Extra environment variables for each node.
    pub environment: Option<Environment>,
}

/// The nodes of the cluster, in the order n1, n2, …
pub struct Nodes {
    nodes: Vec<Node>,
    guard: Guard,
    setup: Setup,
    /// The number of nodes ever created, including those that have left. The next node's name is derived from this
    /// number, so names are never reused.
    created_count: usize,
}

struct Node {
    name: String,
    zone: String,
    addresses: Addresses,
    process: Process,
    /// The command-line arguments for joining the existing cluster. With them, the node never bootstraps a new cluster.
    rejoin: Vec<String>,
    /// The node's process id, while it is registered with the guard. The guard is a process that kills the nodes if the
    /// console dies. The id is unregistered after the process is reaped.
    guarded: Option<u32>,
}

impl Nodes {
    /// Creates nodes with these addresses, without starting them. The first `founders` nodes bootstrap the cluster. The
    /// other nodes join it when they are started.
    pub fn new(setup: Setup, addresses: &[Addresses], founders: usize) -> Nodes {
        let seeds: Vec<SocketAddr> = addresses[..founders].iter().map(Addresses::advertised).collect();
        let node = |(index, own): (usize, &Addresses)| {
            let mut node = setup.node(index, *own, &seeds);
            if index < founders {
                let founding = ["--bootstrap-expect".to_owned(), founders.to_string()];
                node.process.set_arguments(node.rejoin.iter().cloned().chain(founding).collect());
            }
            node
        };
        let nodes: Vec<Node> = addresses.iter().enumerate().map(node).collect();
        Nodes { created_count: nodes.len(), nodes, guard: Guard::start(), setup }
    }

    /// Adds a node, which joins the others when it is started. Returns its name.
    pub fn add(&mut self, client: &Client) -> Result<String> {
        ensure!(self.nodes.len() < MAX_NODES as usize, "there are {MAX_NODES} nodes, which is the limit");
        let others: Vec<Addresses> = self.nodes.iter().map(|node| node.addresses).collect();
        let own = ports::next_after(&others)?;
        let seeds: Vec<SocketAddr> = others.iter().map(Addresses::advertised).collect();
        let node = self.setup.node(self.created_count, own, &seeds);
        let name = node.name.clone();
        client.add(&name, own.http);
        self.nodes.push(node);
        self.created_count += 1;
        self.set_seeds();
        Ok(name)
    }

    /// Cleans up after a node that has left the cluster. Stops the node's process and deletes its data, but keeps its
    /// log file. The data is now useless, because the cluster would reject a node that started with it.
    pub fn clean_up_removed(&mut self, name: &str, client: &Client) -> Result<()> {
        let index = self.index(name)?;
        client.remove(name);
        let mut node = self.nodes.remove(index);
        stop(&mut [&mut node], &mut self.guard);
        self.set_seeds();
        let data = self.setup.directory.join(name);
        match fs::remove_dir_all(&data) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(error).with_context(|| format!("cannot delete {}", data.display()))
            }
            _ => Ok(()),
        }
    }

    /// Puts the addresses of the current nodes into each node's `rejoin` arguments. A node that has lost its data
    /// contacts these addresses, its *seeds*, to find the cluster again.
    fn set_seeds(&mut self) {
        let seeds: Vec<SocketAddr> = self.nodes.iter().map(|node| node.addresses.advertised()).collect();
        for node in &mut self.nodes {
            node.rejoin = self.setup.arguments(&node.name, &node.zone, node.addresses, &seeds);
        }
    }

    /// Returns the names of the nodes.
    pub fn names(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.name.clone()).collect()
    }

    /// Returns the names and HTTP addresses of the nodes.
    pub fn http(&self) -> Vec<(String, SocketAddr)> {
        self.nodes.iter().map(|node| (node.name.clone(), node.addresses.http)).collect()
    }

    /// Returns the paths of the nodes' logs.
    pub(crate) fn logs(&self) -> Vec<&Path> {
        self.nodes.iter().map(|node| node.process.log()).collect()
    }

    /// Returns the program that the nodes run.
    pub fn program(&self) -> &Path {
        &self.setup.program
    }

    /// Starts nodes, and waits until each of them is ready.
    pub fn start(&mut self, which: &NodeSelection, client: &Client) -> Result<()> {
        let indexes = self.indexes(which, |process| process.pid().is_none(), "is already running")?;
        for &index in &indexes {
            self.launch_at(index)?;
        }
        self.wait_up_at(&indexes, client)
    }

    /// Starts nodes from another executable. Later starts of these nodes use that executable, too. Running nodes are
    /// stopped gracefully first.
    pub fn start_with(&mut self, which: &NodeSelection, program: &Path, client: &Client) -> Result<()> {
        let indexes = self.indexes(which, |_| true, "")?;
        self.stop_at(&indexes, client)?;
        for &index in &indexes {
            self.nodes[index].process.set_program(program.to_owned());
            self.launch_at(index)?;
        }
        self.wait_up_at(&indexes, client)
    }

    /// Sets the executable for a node's next starts. A running node continues with its current executable.
    pub fn set_program(&mut self, name: &str, program: &Path) -> Result<()> {
        let index = self.index(name)?;
        self.nodes[index].process.set_program(program.to_owned());
        Ok(())
    }

    /// Waits until nodes that were started with [`launch`](Self::launch) are ready.
    pub fn wait_up(&mut self, which: &NodeSelection, client: &Client) -> Result<()> {
        let indexes = self.indexes(which, |process| process.pid().is_some(), "does not run")?;
        self.wait_up_at(&indexes, client)
    }

    fn wait_up_at(&mut self, indexes: &[usize], client: &Client) -> Result<()> {
        let deadline = Instant::now() + READY_DEADLINE;
        let ready = indexes.iter().try_for_each(|&index| self.wait_ready(index, client, deadline));
        for &index in indexes {
            // Even if the wait failed, let the client send requests to the nodes whose processes are running.
            if ready.is_ok() || self.nodes[index].process.pid().is_some() {
                client.set_available(&self.nodes[index].name, true);
            }
        }
        ready
    }

    /// Starts a node without waiting for it. Use [`is_up`](Self::is_up) to check whether it is ready.
    pub fn launch(&mut self, name: &str) -> Result<()> {
        let index = self.index(name)?;
        self.launch_at(index)
    }

    /// Returns whether a started node is ready, or an error if its process has exited. If the node is ready, also lets
    /// `client` send requests to it.
    pub fn is_up(&mut self, name: &str, client: &Client) -> Result<bool> {
        let index = self.index(name)?;
        self.nodes[index].check_not_ended()?;
        let is_ready = client.is_ready(name);
        if is_ready {
            client.set_available(name, true);
        }
        Ok(is_ready)
    }

    /// Makes the node join the existing cluster at its next start, even if it originally bootstrapped the cluster. Call
    /// this after deleting the node's directory. Otherwise, the node could bootstrap a second cluster.
    pub fn rejoin_at_next_start(&mut self, name: &str) -> Result<()> {
        let index = self.index(name)?;
        let node = &mut self.nodes[index];
        node.process.set_arguments(node.rejoin.clone());
        Ok(())
    }

    fn launch_at(&mut self, index: usize) -> Result<()> {
        let node = &mut self.nodes[index];
        if self.setup.memory && node.process.status() != ProcessStatus::NotStarted {
            // An in-memory node loses its data on a restart. Make it rejoin, so that it does not bootstrap a second
            // cluster.
            node.process.set_arguments(node.rejoin.clone());
        }
        self.guard.remove(node.guarded.take());
        let pid = node.process.start().with_context(|| format!("cannot start {}", node.name))?;
        node.guarded = Some(pid);
        self.guard.add(pid);
        Ok(())
    }

    /// Returns an error unless a node with this name exists and is running.
    pub fn check_runs(&mut self, name: &str) -> Result<()> {
        self.indexes(&NodeSelection::One(name.to_owned()), |process| process.pid().is_some(), "does not run").map(drop)
    }

    /// Kills nodes with SIGKILL. Sends the signal to all of them before it waits for any, so that they die together.
    pub fn kill(&mut self, which: &NodeSelection, client: &Client) -> Result<()> {
        let indexes = self.indexes(which, |process| process.pid().is_some(), "does not run")?;
        for &index in &indexes {
            let node = &mut self.nodes[index];
            client.set_available(&node.name, false);
            node.process.send_kill().with_context(|| format!("cannot kill {}", node.name))?;
        }
        for &index in &indexes {
            let node = &mut self.nodes[index];
            node.process.reap()?;
            self.guard.remove(node.guarded.take());
        }
        Ok(())
    }

    /// Kills a node that has left its cluster, unless its process has ended already.
    pub fn end(&mut self, name: &str, client: &Client) -> Result<()> {
        let index = self.index(name)?;
        let killed = self.kill(&NodeSelection::One(name.to_owned()), client);
        client.set_available(name, false);
        let process = &mut self.nodes[index].process;
        process.accept_end();
        if process.pid().is_none() { Ok(()) } else { killed }
    }

    /// Stops a node gracefully, and starts it again without waiting. Use [`is_up`](Self::is_up) to check whether it is
    /// ready.
    pub fn restart(&mut self, name: &str, client: &Client) -> Result<()> {
        let index = self.index(name)?;
        self.stop_at(&[index], client)?;
        self.launch_at(index)
    }

    /// Stops nodes gracefully, all at the same time. Ignores nodes that do not run.
    fn stop_at(&mut self, indexes: &[usize], client: &Client) -> Result<()> {
        let nodes = self.nodes.iter_mut().enumerate().filter(|(index, _)| indexes.contains(index));
        let mut nodes: Vec<&mut Node> = nodes.map(|(_, node)| node).collect();
        nodes.iter().for_each(|node| client.set_available(&node.name, false));
        let killed = stop(&mut nodes, &mut self.guard);
        ensure!(killed.is_empty(), "{} did not stop within {STOP_DEADLINE:?} and had to be killed", killed.join(", "));
        Ok(())
    }

    /// Pauses a node with SIGSTOP, or resumes it with SIGCONT.
    pub fn set_paused(&mut self, name: &str, pauses: bool, client: &Client) -> Result<()> {
        let (index, verb) = (self.index(name)?, if pauses { "pause" } else { "resume" });
        self.nodes[index].process.set_paused(pauses).with_context(|| format!("cannot {verb} {name}"))?;
        client.set_available(name, !pauses);
        Ok(())
    }

    /// Returns the name, the zone and the process state of each node.
    pub fn statuses(&mut self) -> Vec<(String, String, ProcessStatus)> {
        let status = |node: &mut Node| (node.name.clone(), node.zone.clone(), node.process.status());
        self.nodes.iter_mut().map(status).collect()
    }

    /// Returns the CPU time that all processes have used, if the system reports it.
    pub fn cpu_time(&mut self) -> Option<Duration> {
        let running = self.nodes.iter_mut().filter_map(|node| node.process.cpu_time());
        running.reduce(|sum, time| sum + time)
    }

    /// Returns the resident memory of a node in bytes. Returns 0 if the node is not running, or if the system does not
    /// report its memory.
    pub fn memory(&mut self, name: &str) -> u64 {
        let node = self.nodes.iter_mut().find(|node| node.name == name);
        node.and_then(|node| node.process.memory()).unwrap_or(0)
    }

    /// Returns an error if a node has exited unexpectedly. Ignores the nodes named in `but`.
    pub fn check_alive(&mut self, but: &[String]) -> Result<()> {
        self.nodes.iter_mut().filter(|node| !but.contains(&node.name)).try_for_each(Node::check_not_ended)
    }

    /// Returns the last lines of every log.
    pub fn log_tails(&self) -> String {
        let tail = |node: &Node| {
            let path = node.process.log().display().to_string();
            format!("--- {}, {path}\n{}\n", node.name, node.process.log_tail(LOG_LINES))
        };
        self.nodes.iter().map(tail).collect()
    }

    /// Stops all nodes gracefully, but kills a node that takes too long. If the user presses Ctrl-C during the wait,
    /// kills all remaining nodes. Returns the names of the killed nodes.
    pub fn stop_all(&mut self) -> Vec<String> {
        stop(&mut self.nodes.iter_mut().collect::<Vec<_>>(), &mut self.guard)
    }

    /// Stops all nodes. After `grace`, a node gets a second SIGTERM, and exits immediately. Unlike SIGKILL, this lets
    /// the node end its child processes.
    pub(crate) fn stop_all_within(&mut self, grace: Duration, client: &Client) {
        let deadline = Instant::now() + grace;
        for node in &mut self.nodes {
            client.set_available(&node.name, false);
            node.process.send_stop();
        }
        for node in &mut self.nodes {
            node.process.wait_stopped(deadline, signals::interrupted);
        }
        self.stop_all();
    }

    fn wait_ready(&mut self, index: usize, client: &Client, deadline: Instant) -> Result<()> {
        let node = &mut self.nodes[index];
        while !client.is_ready(&node.name) {
            signals::check()?;
            node.check_not_ended()?;
            if Instant::now() >= deadline {
                bail!("{} is not ready after {READY_DEADLINE:?}; {}", node.name, node.log_excerpt());
            }
            thread::sleep(READY_POLL);
        }
        Ok(())
    }

    pub(crate) fn index(&self, name: &str) -> Result<usize> {
        let index = self.nodes.iter().position(|node| node.name == name);
        index.ok_or_else(|| anyhow!("no node is named {name:?}: the nodes are {}", self.names().join(", ")))
    }

    /// Returns the indexes of the selected nodes whose process satisfies `is_eligible`. If `which` names one node and
    /// that node is not eligible, returns an error with the text `otherwise`.
    fn indexes(
        &mut self,
        which: &NodeSelection,
        is_eligible: impl Fn(&mut Process) -> bool,
        otherwise: &str,
    ) -> Result<Vec<usize>> {
        match which {
            NodeSelection::One(name) => {
                let index = self.index(name)?;
                ensure!(is_eligible(&mut self.nodes[index].process), "{name} {otherwise}");
                Ok(vec![index])
            }
            NodeSelection::All => {
                let nodes = self.nodes.iter_mut().enumerate();
                let nodes = nodes.filter_map(|(index, node)| is_eligible(&mut node.process).then_some(index));
                Ok(nodes.collect())
            }
        }
    }
}

/// Kills the nodes that are still running, for instance after an error or a panic. The guard process would kill them
/// too, but not immediately.
impl Drop for Nodes {
    fn drop(&mut self) {
        for node in &mut self.nodes {
            // These calls fail only if the process is not running.
            let _ = node.process.send_kill();
            let _ = node.process.reap();
            self.guard.remove(node.guarded.take());
        }
    }
}

/// Stops nodes gracefully, but kills a node that takes too long. If the user presses Ctrl-C during the wait, kills all
/// remaining nodes. Returns the names of the killed nodes.
fn stop(nodes: &mut [&mut Node], guard: &mut Guard) -> Vec<String> {
    let seen = signals::received();
    let deadline = Instant::now() + STOP_DEADLINE;
    for node in nodes.iter_mut() {
        node.process.send_stop();
    }
    let mut killed = Vec::new();
    for node in nodes.iter_mut() {
        if !node.process.wait_stopped(deadline, || signals::received() > seen) {
            killed.push(node.name.clone());
            // This fails only if the process has ended.
            let _ = node.process.send_kill();
            let _ = node.process.reap();
        }
        guard.remove(node.guarded.take());
    }
    killed
}

impl Node {
    /// Returns an error, with the end of the log, if the process has exited on its own.
    fn check_not_ended(&mut self) -> Result<()> {
        let ProcessStatus::Ended(status) = self.process.status() else { return Ok(()) };
        bail!("{} ended by itself ({status}); {}", self.name, self.log_excerpt())
    }

    fn log_excerpt(&self) -> String {
        format!("last lines of {}:\n{}", self.process.log().display(), self.process.log_tail(LOG_LINES))
    }
}

impl Setup {
    /// Creates a node that joins the cluster through these seeds.
    fn node(&self, index: usize, own: Addresses, seeds: &[SocketAddr]) -> Node {
        let name = format!("n{}", index + 1);
        let zone = format!("z{}", index % ZONE_COUNT + 1);
        let rejoin = self.arguments(&name, &zone, own, seeds);
        let log = self.directory.join(format!("{name}.log"));
        let environment = self.environment.as_ref().map(|environment| environment(&name)).unwrap_or_default();
        let launch = Launch { program: self.program.clone(), arguments: rejoin.clone(), environment, log };
        Node { name, zone, addresses: own, process: Process::new(launch), rejoin, guarded: None }
    }

    fn arguments(&self, name: &str, zone: &str, own: Addresses, seeds: &[SocketAddr]) -> Vec<String> {
        let path = |part: &str| self.directory.join(part).display().to_string();
        let mut arguments: Vec<String> = vec!["node".into()];
        let mut flag = |name: &str, value: String| arguments.extend([name.to_owned(), value]);
        flag("--name", name.to_owned());
        flag("--zone", zone.to_owned());
        flag("--listen", own.listen.to_string());
        if let Some(advertise) = own.advertise {
            flag("--advertise", advertise.to_string());
        }
        flag("--http", own.http.to_string());
        flag("--dev-tls", path("tls"));
        for seed in seeds {
            flag("--seed", seed.to_string());
        }
        if self.memory {
            arguments.push("--memory".into());
        } else {
            flag("--data-dir", path(name));
        }
        arguments.extend_from_slice(&self.flags);
        arguments
    }
}

#[cfg(all(test, unix))]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::{super::ports, *};

    /// Returns two fake nodes. Each runs a system program, such as `echo`, and passes it the arguments of a real node.
    fn nodes(directory: &Path, program: &str, memory: bool) -> (Nodes, Client) {
        let addresses = ports::addresses(2, None, None).unwrap();
        let (program, directory) = (program.into(), directory.to_owned());
        let setup = Setup { program, directory, memory, flags: Vec::new(), environment: None };
        let nodes = Nodes::new(setup, &addresses, 2);
        let client = Client::new(nodes.http());
        (nodes, client)
    }

    #[test]
    fn a_node_is_started_with_the_expected_flags() {
        let directory = tempfile::tempdir().unwrap();
        for memory in [false, true] {
            let (mut nodes, client) = nodes(directory.path(), "echo", memory);
            let error = format!("{:#}", nodes.start(&NodeSelection::One("n2".into()), &client).unwrap_err());
            let log = error.lines().last().unwrap();
            let all = [&nodes.nodes[0].addresses, &nodes.nodes[1].addresses];
            let data = match memory {
                true => "--memory".to_owned(),
                false => format!("--data-dir {}", directory.path().join("n2").display()),
            };
            let expected = format!(
                "node --name n2 --zone z2 --listen {} --http {} --dev-tls {} --seed {} --seed {} {data} \
                 --bootstrap-expect 2",
                all[1].listen,
                all[1].http,
                directory.path().join("tls").display(),
                all[0].listen,
                all[1].listen,
            );
            assert_eq!(log, expected);
        }
    }

    #[test]
    fn an_added_node_joins_the_current_nodes_and_a_removed_node_is_cleaned_up() {
        let directory = tempfile::tempdir().unwrap();
        let (mut nodes, client) = nodes(directory.path(), "echo", false);
        let seeds = |nodes: &Nodes, index: usize| {
            let arguments = nodes.nodes[index].rejoin.iter();
            let seeds = arguments.clone().zip(arguments.skip(1)).filter(|(flag, _)| *flag == "--seed");
            seeds.map(|(_, seed)| seed.parse().unwrap()).collect::<Vec<SocketAddr>>()
        };
        let first = nodes.nodes[0].addresses.listen;
        assert_eq!(nodes.add(&client).unwrap(), "n3");
        let error = format!("{:#}", nodes.start(&NodeSelection::One("n3".into()), &client).unwrap_err());
        let joined = error.lines().last().unwrap();
        assert!(joined.contains(&format!("--seed {first}")) && !joined.contains("--bootstrap-expect"), "{joined}");
        fs::create_dir(directory.path().join("n1")).unwrap();
        nodes.clean_up_removed("n1", &client).unwrap();
        assert!(!directory.path().join("n1").exists() && nodes.names() == ["n2", "n3"]);
        assert!(!seeds(&nodes, 1).contains(&first));
        assert_eq!(nodes.add(&client).unwrap(), "n4", "names are not reused");
        assert_eq!((seeds(&nodes, 0).len(), nodes.check_alive(&["n3".into()]).is_ok()), (3, true));
    }

    #[test]
    fn a_failed_start_is_reported_with_the_end_of_the_log() {
        let directory = tempfile::tempdir().unwrap();
        // `ls` exits with an error, because it does not know a node's flags.
        let (mut nodes, client) = nodes(directory.path(), "ls", false);
        let error = format!("{:#}", nodes.start(&NodeSelection::All, &client).unwrap_err());
        assert!(error.contains("n1 ended by itself (exit status: "), "{error}");
        assert!(error.contains("--name"), "{error}");
        assert!(nodes.check_alive(&[]).is_err());
    }

    #[test]
    fn the_error_for_an_unknown_node_lists_the_existing_nodes() {
        let directory = tempfile::tempdir().unwrap();
        let (mut nodes, client) = nodes(directory.path(), "true", false);
        let error = nodes.kill(&NodeSelection::One("n9".into()), &client).unwrap_err().to_string();
        assert_eq!(error, "no node is named \"n9\": the nodes are n1, n2");
        let error = nodes.kill(&NodeSelection::One("n1".into()), &client).unwrap_err().to_string();
        assert_eq!(error, "n1 does not run");
        assert!(nodes.stop_all().is_empty());
    }
}
