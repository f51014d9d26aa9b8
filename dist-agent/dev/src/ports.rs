//! Picks free ports on the loopback interface, or checks that the ports that the user chose are free.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};

use anyhow::{Context, Result};

/// The addresses of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Addresses {
    /// The address for other nodes, over QUIC.
    pub listen: SocketAddr,
    /// The address for clients, over HTTP.
    pub http: SocketAddr,
    /// The address at which other nodes reach this node, if it differs from `listen`.
    pub advertise: Option<SocketAddr>,
}

impl Addresses {
    /// Returns the address at which other nodes reach this node.
    pub fn advertised(&self) -> SocketAddr {
        self.advertise.unwrap_or(self.listen)
    }
}

/// Returns addresses for `count` nodes. For both `listen` and `http`, `None` picks free ports, and `Some(first)` uses
/// consecutive ports from `first`.
pub fn addresses(count: usize, listen: Option<u16>, http: Option<u16>) -> Result<Vec<Addresses>> {
    // Hold all sockets until all ports are known, so that no port is picked twice.
    let mut held = Vec::new();
    let mut addresses = Vec::new();
    for index in 0..count {
        let socket = UdpSocket::bind(address(listen, index)?);
        let socket = socket.with_context(|| in_use("--base-port", "UDP", listen, index))?;
        let listener = TcpListener::bind(address(http, index)?);
        let listener = listener.with_context(|| in_use("--http-port", "TCP", http, index))?;
        addresses.push(Addresses { listen: socket.local_addr()?, http: listener.local_addr()?, advertise: None });
        held.push((socket, listener));
    }
    Ok(addresses)
}

/// Returns addresses for one more node. First tries the port after the highest `listen` port in `others`, and the port
/// after the highest `http` port. If either of them is in use, picks any two free ports.
pub fn next_after(others: &[Addresses]) -> Result<Addresses> {
    let highest = |port: fn(&Addresses) -> SocketAddr| others.iter().map(|other| port(other).port()).max();
    let next = |highest: Option<u16>| highest.and_then(|port| port.checked_add(1));
    let own = (next(highest(|other| other.listen)), next(highest(|other| other.http)));
    let picked = addresses(1, own.0, own.1).or_else(|_| addresses(1, None, None))?;
    picked.into_iter().next().context("no address was found")
}

fn address(first: Option<u16>, index: usize) -> Result<SocketAddr> {
    let Some(first) = first else { return Ok((Ipv4Addr::LOCALHOST, 0).into()) };
    let port = u16::try_from(index).ok().and_then(|index| first.checked_add(index));
    let port = port.with_context(|| format!("port {first} plus {index} is more than 65535: choose a lower port"))?;
    Ok((Ipv4Addr::LOCALHOST, port).into())
}

fn in_use(flag: &str, protocol: &str, first: Option<u16>, index: usize) -> String {
    match first {
        None => format!("there is no free {protocol} port on 127.0.0.1"),
        Some(first) => format!(
            "{protocol} port {} on 127.0.0.1 cannot be used for node n{}: stop the program that uses it, or choose \
             other ports with {flag} PORT ({flag} 0 picks free ones)",
            usize::from(first) + index,
            index + 1
        ),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn free_ports_differ() {
        let picked = addresses(20, None, None).unwrap();
        let mut ports: Vec<u16> = picked.iter().map(|one| one.listen.port()).collect();
        ports.sort_unstable();
        ports.dedup();
        assert_eq!(ports.len(), 20);
    }

    #[test]
    fn one_more_node_gets_the_next_ports_unless_they_are_used() {
        let mut picked = addresses(2, None, None).unwrap();
        let highest = picked.iter().map(|one| one.http.port()).max().unwrap();
        let taken = TcpListener::bind((Ipv4Addr::LOCALHOST, highest.saturating_add(1)));
        for _ in 0..3 {
            let next = next_after(&picked).unwrap();
            assert!(picked.iter().all(|one| one.listen != next.listen && one.http != next.http), "{next:?}");
            if taken.is_ok() {
                assert_ne!(next.http.port(), highest.saturating_add(1));
            }
            picked.push(next);
        }
    }

    #[test]
    fn the_error_for_a_port_in_use_names_the_port_and_a_remedy() {
        let taken = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = taken.local_addr().unwrap().port();
        let error = addresses(1, None, Some(port)).unwrap_err().to_string();
        assert!(error.contains(&format!("TCP port {port}")), "{error}");
        assert!(error.contains("--http-port 0"), "{error}");
        let error = addresses(2, Some(65_535), None).unwrap_err().to_string();
        assert!(error.contains("65535"), "{error}");
    }
}
