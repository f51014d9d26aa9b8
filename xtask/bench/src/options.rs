//! The options of `cargo xtask bench`. Both the benchmark program and xtask parse them, so that xtask can report a
//! mistake before it builds the benchmarks.

use std::io::ErrorKind;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use clap::ValueEnum;

/// The sampling frequency of `perf`. It is prime, so that sampling does not run in lockstep with periodic work.
const SAMPLES_PER_SECOND: &str = "397";
/// The longest round trip that a flag accepts. With much longer round trips, dist-agent and etcd would both need longer
/// timeouts than their defaults.
const MAX_ROUND_TRIP_MS: f64 = 200.0;
/// The highest loss that `--loss` accepts.
const MAX_LOSS_PERCENT: f64 = 20.0;

#[derive(clap::Args, Clone)]
pub struct Options {
    /// The suite of benchmarks to run [default: all except `disk` and `searches`]
    pub suite: Option<Suite>,
    /// Writes the rows of the result table to this file, as a JSON array
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,
    /// Measures only the row with this name, and the rows that are measured together with it. A trailing `*` matches
    /// any suffix
    #[arg(long, value_name = "NAME")]
    pub only: Option<String>,
    /// Compares the rows of the suite `commands` with this file, which is the benchmark program of an earlier commit
    #[arg(long, value_name = "FILE", conflicts_with = "profile")]
    pub earlier: Option<PathBuf>,
    /// Writes flame graphs instead of rows, to `target/profile`. Needs Linux's `perf`, and makes a separate build with
    /// frame pointers. The first such build takes as long as the first normal build of the benchmarks, and uses a
    /// gigabyte of disk space
    #[arg(long, conflicts_with_all = ["json", "rounds"])]
    pub profile: bool,
    /// Builds with the profile `measure`, which takes only minutes after an edit. Use it to compare two versions of the
    /// code, but not for published figures
    #[arg(long)]
    pub quick_build: bool,
    /// How many times each system is measured; a row shows the median
    #[arg(long, default_value_t = 5, default_value_if("profile", "true", "1"))]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=100))]
    pub rounds: u32,
    /// The measured duration of each round, in seconds; 10 by default with `--profile`
    #[arg(long, default_value_t = 2.0, default_value_if("profile", "true", "10"))]
    pub seconds: f64,
    /// The total number of log entries that the row `restart-1000` writes before it restarts all nodes
    #[arg(long, default_value_t = 1_000_000)]
    pub entries: usize,
    /// The number of agents in the rows `ticks-million`, `idle-agent-bytes` and `query-all`, of keys in `watches-p99`,
    /// of orders in `orders` and in the suite `searches`, of worker names in `names-memory`, and of items in the large
    /// list of the suite `methods`
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1_000..=100_000_000))]
    pub agents: u64,
    /// The maximum percentage of the machine's CPU that processes outside the benchmark may use during a round. If they
    /// use more, the round is repeated
    #[arg(long, default_value_t = 12.0)]
    pub max_foreign: f64,
    #[command(flatten)]
    pub network: Network,
    #[command(flatten)]
    pub per_node: PerNode,
    #[command(flatten)]
    pub tenfold: Tenfold,
    #[command(flatten)]
    pub disk: Disk,
    #[command(flatten)]
    pub searches: Searches,
}

/// The simulated network of the suite `zones`.
#[derive(clap::Args, Clone)]
#[command(next_help_heading = "The suite `zones` (each of these flags selects it)")]
pub struct Network {
    /// The round trip between any two nodes, such as 0.5ms or 40ms [default: 2ms]
    #[arg(long, value_name = "TIME", value_parser = round_trip)]
    pub delay: Option<Duration>,
    /// The share of the datagrams that is lost in each direction, such as 1%. With loss, etcd is not measured
    #[arg(long, value_name = "PERCENT", value_parser = loss)]
    pub loss: Option<f64>,
    /// The round trip between the leader and one of its followers [default: that of --delay]
    #[arg(long, value_name = "TIME", value_parser = round_trip)]
    pub slow_link: Option<Duration>,
    /// The number of nodes, from 3 to 5. Each node has a replica [default: 3]
    #[arg(long, value_parser = clap::value_parser!(u8).range(3..=5))]
    pub nodes: Option<u8>,
}

/// The resources and the load of each node in the suite `growth`.
#[derive(clap::Args, Clone)]
#[command(next_help_heading = "The suite `growth`")]
pub struct PerNode {
    /// The percentage of one core that each node may use, also in the rows `overload-*` of the suite `tenfold`
    #[arg(long, default_value_t = 12, value_parser = clap::value_parser!(u32).range(5..=800))]
    pub cpu_per_node: u32,
    /// The number of shards, divided by the number of nodes
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=64))]
    pub shards_per_node: u32,
    /// The number of clients in each node
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u32).range(1..=2_048))]
    pub clients_per_node: u32,
}

/// The loads of the suite `tenfold`.
#[derive(clap::Args, Clone)]
#[command(next_help_heading = "The suite `tenfold`")]
pub struct Tenfold {
    /// Scales the numbers of listeners, tenants, agents, values and calls, in percent, and also the data of the suite
    /// `disk`. Use 1 for a quick trial
    #[arg(long, value_name = "PERCENT", default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..=1_000))]
    pub size: u64,
    /// The time after which a load fails, in seconds. Each of its two sizes has this much time
    #[arg(long, value_name = "SECONDS", default_value_t = 180, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    pub time_limit: u64,
    /// The number of commands in each request of the rows `overload-*`
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=1_000))]
    pub batch: u64,
    /// The commit whose Python and TypeScript clients are the baseline
    #[arg(long, value_name = "COMMIT", default_value = "bed0190d")]
    pub earlier_clients: String,
}

/// The programs and the phases of the suite `disk`.
#[derive(clap::Args, Clone)]
#[command(next_help_heading = "The suite `disk`")]
pub struct Disk {
    /// Runs only these phases, after loading the data that they need [default: all except `compare`]
    #[arg(long, value_name = "PHASE,…", value_delimiter = ',')]
    pub phases: Vec<Phase>,
    /// The `dist-agent` program to measure, also in the rows over HTTP of the suite `dist-agent` [default: the node
    /// that is built into the benchmarks]
    #[arg(long, value_name = "FILE")]
    pub program: Option<PathBuf>,
    /// The `dist-agent` program of an earlier release: the start of the upgrade, and the baseline of the phases
    /// `counters` and `compare`. In the suite `dist-agent`, it is the baseline of `http-old-cpu` and `query-all`
    #[arg(long, value_name = "FILE")]
    pub old_program: Option<PathBuf>,
    /// The nodes' --max-memory. With 1MiB, even the data of a quick trial leaves memory [default: the nodes' own]
    #[arg(long, value_name = "SIZE")]
    pub max_memory: Option<String>,
    /// A folder or s3://BUCKET/PREFIX, below which the phase `points` creates a repository, and leaves it. A bucket
    /// needs the usual AWS_ variables [default: a temporary folder]
    #[arg(long, value_name = "LOCATION")]
    pub repository: Option<String>,
    /// The time after which a phase fails, in seconds, also in the suite `searches`
    #[arg(long, value_name = "SECONDS", default_value_t = 1_800)]
    pub phase_limit: u64,
}

/// The phases of the suite `disk`, in the order in which they run.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Phase {
    Restart,
    Failover,
    Timers,
    Idle,
    Counters,
    Spread,
    Split,
    Replace,
    Backup,
    Points,
    Check,
    Delete,
    Restore,
    Upgrade,
    Aged,
    Grow,
    Compare,
}

/// The phases and the nodes of the suite `searches`.
#[derive(clap::Args, Clone)]
#[command(next_help_heading = "The suite `searches`")]
pub struct Searches {
    /// Runs only these phases, after loading the orders that they need
    #[arg(long, value_name = "PHASE,…", value_delimiter = ',')]
    #[arg(default_values = ["commands", "backfill", "find", "report", "deletions", "shards"])]
    pub search_phases: Vec<SearchPhase>,
    /// The numbers of shards in the phase `shards`
    #[arg(long, value_name = "COUNT,…", value_delimiter = ',', default_values = ["8", "64"])]
    #[arg(value_parser = clap::value_parser!(u32).range(2..=1_024))]
    pub shards: Vec<u32>,
    /// The nodes' --max-memory while the orders are loaded, and in the phases `backfill` and `deletions`
    #[arg(long, value_name = "SIZE", default_value = "384MiB")]
    pub write_memory: String,
    /// The nodes' --max-memory in the other phases
    #[arg(long, value_name = "SIZE", default_value = "6GiB")]
    pub search_memory: String,
}

/// The phases of the suite `searches`, in the order in which they run.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum SearchPhase {
    Commands,
    Backfill,
    Find,
    Report,
    Deletions,
    Shards,
}

impl Network {
    /// Whether the command line has any of these flags.
    pub fn is_given(&self) -> bool {
        self.delay.is_some() || self.loss.is_some() || self.slow_link.is_some() || self.nodes.is_some()
    }
}

fn round_trip(text: &str) -> Result<Duration, String> {
    number_with_unit(text, "ms", MAX_ROUND_TRIP_MS).map(|ms| Duration::from_secs_f64(ms / 1e3))
}

/// Converts a percentage to a probability.
fn loss(text: &str) -> Result<f64, String> {
    number_with_unit(text, "%", MAX_LOSS_PERCENT).map(|percent| percent / 100.0)
}

fn number_with_unit(text: &str, unit: &str, max: f64) -> Result<f64, String> {
    let number = text.strip_suffix(unit).and_then(|number| number.parse().ok());
    let allowed = number.filter(|number| (0.0..=max).contains(number));
    allowed.ok_or_else(|| format!("write a number from 0 to {max} and then `{unit}`, such as 0.5{unit}"))
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Suite {
    BatchedComm,
    RaftedValue,
    RaftFleet,
    Workers,
    RaftKv,
    Quota,
    DistAgent,
    Commands,
    Methods,
    Zones,
    Growth,
    Tenfold,
    Disk,
    Searches,
}

impl Options {
    /// Returns an error message if the options cannot be used. This is called before anything is built.
    pub fn refusal(&self) -> Option<String> {
        let seconds = self.seconds;
        if !(0.1..=600.0).contains(&seconds) {
            return Some(format!("--seconds {seconds}: must be between 0.1 and 600"));
        }
        if self.network.is_given() && self.suite.is_some_and(|suite| suite != Suite::Zones) {
            let flags = "--delay, --loss, --slow-link and --nodes";
            return Some(format!("only the suite `zones` uses {flags}; name that suite, or none"));
        }
        if let Some(earlier) = &self.earlier {
            let given = earlier.display();
            if self.suite != Some(Suite::Commands) {
                return Some(format!("--earlier {given}: only the suite `commands` uses this flag; name that suite"));
            }
            if !earlier.is_file() {
                return Some(format!("--earlier {given}: no such file; pass a copy of `target/release/bench`"));
            }
        }
        if self.suite == Some(Suite::Disk) && (self.profile || self.only.is_some()) {
            return Some("the suite `disk` has neither --profile nor --only; select its rows with --phases".to_owned());
        }
        if self.suite == Some(Suite::Searches) && (self.profile || self.only.is_some()) {
            return Some("the suite `searches` has neither --profile nor --only; use --search-phases".to_owned());
        }
        let Disk { phases, program, old_program, max_memory, .. } = &self.disk;
        if (!phases.is_empty() || max_memory.is_some()) && self.suite != Some(Suite::Disk) {
            return Some("only the suite `disk` uses --phases and --max-memory; name that suite".to_owned());
        }
        if (program.is_some() || old_program.is_some()) && !matches!(self.suite, Some(Suite::Disk | Suite::DistAgent)) {
            let flags = "--program and --old-program";
            return Some(format!("only the suites `disk` and `dist-agent` use {flags}; name one of them"));
        }
        let adds_points = self.suite == Some(Suite::Disk) && (phases.is_empty() || phases.contains(&Phase::Points));
        if self.disk.repository.is_some() && !adds_points {
            return Some("only the phase `points` uses --repository; pass `disk --phases points`".to_owned());
        }
        if phases.contains(&Phase::Compare) && old_program.is_none() {
            return Some("the phase `compare` needs a second program; pass --old-program FILE".to_owned());
        }
        if let Some(missing) = program.iter().chain(old_program).find(|file| !file.is_file()) {
            return Some(format!("{}: no such file; pass the path of a `dist-agent` program", missing.display()));
        }
        if self.profile && self.suite == Some(Suite::Tenfold) {
            return Some("--profile: the suite `tenfold` draws no flame graphs; name another suite".to_owned());
        }
        if self.profile { refusal_of_perf() } else { None }
    }
}

/// Returns a command that samples whole stacks with Linux's `perf`. The caller adds the processes and the file for the
/// samples.
pub fn perf_record() -> Command {
    let mut perf = Command::new("perf");
    // Trigger samples with a timer, because many virtual machines have no counter for CPU cycles. Disable the build-id
    // cache, so that `perf` leaves no copies of programs in ~/.debug.
    perf.args(["record", "--quiet", "--no-buildid-cache", "--event", "cpu-clock", "--freq", SAMPLES_PER_SECOND]);
    perf.args(["--call-graph", "fp"]);
    perf
}

/// Tries out `perf`. If it cannot take samples, returns an error message that says how to fix the problem.
fn refusal_of_perf() -> Option<String> {
    // Also try to sample the kernel, which needs more privileges. Without kernel samples, the profile would report
    // wrong shares of the CPU time.
    match perf_record().args(["--event", "cpu-clock:k", "--output", "/dev/null", "--", "true"]).output() {
        Ok(output) if output.status.success() => None,
        Ok(output) => Some(format!(
            "--profile: `perf` cannot take samples.\n{}\n\nIf permission is missing, \
             `sudo sysctl kernel.perf_event_paranoid=1` grants it until the next reboot.",
            String::from_utf8_lossy(&output.stderr).trim()
        )),
        Err(error) if error.kind() == ErrorKind::NotFound => Some(
            "--profile needs Linux's `perf`, which is not on the PATH. Debian has it in the package `linux-perf`, Ubuntu in \
             `linux-tools-generic`, and Fedora in `perf`."
                .to_owned(),
        ),
        Err(error) => Some(format!("--profile: `perf` cannot be started: {error}")),
    }
}
