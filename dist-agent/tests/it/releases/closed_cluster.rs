//! Tests the upgrade of a cluster with tokens and certificates, which was set up as the previous release's guide says.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::Path;

use serde_json::Value;
use tempfile::TempDir;

use super::recorded::{NODES, PREVIOUS, PREVIOUS_FORMS, released, today};
use crate::support::{Process, START, command_of, free_tcp, free_udp, run_command, until};

/// The file of `--tokens`. The hash is that of the token `test`.
const CLIENTS: &str = "[[client]]\nname = 'ann'\nrole = 'admin'\ncertificate = 'ann'\n\
    [[client]]\nname = 'shop'\nrole = 'write'\n\
    sha256 = '9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08'\n";
/// A further client, which uses the certificate of a node.
const JOB: &str = "[[client]]\nname = 'job'\nrole = 'read'\ncertificate = 'n1'\n";
const AS_ANN: &str = "--certificate ca/ann.pem";
const AS_SHOP: &str = "--token-file token";

#[test]
#[ignore = "long"]
fn a_cluster_with_tokens_and_certificates_upgrades_node_by_node_by_the_steps_of_the_changelog() {
    let Some(previous) = released(PREVIOUS) else { return };
    let mut cluster = ClosedCluster::set_up(&previous);
    (0..NODES).for_each(|at| cluster.spawn(&previous, at));
    cluster.check(&previous);

    // The new program refuses a client that has its certificate, and the old one still starts afterwards.
    cluster.stop(0);
    let (code, text) = cluster.run(today(), &cluster.node_line(0));
    assert!(code == 2 && text.contains("\"job\"") && text.contains("give the client a token"), "{text}");
    cluster.spawn(&previous, 0);
    cluster.check(&previous);
    fs::write(cluster.directory.path().join("clients.toml"), CLIENTS).unwrap();

    for program in [today(), &previous, today()] {
        for at in 0..NODES {
            cluster.stop(at);
            cluster.spawn(program, at);
            cluster.check(&previous);
        }
    }

    // The old certificate of a client still serves as one, but no longer starts a node.
    let seed = cluster.addresses[0].0;
    let line = format!("node --name ann --memory --listen 127.0.0.1:0 --http 127.0.0.1:0 --tls-dir ca --seed {seed}");
    let outsider = cluster.start(&previous, &line, "ann.log");
    let log = cluster.directory.path().join("n1.log");
    until(START, "the node is refused", || fs::read_to_string(&log).unwrap().contains("ann is listed as a client"));
    assert!(fs::read_to_string(&log).unwrap().contains("the HTTP client ann has a node's certificate"));
    assert_eq!(cluster.ctl(today(), 0, &format!("{AS_ANN} nodes"))["nodes"].as_array().unwrap().len(), NODES);
    drop(outsider);

    assert_eq!(cluster.run(today(), "tls issue ca --client --name ann").0, 0);
    cluster.ctl(today(), 0, &format!("{AS_ANN} upgrade release"));
    until(START, "the upgrade is final", || {
        cluster.ctl(today(), 0, &format!("{AS_ANN} upgrade status"))["forms"] == PREVIOUS_FORMS + 1
    });
    cluster.check(today());
}

struct ClosedCluster {
    processes: [Option<Process>; NODES],
    /// Each node's address for other nodes, and for HTTP.
    addresses: [(SocketAddr, SocketAddr); NODES],
    /// The sum of the acknowledged additions.
    count: u64,
    /// The working directory of all programs.
    directory: TempDir,
}

impl ClosedCluster {
    /// Makes the certificates with `program`, and lists the clients.
    fn set_up(program: &Path) -> Self {
        let (addresses, directory) = (std::array::from_fn(|_| (free_udp(), free_tcp())), tempfile::tempdir().unwrap());
        let cluster = Self { processes: Default::default(), addresses, count: 0, directory };
        let nodes = (1..=NODES).map(|number| format!("tls issue ca --name n{number} --host 127.0.0.1"));
        for line in ["tls init-ca ca", "tls issue ca --name ann"].map(String::from).into_iter().chain(nodes) {
            assert_eq!(cluster.run(program, &line).0, 0, "{line}");
        }
        fs::write(cluster.directory.path().join("clients.toml"), [CLIENTS, JOB].concat()).unwrap();
        // A temporary file is private, as the file of a token must be.
        let token = tempfile::NamedTempFile::new_in(&cluster.directory).unwrap();
        fs::write(&token, "test").unwrap();
        token.persist(cluster.directory.path().join("token")).unwrap();
        cluster
    }

    fn node_line(&self, at: usize) -> String {
        let (name, (listen, http)) = (format!("n{}", at + 1), self.addresses[at]);
        let seeds = self.addresses.map(|(seed, _)| seed.to_string()).join(",");
        format!(
            "node --name {name} --zone z{at} --listen {listen} --http {http} --seed {seeds} --bootstrap-expect {NODES} \
             --data-dir {name} --tls-dir ca --http-tls ca --tokens clients.toml"
        )
    }

    fn run(&self, program: &Path, line: &str) -> (i32, String) {
        run_command(command_of(program).args(line.split(' ')).current_dir(&self.directory))
    }

    fn start(&self, program: &Path, line: &str, log: &str) -> Process {
        let log = File::create(self.directory.path().join(log)).unwrap();
        Process::spawn(command_of(program).args(line.split(' ')).current_dir(&self.directory).stderr(log))
    }

    fn spawn(&mut self, program: &Path, at: usize) {
        self.processes[at] = Some(self.start(program, &self.node_line(at), &format!("n{}.log", at + 1)));
    }

    fn stop(&mut self, at: usize) {
        let mut process = self.processes[at].take().unwrap();
        process.signal("TERM");
        assert!(process.wait(START).success());
    }

    fn try_ctl(&self, program: &Path, at: usize, line: &str) -> (i32, String) {
        self.run(program, &format!("ctl --http https://{} --ca ca/ca.pem --output json {line}", self.addresses[at].1))
    }

    /// Repeats a command of `ctl` until it succeeds. Returns the JSON in its last line, if any.
    fn ctl(&self, program: &Path, at: usize, line: &str) -> Value {
        until(START, line, || match self.try_ctl(program, at, line) {
            (0, text) => Ok(serde_json::from_str(text.lines().last().unwrap_or_default()).unwrap_or_default()),
            (_, text) => Err(text),
        })
    }

    /// Checks that each node runs the commands of both clients once, and refuses everybody else. Then waits until a
    /// node may be stopped.
    fn check(&mut self, ctl: &Path) {
        for at in 0..NODES {
            for client in [AS_ANN, AS_SHOP] {
                self.count += 1;
                let key = format!("--idempotency-key add-{}", self.count);
                let added = self.ctl(ctl, at, &format!(r#"{client} command default counter c {{"add":1}} {key}"#));
                assert_eq!(added["reply"], self.count);
            }
            let (code, text) = self.try_ctl(ctl, at, "nodes");
            assert!(code == 1 && text.contains("unauthenticated"), "{text}");
        }
        self.ctl(ctl, 0, &format!("{AS_ANN} wait-safe"));
    }
}
