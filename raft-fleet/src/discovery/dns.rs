//! Asks name servers for the hosts and ports of a service (RFC 2782), and for the addresses of the hosts.
//!
//! ```text
//! a server --UDP--> complete answer --------------------------------> use it
//!          |        \--truncated--TCP--> complete answer -----------> use it
//!          |                       \--no answer---------------------> use the partial answer: a few seeds suffice
//!          \--no usable answer in time--> ask the next server, too
//! ```
//!
//! `hickory_net` exchanges and validates the messages, and `dns/system.rs` finds the name servers. This module looks up
//! only services and their hosts. A host name that is given directly as a seed goes to the system's resolver instead,
//! because that resolver also knows names that are not in DNS.
//!
//! `hickory-resolver` cannot choose the servers for us. It drops partial answers, stops at the first server that
//! refuses a query, and cannot address a link-local server.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use hickory_net::NetError;
use hickory_net::proto::op::{DnsRequest, DnsRequestOptions, Message, Query, ResponseCode};
use hickory_net::proto::rr::{Name, RData, Record, RecordType};
use hickory_net::runtime::TokioRuntimeProvider;
use hickory_net::tcp::TcpClientStream;
use hickory_net::udp::UdpClientStream;
use hickory_net::xfer::{DnsHandle as _, DnsRequestSender as _, FirstAnswer as _};
use tokio::time::timeout;

use self::system::Resolution;
use super::{DiscoveryError, FoundSeeds};

mod system;

/// How long to wait for a server's answer before the query is also sent to the next server.
const HEAD_START: Duration = Duration::from_millis(1_200);
/// The maximum number of servers that are asked. The system's own resolver has the same limit.
const MAX_SERVERS: usize = 3;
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

/// A server's answer. If it is incomplete, the text says why.
type Answer = (Message, Option<String>);

/// Returns the addresses of the service with this fully qualified name.
async fn hosts_of(resolution: &Resolution, name: &str) -> Result<FoundSeeds, DnsError> {
    let whole = Name::from_ascii(format!("{name}.")).map_err(|error| DnsError::Name(error.to_string()))?;
    let (answer, incomplete) = ask(resolution, &Query::query(whole, RecordType::SRV)).await?;
    let mut services = Vec::from_iter(answer.answers.into_iter().filter_map(|record| match record.data {
        // The root as a host declares that the service is not available.
        RData::SRV(service) if !service.target.is_root() => Some(service),
        _ => None,
    }));
    services.sort_by_key(|service| (service.priority, std::cmp::Reverse(service.weight)));
    services.truncate(MAX_HOSTS);
    if services.is_empty() {
        return Err(DnsError::NotFound);
    }
    let lookups = join_all(services.iter().map(|service| addresses(resolution, &service.target, &answer.additionals)));
    let mut seeds = Vec::new();
    for (addresses, service) in lookups.await.into_iter().zip(&services) {
        seeds.extend(addresses.into_iter().map(|address| SocketAddr::new(address, service.port)));
    }
    if seeds.is_empty() {
        let hosts = services.iter().map(|service| service.target.to_ascii().trim_end_matches('.').to_owned());
        return Err(DnsError::NoAddresses(hosts.collect()));
    }
    let problem =
        |reason| DiscoveryError::Other(format!("the service {name} has more nodes than were found: {reason}"));
    Ok(FoundSeeds { seeds, problems: incomplete.map(problem).into_iter().collect() })
}

/// Returns the IPv4 and IPv6 addresses of a host, from `known` if they are there. If no server answers, this returns no
/// addresses instead of an error, because the other hosts of the service may still have addresses.
async fn addresses(resolution: &Resolution, host: &Name, known: &[Record]) -> Vec<IpAddr> {
    let known = Vec::from_iter(known.iter().filter(|one| one.name == *host).filter_map(|one| one.data.ip_addr()));
    if !known.is_empty() {
        return known;
    }
    let [v4, v6] = [RecordType::A, RecordType::AAAA].map(|kind| Query::query(host.clone(), kind));
    let (v4, v6) = tokio::join!(ask(resolution, &v4), ask(resolution, &v6));
    [v4, v6].into_iter().flatten().flat_map(|(answer, _)| answer.answers).filter_map(|one| one.data.ip_addr()).collect()
}

/// Queries the servers one after another, and returns the first answer. A query to the next server does not cancel the
/// earlier queries, because a slow server may be the only one that works.
async fn ask(resolution: &Resolution, query: &Query) -> Result<Answer, DnsError> {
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
                asked.push(async move { (*server, ask_one(*server, query, resolution.timeout).await) });
                let Ok(answer) = timeout(HEAD_START, asked.next()).await else { continue };
                answer
            }
            None => asked.next().await,
        };
        let failure = match answer {
            Some((_, Ok(answer))) => return Ok(answer),
            Some((server, Err(reason))) => format!("{server}: {reason}"),
            None => return Err(DnsError::NoAnswer(failures.join("; "))),
        };
        if !failures.contains(&failure) {
            failures.push(failure);
        }
    }
}

async fn ask_one(server: SocketAddr, query: &Query, limit: Duration) -> Result<Answer, String> {
    let mut answer = over_udp(server, request(query, true), limit).await;
    if matches!(&answer, Ok(old) if matches!(old.response_code, ResponseCode::FormErr | ResponseCode::NotImp)) {
        answer = over_udp(server, request(query, false), limit).await;
    }
    let part = match answer {
        Ok(part) if part.truncation => part,
        Ok(whole) => return usable(whole),
        // The library also ignores an answer that is truncated in the middle of a record.
        Err(NetError::Timeout) => {
            return over_tcp(server, query, HEAD_START).await.map_err(|_| format!("no answer within {limit:?}"));
        }
        Err(error) => return Err(error.to_string()),
    };
    let is_enough = part.answers.iter().any(|record| record.record_type() == query.query_type());
    over_tcp(server, query, if is_enough { HEAD_START } else { limit }).await.or_else(|error| {
        let advice = "allow TCP to this port, too";
        let reason = format!("the answer does not fit into UDP, and the query over TCP failed: {error}; {advice}");
        if is_enough { Ok((part, Some(format!("{server}: {reason}")))) } else { Err(reason) }
    })
}

/// With EDNS, an answer over UDP may have 1,232 bytes instead of 512. Some old servers refuse such queries.
fn request(query: &Query, uses_edns: bool) -> DnsRequest {
    let mut options = DnsRequestOptions::default();
    options.use_edns = uses_edns;
    DnsRequest::from_query(query.clone(), options)
}

async fn over_udp(server: SocketAddr, request: DnsRequest, limit: Duration) -> Result<Message, NetError> {
    let client = UdpClientStream::builder(server, TokioRuntimeProvider::new()).with_timeout(Some(limit));
    // Send the query once, because `ask` repeats it.
    let mut client = client.with_max_retries(1).with_os_port_selection(true).build();
    Ok(client.send_message(request).first_answer().await?.into_message())
}

async fn over_tcp(server: SocketAddr, query: &Query, limit: Duration) -> Result<Answer, String> {
    // The connection's task ends when the last clone of this is dropped.
    let tasks = TokioRuntimeProvider::new();
    let client = TcpClientStream::exchange(server, None, limit, None, tasks.clone()).await;
    let answer = client.map_err(|error| error.to_string())?.send(request(query, false));
    usable(answer.first_answer().await.map_err(|error| error.to_string())?.into_message())
}

/// Accepts an answer unless it reports a failure. The answer for an unknown name has no records.
fn usable(answer: Message) -> Result<Answer, String> {
    match answer.response_code {
        ResponseCode::NoError | ResponseCode::NXDomain => Ok((answer, None)),
        code => Err(format!("the server returned the error {code}")),
    }
}

#[cfg(test)]
mod tests;
