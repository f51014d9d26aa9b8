//! A chat between processes. Each process sends the lines from its stdin to all connected processes, and shows when
//! another process joins or leaves.
//!
//!     cargo run -p batched-comm --example peer_chat -- n1 127.0.0.1:7101
//!     cargo run -p batched-comm --example peer_chat -- n2 127.0.0.1:7102 127.0.0.1:7101
//!     cargo run -p batched-comm --example peer_chat -- n3 127.0.0.1:7103 127.0.0.1:7101 127.0.0.1:7102
//!
//! The program exits at the end of its input, or on Ctrl-C. It creates its certificates in the directory that the
//! environment variable `TLS_DIR` names, by default in a subdirectory of the system's temporary directory. All
//! processes must use the same directory.

use std::collections::BTreeSet;
use std::error::Error;
use std::net::SocketAddr;
use std::time::Duration;

use batched_comm::{Address, Endpoint, Identity, Message, NodeName, PeerState, PeersWatch, rkyv};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

#[derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
#[rkyv(crate = rkyv)]
struct Line {
    text: String,
}

impl Message for Line {
    const TYPE: u32 = 1;
}

/// The name of the mailbox in which each process receives lines.
const MAILBOX: &str = "chat";
/// The capacity of the mailbox, and the number of lines that may wait to be sent.
const MAX_WAITING: usize = 1000;
/// At the start, the program connects to the addresses on the command line. It waits at most this long for the
/// connections, and then begins to send lines.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for an answer from an address.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause between two attempts to reach an address.
const PROBE_INTERVAL: Duration = Duration::from_millis(200);

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let mut arguments = std::env::args().skip(1);
    let (Some(name), Some(listen)) = (arguments.next(), arguments.next()) else {
        return Err("usage: peer_chat NAME OWN_ADDRESS [OTHER_ADDRESS ...]".into());
    };
    let others: Vec<SocketAddr> = arguments.map(|address| address.parse()).collect::<Result<_, _>>()?;
    let dir = std::env::var_os("TLS_DIR").map_or_else(|| std::env::temp_dir().join("batched-comm-chat"), Into::into);
    let endpoint = Endpoint::bind(listen.parse()?, Identity::dev(dir, &name)?).await?;
    eprintln!("{name} listens on {}", endpoint.local_address());
    let chatting = chat(&endpoint, others).await;
    // This sends the lines that are still waiting, and then closes the connections.
    endpoint.shutdown().await;
    chatting
}

async fn chat(endpoint: &Endpoint, others: Vec<SocketAddr>) -> Result<(), Box<dyn Error>> {
    let mut mailbox = endpoint.typed_mailbox::<Line>(MAILBOX, MAX_WAITING)?;
    let mut peers = endpoint.watch_peers();
    let mut present = BTreeSet::new();
    let (found, mut finding) = mpsc::channel::<()>(1);
    for address in others {
        let (endpoint, found) = (endpoint.clone(), found.clone());
        tokio::spawn(async move {
            find(&endpoint, address).await;
            drop(found);
        });
    }
    drop(found);
    // Wait for the other processes before sending any line. Otherwise they would miss piped input, which is available
    // immediately. The channel closes when all `find` tasks have ended.
    let connecting = timeout(CONNECT_TIMEOUT, async move { finding.recv().await });
    tokio::pin!(connecting);
    let mut waits = true;
    let mut lines = read_lines();
    loop {
        tokio::select! {
            _ = &mut connecting, if waits => waits = false,
            line = lines.recv(), if !waits => match line {
                Some(text) => send_line(endpoint, text).await?,
                None => return Ok(()),
            },
            received = mailbox.recv() => match received {
                Some((from, Line { text }, _)) => println!("{from}: {text}"),
                None => return Ok(()),
            },
            changed = peers.changed() => {
                changed?;
                let now = connected(&mut peers);
                now.difference(&present).for_each(|name| println!("* {name} has joined"));
                present.difference(&now).for_each(|name| println!("* {name} has left"));
                present = now;
            }
            interrupted = tokio::signal::ctrl_c() => return Ok(interrupted?),
        }
    }
}

/// Finds out which process listens on `address`, and waits for a connection to it. The endpoint then keeps the
/// connection open.
async fn find(endpoint: &Endpoint, address: SocketAddr) {
    loop {
        match endpoint.probe(address, PROBE_TIMEOUT).await {
            Ok(name) => {
                // Ignore a timeout. The other process then misses the lines that are sent before it is connected.
                let _ = endpoint.connected(&name, CONNECT_TIMEOUT).await;
                return;
            }
            Err(_) => sleep(PROBE_INTERVAL).await,
        }
    }
}

fn connected(peers: &mut PeersWatch) -> BTreeSet<NodeName> {
    let is_connected = |state: &PeerState| matches!(state, PeerState::Up { .. } | PeerState::Suspect { .. });
    let states = peers.get();
    states.iter().filter(|(_, state)| is_connected(state)).map(|(name, _)| name.clone()).collect()
}

async fn send_line(endpoint: &Endpoint, text: String) -> Result<(), Box<dyn Error>> {
    // Read the set of connected peers again, because it may have changed since the last join or leave was shown.
    let present = connected(&mut endpoint.watch_peers());
    let to: Result<Vec<_>, _> = present.iter().map(|name| Address::new(name, MAILBOX)).collect();
    for (address, sent) in endpoint.broadcast(&to?, &Line { text }).await {
        if let Err(error) = sent {
            eprintln!("cannot send to {}: {error}", address.node);
        }
    }
    Ok(())
}

/// Reads stdin on a separate thread, because a read from stdin blocks and cannot be cancelled.
fn read_lines() -> mpsc::Receiver<String> {
    let (sender, lines) = mpsc::channel(MAX_WAITING);
    std::thread::spawn(move || {
        for line in std::io::stdin().lines() {
            let Ok(line) = line else { return };
            if sender.blocking_send(line).is_err() {
                return;
            }
        }
    });
    lines
}
