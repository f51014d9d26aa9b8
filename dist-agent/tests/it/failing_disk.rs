//! Tests a node whose disk fails while it runs.

#[cfg(all(target_os = "linux", target_env = "gnu"))]
mod in_cluster;
#[cfg(target_os = "linux")]
mod really_full;
mod full;

use std::process::Stdio;
use std::time::Duration;

use crate::support::{Process, free_tcp, free_udp};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Simulates a failing disk with the operating system's file size limit. A full disk would not work for this test,
/// because a node then waits for free space instead of stopping.
#[test]
fn a_node_whose_log_cannot_be_written_stops_and_prints_the_reason() {
    let directory = tempfile::tempdir().unwrap();
    let errors = directory.path().join("errors");
    let data = directory.path().join("data");
    let (listen, http) = (free_udp().to_string(), free_tcp().to_string());
    let mut command = std::process::Command::new("sh");
    // Limit files to 4 MiB, and ignore SIGXFSZ, so that a write beyond the limit returns an error. The node hits the
    // limit without any request, because its own writes make the log preallocate segments of 64 MiB.
    command.args(["-c", "trap '' XFSZ; ulimit -f 8192; exec \"$0\" \"$@\"", env!("CARGO_BIN_EXE_dist-agent"), "node"]);
    command.args(["--name", "n1", "--listen", &listen, "--http", &http, "--data-dir", data.to_str().unwrap()]);
    command.arg("--insecure-http");
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(std::fs::File::create(&errors).unwrap());
    let code = Process::spawn(&mut command).wait(TIMEOUT).code();
    let printed = std::fs::read_to_string(&errors).unwrap();
    assert_eq!(code, Some(1), "{printed}");
    let last = printed.lines().rfind(|line| line.starts_with("dist-agent: ")).unwrap_or_default();
    assert!(last.contains("log") && last.contains("cannot"), "{printed}");
    assert!(!printed.contains("panicked"), "{printed}");
}
