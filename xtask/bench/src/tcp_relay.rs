//! A TCP relay that delays the bytes between the members of etcd. It is the counterpart of the UDP relay in `relay`.
//!
//! Each member advertises the address of a listener in the relay. For each direction of a connection, one thread reads
//! the bytes, and another thread writes them when they are due.
//!
//! The kernel acknowledges bytes to the sender before the relay reads them. So the relay cannot simulate packet loss,
//! and TCP's congestion control does not notice the delay.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use parking_lot::Mutex;

/// The maximum number of bytes that the relay reads at once.
const MAX_CHUNK_BYTES: usize = 64 << 10;
/// The maximum number of delayed chunks in one direction of a connection. At this limit, the relay stops reading.
const MAX_DELAYED_CHUNKS: usize = 4_096;

/// The relays of all members. Dropping this value closes the listeners. The threads of a connection end when a member
/// closes that connection.
pub struct TcpRelays(Arc<Shared>);

struct Shared {
    fronts: Vec<SocketAddr>,
    /// The delay of each direction, as `delays[source][target]`.
    delays: Mutex<Vec<Vec<Duration>>>,
    ends: AtomicBool,
}

impl TcpRelays {
    /// Starts relays for members that listen at these addresses. At first, all bytes pass without delay.
    pub fn start(members: &[SocketAddr]) -> Result<TcpRelays> {
        let listeners = members.iter().map(|_| TcpListener::bind((Ipv4Addr::LOCALHOST, 0)));
        let listeners = listeners.collect::<Result<Vec<_>, _>>().context("there is no free TCP port on 127.0.0.1")?;
        let fronts = listeners.iter().map(TcpListener::local_addr).collect::<Result<_, _>>()?;
        let delays = Mutex::new(vec![vec![Duration::ZERO; members.len()]; members.len()]);
        let shared = Arc::new(Shared { fronts, delays, ends: AtomicBool::new(false) });
        for (target, (listener, &member)) in listeners.into_iter().zip(members).enumerate() {
            let shared = shared.clone();
            thread::spawn(move || {
                for caller in listener.incoming().flatten().take_while(|_| !shared.ends.load(Ordering::SeqCst)) {
                    let shared = shared.clone();
                    // After an error, the connection is closed, and etcd connects again.
                    thread::spawn(move || shared.relay(&caller, member, target));
                }
            });
        }
        Ok(TcpRelays(shared))
    }

    /// Returns the address at which other members reach `member`.
    pub fn front_address(&self, member: usize) -> SocketAddr {
        self.0.fronts[member]
    }

    /// Sets the delay for the bytes that the member `source` sends to `target` from now on.
    pub fn set_delay(&self, source: usize, target: usize, delay: Duration) {
        self.0.delays.lock()[source][target] = delay;
    }
}

impl Drop for TcpRelays {
    fn drop(&mut self) {
        self.0.ends.store(true, Ordering::SeqCst);
        for front in &self.0.fronts {
            // Ignore errors: this connection only wakes up the thread of the listener.
            let _ = TcpStream::connect(front);
        }
    }
}

impl Shared {
    /// Connects `caller` to the member `target`, which listens at `address`. Returns when the connection has ended.
    fn relay(&self, caller: &TcpStream, address: SocketAddr, target: usize) -> Result<()> {
        let callee = TcpStream::connect(address)?;
        caller.set_nodelay(true)?;
        callee.set_nodelay(true)?;
        let source = self.source(caller, target)?;
        thread::scope(|scope| {
            scope.spawn(|| self.copy(caller, &callee, source, target));
            self.copy(&callee, caller, target, source);
        });
        Ok(())
    }

    /// Finds out which member has opened a connection. A request with Raft messages has the header `X-PeerURLs`, which
    /// holds the sender's advertised address. Other requests, such as health checks, lack this header. Their sender is
    /// unknown, so they are attributed to the member whose index follows `target`.
    fn source(&self, caller: &TcpStream, target: usize) -> Result<usize> {
        let mut head = vec![0; MAX_CHUNK_BYTES];
        let length = caller.peek(&mut head)?;
        let head = String::from_utf8_lossy(&head[..length]).to_ascii_lowercase();
        let named = self.fronts.iter().position(|front| head.contains(&format!("x-peerurls: http://{front}\r\n")));
        Ok(named.unwrap_or((target + 1) % self.fronts.len()))
    }

    /// Copies bytes until one of the streams ends. Each byte is delayed by `delays[source][target]`.
    fn copy(&self, mut from: &TcpStream, mut to: &TcpStream, source: usize, target: usize) {
        let (sender, delayed) = mpsc::sync_channel::<(Instant, Vec<u8>)>(MAX_DELAYED_CHUNKS);
        thread::scope(|scope| {
            scope.spawn(move || {
                // Ignore errors: they mean that the member has closed the connection.
                let _ = delayed.into_iter().try_for_each(|(due, chunk)| {
                    thread::sleep(due.saturating_duration_since(Instant::now()));
                    to.write_all(&chunk)
                });
                let _ = to.shutdown(Shutdown::Both);
            });
            let mut chunk = vec![0; MAX_CHUNK_BYTES];
            while let Ok(length @ 1..) = from.read(&mut chunk) {
                let due = Instant::now() + self.delays.lock()[source][target];
                if sender.send((due, chunk[..length].to_vec())).is_err() {
                    break;
                }
            }
            drop(sender);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_gets_the_delays_of_the_member_that_its_header_names() -> Result<()> {
        let member = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let relays = TcpRelays::start(&[member.local_addr()?; 3])?;
        let delay = Duration::from_millis(10);
        relays.set_delay(2, 0, delay);
        relays.set_delay(0, 2, delay);
        let request = format!("GET / HTTP/1.1\r\nX-Peerurls: http://{}\r\n\r\n", relays.front_address(2));
        let (start, mut caller) = (Instant::now(), TcpStream::connect(relays.front_address(0))?);
        caller.write_all(request.as_bytes())?;
        let (mut callee, mut received) = (member.accept()?.0, vec![0; request.len()]);
        callee.read_exact(&mut received)?;
        callee.write_all(&received)?;
        drop(callee);
        assert_eq!(std::io::read_to_string(caller)?, request);
        assert!(start.elapsed() >= 2 * delay);
        Ok(())
    }
}
