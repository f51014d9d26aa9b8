//! The settings by which a node finds other nodes.

use std::path::PathBuf;

use clap::builder::{BoolishValueParser, TypedValueParser as _};
use clap::{ArgGroup, Args};
use raft_fleet::FleetBuilder;
use raft_fleet::discovery::{Seed, SeedFile, SeedList};

use super::node_name;

const STORED_DRILL: &str = "delete this setting: a restore into empty nodes is now a drill until `ctl restore --go-live`. \
    A copy that was restored with this setting would act without it, so empty its directories, and restore again";

/// The flags for finding other nodes, and for choosing the node that creates a new cluster.
#[derive(Debug, Clone, Args)]
#[command(group(ArgGroup::new("others").multiple(true).args(["seeds", "seed_file", "services"])))]
pub(crate) struct SeedArgs {
    /// A seed: the address or host name of a node to contact in order to find the cluster. May be repeated. By default,
    /// the first seed is the node that creates a new cluster
    #[arg(long = "seed", env = "DIST_AGENT_SEED", value_name = "HOST:PORT", value_parser = nodes)]
    seeds: Vec<Listed>,
    /// A file with one seed per line: an address, a host name or an SRV name. `#` begins a comment. The file is read
    /// again on every attempt to find other nodes
    #[arg(long, env = "DIST_AGENT_SEED_FILE", value_name = "FILE")]
    seed_file: Option<PathBuf>,
    /// A DNS name whose SRV records list nodes, in the form _NAME._PROTOCOL.DOMAIN
    #[arg(long = "seed-srv", env = "DIST_AGENT_SEED_SRV", value_name = "NAME", value_parser = services)]
    services: Vec<Listed>,
    /// The number of nodes that must find each other before a new cluster is created: 1 to 64. Without this flag, the
    /// node only joins an existing cluster
    #[arg(long, env = "DIST_AGENT_BOOTSTRAP_EXPECT", value_name = "N", requires = "others", value_parser = clap::value_parser!(u32).range(1..=64))]
    pub(crate) bootstrap_expect: Option<u32>,
    /// The name of the node that creates a new cluster. By default, this is the node that listens on the first --seed
    #[arg(long, env = "DIST_AGENT_BOOTSTRAP_NODE", value_name = "NAME", requires = "bootstrap_expect", value_parser = node_name)]
    pub(crate) bootstrap_node: Option<String>,
    /// If the cluster is new, reject the writes of clients until `ctl restore` has restored a backup. Give this flag to
    /// all nodes. An existing cluster ignores it
    #[arg(long, env = "DIST_AGENT_AWAIT_RESTORE", value_parser = BoolishValueParser::new())]
    pub(crate) await_restore: bool,
    #[arg(long = "drill", env = "DIST_AGENT_DRILL", hide = true)]
    #[arg(value_parser = BoolishValueParser::new().try_map(|is_on| if is_on { Err(STORED_DRILL) } else { Ok(false) }))]
    _drill: bool,
}

/// The comma-separated seeds (addresses of nodes to contact) of one flag or environment variable, such as "a:1, b:1".
#[derive(Debug, Clone, PartialEq, Eq)]
struct Listed(Vec<Seed>);

impl SeedArgs {
    fn seeds(&self) -> impl Iterator<Item = &Seed> {
        self.seeds.iter().flat_map(|listed| &listed.0)
    }

    /// Whether the node has no other nodes to find.
    pub(crate) fn is_empty(&self) -> bool {
        self.seeds.is_empty() && self.seed_file.is_none() && self.services.is_empty()
    }

    /// Returns an error if it is unclear which node creates the cluster. Either `--bootstrap-node` must name that node,
    /// or the first `--seed` must be that node's IP address. A host name as the first seed is not enough, because DNS
    /// may resolve it to different nodes at different times.
    pub(crate) fn check(&self) -> Result<(), &'static str> {
        let is_named = self.bootstrap_node.is_some() || matches!(self.seeds().next(), Some(Seed::Address(_)));
        if self.bootstrap_expect.is_some() && !is_named {
            return Err(
                "with --bootstrap-expect, the first --seed must be the IP address of the node that creates the \
                 cluster; if it is a host name, or if there is no --seed, name that node with --bootstrap-node",
            );
        }
        Ok(())
    }

    /// Applies these settings to `builder`.
    pub(crate) fn apply_to(&self, mut builder: FleetBuilder) -> FleetBuilder {
        let starts_with_address = matches!(self.seeds().next(), Some(Seed::Address(_)));
        let (mut addresses, mut names) = (Vec::new(), Vec::new());
        for seed in self.seeds() {
            match seed {
                Seed::Address(address) if starts_with_address => addresses.push(*address),
                other => names.push(other.clone()),
            }
        }
        names.extend(self.services.iter().flat_map(|listed| listed.0.iter().cloned()));
        builder = builder.seeds(addresses);
        if !names.is_empty() {
            builder = builder.discovery(SeedList::new(names));
        }
        if let Some(file) = &self.seed_file {
            builder = builder.discovery(SeedFile::new(file));
        }
        if let Some(name) = &self.bootstrap_node {
            builder = builder.bootstrap_node(name);
        }
        match self.bootstrap_expect {
            Some(expect) => builder.bootstrap_expect(expect),
            None => builder,
        }
    }
}

/// Parses a comma-separated list. Spaces around the items and a trailing comma are allowed.
fn list(given: &str, one: fn(&str) -> Result<Seed, String>) -> Result<Listed, String> {
    let seeds = given.split(',').map(str::trim).filter(|part| !part.is_empty()).map(one);
    match seeds.collect::<Result<Vec<_>, _>>()? {
        seeds if seeds.is_empty() => Err("the list is empty; omit it for a cluster of one node".to_owned()),
        seeds => Ok(Listed(seeds)),
    }
}

fn nodes(given: &str) -> Result<Listed, String> {
    list(given, node)
}

fn services(given: &str) -> Result<Listed, String> {
    list(given, service)
}

fn node(given: &str) -> Result<Seed, String> {
    match given.parse() {
        Ok(Seed::Service(name)) => Err(format!("{name} is an SRV name: pass it with --seed-srv")),
        Ok(seed) => Ok(seed),
        Err(error) => Err(error.to_string()),
    }
}

fn service(given: &str) -> Result<Seed, String> {
    match given.parse() {
        Ok(seed @ Seed::Service(_)) => Ok(seed),
        Ok(seed) => Err(format!("{seed} is not an SRV name: pass it with --seed")),
        Err(error) => Err(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::super::{Command, CommandLine};
    use super::*;

    fn parse(line: &str) -> Result<SeedArgs, clap::Error> {
        let line = format!("dist-agent node --name n1 --memory {line}");
        match CommandLine::try_parse_from(line.split_whitespace())?.command {
            Command::Node(args) => Ok(args.others),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn seeds_are_addresses_hosts_files_and_services() {
        let args = parse("--seed 127.0.0.1:1,db1:7101 --seed [::1]:2 --seed-file f --seed-srv _db._udp.corp").unwrap();
        assert_eq!(args.seeds().count(), 3);
        assert_eq!(args.seed_file, Some("f".into()));
        assert_eq!(args.services, [Listed(vec![Seed::Service("_db._udp.corp".into())])]);
        assert!(!args.is_empty() && args.check().is_ok());
        assert!(parse("").unwrap().is_empty());
    }

    #[test]
    fn lists_are_as_people_write_them() {
        let two = nodes("127.0.0.1:1,db1:7101").unwrap();
        assert_eq!(two.0.len(), 2);
        for given in [" 127.0.0.1:1 , db1:7101 ", "127.0.0.1:1, db1:7101,", ",127.0.0.1:1,,db1:7101"] {
            assert_eq!(nodes(given).as_ref(), Ok(&two), "{given:?}");
        }
        assert_eq!(services("_a._udp.corp, _b._udp.corp").unwrap().0.len(), 2);
        for wrong in ["", " ", ",", "127.0.0.1:1, db1"] {
            assert!(nodes(wrong).is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn a_wrong_seed_is_a_usage_error() {
        let wrong = [
            "--seed db1",
            "--seed _db._udp.corp",
            "--seed-srv db1:7101",
            "--seed-srv corp",
            "--bootstrap-expect 3",
            "--seed 127.0.0.1:1 --bootstrap-node n1",
            "--seed 127.0.0.1:1 --bootstrap-expect 3 --bootstrap-node n/1",
        ];
        for line in wrong {
            assert_eq!(parse(line).unwrap_err().exit_code(), 2, "{line}");
        }
    }

    #[test]
    fn the_bootstrap_node_is_given_by_an_address_or_by_name() {
        let table = [
            ("--seed 127.0.0.1:1 --seed db1:1 --bootstrap-expect 3", true),
            ("--seed db1:1 --seed 127.0.0.1:1 --bootstrap-expect 3", false),
            ("--seed db1:1 --bootstrap-expect 3 --bootstrap-node n1", true),
            ("--seed db1:1", true),
            ("--seed-file f --bootstrap-expect 3", false),
            ("--seed-file f --bootstrap-expect 3 --bootstrap-node n2", true),
            ("--seed-srv _db._udp.corp --bootstrap-expect 3", false),
            ("--seed-srv _db._udp.corp", true),
        ];
        for (line, is_complete) in table {
            assert_eq!(parse(line).unwrap().check().is_ok(), is_complete, "{line}");
        }
    }
}
