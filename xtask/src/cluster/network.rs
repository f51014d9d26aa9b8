//! The network between the nodes of `cargo xtask chaos`.

use std::net::Ipv4Addr;

use anyhow::Result;
use testkit::relay::Relays;

use super::{
    namespaces::{self, Namespaces},
    ports::{self, Addresses},
};

/// A network whose links the test can cut.
pub enum Network {
    /// The nodes listen on loopback, and their datagrams pass through relays in xtask.
    Relayed(Relays),
    /// Each node has its own network namespace, and the kernel routes between them.
    Routed(Namespaces),
}

impl Network {
    /// Creates the network for `count` nodes. Also returns their addresses.
    pub fn start(count: usize, has_namespaces: bool) -> Result<(Network, Vec<Addresses>)> {
        if has_namespaces {
            let namespaces = Namespaces::start(count)?;
            let addresses = namespaces.addresses();
            return Ok((Network::Routed(namespaces), addresses));
        }
        let mut addresses = ports::addresses(count, None, None)?;
        let listen: Vec<_> = addresses.iter().map(|one| one.listen).collect();
        let relays = Relays::start(&listen)?;
        for (index, one) in addresses.iter_mut().enumerate() {
            one.advertise = Some(relays.front_address(index));
        }
        Ok((Network::Relayed(relays), addresses))
    }

    /// Returns the address at which the nodes reach xtask's own servers.
    pub fn own_address(&self) -> Ipv4Addr {
        match self {
            Network::Relayed(_) => Ipv4Addr::LOCALHOST,
            Network::Routed(_) => namespaces::ROUTER,
        }
    }

    /// Returns the environment variables for the process of the node with this index.
    pub fn environment(&self, node: usize) -> Vec<(String, String)> {
        match self {
            Network::Relayed(_) => Vec::new(),
            Network::Routed(namespaces) => namespaces.environment(node).into(),
        }
    }

    /// Returns the relays, if the network has them. Only relays can make a link slow.
    pub fn relays(&self) -> Option<&Relays> {
        match self {
            Network::Relayed(relays) => Some(relays),
            Network::Routed(_) => None,
        }
    }

    /// Drops all datagrams from one node to another, or lets them pass again.
    pub fn set_cut(&self, source: usize, target: usize, cut: bool) -> Result<()> {
        match self {
            Network::Relayed(relays) => relays.set_cut(source, target, cut),
            Network::Routed(namespaces) => namespaces.set_cut(source, target, cut)?,
        }
        Ok(())
    }

    /// Returns a line with the amount of forwarded and dropped traffic.
    pub fn summary(&self) -> Result<String> {
        let (subject, unit, (passed, dropped)) = match self {
            Network::Relayed(relays) => ("relay", "datagrams", relays.counts()),
            Network::Routed(namespaces) => ("kernel", "packets", namespaces.counts()?),
        };
        Ok(format!("the {subject} forwarded {passed} {unit} and dropped {dropped}"))
    }
}
