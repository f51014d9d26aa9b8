//! Tests the authentication and permissions of HTTP and HTTPS clients, with a real node and `ctl`.

use std::io::{BufRead as _, BufReader};
use std::net::TcpStream;
use std::path::Path;
use std::time::Duration;

use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};

use crate::support::{Cluster, Process, START, free_tcp, free_udp, program, run, run_command, until};

const CLIENT: &str = "[[client]]\nname = 'watcher'\nrole = 'read'\ntoken = 'the-token-of-the-watcher'\n";
const MORE: &str = "[[client]]\nname = 'operator'\nrole = 'admin'\ncertificate = 'ann'\n";

fn write_secret(path: &Path, text: &str) {
    std::fs::write(path, text).unwrap();
    #[cfg(unix)]
    std::fs::set_permissions(path, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
}

#[test]
fn a_node_with_https_serves_known_clients_and_reloads_their_list() {
    let directory = tempfile::tempdir().unwrap();
    let file = |name: &str| directory.path().join(name).to_str().unwrap().to_owned();
    let tls = file("tls");
    assert_eq!(run(&["tls", "init-ca", &tls]).0, 0);
    assert_eq!(run(&["tls", "issue", &tls, "--node", "--name", "n1", "--host", "127.0.0.1"]).0, 0);
    assert_eq!(run(&["tls", "issue", &tls, "--client", "--name", "ann"]).0, 0);
    let (clients, token) = (file("clients.toml"), file("token"));
    write_secret(clients.as_ref(), CLIENT);
    write_secret(token.as_ref(), "the-token-of-the-watcher\n");
    let (listen, http) = (free_udp().to_string(), free_tcp());
    let mut command = program();
    command.args(["node", "--name", "n1", "--memory", "--listen", &listen, "--http", &http.to_string()]);
    let _node = Process::spawn(command.args(["--http-tls", &tls, "--tokens", &clients]));

    let (url, ca, ann) = (format!("https://{http}"), file("tls/ca.pem"), file("tls/ann.pem"));
    let ctl = |more: &[&str]| {
        let (code, text) = run(&[&["ctl", "--http", &url, "--ca", &ca], more].concat());
        (code == 0, text)
    };
    until(START, "the node serves", || ctl(&["--token-file", &token, "status"]).0.then_some(()));

    // A client that connects and sends nothing must not delay other clients.
    let _silent = TcpStream::connect(http).unwrap();
    let (is_ok, text) = ctl(&["nodes"]);
    assert!(!is_ok && text.contains("unauthenticated"), "{text}");
    let (is_ok, text) = ctl(&["--token-file", &token, "drain", "n1"]);
    assert!(!is_ok && text.contains("forbidden") && text.contains("watcher"), "{text}");
    // No listed client has a certificate, so the node asks for none, which browsers need.
    let (is_ok, text) = ctl(&["--certificate", &ann, "nodes"]);
    assert!(!is_ok && text.contains("unauthenticated"), "{text}");
    let mut by_environment = program();
    by_environment.args(["ctl", "--http", &url, "nodes"]).env("DIST_AGENT_CTL_CA", &ca);
    let (code, text) = run_command(by_environment.env("DIST_AGENT_CTL_TOKEN", "the-token-of-the-watcher"));
    assert_eq!(code, 0, "{text}");
    // Without the cluster's CA, `ctl` does not accept the node's certificate.
    assert_eq!(run(&["ctl", "--http", &url, "--token-file", &token, "nodes"]).0, 1);
    assert_eq!(run(&["ctl", "--http", &http.to_string(), "--token-file", &token, "nodes"]).0, 1);

    write_secret(clients.as_ref(), MORE);
    let timeout = Duration::from_secs(10);
    until(timeout, "the new client is known", || ctl(&["--certificate", &ann, "nodes"]).0.then_some(()));
    let (is_ok, text) = ctl(&["--token-file", &token, "nodes"]);
    assert!(!is_ok && text.contains("unauthenticated"), "{text}");
    // The client is authorized, and the request fails only because the node n9 does not exist.
    let (is_ok, text) = ctl(&["--certificate", &ann, "remove", "n9"]);
    assert!(!is_ok && text.contains("node_not_found"), "{text}");
    assert_eq!(run(&["tls", "issue", &tls, "--client", "--name", "bob"]).0, 0);
    let (is_ok, text) = ctl(&["--certificate", &file("tls/bob.pem"), "nodes"]);
    assert!(!is_ok && text.contains("forbidden") && text.contains("bob"), "{text}");
    // A certificate with the same name from another CA is refused.
    let other = file("other");
    assert_eq!(run(&["tls", "init-ca", &other]).0, 0);
    assert_eq!(run(&["tls", "issue", &other, "--client", "--name", "ann"]).0, 0);
    let (is_ok, text) = ctl(&["--certificate", &file("other/ann.pem"), "remove", "n9"]);
    assert!(!is_ok && text.contains("no node answered"), "{text}");
}

#[test]
fn the_streams_of_a_client_end_when_its_token_is_replaced() {
    let directory = tempfile::tempdir().unwrap();
    let clients = directory.path().join("clients.toml");
    let writer = "[[client]]\nname = 'writer'\nrole = 'write'\ntoken = 'the-token-of-the-writer'\n";
    write_secret(&clients, &[CLIENT, writer].concat());
    let (listen, http) = (free_udp().to_string(), free_tcp());
    let mut command = program();
    command.args(["node", "--name", "n1", "--memory", "--listen", &listen, "--http", &http.to_string(), "--tokens"]);
    let _node = Process::spawn(command.arg(&clients));
    let agent = ureq::Agent::from(ureq::Agent::config_builder().timeout_recv_body(Some(START)).proxy(None).build());
    let topic = format!("http://{http}/v1/agents/default/topic/t");
    let open = |url: String, name: &str| {
        let call = || agent.get(&url).header("Authorization", format!("Bearer the-token-of-the-{name}")).call().ok();
        until(START, "the stream begins", call).into_body()
    };
    let mut kept = BufReader::new(open(format!("{topic}/listen"), "writer").into_reader()).lines();
    let urls = [format!("{topic}/listen"), format!("{topic}/watch"), format!("http://{http}/v1/events")];
    let revoked = urls.map(|url| open(url, "watcher"));

    write_secret(&clients, &[&CLIENT.replace("the-token", "a-new-token"), writer].concat());
    for mut stream in revoked {
        stream.read_to_string().unwrap();
    }
    let publish = agent.post(format!("{topic}/command")).header("Authorization", "Bearer the-token-of-the-writer");
    publish.send(r#"{"publish": 7}"#).unwrap();
    assert!(kept.any(|line| line.unwrap().contains(r#""value":7"#)), "the other client's stream continues");
}

#[test]
fn an_invalid_client_file_fails_the_start_without_printing_secrets() {
    let directory = tempfile::tempdir().unwrap();
    let clients = directory.path().join("clients.toml");
    write_secret(&clients, &CLIENT.replace("-watcher'", "-watcher"));
    let (listen, http) = (free_udp().to_string(), free_tcp().to_string());
    let own = ["node", "--name", "n1", "--memory", "--listen", &listen, "--http", &http, "--tokens"];
    let (code, text) = run(&[&own[..], &[clients.to_str().unwrap()]].concat());
    assert_eq!(code, 2, "{text}");
    assert!(text.contains("clients.toml, line 4") && !text.contains("the-token"), "{text}");
    // `--tokens` cannot be combined with `--insecure-http`.
    let (code, text) = run(&[&own[..], &[clients.to_str().unwrap(), "--insecure-http"]].concat());
    assert_eq!(code, 2, "{text}");
}

#[test]
fn https_uses_any_certificate_and_reloads_it_without_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let file = |name: &str| directory.path().join(name).to_str().unwrap().to_owned();
    // This CA is only for clients.
    assert_eq!(run(&["tls", "init-ca", &file("")]).0, 0);
    assert_eq!(run(&["tls", "issue", &file(""), "--client", "--name", "ann"]).0, 0);
    let put = |authority: &str, is_ca| {
        let (key, mut params) =
            (KeyPair::generate().unwrap(), CertificateParams::new(["127.0.0.1".to_owned()]).unwrap());
        params.is_ca = is_ca;
        let certificate = params.self_signed(&key).unwrap();
        std::fs::write(file(authority), certificate.pem()).unwrap();
        std::fs::write(file("n1.pem"), certificate.pem()).unwrap();
        write_secret(file("n1.key").as_ref(), &key.serialize_pem());
    };
    put("first.pem", IsCa::NoCa);
    write_secret(file("clients.toml").as_ref(), MORE);
    let (listen, http) = (free_udp().to_string(), free_tcp());
    let mut command = program();
    command.args(["node", "--name", "n1", "--memory", "--listen", &listen, "--http", &http.to_string()]);
    let mut node = Process::spawn(command.args(["--http-tls", &file(""), "--tokens", &file("clients.toml")]));
    let url = format!("https://{http}");
    let is_answered = |authority: &str| {
        let own = ["ctl", "--http", &url, "--ca", &file(authority), "--certificate", &file("ann.pem"), "nodes"];
        (run(&own).0 == 0).then_some(())
    };
    until(START, "the node serves", || is_answered("first.pem"));
    // `openssl req -x509` marks a self-signed certificate as an authority.
    put("second.pem", IsCa::Ca(BasicConstraints::Unconstrained));
    // Send SIGHUP, as programs that renew certificates do.
    node.signal("HUP");
    until(Duration::from_secs(10), "the node uses the new certificate", || is_answered("second.pem"));
    assert_eq!(is_answered("first.pem"), None);
    node.signal("TERM");
    assert!(node.wait(Duration::from_secs(10)).success());
}

/// `--dev-tls` gives `ann` a node's certificate, as `tls issue` of earlier releases did.
#[test]
fn a_listed_client_with_the_certificate_of_a_node_cannot_join() {
    let clients = tempfile::NamedTempFile::new().unwrap();
    write_secret(clients.path(), &[CLIENT, MORE].concat());
    let cluster = Cluster::start(1, true, &["--tokens", clients.path().to_str().unwrap()]);
    let mut ann = cluster.joiner("ann", &["--seed", &cluster.nodes[0].argument_after("--listen")]);
    ann.start();
    cluster.nodes[0].wait_until_logged("ann is listed as a client");
    let token = [("Authorization", "Bearer the-token-of-the-watcher")];
    let nodes = cluster.client(0).send("GET", "/v1/nodes", &token, None).expect(200).json();
    assert_eq!(nodes["nodes"].as_array().unwrap().len(), 1, "{nodes}");
}
