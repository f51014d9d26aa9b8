//! Parses `--listen` and `--advertise`: an IP address or a host name, with a port.

use std::net::SocketAddr;

use raft_fleet::discovery::Seed;

/// A host with a port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum HostAddress {
    Address(SocketAddr),
    /// A host name, which is resolved when the node starts.
    Host {
        host: String,
        port: u16,
    },
}

impl HostAddress {
    /// Returns `HOST:PORT` with this host and the given port.
    pub(super) fn with_port(&self, port: u16) -> String {
        match self {
            Self::Address(address) => SocketAddr::new(address.ip(), port).to_string(),
            Self::Host { host, .. } => format!("{host}:{port}"),
        }
    }
}

pub(super) fn host_address(given: &str) -> Result<HostAddress, String> {
    // Port 0 is allowed here, and stands for any free port.
    if let Ok(address) = given.parse() {
        return Ok(HostAddress::Address(address));
    }
    match given.parse() {
        Ok(Seed::Address(address)) => Ok(HostAddress::Address(address)),
        Ok(Seed::Host { host, port }) => Ok(HostAddress::Host { host, port }),
        Ok(Seed::Service(_)) => Err("this is an SRV name; give ADDRESS:PORT or HOST:PORT".to_owned()),
        Err(error) => Err(format!("{}; give ADDRESS:PORT or HOST:PORT", error.reason)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_address_is_an_ip_address_or_a_name_with_a_port() {
        let host = |host: &str, port| HostAddress::Host { host: host.into(), port };
        for (given, expected) in [
            ("127.0.0.1:0", HostAddress::Address(([127, 0, 0, 1], 0).into())),
            ("[::1]:7101", HostAddress::Address("[::1]:7101".parse().unwrap())),
            ("n1:7101", host("n1", 7_101)),
            ("n1.example.org.:7101", host("n1.example.org.", 7_101)),
        ] {
            assert_eq!(host_address(given), Ok(expected), "{given}");
        }
        for (wrong, reason) in
            [("n1", "no port"), ("n1:0", "port 0"), ("10.0.0:7101", "neither"), ("_db._udp.corp", "an SRV name")]
        {
            let error = host_address(wrong).unwrap_err();
            assert!(error.contains(reason) && error.contains("HOST:PORT"), "{wrong}: {error}");
        }
    }
}
