//! The resources of the machine that tests use: ports, environment variables and directories.

use std::collections::HashSet;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};

/// Returns a UDP port that is not in use.
pub fn free_udp() -> SocketAddr {
    free_port(|address| UdpSocket::bind(address).is_ok())
}

/// Returns a TCP port that is not in use.
pub fn free_tcp() -> SocketAddr {
    free_port(|address| TcpListener::bind(address).is_ok())
}

/// The ports that tests use. They are below the ephemeral range, because the operating system could assign an ephemeral
/// port to another socket before the node binds it.
const PORTS: Range<u16> = 10_000..32_000;

/// Returns a loopback address with a free port, and a different port on each call. Test processes that run at the same
/// time begin at different ports.
fn free_port(is_free: impl Fn(SocketAddr) -> bool) -> SocketAddr {
    static TAKEN: AtomicU32 = AtomicU32::new(0);
    let first = std::process::id().wrapping_mul(7_919);
    let next = || first.wrapping_add(TAKEN.fetch_add(1, Ordering::Relaxed)) % PORTS.len() as u32;
    let address = |offset: u32| SocketAddr::from((Ipv4Addr::LOCALHOST, PORTS.start + offset as u16));
    PORTS.map(|_| address(next())).find(|&address| is_free(address)).expect("a free port")
}

/// Returns the number in an environment variable. If the variable is missing or empty, returns `default`.
pub fn number_from(variable: &str, default: usize) -> usize {
    match std::env::var(variable).unwrap_or_default().trim() {
        "" => default,
        given => given.parse().unwrap_or_else(|_| panic!("{variable} is {given:?}: give a whole number, such as 100")),
    }
}

/// Copies the data directory of a stopped node.
pub fn copy_directory(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.path().is_dir() {
            copy_directory(&entry.path(), &target);
        } else {
            std::fs::copy(entry.path(), target).unwrap();
        }
    }
}

/// Adds up the files in and below a node's data directory. Copies of a table share their files by hard links, so each
/// inode counts once.
pub fn bytes_in(directory: &Path) -> u64 {
    uncounted_bytes(directory, &mut HashSet::new())
}

fn uncounted_bytes(directory: &Path, counted: &mut HashSet<u64>) -> u64 {
    let size = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => uncounted_bytes(&entry.path(), counted),
        #[cfg(unix)]
        Ok(metadata) if !counted.insert(std::os::unix::fs::MetadataExt::ino(&metadata)) => 0,
        Ok(metadata) => metadata.len(),
        // The node has removed the file meanwhile.
        Err(_) => 0,
    };
    std::fs::read_dir(directory).into_iter().flatten().flatten().map(size).sum()
}
