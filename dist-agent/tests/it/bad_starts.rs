//! Tests that a node refuses to start if its settings are invalid. Each failure must have the right exit code, and a
//! message that says what to do. Also tests the subcommands `ctl` and `tls`.

use std::net::{TcpListener, UdpSocket};
use std::time::Duration;

use crate::support::{Cluster, START, free_tcp, free_udp, run, until};

fn node<'a>(listen: &'a str, http: &'a str, more: &[&'a str]) -> Vec<&'a str> {
    let mut arguments = vec!["node", "--name", "n1", "--listen", listen, "--http", http, "--insecure-http"];
    arguments.extend(more);
    arguments
}

#[test]
fn a_wrong_command_line_is_exit_code_2_and_help_is_0() {
    for arguments in [&["--unknown"][..], &[], &["node", "--memory"], &["node", "--name", "n1", "--memory", "--what"]] {
        assert_eq!(run(arguments).0, 2, "{arguments:?}");
    }
    for arguments in [&["--help"][..], &["node", "--help"], &["--version"]] {
        let (code, text) = run(arguments);
        assert_eq!(code, 0, "{arguments:?}");
        assert!(!text.is_empty());
    }
}

#[test]
fn the_help_has_the_commit_and_the_forms() {
    let short = format!("dist-agent {}\n", env!("CARGO_PKG_VERSION"));
    let (commit, forms) = (option_env!("DIST_AGENT_COMMIT").unwrap_or("unknown"), rafted_value::Forms::NEWEST);
    assert!(run(&["--help"]).1.ends_with(&format!("Built from commit {commit}, with forms {forms}.\n")));
    assert_eq!(run(&["--version"]), (0, short));
}

#[test]
fn a_port_in_use_is_named() {
    let (udp, tcp) = (UdpSocket::bind("127.0.0.1:0").unwrap(), TcpListener::bind("127.0.0.1:0").unwrap());
    let (udp_used, tcp_used) = (udp.local_addr().unwrap().to_string(), tcp.local_addr().unwrap().to_string());
    let (udp_free, tcp_free) = (free_udp().to_string(), free_tcp().to_string());
    for (listen, http, used) in [(&udp_used, &tcp_free, &udp_used), (&udp_free, &tcp_used, &tcp_used)] {
        let (code, text) = run(&node(listen, http, &["--memory"]));
        assert_eq!(code, 1, "{text}");
        assert!(text.contains(used.as_str()), "{text}");
    }
}

#[test]
fn a_data_directory_that_is_not_the_nodes_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    let (listen, http) = (free_udp().to_string(), free_tcp().to_string());
    let file = directory.path().join("file");
    std::fs::write(&file, "no directory").unwrap();
    let garbage = directory.path().join("garbage");
    std::fs::create_dir(&garbage).unwrap();
    std::fs::write(garbage.join("node"), "not a node file").unwrap();
    for path in [&file, &garbage] {
        let path = path.to_str().unwrap();
        let (code, text) = run(&node(&listen, &http, &["--data-dir", path]));
        assert_eq!(code, 1, "{text}");
        assert!(text.contains(path), "{text}");
    }
}

#[test]
fn a_certificate_for_another_name_or_none_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    let tls = directory.path().to_str().unwrap();
    let (listen, http) = (free_udp().to_string(), free_tcp().to_string());
    for (flag, missing) in [("--tls-dir", "ca.pem"), ("--http-tls", "n1.pem")] {
        let (code, text) = run(&node(&listen, &http, &["--memory", flag, tls]));
        assert_eq!(code, 2, "{text}");
        assert!(text.contains(missing) && text.contains("`tls issue DIR"), "{text}");
    }
    assert_eq!(run(&["tls", "init-ca", tls]).0, 0);
    assert_eq!(run(&["tls", "issue", tls, "--node", "--name", "n2"]).0, 0);
    for (from, to) in [("n2.pem", "n1.pem"), ("n2.key", "n1.key")] {
        std::fs::rename(directory.path().join(from), directory.path().join(to)).unwrap();
    }
    let (code, text) = run(&node(&listen, &http, &["--memory", "--tls-dir", tls]));
    assert_eq!(code, 2, "{text}");
    assert!(text.contains("n1") && text.contains("n2"), "{text}");
    let seeds = &["--memory", "--seed", &listen, "--bootstrap-expect", "1"];
    let (code, text) = run(&node(&listen, &http, seeds));
    assert_eq!(code, 2, "{text}");
    assert!(text.contains("--dev-tls"), "{text}");
}

#[test]
fn the_bootstrap_node_must_be_named_if_the_first_seed_is_no_address() {
    let (listen, http) = (free_udp().to_string(), free_tcp().to_string());
    for seed in [["--seed", "localhost:7101"], ["--seed-file", "seeds"], ["--seed-srv", "_db._udp.corp"]] {
        let seeds = [&["--memory", "--bootstrap-expect", "3"], &seed[..]].concat();
        let (code, text) = run(&node(&listen, &http, &seeds));
        assert_eq!(code, 2, "{text}");
        assert!(text.contains("--bootstrap-node"), "{text}");
    }
}

#[test]
fn a_node_that_would_be_open_or_expose_its_tokens_names_both_remedies() {
    for (flags, remedies) in [
        ("--http 127.0.0.1:0", ["--tokens", "--insecure-http"]),
        ("--http 0.0.0.0:0", ["--tokens", "--insecure-http"]),
        ("--http 0.0.0.0:0 --tokens missing", ["--http-tls", "--plain-http"]),
    ] {
        let line = format!("node --name n1 --memory --listen 127.0.0.1:0 {flags}");
        let (code, text) = run(&Vec::from_iter(line.split(' ')));
        assert!(code == 2 && remedies.iter().all(|flag| text.contains(flag)), "{flags}: {text}");
    }
}

#[test]
fn a_certificate_is_for_a_node_or_a_client_and_only_a_nodes_starts_a_node() {
    let directory = tempfile::tempdir().unwrap();
    let tls = directory.path().to_str().unwrap();
    assert_eq!(run(&["tls", "init-ca", tls]).0, 0);
    let issue = |flags: &[&str]| run(&[&["tls", "issue", tls, "--name", "n1"], flags].concat());
    for flags in [&[][..], &["--node", "--client"]] {
        let (code, text) = issue(flags);
        assert!(code == 2 && text.contains("--node") && text.contains("--client"), "{text}");
    }
    assert_eq!(issue(&["--client"]).0, 0);
    let (code, text) = run(&node("127.0.0.1:0", "127.0.0.1:0", &["--memory", "--tls-dir", tls]));
    assert!(code == 2 && text.contains("it is a client's certificate"), "{text}");
}

#[test]
fn a_cluster_of_one_serves_answers_ctl_and_stops_on_a_signal() {
    let mut cluster = Cluster::start(1, true, &[]);
    let url = format!("http://{}", cluster.client(0).address);
    cluster.client(0).put_quota("q", "null");
    cluster.client(0).command("counter/a", r#"{"add": 1}"#).expect(200);
    for (command, word) in [
        (&["status"][..], "1 of 1"),
        (&["nodes"], "n1"),
        (&["groups"], "agents.quotas"),
        (&["workers"], "RESTARTS"),
        (&["shards"], "serving"),
        (&["shards", "agents"], "serving"),
        (&["agents"], "counter"),
        (&["agents", "q", "--module", "counter"], "counter"),
    ] {
        let arguments: Vec<&str> = ["ctl", "--http", &url].iter().chain(command).copied().collect();
        let (code, text) = run(&arguments);
        assert_eq!(code, 0, "{command:?}: {text}");
        assert!(text.contains(word), "{command:?}: {text}");
    }
    let (code, text) = run(&["ctl", "--http", &url, "--output", "json", "nodes"]);
    assert_eq!(code, 0);
    let json: serde_json::Value = serde_json::from_str(&text).unwrap();
    assert_eq!(json["nodes"][0]["name"], "n1");
    for (command, words) in [
        (&["put", "team", "12"][..], "team allows up to 12 agents"),
        (&["get", "team"], "team   12     -           0"),
        (&["put", "team", "unlimited", "--rate-limit", "100,30"], "team allows any number of agents"),
        (&["list"], "team     unlimited  100,30      0"),
        (&["delete", "team"], "team is deleted"),
    ] {
        let arguments: Vec<&str> = ["ctl", "--http", &url, "quota"].iter().chain(command).copied().collect();
        let (code, text) = run(&arguments);
        assert!(code == 0 && text.contains(words), "{command:?}: {text}");
    }
    let (code, text) = run(&["ctl", "--http", &url, "quota", "get", "team"]);
    assert!(code == 1 && text.contains("quota_not_found"), "{text}");
    assert_eq!(run(&["ctl", "--http", &url, "quota", "put", "team", "many"]).0, 2);
    let (code, text) = run(&["ctl", "--http", &url, "remove", "n9"]);
    assert_eq!(code, 1);
    assert!(text.contains("node_not_found"), "{text}");

    cluster.nodes[0].process().signal("TERM");
    assert!(cluster.nodes[0].process().wait(Duration::from_secs(10)).success());
    let (code, text) = run(&["ctl", "--http", &url, "status"]);
    assert_eq!(code, 1);
    assert!(text.contains(&url), "{text}");
}

#[test]
#[ignore = "long"]
fn a_second_node_of_one_name_is_refused_and_the_first_lives() {
    let cluster = Cluster::start(2, true, &[]);
    let first = &cluster.nodes[0];
    let (listen, http) = (free_udp().to_string(), free_tcp().to_string());
    let tls = first.argument_after("--dev-tls");
    for seed in [&cluster.nodes[0], &cluster.nodes[1]].map(|node| node.argument_after("--listen")) {
        let (code, text) = run(&node(&listen, &http, &["--memory", "--dev-tls", &tls, "--seed", &seed]));
        assert_eq!(code, 1, "{text}");
        assert!(text.contains("n1"), "{text}");
        // A busy leader may miss the probe's deadline. Any other reason, such as a lost membership, fails.
        until(START, "the first node is ready", || {
            let response = first.client.get("/readyz");
            let text = String::from_utf8_lossy(&response.body).into_owned();
            assert!(response.status == 200 || text.contains("not answer"), "{text}");
            (response.status == 200).then_some(()).ok_or(text)
        });
    }
}
