//! Tests that settings in environment variables are accepted in their common spellings, and that empty variables and
//! proxy variables have no effect.

use std::io::{BufReader, ErrorKind, Write as _};
use std::net::TcpListener;
use std::process::{Command, Stdio};

use crate::support::{Cluster, free_tcp, program, read_request, run, run_command};

#[test]
fn settings_are_taken_as_people_write_them() {
    // Each node in this test fails to start, because several of its settings are invalid. The error message depends on
    // the variable under test, so it shows how the node has parsed that variable.
    let beyond = ["--http", "0.0.0.0:1"];
    let (is_on, is_off) = (["1", "yes", "TRUE", "on", "true"], ["0", "no", "False", "off", ""]);
    let switches = is_on.map(|value| (value, true)).into_iter().chain(is_off.map(|value| (value, false)));
    for (value, is_on) in switches {
        let output_with = |more: &[(&str, &str)]| {
            let mut command = program();
            command.args(["node", "--name", "n1", "--tls-dir", "nowhere"]).args(beyond);
            run_command(command.envs(more.iter().copied())).1
        };
        let memory = output_with(&[("DIST_AGENT_MEMORY", value)]);
        let expected = if is_on { "beyond this machine" } else { "--data-dir" };
        assert!(memory.contains(expected), "{value:?}: {memory}");
        let insecure = output_with(&[("DIST_AGENT_MEMORY", "1"), ("DIST_AGENT_INSECURE_HTTP", value)]);
        let expected = if is_on { "nowhere" } else { "beyond this machine" };
        assert!(insecure.contains(expected), "{value:?}: {insecure}");
    }
    let settings = [
        ("DIST_AGENT_SEED", "127.0.0.1:1, 127.0.0.1:2,"),
        ("DIST_AGENT_SEED_SRV", "_a._udp.test, _b._udp.test"),
        ("DIST_AGENT_BOOTSTRAP_EXPECT", "3"),
        ("DIST_AGENT_BOOTSTRAP_NODE", "n1"),
        ("DIST_AGENT_LOG_FORMAT", "JSON"),
        ("DIST_AGENT_TICK_INTERVAL", "250ms"),
        ("DIST_AGENT_SLEEP_AFTER", "never"),
        ("DIST_AGENT_STOP_DELAY", "5s"),
        ("DIST_AGENT_THREADS", "Auto"),
        ("DIST_AGENT_MAX_OPEN_REQUESTS", "100"),
        ("DIST_AGENT_LISTEN", "127.0.0.1:0"),
        ("DIST_AGENT_HTTP", "127.0.0.1:0"),
        ("DIST_AGENT_ADVERTISE", "127.0.0.1:1"),
        ("DIST_AGENT_ADVERTISE_HTTP", "n1.example.org:443"),
        ("DIST_AGENT_ZONE", ""),
        ("DIST_AGENT_NAME", "n1"),
        ("DIST_AGENT_MEMORY", "yes"),
        ("DIST_AGENT_INSECURE_HTTP", "on"),
        ("DIST_AGENT_TLS_DIR", "nowhere"),
    ];
    let (code, text) = run_command(program().arg("node").envs(settings));
    assert!(code == 2 && text.contains("ca.pem is missing"), "{text}");
}

/// Returns the environment variables that are listed in a command's `--help`.
fn variables(command: &str) -> Vec<String> {
    let (_, help) = run_command(program().args([command, "--help"]));
    let named = help.split("[env: ").skip(1).filter_map(|rest| rest.split(['=', ']']).next());
    named.map(str::to_owned).collect()
}

#[test]
fn a_variable_without_a_value_is_as_one_that_is_not_set() {
    // The node must fail when it loads its certificates, and `ctl` must fail when it connects. Both steps come after
    // parsing, so these errors show that all settings were accepted.
    let node = ["node", "--name", "n1", "--memory", "--listen", "127.0.0.1:0", "--http", "127.0.0.1:0"];
    let address = format!("http://{}", free_tcp());
    let rows = [
        ("node", [&node[..], &["--tls-dir", "nowhere", "--insecure-http"]].concat(), 2, "ca.pem is missing"),
        ("ctl", vec!["ctl", "--http", &address, "nodes"], 1, address.as_str()),
    ];
    for (command, arguments, expected_code, expected) in rows {
        let variables = variables(command);
        assert!(variables.len() >= 4, "{variables:?}");
        for value in ["", " "] {
            let environment =
                variables.iter().map(|name| (name.as_str(), value)).chain([("DIST_AGENT_CTL_TOKEN", value)]);
            let (code, text) = run_command(program().args(&arguments).envs(environment));
            assert!(code == expected_code && text.contains(expected), "{command} {value:?}: {text}");
        }
    }
}

#[test]
fn ctl_ignores_the_proxy_in_the_environment() {
    let cluster = Cluster::start(1, true, &[]);
    let proxy = TcpListener::bind("127.0.0.1:0").unwrap();
    proxy.set_nonblocking(true).unwrap();
    let mut command = program();
    command.args(["ctl", "nodes"]).env("DIST_AGENT_CTL_HTTP", format!(" {}, ", cluster.client(0).address));
    for name in ["ALL_PROXY", "HTTPS_PROXY", "HTTP_PROXY", "all_proxy", "https_proxy", "http_proxy"] {
        command.env(name, format!("http://{}", proxy.local_addr().unwrap()));
    }
    let (code, text) = run_command(command.env("DIST_AGENT_CTL_TOKEN", "a-token-for-nodes-alone"));
    assert_eq!(code, 0, "{text}");
    assert!(text.contains("n1"), "{text}");
    assert_eq!(proxy.accept().unwrap_err().kind(), ErrorKind::WouldBlock);
}

#[test]
fn ctl_follows_no_redirect_and_prints_its_target() {
    let cluster = Cluster::start(1, true, &[]);
    let node = cluster.client(0);
    node.put_quota("q", "5");
    let proxy = TcpListener::bind("127.0.0.1:0").unwrap();
    let (address, target) = (proxy.local_addr().unwrap().to_string(), node.address);
    std::thread::spawn(move || {
        for mut connection in proxy.incoming().map_while(Result::ok) {
            let Some((request, _)) = read_request(&mut BufReader::new(&connection)) else { continue };
            let path = request[""].split(' ').nth(1).unwrap_or_default();
            let head = "HTTP/1.1 301 Moved Permanently\r\nContent-Length: 0\r\nConnection: close\r\n";
            let _ = write!(connection, "{head}Location: http://{target}{path}\r\n\r\n");
        }
    });
    let add = "{\"add\": 1}";
    for arguments in [
        &["put", "demo", "k", "new"][..],
        &["delete", "demo", "k"],
        &["command", "q", "counter", "c", add],
        &["quota", "put", "q", "unlimited"],
        &["nodes"],
        &["events"],
    ] {
        let (code, text) = run(&[&["ctl", "--http", &address], arguments].concat());
        let expected = [&address, "status 301", &format!("a redirect to http://{target}/"), "--http"];
        assert!(code == 1 && expected.iter().all(|part| text.contains(part)), "{arguments:?}: {code}: {text}");
    }
    assert_eq!(node.get("/v1/quotas/q").json()["limit"], 5);
}

#[test]
fn messages_name_the_program_as_it_was_started() {
    let directory = tempfile::tempdir().unwrap();
    let shop = directory.path().join("shop");
    std::os::unix::fs::symlink(program().get_program(), &shop).unwrap();
    let mut command = Command::new(&shop);
    let (code, text) = run_command(command.args(["ctl", "--http", "127.0.0.1:1", "nodes"]).stderr(Stdio::piped()));
    assert!(code == 1 && text.starts_with("shop ctl: no node answered"), "{text}");
    let (code, text) = run_command(Command::new(&shop).args(["recover-cluster", "--help"]).stderr(Stdio::piped()));
    assert!(code == 0 && text.contains("  shop recover-cluster plan ") && !text.contains("dist-agent"), "{text}");

    let cluster = Cluster::of(&shop, 1, true, &[]);
    let page = |path: &str| {
        let page = cluster.client(0).send("GET", path, &[("Accept", "text/html")], None).expect(200);
        String::from_utf8(page.body).unwrap()
    };
    let html = page("/");
    assert!(html.contains("data-program=\"shop\"") && html.contains("shop ctl status"), "{html}");
    for path in ["/", "/dashboard/actions.js", "/dashboard/views.js"] {
        assert!(!page(path).contains("dist-agent ctl"), "{path}");
    }
}
