//! Runs each node in its own network namespace, and cuts the routes between nodes in the kernel.
//!
//! xtask first restarts itself in a new namespace, the *router*. The router has one virtual Ethernet link to each node,
//! and no link to the machine's network. The test's clients run there, so they reach a node that is cut off from the
//! other nodes. No namespace has a name, so the kernel removes each of them when its last process ends.
//!
//! This needs Linux with user namespaces, and the programs `ip`, `nsenter` and `unshare`. It does not need root.

use std::{
    collections::BTreeSet,
    env,
    ffi::OsStr,
    fs,
    io::Read as _,
    net::Ipv4Addr,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;

use super::ports::Addresses;

/// The address at which the nodes reach the router.
pub const ROUTER: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 1);
const LISTEN_PORT: u16 = 7101;
const HTTP_PORT: u16 = 8101;

/// The environment variable that passes the nodes' executable to the restarted xtask.
const PROGRAM_VARIABLE: &str = "XTASK_PROGRAM_IN_ROUTER";
/// The environment variable with the path of a node's namespace.
const NAMESPACE_VARIABLE: &str = "XTASK_NAMESPACE";
const UNSHARE_FLAGS: [&str; 2] = ["--map-root-user", "--net"];

/// The namespaces of a cluster's nodes.
pub struct Namespaces {
    /// One idle process for each node. It keeps the namespace while the node is down, and exits when its input closes.
    holders: Vec<Child>,
    /// The directions that are cut, as `(source, target)` pairs of node indexes.
    cuts: Mutex<BTreeSet<(usize, usize)>>,
}

/// Returns the nodes' executable if this process runs in the router. Otherwise, calls `build` while cargo can still
/// reach the network, and replaces this process with a copy in the router.
pub fn enter_router(build: impl FnOnce() -> Result<PathBuf>) -> Result<PathBuf> {
    if let Some(program) = env::var_os(PROGRAM_VARIABLE) {
        return Ok(program.into());
    }
    check_system()
        .context("--namespaces needs Linux with user namespaces, and the packages iproute2 and util-linux")?;
    let mut restart = Command::new("unshare");
    restart.args(UNSHARE_FLAGS).arg(env::current_exe()?).args(env::args_os().skip(1)).env(PROGRAM_VARIABLE, build()?);
    #[cfg(unix)]
    return Err(std::os::unix::process::CommandExt::exec(&mut restart)).context("cannot run `unshare`");
    #[cfg(not(unix))]
    anyhow::bail!("--namespaces works only on Linux")
}

fn check_system() -> Result<()> {
    let link = ["ip", "link", "add", "name", "one", "type", "veth", "peer", "name", "other"];
    output(Command::new("unshare").args(UNSHARE_FLAGS).args(link)).map(drop)
}

/// Writes a script to `script` that runs `program` in the namespace that [`Namespaces::environment`] selects. Without
/// those variables, as for `ctl`, the program runs in the router. Returns the script's path.
pub fn wrap(program: &Path, script: PathBuf) -> Result<PathBuf> {
    write_script(&format!("${{{NAMESPACE_VARIABLE}:+nsenter --net=${NAMESPACE_VARIABLE}}}"), program, script)
}

/// Writes a script that runs `program` after the words in `prefix`. Returns the script's path.
pub fn write_script(prefix: &str, program: &Path, script: PathBuf) -> Result<PathBuf> {
    let program = program.to_str().context("the path of the nodes' program is not UTF-8")?.replace('\'', r"'\''");
    fs::write(&script, format!("#!/bin/sh\nexec {prefix} '{program}' \"$@\"\n"))?;
    output(Command::new("chmod").arg("+x").arg(&script))?;
    Ok(script)
}

impl Namespaces {
    /// Creates the namespaces of `count` nodes. This process must run in the router: see [`enter_router`].
    pub fn start(count: usize) -> Result<Namespaces> {
        // Never change the machine's own network.
        let is_new = output(Command::new("ip").args(["-oneline", "address"]))?.is_empty();
        ensure!(is_new, "this process is not in a new network namespace; unset {PROGRAM_VARIABLE}");
        // With the reverse path filter, a cut in one direction would also block the other direction.
        for (setting, value) in [("ip_forward", "1"), ("conf/all/rp_filter", "0"), ("conf/default/rp_filter", "0")] {
            let path = format!("/proc/sys/net/ipv4/{setting}");
            fs::write(&path, value).with_context(|| format!("cannot write {path}"))?;
        }
        ip(None, "link set lo up")?;
        ip(None, &format!("address add {ROUTER}/32 dev lo"))?;
        let holders = (0..count).map(connect).collect::<Result<_>>()?;
        Ok(Namespaces { holders, cuts: Mutex::default() })
    }

    /// Returns the addresses of the nodes.
    pub fn addresses(&self) -> Vec<Addresses> {
        let at = |ip| Addresses { listen: (ip, LISTEN_PORT).into(), http: (ip, HTTP_PORT).into(), advertise: None };
        (0..self.holders.len()).map(address).map(at).collect()
    }

    /// Returns the environment variables for the process of the node with this index.
    pub fn environment(&self, node: usize) -> [(String, String); 2] {
        // The node needs no tokens, because only the test's processes can reach its address.
        let open = ("DIST_AGENT_INSECURE_HTTP".into(), "true".into());
        [(NAMESPACE_VARIABLE.into(), namespace(&self.holders[node])), open]
    }

    /// Makes the router drop all packets from one node to another, or forward them again. The sender gets no error.
    pub fn set_cut(&self, source: usize, target: usize, cut: bool) -> Result<()> {
        let mut cuts = self.cuts.lock();
        let has_changed = if cut { cuts.insert((source, target)) } else { cuts.remove(&(source, target)) };
        if has_changed {
            let verb = if cut { "add" } else { "delete" };
            ip(None, &format!("rule {verb} from {} to {} blackhole", address(source), address(target)))?;
        }
        Ok(())
    }

    /// Returns the number of packets that the router has forwarded, and the number that it has dropped.
    pub fn counts(&self) -> Result<(u64, u64)> {
        let count = |name| counter("self", "Ip:", name);
        let (forwarded, delivered) = (count("ForwDatagrams")?, count("InDelivers")?);
        Ok((forwarded, count("InReceives")?.saturating_sub(forwarded + delivered)))
    }
}

/// Creates a node's namespace and its link to the router. Returns the process that keeps the namespace.
fn connect(node: usize) -> Result<Child> {
    let mut holder = Command::new("unshare");
    holder.args(["--net", "sh", "-c", "echo && exec cat"]).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut holder = holder.spawn().context("cannot run `unshare`")?;
    let mut started = holder.stdout.take().context("`unshare` has no output")?;
    started.read_exact(&mut [0]).context("`unshare --net` has failed")?;
    ip(None, &format!("link add name node{node} type veth peer name router netns {}", holder.id()))?;
    ip(None, &format!("link set node{node} up"))?;
    ip(None, &format!("address add {ROUTER} peer {} dev node{node}", address(node)))?;
    let own = format!("address add {} peer {ROUTER} dev router", address(node));
    for command in ["link set lo up", "link set router up", &own, &format!("route add default via {ROUTER}")] {
        ip(Some(&holder), command)?;
    }
    Ok(holder)
}

fn address(node: usize) -> Ipv4Addr {
    Ipv4Addr::from_bits(Ipv4Addr::new(10, 77, 1, 1).to_bits() + node as u32)
}

fn namespace(holder: &Child) -> String {
    format!("/proc/{}/ns/net", holder.id())
}

/// Returns a command that runs in the namespace of `holder`, or in the router if `holder` is `None`.
fn command(holder: Option<&Child>, program: impl AsRef<OsStr>) -> Command {
    let Some(holder) = holder else { return Command::new(program) };
    let mut command = Command::new("nsenter");
    command.arg(format!("--net={}", namespace(holder))).arg(program);
    command
}

fn ip(holder: Option<&Child>, arguments: &str) -> Result<()> {
    output(command(holder, "ip").args(arguments.split(' '))).map(drop)
}

fn output(command: &mut Command) -> Result<Vec<u8>> {
    let output = command.output().with_context(|| format!("cannot run {command:?}"))?;
    ensure!(output.status.success(), "{command:?} failed: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(output.stdout)
}

/// Reads one of the kernel's network counters for the namespace of `process`.
fn counter(process: &str, protocol: &str, name: &str) -> Result<u64> {
    let path = format!("/proc/{process}/net/snmp");
    let text = fs::read_to_string(&path).with_context(|| format!("cannot read {path}"))?;
    // Each protocol has a line of names, and then a line of values.
    let mut lines = text.lines().filter(|line| line.starts_with(protocol)).map(str::split_whitespace);
    let found = lines.next().zip(lines.next()).and_then(|(names, values)| names.zip(values).find(|one| one.0 == name));
    found.and_then(|(_, value)| value.parse().ok()).with_context(|| format!("{path} has no counter {name}"))
}

#[cfg(all(test, target_os = "linux"))]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::{
        thread,
        time::{Duration, Instant},
    };

    use super::*;

    #[test]
    fn a_cut_drops_the_packets_of_one_direction_until_it_ends() {
        if env::var_os(PROGRAM_VARIABLE).is_none() {
            if let Err(error) = check_system() {
                return eprintln!("skipped: {error:#}");
            }
            let mut again = Command::new("unshare");
            again.args(UNSHARE_FLAGS).arg(env::current_exe().unwrap()).env(PROGRAM_VARIABLE, "none");
            let printed = output(again.args(["--nocapture", "--exact", thread::current().name().unwrap()])).unwrap();
            return assert!(String::from_utf8(printed).unwrap().contains(" 1 passed"));
        }
        let namespaces = Namespaces::start(3).unwrap();
        assert!(Namespaces::start(3).is_err(), "a network that is in use must stay unchanged");
        let directory = tempfile::tempdir().unwrap();
        let shell = wrap(Path::new("bash"), directory.path().join("shell")).unwrap();
        let arrives = |source: usize, target: usize| {
            // No process listens on the port, so the kernel counts each datagram that arrives.
            let received = || counter(&namespaces.holders[target].id().to_string(), "Udp:", "NoPorts").unwrap();
            let state = || (received(), namespaces.counts().unwrap().1);
            let (before, deadline) = (state(), Instant::now() + Duration::from_secs(30));
            let send = format!("echo >/dev/udp/{}/{LISTEN_PORT}", address(target));
            output(Command::new(&shell).args(["-c", &send]).envs(namespaces.environment(source))).unwrap();
            while state() == before {
                assert!(Instant::now() < deadline, "the datagram has neither arrived nor been dropped");
                thread::yield_now();
            }
            received() > before.0
        };
        for _ in 0..2 {
            namespaces.set_cut(0, 1, true).unwrap();
        }
        assert_eq!([arrives(0, 1), arrives(0, 2), arrives(2, 1), arrives(1, 0)], [false, true, true, true]);
        namespaces.set_cut(0, 1, false).unwrap();
        assert!(arrives(0, 1));
    }
}
