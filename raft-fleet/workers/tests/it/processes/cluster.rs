//! A test cluster of real processes. It owns the processes, the network between them, and the events that
//! they have printed.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::Range;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use raft_fleet::batched_comm::test_net::free_addresses;
use raft_fleet::batched_comm::tls;
use tempfile::TempDir;
use testkit::{Process, relay::Relays};

use super::event::{Event, Line, now};
use super::history::History;
use super::node::NODE;

/// The timeout for the nodes to settle, for example after a crash. It is long enough for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout for a command. It is long because one command may handle a million names.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(1_800);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The maximum number of names that each node looks up in one check. If there are more, the check uses a sample.
const MAX_SAMPLED: u32 = 1_000;

/// Clusters run one at a time, because each of them keeps the machine busy.
static TURN: Mutex<()> = Mutex::new(());

/// The settings of a cluster.
#[derive(Debug, Clone, Copy, Default)]
pub struct Setting {
    /// All traffic between nodes passes through relays, which can block it.
    pub has_relays: bool,
    /// The registry is consistent: a device never has two running instances.
    pub consistent: bool,
    /// Devices write all the time.
    pub writes: bool,
}

pub struct Cluster {
    setting: Setting,
    listen: Vec<SocketAddr>,
    relays: Option<Relays>,
    /// The process of each node, or `None` if the process was killed or has ended.
    nodes: Vec<Option<Process>>,
    history: Arc<Mutex<History>>,
    folder: TempDir,
    _turn: MutexGuard<'static, ()>,
}

/// The running instances of each name, as `(node, fencing token)`.
type Instances = BTreeMap<u32, Vec<(usize, u64)>>;

impl Cluster {
    /// Starts this many nodes, and waits until they are ready.
    pub fn start(nodes: usize, setting: Setting) -> Self {
        let turn = TURN.lock();
        let folder = tempfile::tempdir().unwrap();
        tls::init_ca(folder.path()).unwrap();
        for node in 0..nodes {
            tls::issue(folder.path(), &format!("n{node}"), &[]).unwrap();
        }
        let listen = free_addresses(nodes);
        let relays = setting.has_relays.then(|| Relays::start(&listen).unwrap());
        let (history, stopped) = (Arc::new(Mutex::default()), (0..nodes).map(|_| None).collect());
        let mut cluster = Self { setting, listen, relays, nodes: stopped, history, folder, _turn: turn };
        cluster.start_nodes(0..nodes);
        // A new cluster gains its voters after `ready`. Until then, a minority of its nodes may have most votes.
        let began = Instant::now();
        cluster.command(0, "wait_safe");
        println!("all voters have joined after another {:?}", began.elapsed());
        cluster
    }

    /// Starts nodes, and waits until they have joined the cluster and opened their registries.
    pub fn start_nodes(&mut self, nodes: Range<usize>) {
        let began = Instant::now();
        for node in nodes.clone() {
            let addresses = match &self.relays {
                Some(relays) => (0..self.listen.len()).map(|node| relays.front_address(node)).collect(),
                None => self.listen.clone(),
            };
            let addresses: Vec<_> = addresses.iter().map(SocketAddr::to_string).collect();
            let (listen, advertised, Setting { consistent, writes, .. }) =
                (self.listen[node], &addresses[node], self.setting);
            let order = format!("{node} {listen} {advertised} {consistent} {writes} {}", addresses.join(" "));
            self.nodes[node] = Some(spawn_node(&order, self.folder.path(), node, &self.history));
        }
        nodes.clone().for_each(|node| drop(self.answer(node)));
        println!("nodes {nodes:?} are ready after {:?}", began.elapsed());
    }

    pub fn running(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|node| self.nodes[*node].is_some()).collect()
    }

    pub fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock()
    }

    fn process(&mut self, node: usize) -> &mut Process {
        self.nodes[node].as_mut().unwrap()
    }

    /// Sends a command, without waiting for its answer.
    pub fn begin(&mut self, node: usize, command: &str) {
        self.process(node).write_line(command);
    }

    /// Waits for the answer to the last command.
    pub fn answer(&mut self, node: usize) -> String {
        self.process(node).next_line(COMMAND_TIMEOUT)
    }

    pub fn command(&mut self, node: usize, command: &str) -> String {
        self.begin(node, command);
        self.answer(node)
    }

    /// Sends the same command to several nodes at the same time.
    pub fn command_all(&mut self, nodes: &[usize], command: &str) -> Vec<String> {
        nodes.iter().for_each(|node| self.begin(*node, command));
        nodes.iter().map(|node| self.answer(*node)).collect()
    }

    /// Divides `names` evenly among `nodes`, and runs `command` on each node for that node's range of names.
    pub fn distribute(&mut self, nodes: &[usize], command: &str, names: Range<u32>) {
        let border = |at: usize| names.start + (names.end - names.start) / nodes.len() as u32 * at as u32;
        for (at, node) in nodes.iter().enumerate() {
            let end = if at + 1 == nodes.len() { names.end } else { border(at + 1) };
            self.begin(*node, &format!("{command} {} {end}", border(at)));
        }
        nodes.iter().for_each(|node| drop(self.answer(*node)));
    }

    /// Kills a node with SIGKILL.
    pub fn kill(&mut self, node: usize) {
        if let Some(mut process) = self.nodes[node].take() {
            process.kill();
            // After this, the history has all events of the process.
            process.read_to_end();
        }
        self.history().add(now(), node, Event::Dies);
    }

    /// Pauses a node with SIGSTOP, or resumes it with SIGCONT.
    pub fn set_stopped(&mut self, node: usize, stopped: bool) {
        self.process(node).signal(if stopped { "STOP" } else { "CONT" });
    }

    /// Shuts a node down gracefully, so that it hands over its workers, and then kills its process.
    pub fn leave(&mut self, node: usize) {
        self.command(node, "leave");
        self.kill(node);
    }

    /// Blocks the traffic between these nodes and all others, or allows it again.
    pub fn set_cut_off(&self, nodes: &[usize], cut: bool) {
        let relays = self.relays.as_ref().unwrap();
        for one in nodes {
            for other in (0..self.nodes.len()).filter(|other| !nodes.contains(other)) {
                relays.set_cut(*one, other, cut);
                relays.set_cut(other, *one, cut);
            }
        }
    }

    /// Waits until each name has exactly one running worker on `nodes`, and all of `nodes` find that worker. Returns
    /// how long that took, and how many messages each worker has counted.
    pub fn wait_settled(&mut self, kind: &str, nodes: &[usize], names: Range<u32>) -> (Duration, BTreeMap<u32, u64>) {
        let began = Instant::now();
        loop {
            match self.check(kind, nodes, names.clone()) {
                Ok(totals) => return (began.elapsed(), totals),
                Err((why, name)) => {
                    let excerpt = || name.map_or(String::new(), |name| self.history().excerpt_for_name(name));
                    assert!(began.elapsed() < TIMEOUT, "{why}\n{}", excerpt());
                }
            }
            sleep(POLL_INTERVAL);
        }
    }

    fn check(
        &mut self,
        kind: &str,
        nodes: &[usize],
        names: Range<u32>,
    ) -> Result<BTreeMap<u32, u64>, (String, Option<u32>)> {
        let mut instances = Instances::new();
        for (node, running) in nodes.iter().zip(self.command_all(nodes, "running")) {
            for one in running.split_whitespace() {
                let (name, token) = one.split_once(':').unwrap();
                instances.entry(name.parse().unwrap()).or_default().push((*node, token.parse().unwrap()));
            }
        }
        if let Some((name, instances)) = instances.iter().find(|(_, instances)| instances.len() > 1) {
            return Err((format!("{name} runs twice: {instances:?}"), Some(*name)));
        }
        let missing: Vec<u32> = names.clone().filter(|name| !instances.contains_key(name)).collect();
        if !missing.is_empty() {
            return Err((format!("{} names have no worker: {}, ..", missing.len(), missing[0]), Some(missing[0])));
        }
        let step = (names.len() as u32).div_ceil(MAX_SAMPLED).max(1);
        let mut totals = BTreeMap::new();
        let answers = self.command_all(nodes, &format!("describe {kind} {} {} {step}", names.start, names.end));
        for (node, seen) in nodes.iter().zip(answers) {
            for (name, seen) in names.clone().step_by(step as usize).zip(seen.split_whitespace()) {
                let place = instances.get(&name).map(|instances| format!("{}:{}", instances[0].0, instances[0].1));
                let found = seen.rsplit_once(':');
                if found.map(|(place, _)| place) != place.as_deref() {
                    return Err((format!("{name} runs at {place:?}, and n{node} finds {seen}"), Some(name)));
                }
                totals.extend(found.and_then(|(_, total)| Some((name, total.parse().ok()?))));
            }
        }
        Ok(totals)
    }

    /// Returns the resident memory of each process, in MiB.
    pub fn memory(&self) -> Vec<u64> {
        self.nodes.iter().flatten().map(|process| process.resident_bytes() >> 20).collect()
    }
}

/// Starts a node. Its events go to `history`, so only its answers remain as the output of the process.
fn spawn_node(order: &str, folder: &Path, node: usize, history: &Arc<Mutex<History>>) -> Process {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", "processes::node", "--nocapture"]).env(NODE, order).current_dir(folder);
    Process::spawn_filtered(command.stdin(Stdio::piped()).stdout(Stdio::piped()), &|lines| {
        let history = history.clone();
        Box::new(lines.filter_map(move |line| match Line::parse(line.trim_end_matches('\n'))? {
            Line::Answer(answer) => Some(answer),
            Line::Event(at, event) => {
                history.lock().add(at, node, event);
                None
            }
        }))
    })
}
