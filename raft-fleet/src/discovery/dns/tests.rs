//! Tests with name servers on loopback.

use std::sync::atomic::{AtomicUsize, Ordering};

use simple_dns::rdata::{A, AAAA, CNAME, RData, SRV};
use simple_dns::{CLASS, Name, Packet, PacketFlag, QTYPE, RCODE, ResourceRecord, TYPE};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, UdpSocket};
use tokio::task::JoinSet;

use super::*;

fn at(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port))
}

fn service_query() -> Query {
    Query::query("_db._udp.corp.".parse().unwrap(), RecordType::SRV)
}

/// A name server for one DNS zone. The server runs until it is dropped.
struct Server {
    address: SocketAddr,
    over_tcp: Arc<AtomicUsize>,
    _tasks: JoinSet<()>,
}

#[derive(Clone, Copy, PartialEq)]
enum Behaviour {
    /// Answers every query.
    Answers,
    /// Marks every answer over UDP as truncated, and answers in full over TCP.
    Truncates,
    /// Sends only the first record over UDP, and refuses TCP.
    TruncatesWithoutTcp,
    /// Truncates every answer over UDP in the middle of a record, and answers in full over TCP.
    CutsRecords,
    /// Rejects EDNS queries.
    RejectsEdns,
    /// Reports an error.
    Fails,
    /// Sends a forged answer with a wrong id before the real answer.
    ForgesFirst,
}

impl Server {
    async fn start(behaviour: Behaviour) -> Self {
        // Find a port that is free for both TCP and UDP.
        let (tcp, udp) = loop {
            let tcp = TcpListener::bind("127.0.0.1:0").await.unwrap();
            if let Ok(udp) = UdpSocket::bind(tcp.local_addr().unwrap()).await {
                break (tcp, udp);
            }
        };
        let address = tcp.local_addr().unwrap();
        let (mut tasks, over_tcp) = (JoinSet::new(), Arc::<AtomicUsize>::default());
        tasks.spawn(async move {
            let mut bytes = [0; 512];
            while let Ok((length, from)) = udp.recv_from(&mut bytes).await {
                if behaviour == Behaviour::ForgesFirst {
                    let mut guess = reply(&bytes[..length], Behaviour::Answers);
                    guess[0] ^= 1;
                    udp.send_to(&guess, from).await.unwrap();
                }
                udp.send_to(&reply(&bytes[..length], behaviour), from).await.unwrap();
            }
        });
        let counter = over_tcp.clone();
        if behaviour == Behaviour::TruncatesWithoutTcp {
            drop(tcp);
            return Self { address, over_tcp, _tasks: tasks };
        }
        tasks.spawn(async move {
            while let Ok((mut stream, _)) = tcp.accept().await {
                counter.fetch_add(1, Ordering::Relaxed);
                let mut query = vec![0; usize::from(stream.read_u16().await.unwrap())];
                stream.read_exact(&mut query).await.unwrap();
                let reply = reply(&query, Behaviour::Answers);
                stream.write_u16(reply.len() as u16).await.unwrap();
                stream.write_all(&reply).await.unwrap();
            }
        });
        Self { address, over_tcp, _tasks: tasks }
    }
}

/// Answers a query for the test zone. In this zone, `n1.corp` and `n2.corp` offer the service `_db._udp.corp`, and the
/// SRV priorities put `n2.corp` before `n1.corp`.
fn reply(query: &[u8], behaviour: Behaviour) -> Vec<u8> {
    let asked = Packet::parse(query).unwrap();
    let is_extended = asked.opt().is_some();
    let mut packet = asked.into_reply();
    let (name, kind) = (packet.questions[0].qname.to_string(), packet.questions[0].qtype);
    let record = |rdata| ResourceRecord::new(Name::new(&name).unwrap().into_owned(), CLASS::IN, 10, rdata);
    let srv =
        |priority, port, host| record(RData::SRV(SRV { priority, weight: 0, port, target: Name::new(host).unwrap() }));
    match (behaviour, name.as_str(), kind) {
        (Behaviour::Fails, _, _) => *packet.rcode_mut() = RCODE::ServerFailure,
        (Behaviour::RejectsEdns, _, _) if is_extended => *packet.rcode_mut() = RCODE::FormatError,
        (Behaviour::TruncatesWithoutTcp, "_db._udp.corp", _) => {
            packet.set_flags(PacketFlag::TRUNCATION);
            packet.answers = vec![srv(2, 7101, "n1.corp")];
        }
        (Behaviour::TruncatesWithoutTcp, "_many._udp.corp", _) => packet.set_flags(PacketFlag::TRUNCATION),
        (Behaviour::Truncates, _, _) => packet.set_flags(PacketFlag::TRUNCATION),
        (_, "_db._udp.corp", QTYPE::TYPE(TYPE::SRV)) => {
            packet.answers = vec![srv(2, 7101, "n1.corp"), srv(1, 7102, "n2.corp"), srv(3, 7103, "gone.corp")];
        }
        (_, "_known._udp.corp", _) => {
            let address = RData::AAAA(AAAA { address: 1 });
            packet.answers = vec![srv(0, 7101, "N3.corp"), srv(1, 7102, "alias.corp")];
            packet.additional_records =
                vec![ResourceRecord::new(Name::new("n3.corp").unwrap(), CLASS::IN, 10, address)];
        }
        (_, "alias.corp", QTYPE::TYPE(TYPE::A)) => {
            let (target, address) = (Name::new("n2.corp").unwrap(), RData::A(A { address: 0x7f00_0001 }));
            let alias = record(RData::CNAME(CNAME(target.clone())));
            packet.answers = vec![alias, ResourceRecord::new(target, CLASS::IN, 10, address)];
        }
        (_, "_none._udp.corp", QTYPE::TYPE(TYPE::SRV)) => packet.answers = vec![srv(0, 0, ".")],
        (_, "_lost._udp.corp", QTYPE::TYPE(TYPE::SRV)) => packet.answers = vec![srv(0, 1, "gone.corp")],
        (_, "n1.corp" | "n2.corp", QTYPE::TYPE(TYPE::A)) => {
            packet.answers = vec![record(RData::A(A { address: 0x7f00_0001 }))];
        }
        (_, "n1.corp" | "n2.corp", _) => {}
        _ => *packet.rcode_mut() = RCODE::NameError,
    }
    let mut bytes = packet.build_bytes_vec_compressed().unwrap();
    if behaviour == Behaviour::CutsRecords {
        bytes.truncate(bytes.len() - 3);
        // This is the flag for a truncated answer.
        bytes[2] |= 0x02;
    }
    bytes
}

fn both() -> FoundSeeds {
    FoundSeeds { seeds: vec![at(7102), at(7101)], problems: Vec::new() }
}

#[tokio::test]
async fn a_service_is_found_by_priority_and_hosts_without_an_address_are_left_out() {
    let server = Server::start(Behaviour::Answers).await;
    let dns = Dns::at(vec![server.address]);
    assert_eq!(dns.service("_db._udp.corp").await, Ok(both()));
    assert_eq!(dns.service("_none._udp.corp").await, Err(DnsError::NotFound), "the record says: no such service");
    assert_eq!(dns.service("_other._udp.corp").await, Err(DnsError::NotFound));
    assert_eq!(dns.service("_lost._udp.corp").await, Err(DnsError::NoAddresses(vec!["gone.corp".into()])));
}

#[tokio::test]
async fn addresses_come_from_the_answer_itself_or_through_an_alias() {
    let server = Server::start(Behaviour::Answers).await;
    let dns = Dns::at(vec![server.address]);
    assert_eq!(dns.service("_known._udp.corp").await.unwrap().seeds, ["[::1]:7101".parse().unwrap(), at(7102)]);
    assert!(matches!(dns.service(&"a".repeat(64)).await, Err(DnsError::Name(_))));
}

#[tokio::test]
async fn an_answer_that_is_cut_within_a_record_is_retried_over_tcp() {
    let server = Server::start(Behaviour::CutsRecords).await;
    let resolution = Resolution { timeout: Duration::from_millis(50), ..Resolution::at(vec![server.address]) };
    assert_eq!(ask(&resolution, &service_query()).await.unwrap().0.answers.len(), 3);
}

#[tokio::test]
async fn a_truncated_answer_is_retried_over_tcp() {
    let server = Server::start(Behaviour::Truncates).await;
    assert_eq!(Dns::at(vec![server.address]).service("_db._udp.corp").await, Ok(both()));
    assert!(server.over_tcp.load(Ordering::Relaxed) > 1);
}

#[tokio::test]
async fn if_tcp_is_refused_a_partial_answer_is_used_and_the_error_mentions_tcp() {
    let server = Server::start(Behaviour::TruncatesWithoutTcp).await;
    let dns = Dns::at(vec![server.address]);
    let part = dns.service("_db._udp.corp").await.unwrap();
    assert_eq!(part.seeds, [at(7101)]);
    let problem = part.problems[0].to_string();
    assert!(problem.contains("more nodes than were found") && problem.contains("allow TCP"), "{problem}");
    let none = dns.service("_many._udp.corp").await.unwrap_err().to_string();
    assert!(none.contains("allow TCP"), "{none}");
}

#[tokio::test]
async fn an_old_server_is_asked_again_without_extensions() {
    let server = Server::start(Behaviour::RejectsEdns).await;
    assert_eq!(Dns::at(vec![server.address]).service("_db._udp.corp").await, Ok(both()));
}

#[tokio::test]
async fn a_server_that_fails_or_is_silent_is_followed_by_the_next() {
    let (broken, good) = (Server::start(Behaviour::Fails).await, Server::start(Behaviour::ForgesFirst).await);
    let silent = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let mut servers = vec![silent.local_addr().unwrap(), broken.address];
    let impatient = Resolution { timeout: Duration::from_millis(50), ..Resolution::at(servers.clone()) };
    let alone = ask(&impatient, &service_query()).await.unwrap_err().to_string();
    assert!(alone.contains("no answer within") && alone.contains("Server Failure"), "{alone}");
    assert_eq!(alone.matches("no answer within").count(), 1, "each server is named once: {alone}");
    servers.push(good.address);
    let answer = ask(&Resolution::at(servers), &service_query()).await.unwrap();
    assert_eq!(answer.0.answers.len(), 3);
    assert_eq!(Dns::at(Vec::new()).service("_db._udp.corp").await, Err(DnsError::NoServers));
}

#[tokio::test]
async fn a_slow_answer_is_accepted_while_another_server_is_asked() {
    let (slow, silent) = (UdpSocket::bind("127.0.0.1:0").await.unwrap(), UdpSocket::bind("127.0.0.1:0").await.unwrap());
    let servers = [&slow, &silent].map(|server| server.local_addr().unwrap()).to_vec();
    let answering = async {
        let mut bytes = [0; 512];
        let (length, from) = slow.recv_from(&mut bytes).await.unwrap();
        // Delay the answer until the client has also queried the other server.
        silent.recv_from(&mut [0; 512]).await.unwrap();
        slow.send_to(&reply(&bytes[..length], Behaviour::Answers), from).await.unwrap();
    };
    let resolution = Resolution::at(servers);
    let query = service_query();
    let (answer, ()) = tokio::join!(ask(&resolution, &query), answering);
    assert_eq!(answer.unwrap().0.answers.len(), 3);
}

#[tokio::test]
async fn a_service_may_be_in_a_domain_that_is_searched() {
    let server = Server::start(Behaviour::Answers).await;
    let servers = vec![server.address];
    let resolution = Resolution { search: vec!["elsewhere".into(), "corp".into()], ..Resolution::at(servers) };
    let dns = Dns { given: Some(Arc::new(resolution)) };
    assert_eq!(dns.service("_db._udp").await, Ok(both()));
    assert_eq!(dns.service("_db._udp.corp").await, Ok(both()));
    assert_eq!(dns.service("_db._udp.").await, Err(DnsError::NotFound));
}
