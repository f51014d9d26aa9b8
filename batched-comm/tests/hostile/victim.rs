//! The node that is attacked. It runs in a separate process, so that its memory can be measured.

use std::io::BufRead;
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use batched_comm::{Address, Endpoint, Identity};
use testkit::Process;

use crate::{LOOPBACK, slow_liveness};

/// The first command-line argument, which makes the test binary run as the victim.
pub const ARGUMENT: &str = "--victim";
/// The capacity of the mailbox "deaf", which is never read.
pub const DEAF_CAPACITY: usize = 1000;
const TIMEOUT: std::time::Duration = std::time::Duration::from_secs(60);

/// Runs the victim process: a node with an echo mailbox and two mailboxes that are never read. The process receives
/// commands on stdin, and answers on stdout.
pub fn run(dir: &Path) {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    runtime.block_on(async {
        let identity = Identity::load(dir, "victim").unwrap();
        let endpoint = Endpoint::bind_with(LOOPBACK.parse().unwrap(), identity, slow_liveness()).await.unwrap();
        let mut echo = endpoint.mailbox("echo", 1000).unwrap();
        let _deaf = endpoint.mailbox("deaf", DEAF_CAPACITY).unwrap();
        let _deaf_wide = endpoint.mailbox("deaf_wide", 1 << 20).unwrap();
        let _deaf_bulk = endpoint.bulk_listener("deaf", 64).unwrap();
        tokio::spawn(async move {
            while let Some(incoming) = echo.recv().await {
                let body = incoming.body().to_vec();
                // Ignore errors, because the caller may have stopped waiting.
                let _ = incoming.reply_bytes(&body);
            }
        });
        let flooded = Arc::new(AtomicU64::new(0));
        println!("{}", endpoint.local_address());
        let handle = tokio::runtime::Handle::current();
        // Reading stdin blocks this thread, which has nothing else to do. The loop ends when the parent process exits.
        for line in std::io::stdin().lock().lines() {
            match line.unwrap().split_once(' ') {
                Some(("flood", name)) => {
                    let to = Address::new(&name.parse().unwrap(), "in").unwrap();
                    tokio::spawn(flood(endpoint.clone(), to, flooded.clone()));
                    println!("ok");
                }
                _ => println!("{} {}", handle.metrics().num_alive_tasks(), flooded.load(Ordering::SeqCst)),
            }
        }
    });
}

/// Sends messages forever, and waits whenever the send queue is full.
async fn flood(endpoint: Endpoint, to: Address, sent: Arc<AtomicU64>) {
    while endpoint.send_bytes(&to, 1, &[7; 1024]).await.is_ok() {
        sent.fetch_add(1, Ordering::SeqCst);
    }
}

/// A handle to the victim process. Dropping it kills the process.
pub struct Victim {
    process: Process,
    pub address: SocketAddr,
}

/// The counters that the victim reports: its live tasks, and the messages that `flood` has sent.
#[derive(Debug, Clone, Copy)]
pub struct Status {
    pub tasks: usize,
    pub flooded: u64,
}

impl Victim {
    pub fn start(dir: &Path) -> Victim {
        let mut command = Command::new(std::env::current_exe().unwrap());
        let process = Process::spawn(command.arg(ARGUMENT).arg(dir).stdin(Stdio::piped()).stdout(Stdio::piped()));
        Victim { address: process.next_line(TIMEOUT).parse().unwrap(), process }
    }

    fn command(&mut self, word: &str) -> String {
        self.process.write_line(word);
        self.process.next_line(TIMEOUT)
    }

    pub fn status(&mut self) -> Status {
        let line = self.command("status");
        let (tasks, flooded) = line.trim().split_once(' ').unwrap();
        Status { tasks: tasks.parse().unwrap(), flooded: flooded.parse().unwrap() }
    }

    /// Makes the victim send messages to `name` forever.
    pub fn flood(&mut self, name: &str) {
        self.command(&format!("flood {name}"));
    }

    /// Returns the victim's resident memory in bytes: either the current value, or the peak since
    /// [`Victim::reset_peak`].
    #[cfg(target_os = "linux")]
    pub fn memory(&self, which: Memory) -> usize {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.process.id())).unwrap();
        let key = match which {
            Memory::Now => "VmRSS:",
            Memory::Peak => "VmHWM:",
        };
        let line = status.lines().find_map(|line| line.strip_prefix(key)).unwrap();
        let kibibytes: usize = line.trim().trim_end_matches(" kB").parse().unwrap();
        kibibytes * 1024
    }

    #[cfg(target_os = "linux")]
    pub fn reset_peak(&self) {
        std::fs::write(format!("/proc/{}/clear_refs", self.process.id()), "5").unwrap();
    }
}

/// Selects the current memory or its peak.
pub enum Memory {
    Now,
    Peak,
}
