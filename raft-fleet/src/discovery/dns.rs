//! Asks name servers for the hosts and ports of a service (RFC 2782), and for the addresses of the hosts.
//!
//! ```text
//! a server --UDP--> complete answer --------------------------------> use it
//!          |        \--truncated--TCP--> complete answer -----------> use it
//!          |                       \--no answer---------------------> use the partial answer: a few seeds suffice
//!          \--no usable answer in time--> ask the next server, too
//! ```
//!
//! `dns/message.rs` writes and reads the messages, and `dns/system.rs` finds the name servers. This module looks up
//! only services and their hosts. A host name that is given directly as a seed goes to the system's resolver instead,
//! because that resolver also knows names that are not in DNS.
//!
//! This module exists because a full resolver crate would add about forty dependencies. Such a crate would also lack
//! three features: rotating among the servers, querying a link-local server, and falling back to localhost if the
//! system's settings list no server.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::{Instant, timeout, timeout_at};

use self::message::{DnsAnswer, Question, Unusable};
use self::system::Resolution;
use super::{DiscoveryError, FoundSeeds};

mod message;
mod system;

/// How long to wait for a server's answer before the query is also sent to the next server.
const HEAD_START: Duration = Duration::from_millis(1_200);
/// The maximum number of servers that are asked. The system's own resolver has the same limit.
const MAX_SERVERS: usize = 3;
/// The size of the receive buffer for UDP. Each query tells the server the maximum size of the answer. The buffer is
/// larger than that maximum, because some servers ignore it.
const MAX_UDP_BYTES: usize = 4_096;
/// Addresses are looked up for at most this many hosts of each service.
const MAX_HOSTS: usize = 64;

/// Why a query to the name servers got no answer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DnsError {
    /// There is no server to ask.
    #[error("there is no name server to ask; add one to /etc/resolv.conf, or pass one to `with_name_servers`")]
    NoServers,
    /// DNS has no service of this name.
    #[error("there is no such service in DNS; correct its name, or add its records")]
    NotFound,
    /// None of the service's hosts has an address.
    #[error("none of its hosts has an address: {}; add A or AAAA records for them", .0.join(", "))]
    NoAddresses(Vec<String>),
    /// The name is not valid.
    #[error("the name is not a valid DNS name: {0}")]
    Name(String),
    /// No server gave a usable answer.
    #[error("no name server gives a usable answer: {0}; check whether the name servers work")]
    NoAnswer(String),
}

/// A DNS client. If `given` is `None`, it uses the name servers in the system's settings, and reads these settings
/// again for each lookup.
#[derive(Debug, Clone, Default)]
pub(super) struct Dns {
    given: Option<Arc<Resolution>>,
}

impl Dns {
    pub(super) fn at(servers: Vec<SocketAddr>) -> Self {
        Self { given: Some(Resolution::at(servers).into()) }
    }

    /// Returns the addresses of a service, sorted by priority and weight. If the DNS answer was incomplete, the
    /// result's `problems` say so.
    pub(super) async fn service(&self, name: &str) -> Result<FoundSeeds, DnsError> {
        let resolution = match &self.given {
            Some(given) => given.clone(),
            // This fails only when the runtime shuts down.
            None => tokio::task::spawn_blocking(Resolution::of_system).await.map_err(|_| DnsError::NoServers)?.into(),
        };
        if resolution.servers.is_empty() {
            return Err(DnsError::NoServers);
        }
        for name in resolution.names(name) {
            match hosts_of(&resolution, &name).await {
                Err(DnsError::NotFound) => {}
                found => return found,
            }
        }
        Err(DnsError::NotFound)
    }
}

/// Returns the addresses of the service with this fully qualified name.
async fn hosts_of(resolution: &Resolution, name: &str) -> Result<FoundSeeds, DnsError> {
    let answer = ask(resolution, name, Question::Service).await?;
    let mut services = answer.services;
    services.sort_by_key(|service| (service.priority, std::cmp::Reverse(service.weight)));
    services.retain(|service| !service.host.is_empty());
    services.truncate(MAX_HOSTS);
    if services.is_empty() {
        return Err(DnsError::NotFound);
    }
    let known = &answer.others;
    let found = join_all(services.iter().map(|service| async {
        let included = known.iter().filter(|(host, _)| *host == service.host);
        let included: Vec<IpAddr> = included.map(|(_, address)| *address).collect();
        if included.is_empty() { addresses(resolution, &service.host).await } else { included }
    }))
    .await;
    let with_port = found.iter().zip(&services);
    let all: Vec<SocketAddr> = with_port
        .flat_map(|(addresses, service)| addresses.iter().map(|address| SocketAddr::new(*address, service.port)))
        .collect();
    if all.is_empty() {
        return Err(DnsError::NoAddresses(services.into_iter().map(|service| service.host).collect()));
    }
    let incomplete =
        |reason| DiscoveryError::Other(format!("the service {name} has more nodes than were found: {reason}"));
    Ok(FoundSeeds { seeds: all, problems: answer.incomplete.map(incomplete).into_iter().collect() })
}

/// Returns the IPv4 and IPv6 addresses of a host. If no server answers, this returns no addresses instead of an error,
/// because the other hosts of the service may still have addresses.
async fn addresses(resolution: &Resolution, host: &str) -> Vec<IpAddr> {
    let (v4, v6) = tokio::join!(ask(resolution, host, Question::V4), ask(resolution, host, Question::V6));
    [v4, v6].into_iter().flatten().flat_map(|answer| answer.addresses).collect()
}

/// Queries the servers one after another, and returns the first answer. A query to the next server does not cancel the
/// earlier queries, because a slow server may be the only one that works.
async fn ask(resolution: &Resolution, name: &str, question: Question) -> Result<DnsAnswer, DnsError> {
    let mut servers = resolution.servers.clone();
    servers.truncate(MAX_SERVERS);
    if resolution.rotates && !servers.is_empty() {
        let first = rand::random::<u32>() as usize % servers.len();
        servers.rotate_left(first);
    }
    let mut waiting = servers.iter().cycle().take(servers.len() * resolution.attempts);
    let (mut asked, mut failures) = (FuturesUnordered::new(), Vec::new());
    loop {
        let answer = match waiting.next() {
            Some(server) => {
                asked.push(async move { (*server, ask_one(*server, name, question, resolution.timeout).await) });
                match timeout(HEAD_START, asked.next()).await {
                    Ok(answer) => answer,
                    Err(_) => continue,
                }
            }
            None => asked.next().await,
        };
        match answer {
            Some((_, Ok(answer))) => return Ok(answer),
            Some((_, Err(Unusable::NotFound))) => return Err(DnsError::NotFound),
            Some((_, Err(Unusable::Name(reason)))) => return Err(DnsError::Name(reason)),
            Some((server, Err(other))) => {
                let failure = format!("{server}: {other}");
                if !failures.contains(&failure) {
                    failures.push(failure);
                }
            }
            None => return Err(DnsError::NoAnswer(failures.join("; "))),
        }
    }
}

async fn ask_one(
    server: SocketAddr,
    name: &str,
    question: Question,
    server_timeout: Duration,
) -> Result<DnsAnswer, Unusable> {
    let deadline = Instant::now() + server_timeout;
    let timed_out = |_| Unusable::Io(format!("no answer within {server_timeout:?}"));
    let mut answer = timeout_at(deadline, over_udp(server, name, question, true)).await.map_err(timed_out)?;
    if matches!(&answer, Err(Unusable::Refused(code)) if code == "FormatError" || code == "NotImplemented") {
        answer = timeout_at(deadline, over_udp(server, name, question, false)).await.map_err(timed_out)?;
    }
    let Err(Unusable::Truncated(part)) = answer else { return answer };
    let is_enough = !part.services.is_empty() || !part.addresses.is_empty();
    let deadline = if is_enough { deadline.min(Instant::now() + HEAD_START) } else { deadline };
    match timeout_at(deadline, over_tcp(server, name, question)).await.map_err(timed_out).and_then(|answer| answer) {
        Err(Unusable::NotFound) => Err(Unusable::NotFound),
        Err(error) => {
            let error = Unusable::NeedsTcp(error.to_string());
            if is_enough {
                Ok(DnsAnswer { incomplete: Some(format!("{server}: {error}")), ..part })
            } else {
                Err(error)
            }
        }
        whole => whole,
    }
}

async fn over_udp(server: SocketAddr, name: &str, question: Question, extended: bool) -> Result<DnsAnswer, Unusable> {
    let id = rand::random();
    let local: IpAddr = if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind(SocketAddr::new(local, 0)).await?;
    socket.connect(server).await?;
    socket.send(&message::query(id, name, question, extended)?).await?;
    let mut bytes = vec![0; MAX_UDP_BYTES];
    loop {
        let length = socket.recv(&mut bytes).await?;
        match message::read(&bytes[..length], id, name, question) {
            // The message is a late answer to another query, or a forgery. The right answer may still come.
            Err(Unusable::Foreign) => {}
            answer => return answer,
        }
    }
}

async fn over_tcp(server: SocketAddr, name: &str, question: Question) -> Result<DnsAnswer, Unusable> {
    let id = rand::random();
    let query = message::query(id, name, question, false)?;
    let mut stream = TcpStream::connect(server).await?;
    let length = u16::try_from(query.len()).map_err(io::Error::other)?;
    stream.write_all(&[&length.to_be_bytes()[..], &query].concat()).await?;
    let mut bytes = vec![0; usize::from(stream.read_u16().await?)];
    stream.read_exact(&mut bytes).await?;
    message::read(&bytes, id, name, question)
}

#[cfg(test)]
mod tests;
