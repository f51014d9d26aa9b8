//! Tests a node that fetches the keys of an identity provider, which is a mock.

use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::SeqCst};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rcgen::{BasicConstraints, CertificateParams, IsCa};
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use tokio_rustls::rustls::{ServerConfig, ServerConnection, StreamOwned};

use super::*;
use crate::support::read_request;

const ISSUER: &str = "https://id.test/";

#[derive(Default)]
struct Published {
    /// The status and the body of each answer.
    answer: Mutex<(u16, String)>,
    fetches: AtomicU32,
    ends: AtomicBool,
}

struct Provider(Arc<Published>, std::net::SocketAddr);

impl Provider {
    fn start(key: u8) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let provider = Self(Arc::default(), listener.local_addr().unwrap());
        provider.publish(&[key]);
        let published = provider.0.clone();
        std::thread::spawn(move || {
            for mut socket in listener.incoming().flatten().take_while(|_| !published.ends.load(SeqCst)) {
                read_request(&mut BufReader::new(&socket));
                published.fetches.fetch_add(1, SeqCst);
                let (status, body) = published.answer.lock().clone();
                let _ = write!(socket, "HTTP/1.1 {status} \r\ncontent-length: {}\r\n\r\n{body}", body.len());
            }
        });
        provider
    }

    fn publish(&self, keys: &[u8]) {
        let jwk = |key: &u8| json!({"kid": key.to_string(), "kty": "OKP", "crv": "Ed25519", "x": BASE64.encode(pair(*key).public_key())});
        *self.0.answer.lock() = (200, json!({"keys": Vec::from_iter(keys.iter().map(jwk))}).to_string());
    }

    fn site(&self, settings: &str) -> Site {
        let grant = "{ quota = 'q', module = 'topic', key = '{sub}', commands = ['publish'], listen = true }";
        let clients = format!(
            "{}[[signer]]\nname = 'id'\njwks_uri = 'http://{}/keys'\nissuer = '{ISSUER}'\naudience = 'app'\n\
             grants = [{grant}]\n{settings}",
            clients_with(&[]),
            self.1
        );
        Site::stored(&clients, false)
    }
}

impl Drop for Provider {
    fn drop(&mut self) {
        self.0.ends.store(true, SeqCst);
        let _ = TcpStream::connect(self.1);
    }
}

fn pair(key: u8) -> Ed25519KeyPair {
    Ed25519KeyPair::from_seed_unchecked(&[key; 32]).unwrap()
}

fn signed_by(key: u8, id: &str, mut claims: Value) -> String {
    let usual = json!({"iss": ISSUER, "sub": "ann", "exp": now() + 600.0});
    claims.as_object_mut().unwrap().extend(usual.as_object().unwrap().clone());
    let message = [json!({"alg": "EdDSA", "kid": id}), claims].map(|part| BASE64.encode(part.to_string())).join(".");
    format!("{message}.{}", BASE64.encode(pair(key).sign(message.as_bytes())))
}

fn token_of(key: u8) -> String {
    signed_by(key, &key.to_string(), json!({"aud": "app"}))
}

fn health(site: &Site) -> String {
    site.send(ADMIN, "GET /v1/health", &[], "").json().to_string()
}

#[test]
#[ignore = "long"]
fn a_rotation_under_a_flood_of_unknown_keys_takes_seconds_and_few_fetches() {
    const FORGED_TOKENS: u32 = 10_000;
    let provider = Provider::start(1);
    let (site, began) = (provider.site(""), Instant::now());
    site.publish(&token_of(1), &[]).expect(200);
    let (status, stream) = site.open(&token_of(1), "q/topic/ann/listen?");
    assert_eq!(status, 200);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for number in 0..FORGED_TOKENS {
                site.publish(&signed_by(9, &format!("random {number}"), json!({"aud": "app"})), &[]).expect(401);
            }
        });
        provider.publish(&[2]);
        until(Duration::from_secs(10), "the new key works", || {
            (site.publish(&token_of(2), &[]).status == 200).then_some(())
        });
        site.publish(&token_of(1), &[]).expect(401);
        rest(stream);
    });
    let (fetches, seconds) = (provider.0.fetches.load(SeqCst), began.elapsed().as_secs());
    println!("{fetches} fetches in {seconds} s");
    assert!(u64::from(fetches) <= 3 + seconds / 5, "{fetches} fetches in {seconds} s");
}

#[test]
#[ignore = "long"]
fn the_keys_outlast_an_outage_and_a_restart_and_health_names_the_cause() {
    let provider = Provider::start(1);
    *provider.0.answer.lock() = (200, " ".repeat(2 << 20));
    let mut site = provider.site("");
    site.publish(&token_of(1), &[]).expect(503);
    assert!(health(&site).contains("none of its users is admitted") && health(&site).contains("more than"));
    provider.publish(&[1]);
    until(START, "the keys arrive", || (site.publish(&token_of(1), &[]).status == 200).then_some(()));
    assert!(!health(&site).contains("keys_not_fetched"));
    *provider.0.answer.lock() = (500, String::new());
    let node = &mut site.cluster.nodes[0];
    node.kill();
    node.start();
    node.wait_until_ready();
    site.publish(&token_of(1), &[]).expect(200);
    until(START, "health reports the outage", || health(&site).contains("it answers 500").then_some(()));
    site.publish(&token_of(1), &[]).expect(200);
}

#[test]
fn the_tokens_of_cognito_and_entra_are_accepted() {
    let provider = Provider::start(1);
    let site = provider.site("audience_claim = 'client_id'");
    let groups = vec![uuid::Uuid::nil().to_string(); 200];
    site.publish(&signed_by(1, "1", json!({"client_id": "app", "groups": groups})), &[]).expect(200);
    site.publish(&signed_by(1, "1", json!({"client_id": "other", "aud": "app"})), &[]).expect(401);
}

#[test]
fn keys_come_through_the_http_proxy_from_a_provider_with_a_self_signed_certificate() {
    let (key, mut params) =
        (rcgen::KeyPair::generate().unwrap(), CertificateParams::new(["id.test".to_owned()]).unwrap());
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let certificate = params.self_signed(&key).unwrap();
    let tls = ServerConfig::builder_with_provider(dist_agent_client::https::provider());
    let tls = tls.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    let tls = tls.with_single_cert(vec![certificate.der().clone()], key.serialize_der().try_into().unwrap()).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let proxy = format!("http://{}", listener.local_addr().unwrap());
    // The proxy itself plays the provider at the other end of the tunnel.
    let server = std::thread::spawn(move || {
        let mut socket = listener.accept().unwrap().0;
        let (connect, _) = read_request(&mut BufReader::new(&socket)).unwrap();
        socket.write_all(b"HTTP/1.1 200 OK\r\n\r\n").unwrap();
        let mut stream = BufReader::new(StreamOwned::new(ServerConnection::new(Arc::new(tls)).unwrap(), socket));
        read_request(&mut stream).unwrap();
        let body =
            json!({"keys": [{"kty": "OKP", "crv": "Ed25519", "x": BASE64.encode(pair(1).public_key())}]}).to_string();
        let answer = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len());
        stream.get_mut().write_all(answer.as_bytes()).unwrap();
        connect[""].clone()
    });

    let [roots, clients] = [(); 2].map(|()| NamedTempFile::new().unwrap());
    std::fs::write(&roots, certificate.pem()).unwrap();
    let signer = format!(
        "[[signer]]\nname = 'id'\njwks_uri = '{ISSUER}keys'\njwks_ca_file = '{}'\nissuer = '{ISSUER}'\n\
         audience = 'app'\nmodules = ['topic']\n",
        roots.path().display()
    );
    std::fs::write(&clients, clients_with(&[]) + &signer).unwrap();
    let variables = [
        ("ALL_PROXY", "socks5://127.0.0.1:1"),
        ("all_proxy", ""),
        ("HTTPS_PROXY", proxy.as_str()),
        ("NO_PROXY", "localhost, d.test"),
        ("RUST_LOG", "info"),
    ];
    let program = std::path::Path::new(env!("CARGO_BIN_EXE_dist-agent"));
    let cluster = Cluster::with(program, &variables, 1, true, &["--tokens", clients.path().to_str().unwrap()]);
    cluster.nodes[0].wait_until_logged("fetched new keys");
    cluster.nodes[0].wait_until_logged("ALL_PROXY is ignored");
    assert_eq!(server.join().unwrap(), "CONNECT id.test:443 HTTP/1.1");
}
