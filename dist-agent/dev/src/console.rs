//! Runs the console's commands on a running cluster, one after another. The commands come from a terminal, a pipe or a
//! script.

use std::{
    io::{self, IsTerminal},
    path::Path,
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, bail, ensure};
use dist_agent_api::uptime;

use super::{
    client::{Client, Request, escaped},
    command::{self, Command, DEMO, HELP, JUDGE_HELP, NodeSelection, Plant},
    ctl::{Ctl, FailedCtl, SHORT_TIMEOUT, UNTIL_DEADLINE},
    leaving::{self, LeaveMode},
    lines::Lines,
    load::{FillResult, LoadGenerator},
    nodes::Nodes,
    processes::ProcessStatus,
    programs, random,
    ranges::ViewPair,
    record::Report,
    signals,
    table::{grouped, table},
    view::{self, NodeLoad, View},
};

/// How often the console checks for a signal while it waits for something else.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The maximum time that `settled_view` waits for every shard of the demo keyspace to have a running leader.
const LEADERS_DEADLINE: Duration = Duration::from_secs(5);

/// The pause between two samples of the shards' state. The command `shards` computes each shard's load from the
/// difference between the two samples.
const VIEW_INTERVAL: Duration = Duration::from_millis(500);

/// The ANSI escape codes that clear the screen and move the cursor to the top left.
const CLEAR_SCREEN: &str = "\x1b[2J\x1b[H";

/// The quota for the agents that `bench` creates. Each agent belongs to a *quota*, which stands for a tenant.
const BENCH_QUOTA: &str = "bench";

/// The quota for the agents that `count` creates.
const COUNT_QUOTA: &str = "count";

/// Implements the command `judge`: runs clients against the cluster for the given time, optionally with an injected
/// error, and checks that their history is linearizable.
pub type Judge = fn(&Client, Duration, Option<Plant>) -> Result<()>;

/// A running cluster, with the client and the load generator that send requests to it.
pub struct Console<'a> {
    nodes: Nodes,
    client: &'a Client,
    load: LoadGenerator<'a>,
    /// The implementation of `judge`, which only `cargo xtask cluster` provides.
    judge: Option<Judge>,
    /// The console's input, which is kept here after the last line has been read. Dropping the input restores the
    /// terminal's settings one last time. That must happen after the nodes have stopped.
    lines: Option<Lines>,
}

/// An error that needs no further explanation. For such an error, the console does not print the nodes' logs.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{0}")]
pub struct Reported(pub String);

/// Whether the console continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    /// Read the next command.
    Continue,
    /// End the session.
    Quit,
}

impl<'a> Console<'a> {
    /// Creates a console for these nodes. Only with a `judge` can it check linearizability.
    pub fn new(nodes: Nodes, client: &'a Client, judge: Option<Judge>) -> Console<'a> {
        let load = LoadGenerator::new(client, nodes.names().len());
        Console { nodes, client, load, judge, lines: None }
    }

    /// Returns the cluster's nodes.
    pub fn nodes(&mut self) -> &mut Nodes {
        &mut self.nodes
    }

    /// Returns the generator of the writes for `fill` and `bench`.
    pub fn load(&self) -> &LoadGenerator<'a> {
        &self.load
    }

    /// Borrows the load generator, the nodes and the client together, for callers that write keys while they kill
    /// nodes.
    pub fn parts(&mut self) -> (&LoadGenerator<'a>, &mut Nodes, &'a Client) {
        (&self.load, &mut self.nodes, self.client)
    }

    /// Runs commands from standard input until `quit` or the end of the input. If a command fails, prints the error and
    /// continues. If the input is not a terminal and any command failed, returns an error at the end.
    ///
    /// If the input is an empty file or `/dev/null`, this method normally returns immediately. With `stay_if_empty`,
    /// the method waits for a signal instead. Between commands, it calls `poll` repeatedly.
    pub fn run_lines(&mut self, stay_if_empty: bool, poll: &mut dyn FnMut(&mut Nodes)) -> Result<()> {
        let mut lines = Lines::open()?;
        let result = self.run_all(&mut lines, stay_if_empty, poll);
        lines.restore_terminal();
        self.lines = Some(lines);
        result
    }

    fn run_all(&mut self, lines: &mut Lines, stay_if_empty: bool, poll: &mut dyn FnMut(&mut Nodes)) -> Result<()> {
        let is_terminal = io::stdin().is_terminal();
        let (mut failed, mut had_input, mut was_interrupted) = (0_u32, is_terminal, false);
        loop {
            let Some(line) = lines.next(was_interrupted, &mut || poll(&mut self.nodes))? else {
                if stay_if_empty && !had_input && !is_input_pipe_or_socket() {
                    wait_for_signal(&mut || poll(&mut self.nodes))?;
                }
                break;
            };
            had_input = true;
            let command = command::parse(&line);
            let ran = match &command {
                _ if line.contains(char::REPLACEMENT_CHARACTER) => Err(anyhow!("this line is not in UTF-8")),
                Ok(None) => Ok(Next::Continue),
                Ok(Some(command)) => self.run(command),
                Err(error) => Err(error.clone().into()),
            };
            was_interrupted = lines.is_terminal() && signals::reset_interrupt();
            match ran {
                Ok(Next::Continue) => {}
                Ok(Next::Quit) => break,
                Err(error) => {
                    // Exit the console if a signal caused the error.
                    signals::check()?;
                    failed += 1;
                    if !error.is::<FailedCtl>() {
                        eprintln!("{error:#}");
                    }
                }
            }
        }
        if failed > 0 && !is_terminal {
            let plural = if failed == 1 { "" } else { "s" };
            return Err(Reported(format!("{failed} command{plural} failed")).into());
        }
        Ok(())
    }

    /// Runs the commands of a script, and stops at the first failure. Each command comes with its line number and text.
    pub fn run_script(&mut self, commands: &[(usize, String, Command)]) -> Result<()> {
        for (number, line, command) in commands {
            println!("> {line}");
            let next = self.run(command).with_context(|| format!("line {number}, {line:?}"))?;
            self.nodes.check_alive(&[])?;
            if next == Next::Quit {
                break;
            }
        }
        Ok(())
    }

    /// Runs one command, and prints its result.
    pub fn run(&mut self, command: &Command) -> Result<Next> {
        self.client.set_short_deadline(false);
        if *command == Command::Stat && self.down_nodes().is_some() {
            // Too many nodes are down for the cluster to answer, so print only the state of the processes.
            self.print_nodes(None);
        }
        if command.needs_cluster() && !self.has_majority()? && *command == Command::Stat {
            return Ok(Next::Continue);
        }
        match command {
            Command::Help if self.judge.is_some() => println!("{HELP}\n{JUDGE_HELP}"),
            Command::Help => println!("{HELP}"),
            Command::Stat => self.view().map(|view| self.print_nodes(Some(&view)))?,
            Command::Fill { count } => self.fill(*count)?,
            Command::Check => ensure!(self.check()?.is_clean(), "acknowledged writes are missing"),
            Command::Kill(which) => self.kill(which)?,
            Command::Start { which, program: None } => self.start(which)?,
            Command::Start { which, program: Some(program) } => self.start_with(which, program)?,
            Command::Pause(which) => self.set_paused(which, true)?,
            Command::Resume(which) => self.set_paused(which, false)?,
            Command::Put { key, value } => {
                self.load.ensure_demo()?;
                self.load.put(key, value.as_bytes())?;
            }
            Command::Ctl(arguments) => self.run_ctl(arguments)?,
            Command::Until { arguments, expected } => self.ctl().run_until(arguments, expected, UNTIL_DEADLINE)?,
            Command::Shards { keyspace, watch } => self.shards(keyspace.as_deref(), *watch)?,
            Command::Count { count, victim } => self.count(*count, victim.as_deref())?,
            Command::Bench { duration, clients } => self.bench(*duration, *clients)?,
            Command::Judge { duration, plant } => match self.judge {
                Some(judge) => judge(self.client, *duration, *plant)?,
                None => bail!("only `cargo xtask cluster` has `judge`; it needs a clone of dist-agent's repository"),
            },
            Command::Add => self.add()?,
            Command::Drain { node } => leaving::run(&mut self.nodes, self.client, node, LeaveMode::Drained)?,
            Command::Remove { node } => leaving::run(&mut self.nodes, self.client, node, LeaveMode::Removed)?,
            Command::Quit => return Ok(Next::Quit),
        }
        Ok(Next::Continue)
    }

    /// If at least half of the nodes are down, returns the names of those nodes. With so many nodes down, Raft groups
    /// may have no majority.
    fn down_nodes(&mut self) -> Option<String> {
        let is_down = |status: &ProcessStatus| {
            matches!(status, ProcessStatus::Killed | ProcessStatus::Paused { .. } | ProcessStatus::Ended(_))
        };
        let down: Vec<_> = self.nodes.statuses().into_iter().filter(|(.., status)| is_down(status)).collect();
        let names = down.iter().map(|(name, ..)| name.as_str()).collect::<Vec<_>>().join(", ");
        (down.len() >= self.running().len()).then_some(names)
    }

    /// Returns whether more than half of the nodes are running. If not, prints a warning and makes the next requests
    /// use a short timeout. Returns an error if no node is running.
    fn has_majority(&mut self) -> Result<bool> {
        let down_nodes = self.down_nodes();
        if self.running().is_empty() {
            bail!("no node runs: `start` or `resume` brings back {}", down_nodes.unwrap_or_default());
        }
        if let Some(names) = &down_nodes {
            println!("  groups have no majority without {names}: `start` or `resume` brings them back");
        }
        self.client.set_short_deadline(down_nodes.is_some());
        Ok(down_nodes.is_none())
    }

    /// Pauses nodes with SIGSTOP or resumes them with SIGCONT, and prints a confirmation.
    fn set_paused(&mut self, which: &NodeSelection, pauses: bool) -> Result<()> {
        let names = match pauses {
            true => self.selected_nodes(which, |status| matches!(status, ProcessStatus::Running { .. })),
            false => self.selected_nodes(which, |status| matches!(status, ProcessStatus::Paused { .. })),
        };
        for name in names {
            self.nodes.set_paused(&name, pauses, self.client)?;
            println!("{name} {}", if pauses { "paused (SIGSTOP)" } else { "resumed (SIGCONT)" });
        }
        Ok(())
    }

    /// Returns the name of the selected node. For `All`, returns the nodes whose process state satisfies `has_status`.
    fn selected_nodes(&mut self, which: &NodeSelection, has_status: fn(&ProcessStatus) -> bool) -> Vec<String> {
        match which {
            NodeSelection::One(name) => vec![name.clone()],
            NodeSelection::All => {
                let statuses = self.nodes.statuses().into_iter();
                statuses.filter(|(.., status)| has_status(status)).map(|(name, ..)| name).collect()
            }
        }
    }

    /// Kills nodes with SIGKILL, and prints a confirmation.
    pub fn kill(&mut self, which: &NodeSelection) -> Result<()> {
        self.nodes.kill(which, self.client)?;
        println!("{} killed (SIGKILL)", describe(which));
        Ok(())
    }

    /// Starts nodes, waits until they are ready, and prints how long that took.
    pub fn start(&mut self, which: &NodeSelection) -> Result<()> {
        let (start, all) = (Instant::now(), self.nodes.statuses());
        let running = all.iter().filter(|(.., status)| matches!(status, ProcessStatus::Running { .. })).count();
        if matches!(which, NodeSelection::One(_)) && running < all.len() / 2 {
            println!("a node gets ready only while most nodes run: if this hangs, press Ctrl-C and type `start all`");
        }
        self.nodes.start(which, self.client)?;
        println!("{} ready after {:.1} s", describe(which), start.elapsed().as_secs_f64());
        Ok(())
    }

    /// Starts nodes from another executable. Running nodes are stopped first.
    fn start_with(&mut self, which: &NodeSelection, program: &Path) -> Result<()> {
        let program = programs::node_program(program)?;
        let start = Instant::now();
        self.nodes.start_with(which, &program, self.client)?;
        let seconds = start.elapsed().as_secs_f64();
        println!("{} ready after {seconds:.1} s with {}", describe(which), program.display());
        Ok(())
    }

    /// Adds a node, and waits until it is ready.
    fn add(&mut self) -> Result<()> {
        let name = self.nodes.add(self.client)?;
        self.start(&NodeSelection::One(name))?;
        println!("replicas move to the new node in the background: `stat` shows the progress");
        Ok(())
    }

    /// Writes the keys k1 to kN, where N is `count`. Returns an error if any write was not acknowledged.
    pub fn fill(&mut self, count: u64) -> Result<()> {
        let start = Instant::now();
        let FillResult { acknowledged, failed } = self.load.fill(count)?;
        let seconds = start.elapsed().as_secs_f64();
        println!("filled {} of {} keys in {seconds:.1} s", grouped(acknowledged), grouped(count));
        match failed.first() {
            None => Ok(()),
            Some(first) => bail!("{} writes failed; first error: {first}", failed.len()),
        }
    }

    /// Reads back all acknowledged keys, and prints the report. Lost or stale keys do not make this method fail.
    pub fn check(&mut self) -> Result<Report> {
        let report = self.load.check()?;
        println!("{report}");
        Ok(report)
    }

    /// Waits until all shards of the demo keyspace have a running leader, and then prints the table of nodes. The wait
    /// lasts at most `LEADERS_DEADLINE`.
    pub fn settled_stat(&mut self) -> Result<()> {
        let view = self.settled_view()?;
        self.print_nodes(Some(&view));
        Ok(())
    }

    /// Prints the table of nodes. If `view` is `None`, the columns that need data from the cluster show `-`.
    fn print_nodes(&mut self, view: Option<&View>) {
        let mut rows = Vec::new();
        for (name, zone, status) in self.nodes.statuses() {
            let load = view.map(|view| view.load(&name)).map(|load| {
                let NodeLoad { replicas, leaders, keys_led, agents_led, .. } = load;
                [replicas, leaders, keys_led, agents_led].map(grouped)
            });
            let unknown = if view.is_some() { "-" } else { "running" };
            let reported_state = view.and_then(|view| view.nodes.get(&name)).map_or(unknown, String::as_str);
            let (state, up) = match status {
                ProcessStatus::Running { uptime } => (reported_state.to_owned(), Some(uptime)),
                ProcessStatus::Paused { uptime } => ("paused".to_owned(), Some(uptime)),
                ProcessStatus::Killed => ("killed".to_owned(), None),
                ProcessStatus::NotStarted | ProcessStatus::Stopped => ("stopped".to_owned(), None),
                ProcessStatus::Ended(status) => (format!("ended ({status})"), None),
            };
            let up = up.map_or("-".to_owned(), uptime);
            let mut row = vec![name, state, zone];
            row.extend(load.unwrap_or_else(|| ["-"; 4].map(str::to_owned)));
            row.push(up);
            rows.push(row);
        }
        let titles = ["node", "state", "zone", "replicas", "leaders", "keys led", "agents led", "uptime"];
        print!("{}", table(&titles, &rows));
    }

    /// Returns the running node that leads the most key-value shards. Shards that store agents are not counted.
    pub fn busiest(&mut self) -> Result<String> {
        let view = self.settled_view()?;
        let busiest = self.running().into_iter().max_by_key(|name| view.load(name).shards_led);
        busiest.context("no node runs")
    }

    /// Returns a random running node other than `excluded`.
    pub fn another(&mut self, excluded: &str) -> Result<String> {
        self.settled_view()?;
        let mut others = self.running();
        others.retain(|name| name != excluded);
        ensure!(!others.is_empty(), "{excluded} is the only running node");
        Ok(others.swap_remove(random::below(others.len())))
    }

    fn running(&mut self) -> Vec<String> {
        self.selected_nodes(&NodeSelection::All, |status| matches!(status, ProcessStatus::Running { .. }))
    }

    fn settled_view(&mut self) -> Result<View> {
        let deadline = Instant::now() + LEADERS_DEADLINE;
        loop {
            let view = self.view()?;
            let running = self.running();
            let is_led = |shard: &view::Shard| {
                let leader = view.leader(&shard.group);
                shard.keyspace != DEMO || leader.is_some_and(|leader| running.iter().any(|name| name == leader))
            };
            if view.shards.iter().all(is_led) || Instant::now() >= deadline {
                return Ok(view);
            }
            signals::check()?;
            thread::sleep(POLL_INTERVAL);
        }
    }

    fn view(&self) -> Result<View> {
        let nodes = self.client.list("/v1/nodes", "nodes")?;
        let groups = self.client.list("/v1/groups", "groups")?;
        let keyspaces = self.client.list("/v1/keyspaces", "keyspaces")?;
        let mut shards = Vec::new();
        for keyspace in keyspaces.iter().filter_map(|row| row["name"].as_str()) {
            let path = format!("/v1/keyspaces/{}/shards", escaped(keyspace));
            shards.push((keyspace.to_owned(), self.client.list(&path, "shards")?));
        }
        Ok(View::new(&nodes, &groups, &shards))
    }

    /// Returns a `Ctl` that sends requests to the running nodes. It runs the subcommand `ctl` of the nodes' executable.
    fn ctl(&mut self) -> Ctl {
        let running = self.running();
        let http = self.nodes.http().into_iter().filter(|(name, _)| running.contains(name));
        let token = self.client.token().map(str::to_owned);
        Ctl { program: self.nodes.program().to_owned(), http: http.map(|(_, http)| http).collect(), token }
    }

    /// Runs a `ctl` command, which prints its own answer.
    fn run_ctl(&mut self, arguments: &[String]) -> Result<()> {
        if let [verb, quota, ..] = arguments
            && verb == "command"
        {
            self.ensure_quota(quota)?;
        }
        let timeout = self.down_nodes().map(|_| SHORT_TIMEOUT);
        self.ctl().run(arguments, timeout)
    }

    /// Creates a quota if it is missing.
    pub fn ensure_quota(&self, quota: &str) -> Result<()> {
        let request = Request::get(format!("/v1/quotas/{}", escaped(quota)));
        let found = self.client.send(&request, || false);
        // Ignore other errors here: the request that follows will fail with the same error, and report it.
        if found.is_err_and(|problem| problem.code == "quota_not_found") {
            self.load.put_unlimited_quota(quota)?;
            println!("created the quota {quota:?}, without a limit");
        }
        Ok(())
    }

    /// Draws the shards once. If `watch` is set, keeps redrawing them for that long.
    fn shards(&self, keyspace: Option<&str>, watch: Option<Duration>) -> Result<()> {
        let end = Instant::now() + watch.unwrap_or_default();
        let is_terminal = io::stdout().is_terminal();
        let (mut before, mut sampled_at) = (self.view()?, Instant::now());
        loop {
            signals::check()?;
            thread::sleep(VIEW_INTERVAL);
            let (now, at) = (self.view()?, Instant::now());
            let pair = ViewPair { before: &before, now: &now, elapsed: at - sampled_at };
            let drawn = match keyspace {
                None => pair.keyspaces(),
                Some(name) if now.shards.iter().any(|shard| shard.keyspace == name) => pair.shards(name),
                Some(name) => bail!("no keyspace is named {name:?}: `shards` lists them"),
            };
            if watch.is_some() && is_terminal {
                print!("{CLEAR_SCREEN}");
            }
            println!("{}", drawn.trim_end());
            if at >= end {
                return Ok(());
            }
            (before, sampled_at) = (now, at);
        }
    }

    /// Increments one counter `count` times from many clients, and checks its final value. The node `victim` is killed
    /// after a third of the commands, and restarted after two thirds.
    fn count(&mut self, count: u64, victim: Option<&str>) -> Result<()> {
        if let Some(node) = victim {
            self.nodes.check_runs(node)?;
        }
        let agent = format!("count-{:016x}", random::number());
        self.load.put_unlimited_quota(COUNT_QUOTA)?;
        let path = agent_path(COUNT_QUOTA, "counter", &agent, "command");
        let (done, ended) = (AtomicU64::new(0), AtomicBool::new(false));
        let (load, nodes, client) = (&self.load, &mut self.nodes, self.client);
        let start = Instant::now();
        let counted = thread::scope(|scope| {
            let counting = scope.spawn(|| {
                let failed = load.count(&path, count, &done);
                ended.store(true, Ordering::SeqCst);
                failed
            });
            let disturbed: Result<()> = victim.map_or(Ok(()), |node| {
                let which = NodeSelection::One(node.to_owned());
                wait_for(&done, count / 3, &ended)?;
                nodes.kill(&which, client)?;
                println!("  {node} killed after {} commands", grouped(done.load(Ordering::SeqCst)));
                wait_for(&done, count / 3 * 2, &ended)?;
                nodes.start(&which, client)?;
                println!("  {node} ready after {} commands", grouped(done.load(Ordering::SeqCst)));
                Ok(())
            });
            let failed = counting.join().unwrap_or_else(|_| vec!["the clients panicked".into()]);
            disturbed.map(|()| failed)
        });
        if let (Err(_), Some(node)) = (&counted, victim)
            && self.nodes.check_runs(node).is_err()
        {
            println!("  {node} is still down: restart it with `start {node}`");
        }
        let failed = counted?;
        signals::check()?;
        let path = agent_path(COUNT_QUOTA, "counter", &agent, "query");
        let found = self.client.send(&Request::query(path, b"\"get\""), || false)?;
        let value = found.json()?["answer"].as_u64();
        let value_text = value.map_or("nothing".to_owned(), grouped);
        let seconds = start.elapsed().as_secs_f64();
        let answered = done.into_inner();
        println!("counted to {value_text} with {} answers in {seconds:.1} s", grouped(answered));
        if let Some(first) = failed.first() {
            bail!("{} commands failed; first error: {first}", failed.len());
        }
        ensure!(value == Some(count) && answered == count, "the counter must be exactly {}", grouped(count));
        Ok(())
    }

    fn bench(&mut self, duration: Duration, clients: usize) -> Result<()> {
        let cpu_before = self.nodes.cpu_time();
        let figures = self.load.bench(BENCH_QUOTA, duration, clients)?;
        let cpu = self.nodes.cpu_time().zip(cpu_before).map(|(after, before)| after.saturating_sub(before));
        let per_second = figures.commands as f64 / figures.elapsed.as_secs_f64();
        let millis = |time: Duration| time.as_secs_f64() * 1_000.0;
        println!(
            "{} commands by {clients} clients in {:.1} s: {}/s, p50 {:.2} ms, p99 {:.2} ms, {} errors",
            grouped(figures.commands),
            figures.elapsed.as_secs_f64(),
            grouped(per_second as u64),
            millis(figures.p50),
            millis(figures.p99),
            figures.errors
        );
        if let Some(cpu) = cpu {
            let per_command = cpu.as_micros() as f64 / figures.commands as f64;
            println!("{per_command:.0} us of CPU per command, summed over all nodes, excluding the client");
        }
        if cfg!(debug_assertions) && self.judge.is_none() {
            println!("this is a debug build: nodes of a release build (`--release`) are much faster");
        }
        Ok(())
    }
}

fn agent_path(quota: &str, module: &str, key: &str, verb: &str) -> String {
    format!("/v1/agents/{}/{}/{}/{verb}", escaped(quota), escaped(module), escaped(key))
}

fn describe(which: &NodeSelection) -> String {
    match which {
        NodeSelection::One(name) => name.clone(),
        NodeSelection::All => "all nodes".to_owned(),
    }
}

/// Waits until `done` reaches `count` or `ended` is set. Returns an error if the user interrupts.
pub fn wait_for(done: &AtomicU64, count: u64, ended: &AtomicBool) -> Result<()> {
    while done.load(Ordering::SeqCst) < count && !ended.load(Ordering::SeqCst) {
        signals::check()?;
        thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Whether standard input is a pipe or a socket. Such input ends when the other side closes it, for instance because an
/// ssh connection ended. In contrast, the end of a file or of `/dev/null` means only that there is no more data.
#[cfg(unix)]
fn is_input_pipe_or_socket() -> bool {
    use std::os::{fd::AsFd, unix::fs::FileTypeExt};
    let input = io::stdin().as_fd().try_clone_to_owned().map(std::fs::File::from);
    let kind = input.and_then(|input| input.metadata()).map(|input| input.file_type());
    kind.is_ok_and(|kind| kind.is_fifo() || kind.is_socket())
}

#[cfg(not(unix))]
fn is_input_pipe_or_socket() -> bool {
    false
}

/// Waits for a signal, and then returns the error of `signals::check`.
fn wait_for_signal(poll: &mut dyn FnMut()) -> Result<()> {
    loop {
        signals::check()?;
        poll();
        thread::sleep(POLL_INTERVAL);
    }
}
