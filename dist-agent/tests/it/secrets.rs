//! Tests that a secret in a location, a flag, a variable or a file appears in no message.

use std::io::{BufReader, Write as _};
use std::net::TcpListener;
use std::process::Command;

use serde_json::json;

use crate::support::{Cluster, START, ctl, free_tcp, program, read_request, run_command, until};

/// It is as long as a token. Rows write it as `*`.
const MARKER: &str = "m4rk3r-0123456789";

const NODE: &str = "node --name n1 --memory --listen 127.0.0.1:0 --http 127.0.0.1:0";

/// Runs a line whose first words may set variables, and checks its output.
fn expect_hidden(line: &str, expected: &str) {
    let (line, mut command) = (line.replace('*', MARKER), program());
    for word in line.split(' ') {
        match word.split_once('=').filter(|(name, _)| name.starts_with(char::is_uppercase)) {
            Some((name, value)) => command.env(name, value),
            None => command.arg(word),
        };
    }
    expect_output(&mut command, expected);
}

fn expect_output(command: &mut Command, expected: &str) {
    let home = tempfile::tempdir().unwrap();
    let (_, text) = run_command(command.current_dir(&home).env("HOME", home.path()));
    assert!(text.contains(expected) && !text.contains(MARKER), "{command:?}: {text}");
    assert!(!format!("{:?}", Vec::from_iter(home.path().read_dir().unwrap())).contains(MARKER), "{command:?}");
}

/// Starts a server that refuses each request, and repeats its head. Returns its address, and the heads.
fn refusing_server() -> (String, std::sync::mpsc::Receiver<String>) {
    let (listener, (sender, heads)) = (TcpListener::bind("127.0.0.1:0").unwrap(), std::sync::mpsc::channel());
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().map_while(Result::ok) {
            let head = format!("{:?}", read_request(&mut BufReader::new(&stream)).unwrap_or_default().0);
            let length = head.len();
            let _ = write!(stream, "HTTP/1.1 404 No\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{head}");
            if sender.send(head).is_err() {
                return;
            }
        }
    });
    (address, heads)
}

#[test]
fn locations_of_backups_are_shown_without_secrets() {
    let ctl = format!("ctl --http {}", free_tcp());
    for location in ["http://key:*@127.0.0.1:1/*?key=*", "s3:key:*/*@b", "key:*@nas:/b", "s3://key:*@b/shop"] {
        for command in ["backups add", "backup", "export", "restore --check", "restore --check --point 1"] {
            expect_hidden(&format!("{ctl} {command} {location}"), "[hidden]@");
        }
    }
}

#[test]
fn settings_of_buckets_are_shown_without_secrets() {
    let (server, _heads) = refusing_server();
    let keys = "AWS_ACCESS_KEY_ID=key AWS_SECRET_ACCESS_KEY=* AWS_SESSION_TOKEN=*";
    let list = "ctl backups list s3://b/p?secret=*";
    expect_hidden(&format!("{keys} AWS_ENDPOINT_URL=key:*@{server} {list}"), "is no URL");
    expect_hidden(&format!("{keys} AWS_ENDPOINT_URL=http://key:*@{server}/*/ {list}"), "s3://b/p?[hidden]");
    // Without keys, no request is sent.
    let no_keys = "AWS_ACCESS_KEY_ID=key AWS_SECRET_ACCESS_KEY= AWS_ENDPOINT_URL=http://s3.test";
    expect_hidden(&format!("{no_keys} NO_PROXY=a ALL_PROXY=socks5://ann:*@{server} {list}"), "ALL_PROXY is ignored");
}

#[test]
fn addresses_and_tokens_of_ctl_are_shown_without_secrets() {
    let closed = free_tcp();
    for command in ["nodes", "events"] {
        expect_hidden(&format!("ctl --http ann:*@{closed}/*?key=* {command}"), &format!("[hidden]@{closed}"));
    }
    expect_hidden(&format!("ctl --http {closed} --token-file * nodes"), "DIST_AGENT_CTL_TOKEN");
    expect_hidden(&format!("DIST_AGENT_CTL_CA=KEY\n* ctl --http {closed} nodes"), "[hidden]");
}

#[test]
fn help_and_errors_of_flags_show_no_secret() {
    let rows = [
        ("DIST_AGENT_CTL_HTTP=http://ann:*@h ctl --help", "DIST_AGENT_CTL_HTTP"),
        ("DIST_AGENT_BACKUP_REPOSITORY=key:*@h ctl backups add --help", "DIST_AGENT_BACKUP_REPOSITORY"),
        ("DIST_AGENT_APP=* node --help", "DIST_AGENT_APP"),
        ("ctl http://ann:*@h nodes", "http://[hidden]@h"),
        ("ctl nodes --token=*", "--token"),
        ("node --sink a=http://h b=https://h/*", "b=https://h/[hidden]"),
        ("node --seed h:1,http://ann:*@h:1", "--seed"),
        ("node --allowed-origins http://h:1,http://ann:*\"@h/*", "is not an origin"),
    ];
    rows.into_iter().for_each(|(line, expected)| expect_hidden(line, expected));
    let app = format!("key='a {MARKER}' false --api-key {MARKER}");
    expect_output(program().args(NODE.split(' ')).args(["--insecure-http", "--app", &app]), "the app cannot start");
}

#[test]
fn errors_of_files_show_no_secret() {
    let rows = [
        ("--tokens", "client = '*'", "line 1"),
        ("--tokens", "client = ['*']", "line 1"),
        ("--tokens", "[[client]]\n'*' = 'admin'", "line 2: unknown field"),
        ("--tokens", "[[client]]\nname = 'a'\nrole = '*'", "line 3"),
        ("--tokens", "[[client]]\nname = 'a'\nrole = 'read'\nquotas = '*\\'", "line 4"),
        ("--tokens", "*", "line 1"),
        ("--config", "seed = ['http://ann:*@h']", "line 1"),
        ("--config", "sink = 'a=http://h/*'", "line 1"),
    ];
    for (flag, text, expected) in rows {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, text.replace('*', MARKER)).unwrap();
        expect_hidden(&format!("{NODE} {flag} {}", file.path().display()), expected);
    }
    expect_hidden(&format!("DIST_AGENT_TOKENS=[[client]]\ntoken='*' {NODE}"), "[hidden]");
}

#[test]
fn logs_health_and_metrics_show_no_secret() {
    let (server, heads) = refusing_server();
    let tokens = tempfile::NamedTempFile::new().unwrap();
    let client = format!("[[client]]\nname = 'op'\nrole = 'admin'\ntoken = '{MARKER}'\n");
    let signer = "[[signer]]\nname = 'id'\nissuer = 'i'\naudience = 'a'\nmodules = ['topic']\n";
    std::fs::write(&tokens, format!("{client}{signer}jwks_uri = 'http://{server}/keys?key={MARKER}'")).unwrap();
    let (collector, header) = (format!("http://ann:{MARKER}@{server}/{MARKER}"), format!("x-key={MARKER}"));
    let variables = [
        ("RUST_LOG", "debug,openraft=error,dist_agent=trace,ureq=trace"),
        ("OTEL_EXPORTER_OTLP_ENDPOINT", collector.as_str()),
        ("OTEL_EXPORTER_OTLP_HEADERS", header.as_str()),
        ("OTEL_BSP_SCHEDULE_DELAY", "50"),
    ];
    let flags = ["--tokens", tokens.path().to_str().unwrap(), "--sink", &format!("s={collector}")];
    let cluster = Cluster::with(program().get_program().as_ref(), &variables, 1, true, &flags);
    let bearer = format!("Bearer {MARKER}");
    let send = |method, path: &str, body: Option<String>| {
        let body = body.as_deref().map(str::as_bytes);
        let answer = cluster.client(0).send(method, path, &[("authorization", &bearer)], body);
        String::from_utf8(answer.body).unwrap()
    };
    let schedule = json!({"target": format!("s3://b/p?secret={MARKER}"), "every_ms": 1, "failed_removals": 9});
    assert_eq!(send("POST", "/v1/backup/schedule", Some(schedule.to_string())), "");
    let health = until(START, "health has the problems", || {
        let health = send("GET", "/v1/health", None);
        if health.contains("backup_overdue") && health.contains("jwks_uri") { Ok(health) } else { Err(health) }
    });
    if cfg!(feature = "otel") {
        let path = format!("/{MARKER}/v1/traces");
        let has_traces = || heads.try_iter().any(|head| head.contains(&path)).then_some(());
        until(START, "the collector gets traces", has_traces);
        cluster.nodes[0].wait_until_logged("HttpClient.StatusError");
    }
    let unknown = send("GET", &format!("/v1/nothing?access_token={MARKER}"), None);
    for text in [health, unknown, send("GET", "/metrics", None), cluster.nodes[0].logged()] {
        assert!(!text.contains(MARKER), "{text}");
    }
}

#[test]
fn a_wrong_collector_and_the_end_of_a_schedule_show_no_secret() {
    let variables = [("OTEL_EXPORTER_OTLP_ENDPOINT", &*format!("http://ann:{MARKER} @127.0.0.1:1"))];
    let cluster = Cluster::with(program().get_program().as_ref(), &variables, 1, true, &[]);
    let (client, target) = (cluster.client(0), format!("s3://b/p?secret={MARKER}"));
    client.post("/v1/backup/schedule", json!({"target": target, "every_ms": 1}).to_string()).expect(204);
    for expected in [0, 1] {
        let (code, text) = ctl(client, &format!("backups end-schedule {target}"));
        assert!(code == expected && text.contains("s3://b/p?[hidden]") && !text.contains(MARKER), "{text}");
    }
    let log = cluster.nodes[0].logged();
    assert!(log.contains("traces disabled") == cfg!(feature = "otel") && !log.contains(MARKER), "{log}");
}
