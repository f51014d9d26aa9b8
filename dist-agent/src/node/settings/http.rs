//! The settings of a node's HTTP server, and the credentials of `ctl`.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::Args;
use clap::builder::BoolishValueParser;
use raft_fleet::discovery::Seed;

/// The upper bound of `--max-open-requests`. It is below the server's maximum number of connections, so that health
/// checks can always connect.
const MAX_OPEN_REQUESTS: i64 = 16_000;

/// The upper bound of `--max-listeners`. Listeners and other streams may take at
/// most three quarters of the server's 131,072 connections, and this bound is just below that.
const MAX_LISTENERS: i64 = 98_000;

/// The origins in one flag. The alias keeps clap from treating each of them as a value of its own.
type OriginList = Vec<String>;

/// The settings of a node's HTTP server.
#[derive(Debug, Clone, Args)]
pub(crate) struct HttpArgs {
    /// The address on which the HTTP server listens (TCP)
    #[arg(id = "http", long = "http", env = "DIST_AGENT_HTTP", value_name = "ADDR", default_value = "127.0.0.1:8101")]
    pub(crate) address: SocketAddr,
    /// The HTTP address to show for this node in /v1/nodes, such as the address of a proxy. Needed only if it differs
    /// from --http
    #[arg(long, env = "DIST_AGENT_ADVERTISE_HTTP", value_name = "HOST:PORT", value_parser = reachable)]
    pub(crate) advertise_http: Option<String>,
    /// Serve HTTPS with NAME.pem and NAME.key from this directory; any authority may have issued them. If the directory
    /// has a ca.pem, the clients in --tokens can authenticate with certificates from that authority
    #[arg(id = "http_tls", long = "http-tls", env = "DIST_AGENT_HTTP_TLS", value_name = "DIR")]
    pub(crate) tls_dir: Option<PathBuf>,
    /// Accept tokens from other machines without HTTPS. Use this only if others cannot read the traffic, for instance
    /// in a private network behind a TLS proxy
    #[arg(long, env = "DIST_AGENT_PLAIN_HTTP", conflicts_with = "http_tls", value_parser = BoolishValueParser::new())]
    pub(crate) plain_http: bool,
    /// A file that lists the allowed HTTP clients with their roles, and the signers of user tokens. It is reloaded when
    /// it changes. Required, except with --insecure-http, or with --dev-tls if --http is on loopback
    #[arg(long, env = "DIST_AGENT_TOKENS", value_name = "FILE")]
    pub(crate) tokens: Option<PathBuf>,
    /// Give full access to everybody who can reach --http. Beyond loopback, requests are accepted with any Host header.
    /// So if a browser can reach such a node, any web page that is open in that browser has full access, too
    #[arg(long, env = "DIST_AGENT_INSECURE_HTTP", conflicts_with = "tokens", value_parser = BoolishValueParser::new())]
    pub(crate) insecure_http: bool,
    /// Let web pages of exactly these origins call the node, without cookies. Separate several with commas, as in
    /// `https://a.example,http://localhost:5173`
    #[arg(long, env = "DIST_AGENT_ALLOWED_ORIGINS", value_name = "ORIGINS", value_parser = super::origins::origins)]
    pub(crate) allowed_origins: Vec<OriginList>,
    /// The maximum number of concurrent HTTP requests: 1 to 16,000. Further requests get status 429
    #[arg(long, env = "DIST_AGENT_MAX_OPEN_REQUESTS", value_name = "N", default_value = "4096", value_parser = clap::value_parser!(u32).range(1..=MAX_OPEN_REQUESTS))]
    pub(crate) max_open_requests: u32,
    /// The maximum number of streams, which are listeners and watches: 0 to 98,000. They do not count as open requests.
    /// Each one needs a file descriptor, so a low limit on open files lowers this maximum
    #[arg(long, env = "DIST_AGENT_MAX_LISTENERS", value_name = "N", default_value = "20000", value_parser = clap::value_parser!(u32).range(0..=MAX_LISTENERS))]
    pub(crate) max_listeners: u32,
}

impl HttpArgs {
    /// Whether only this machine can reach the HTTP server.
    fn is_local(&self) -> bool {
        self.address.ip().to_canonical().is_loopback()
    }

    /// Whether a node without `--tokens` accepts any `Host` header. On loopback, it does not, because a web page could
    /// then reach the node through DNS rebinding.
    pub(crate) fn has_any_host(&self) -> bool {
        self.insecure_http && !self.is_local()
    }

    /// Returns an error if the server would be open, or tokens would cross the network as plain text, without the
    /// operator's consent. `is_for_development` is true with `--dev-tls`.
    pub(super) fn check(&self, is_for_development: bool) -> Result<(), &'static str> {
        match (self.tokens.is_some(), self.is_local()) {
            (false, _) if self.insecure_http => Ok(()),
            (false, true) if is_for_development => Ok(()),
            (false, true) => Err(OPEN_ON_LOOPBACK),
            (false, false) => Err(OPEN_TO_OTHER_MACHINES),
            (true, false) if self.tls_dir.is_none() && !self.plain_http => Err(TOKENS_AS_PLAIN_TEXT),
            (true, _) => Ok(()),
        }
    }
}

const OPEN_ON_LOOPBACK: &str = "this node has no list of clients, so every process on this machine would have full \
    access, and so would the users of a proxy: list the allowed clients in --tokens FILE, or accept the risk with \
    --insecure-http";
const OPEN_TO_OTHER_MACHINES: &str = "--http is reachable from beyond this machine, so anybody who connects would have \
    full access: list the allowed clients in --tokens FILE, or accept the risk with --insecure-http";
const TOKENS_AS_PLAIN_TEXT: &str = "--http is reachable from beyond this machine, so tokens would cross the network as \
    plain text: serve HTTPS with --http-tls DIR, or accept the risk with --plain-http (DIST_AGENT_PLAIN_HTTP=true)";

/// Validates `--advertise-http`: it must be an address or host name that clients can connect to.
fn reachable(given: &str) -> Result<String, String> {
    match given.parse::<Seed>() {
        Ok(Seed::Address(address)) if address.ip().is_unspecified() => {
            Err(format!("other machines cannot use {address}: give one of the machine's addresses, or a name"))
        }
        Ok(Seed::Address(_) | Seed::Host { .. }) => Ok(given.to_owned()),
        Ok(Seed::Service(_)) | Err(_) => Err("give ADDRESS:PORT or HOST:PORT".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::super::{Command, CommandLine, NodeArgs};
    use super::{OPEN_ON_LOOPBACK, OPEN_TO_OTHER_MACHINES, TOKENS_AS_PLAIN_TEXT};

    fn node(flags: &str) -> NodeArgs {
        let line = format!("dist-agent node --name n1 --memory {flags}");
        let Command::Node(args) = CommandLine::parse_from(line.split_whitespace()).command else { panic!() };
        *args
    }

    #[test]
    fn a_node_is_closed_and_encrypts_its_tokens_unless_its_operator_decides_otherwise() {
        let table = [
            ("", Err(OPEN_ON_LOOPBACK)),
            ("--tls-dir d --http-tls d", Err(OPEN_ON_LOOPBACK)),
            ("--plain-http", Err(OPEN_ON_LOOPBACK)),
            ("--insecure-http", Ok(())),
            ("--tokens f", Ok(())),
            ("--dev-tls d --http [::1]:1", Ok(())),
            ("--dev-tls d --http [::ffff:127.0.0.1]:1", Ok(())),
            ("--dev-tls d --http 0.0.0.0:1", Err(OPEN_TO_OTHER_MACHINES)),
            ("--http [::]:1", Err(OPEN_TO_OTHER_MACHINES)),
            ("--http 10.0.0.1:1 --http-tls d", Err(OPEN_TO_OTHER_MACHINES)),
            ("--http 10.0.0.1:1 --insecure-http", Ok(())),
            ("--http 10.0.0.1:1 --tokens f", Err(TOKENS_AS_PLAIN_TEXT)),
            ("--http 0.0.0.0:1 --tokens f --dev-tls d", Err(TOKENS_AS_PLAIN_TEXT)),
            ("--http 10.0.0.1:1 --tokens f --http-tls d", Ok(())),
            ("--http 10.0.0.1:1 --tokens f --plain-http", Ok(())),
        ];
        for (flags, expected) in table {
            assert_eq!(node(flags).check(), expected, "{flags}");
        }
    }

    #[test]
    fn an_open_node_on_loopback_keeps_the_rule_for_host_names() {
        assert!(!node("--insecure-http").http.has_any_host());
        assert!(node("--insecure-http --http 10.0.0.1:1").http.has_any_host());
    }
}
