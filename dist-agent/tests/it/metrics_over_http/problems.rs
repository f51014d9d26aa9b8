//! Tests that refusals and problems are visible in the health report and in the metrics.

use std::io::Write as _;
use std::net::TcpStream;

use crate::support::{Client, Cluster, START, until};

const TOKEN: &[(&str, &str)] = &[("Authorization", "Bearer 0123456789abcdef")];
const COMMAND: &str = "/v1/agents/default/counter/c/command";

/// Returns the value of the series whose name and labels end with `series`.
fn value(client: &Client, series: &str) -> Option<u64> {
    let page = String::from_utf8(client.send("GET", "/metrics", TOKEN, None).expect(200).body).unwrap();
    page.lines().find_map(|line| line.split_once(series)?.1.trim().parse().ok())
}

#[test]
#[ignore = "long"]
fn a_problem_is_in_the_gauge_until_it_is_solved() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let valid = "[[client]]\nname = \"a\"\nrole = \"admin\"\ntoken = \"0123456789abcdef\"\n";
    std::fs::write(&file, valid).unwrap();
    let cluster = Cluster::start(1, true, &["--tokens", file.path().to_str().unwrap()]);
    for (text, expected) in [("[[client]\n", Some(1)), (valid, None)] {
        std::fs::write(&file, text).unwrap();
        let gauge = || value(cluster.client(0), r#"_problems{code="reload_failed",severity="warning"}"#);
        until(START, &format!("the gauge is {expected:?}"), || (gauge() == expected).then_some(()));
    }
}

#[test]
#[ignore = "long"]
fn lasting_refusals_name_their_limit() {
    let cluster = Cluster::start(1, true, &["--max-open-requests", "1"]);
    let client = cluster.client(0);
    let head = format!("POST {COMMAND} HTTP/1.1\r\nHost: n1\r\nX-Timeout-Ms: 600000\r\nContent-Length: 20000\r\n\r\n");
    let mut upload = until(START, "a slow upload has the only place", || {
        let mut upload = TcpStream::connect(client.address).unwrap();
        upload.write_all(head.as_bytes()).unwrap();
        client.get("/healthz");
        let is_full = client.get("/v1/modules").status == 429;
        upload.set_nonblocking(true).unwrap();
        (is_full && upload.peek(&mut [0]).is_err()).then_some(upload)
    });
    let counter = || value(client, r#"_refused_requests_total{reason="open_requests",caller="http"}"#).unwrap();
    let mut refusals = counter();
    let problem = until(2 * START, "health reports the refusals", || {
        upload.write_all(b" ").unwrap();
        let refused = client.post(COMMAND, r#"{"add": 1}"#).expect_error(429, "overloaded").json();
        assert_eq!(refused["detail"], "open_requests");
        refusals += 1;
        let health = client.get("/v1/health").json();
        health["problems"].as_array()?.iter().find(|problem| problem["code"] == "requests_refused").cloned()
    });
    assert!(problem["message"].as_str().unwrap().contains("--max-open-requests"), "{problem}");
    assert_eq!(counter(), refusals);
    assert_eq!(value(client, r#"_problems{code="requests_refused",severity="warning"}"#), Some(1));
}
