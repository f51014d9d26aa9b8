//! Tests that a program on the lower crates keeps its data when it takes this release, whose defaults are safer.

mod node;

use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::Duration;

use tempfile::TempDir;

use crate::support::{Process, free_udp, until};

const TIMEOUT: Duration = Duration::from_secs(90);
/// The directories of the previous release after three sales. Its nodes were killed.
const SET: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/releases/sets/fc660eca-ledger.tar.xz");
/// The variable with the program that `ledger/build.sh` has built from the previous release.
const OLD_PROGRAM: &str = "DIST_AGENT_OLD_LEDGER";
/// If this variable is set, the test with the old program records [`SET`] again.
const RECORD: &str = "UPDATE_LEDGER_SET";

struct Ledgers {
    nodes: [Option<Process>; 3],
    addresses: [SocketAddr; 3],
    directory: TempDir,
    /// The test that runs today's node if its process has the settings.
    test: String,
}

impl Ledgers {
    /// In a child process of `test`, this runs the node, and never returns.
    fn new(test: &str) -> Self {
        if std::env::var_os(node::SETTINGS).is_some() {
            tokio::runtime::Runtime::new().unwrap().block_on(node::serve()).unwrap();
            std::process::exit(0);
        }
        let (addresses, directory) = ([(); 3].map(|()| free_udp()), tempfile::tempdir().unwrap());
        Self { nodes: Default::default(), addresses, directory, test: format!("releases::ledger::{test}") }
    }

    /// Kills these nodes, and starts them with the old program or with today's.
    fn deploy(&mut self, nodes: &[usize], old: Option<&Path>, fee: u64) {
        nodes.iter().for_each(|at| self.nodes[*at] = None);
        let ports = self.addresses.map(|address| address.port().to_string()).join(",");
        for &at in nodes {
            let mut command = Command::new(old.map_or(std::env::current_exe().unwrap(), Path::to_owned));
            let mode = if old.is_some() { "consistent" } else { "default" };
            command.args(["--include-ignored", "--exact", "--nocapture", &self.test]);
            command.env(node::SETTINGS, format!("{},{at},{fee},{mode},{ports}", self.directory.path().display()));
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
            self.nodes[at] = Some(Process::spawn(&mut command));
        }
        nodes.iter().for_each(|at| drop(self.nodes[*at].as_ref().unwrap().line_with("ready", TIMEOUT)));
    }

    fn ask(&mut self, at: usize, request: &str) -> String {
        let node = self.nodes[at].as_mut().unwrap();
        node.write_line(request);
        node.next_line(TIMEOUT)
    }

    #[track_caller]
    fn expect(&mut self, at: usize, request: &str, cents: u64) {
        assert_eq!(self.ask(at, request), format!("sums {:?}", [cents; 4]));
    }

    /// Raises the fee after a crash of all nodes. Earlier sales must keep theirs.
    fn raise_the_fee(&mut self, cents: u64) {
        for at in 0..3 {
            until(TIMEOUT, "the node is healthy", || {
                Some(self.ask(at, "health")).filter(|it| it != "problems []").map_or(Ok(()), Err)
            });
        }
        // The replicas replace the old commands with snapshots in the background.
        sleep(Duration::from_secs(3));
        self.deploy(&[0, 1, 2], None, 3);
        self.expect(0, "read", cents);
        self.expect(1, "sell", cents + 3);
    }

    fn tar(&self, arguments: &[&str]) {
        assert!(Command::new("tar").current_dir(&self.directory).args(arguments).status().unwrap().success());
    }
}

#[test]
#[ignore = "long"]
fn replayed_values_and_a_saved_worker_open_with_the_new_defaults() {
    let mut ledgers = Ledgers::new("replayed_values_and_a_saved_worker_open_with_the_new_defaults");
    ledgers.tar(&["-xJf", SET]);
    ledgers.deploy(&[0, 1, 2], None, 2);
    ledgers.expect(2, "read", 6);
    ledgers.raise_the_fee(6);
}

#[test]
#[ignore = "long"]
fn replayed_values_move_to_their_leaders_node_by_node_and_back() {
    let mut ledgers = Ledgers::new("replayed_values_move_to_their_leaders_node_by_node_and_back");
    let Some(old) = std::env::var_os(OLD_PROGRAM) else {
        return eprintln!("skipped: set {OLD_PROGRAM} to the program that tests/it/releases/ledger/build.sh prints");
    };
    let (old, mut cents) = (Some(Path::new(&old)), 0);
    let mut sell = |ledgers: &mut Ledgers, at| {
        cents += 2;
        ledgers.expect(at, "sell", cents);
    };
    ledgers.deploy(&[0, 1, 2], old, 2);
    (0..3).for_each(|at| sell(&mut ledgers, at));
    if std::env::var_os(RECORD).is_some() {
        ledgers.nodes = Default::default();
        return ledgers.tar(&["--exclude=tls", "--owner=0", "--group=0", "-cJf", SET, "."]);
    }
    for (at, program) in [(0, None), (1, None), (2, None), (0, old), (1, old), (0, None), (1, None)] {
        ledgers.deploy(&[at], program, 2);
        [at, (at + 2) % 3].into_iter().for_each(|at| sell(&mut ledgers, at));
    }
    // A leader asks the members again after a second whether they take results.
    sleep(Duration::from_secs(2));
    sell(&mut ledgers, 0);
    ledgers.raise_the_fee(cents);
}
