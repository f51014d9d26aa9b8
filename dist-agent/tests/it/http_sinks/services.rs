//! Tests the sinks of other people's services, which need credentials, and answer in their own ways.

use std::time::Duration;

use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};

use super::*;

/// The start of a file that opens both sinks. Further lines are options of `s`.
const OPEN: &str = "usual.open-to-clients = true\n[s]\nopen-to-clients = true\n";

/// Starts a node that knows `sink` under two names: `s` has the options, and `usual` is only open to clients.
fn start_with_options(sink: &Sink, options: &str) -> (Cluster, NamedTempFile) {
    let (file, options) = sink_options(&format!("{OPEN}{options}"));
    let sinks = format!("s=http://ann:password@{0},usual=http://{0}", sink.address);
    (start_node(&["--sink", &sinks, &options]), file)
}

/// Returns a note that makes the sink answer 200 with this header, and then drop the connection.
fn raw_success(header: &str, body: &str) -> Value {
    json!([format!("HTTP/1.0 200 OK\r\n{header}\r\n\r\n{body}")])
}

#[test]
fn headers_are_sent_to_their_sink_hidden_in_errors_and_rotated_without_a_restart() {
    let sink = Sink::start(None);
    let options = "headers = { authorization = 'Bearer s3cret-one', Content-Type = 'text/x-note' }";
    let (cluster, file) = start_with_options(&sink, options);
    let echo = "s3cret-one may not post text/x-note";
    send(&cluster, "first", "s", &json!([[401, echo], [422, echo]]));
    send(&cluster, "other", "usual", &json!(1));
    let reason = dead_letter(&cluster, "first");
    assert!(reason.ends_with(": [hidden] may not post text/x-note"), "{reason}");
    let head = |key| sink.calls(key, 1).remove(0).head;
    assert_eq!([&head("first")["Authorization"], &head("first")["Content-Type"]], ["Bearer s3cret-one", "text/x-note"]);
    assert_eq!(head("other").get("Authorization"), None);

    for (key, value, logged, sent) in [
        ("kept", "Bearer s3cret-two", "could not reload the options", "Bearer s3cret-one"),
        ("rotated", "'Bearer s3cret-two'", "reloaded the options", "Bearer s3cret-two"),
    ] {
        std::fs::write(&file, format!("{OPEN}headers.Authorization = {value}")).unwrap();
        cluster.nodes[0].wait_until_logged(logged);
        send(&cluster, key, "s", &json!(1));
        assert_eq!(head(key)["Authorization"], sent);
    }
    let log = cluster.nodes[0].logged();
    assert!(log.contains("401 Unauthorized: [hidden]") && !log.contains("s3cret"), "{log}");
}

#[test]
fn each_sink_has_its_own_final_and_done_statuses() {
    let sink = Sink::start(None);
    let (cluster, _file) = start_with_options(&sink, "final-statuses = [402, 415]\ndone-statuses = [303, 409]");
    let rows = [("s", 402, 1), ("s", 415, 1), ("s", 303, 1), ("s", 409, 1), ("s", 400, 2), ("usual", 402, 2)];
    for (name, status, _) in rows {
        send(&cluster, &format!("{name}{status}"), name, &json!([[status, r#"{"command": "none"}"#]]));
    }
    assert!(dead_letter(&cluster, "s402").contains("402") && dead_letter(&cluster, "s415").contains("415"));
    wait_for_timers(&cluster, &["s402", "s415"]);
    for (name, status, calls) in rows {
        assert_eq!(sink.calls(&format!("{name}{status}"), calls).len(), calls, "{name} {status}");
    }
    send(&cluster, "s402", "s", &json!("next"));
    assert_eq!(sink.calls("s402", 2)[1].note, "next");
}

#[test]
fn an_ignored_answer_is_neither_a_command_nor_a_failure() {
    let sink = Sink::start(None);
    let (cluster, _file) = start_with_options(&sink, "commands = []");
    let notes = [
        json!([[201, r#"{"command": {"after": {"ticks": 1, "note": "an echo"}}}"#]]),
        json!([[200, r#"{"command": "INSERT", "rowCount": 1}"#]]),
        json!([[200, "{\"a\": NaN}\n{\"a\": 2}\n"]]),
        json!([[200, "zipped"]]),
        json!([[200, 2 << 20]]),
        raw_success("Content-Length: 9", "{"),
    ];
    for (number, note) in notes.iter().enumerate() {
        send(&cluster, &number.to_string(), "s", note);
    }
    wait_for_timers(&cluster, &[]);
    assert_eq!(sink.calls.lock().len(), notes.len());
}

/// Starts a sink with a self-signed certificate, and a node that trusts the certificate.
fn start_self_signed(is_ca: IsCa) -> (Sink, (Cluster, NamedTempFile)) {
    let (key, mut params) = (KeyPair::generate().unwrap(), CertificateParams::new(["127.0.0.1".to_owned()]).unwrap());
    params.is_ca = is_ca;
    let directory = tempfile::tempdir().unwrap();
    let (certificate, key_file) = (directory.path().join("s.pem"), NamedTempFile::new_in(&directory).unwrap());
    std::fs::write(&certificate, params.self_signed(&key).unwrap().pem()).unwrap();
    std::fs::write(&key_file, key.serialize_pem()).unwrap();
    key_file.persist(directory.path().join("s.key")).unwrap();
    let sink = Sink::start(Some(batched_comm::tls::server_over_tcp(directory.path(), "s", &[]).unwrap()));
    let url = format!("s=https://{}", sink.address);
    (sink, start_open(&["s"], &["--sink", &url, "--sink-ca", certificate.to_str().unwrap()]))
}

#[test]
fn an_odd_answer_counts_as_a_success_unless_it_is_cut_off() {
    let (sink, (cluster, _file)) = start_self_signed(IsCa::ExplicitNoCa);
    let rows = [
        ("empty", "Server: simple", "", 1),
        ("folded", "X-Policy: a;\r\n b", "", 1),
        ("spaced", "X-Policy : a\r\nno header", "", 1),
        ("charset", "Content-Encoding: UTF-8", "ok", 1),
        ("command", "Server: simple", r#"{"command": {"after": {"ticks": 1, "note": 1, "sink": "s"}}}"#, 2),
        ("cut-object", "Server: simple", r#"{"comm"#, 2),
        ("cut-body", "Content-Length: 9", "", 2),
    ];
    for (key, header, body, _) in rows {
        send(&cluster, key, "s", &raw_success(header, body));
    }
    wait_for_timers(&cluster, &[]);
    for (key, _, _, calls) in rows {
        assert_eq!(sink.calls(key, calls).len(), calls, "{key}");
    }
    assert_eq!(sink.calls("command", 2)[1].note, 1);
}

#[test]
fn a_self_signed_certificate_may_be_marked_as_an_authority() {
    let (sink, (cluster, _file)) = start_self_signed(IsCa::Ca(BasicConstraints::Unconstrained));
    send(&cluster, "t", "s", &json!(1));
    assert_eq!(sink.calls("t", 1)[0].note, 1);

    let (distrusting, _file) = start_open(&["s"], &["--sink", &format!("s=https://{}", sink.address)]);
    send(&distrusting, "u", "s", &json!(2));
    distrusting.nodes[0].wait_until_logged("--sink-ca FILE");
    assert_eq!(sink.calls.lock().len(), 1);
}

#[test]
fn retry_after_pauses_the_sink_for_all_agents() {
    let sink = Sink::start(None);
    let (cluster, _file) = start_with_options(&sink, "");
    let date = "Date: Mon, 01 Jan 2024 12:00:00 GMT\r\nRetry-After: Mon, 01 Jan 2024 12:00:02 GMT";
    let rows = [("s", 429, "Retry-After: 2"), ("usual", 503, date)];
    for (name, status, headers) in rows {
        send(&cluster, name, name, &json!([format!("HTTP/1.0 {status} X\r\n{headers}\r\n\r\n")]));
        cluster.nodes[0].wait_until_logged(&format!("paused for 2s: the sink answered {status}"));
        send(&cluster, &format!("{name}-later"), name, &json!(1));
    }
    for (name, ..) in rows {
        let calls = [sink.calls(name, 2), sink.calls(&format!("{name}-later"), 1)].concat();
        let end = calls[0].received + Duration::from_secs(2);
        assert!(calls.len() == 3 && calls[1..].iter().all(|call| call.received >= end), "{calls:?}");
    }
}

#[test]
#[ignore = "long"]
fn health_shows_a_bounded_pause_as_the_reason_of_waiting_effects() {
    let sink = Sink::start(None);
    let (cluster, _file) = start_with_options(&sink, "");
    send(&cluster, "t", "s", &json!(["HTTP/1.0 429 X\r\nRetry-After: 86400\r\n\r\n"]));
    cluster.nodes[0].wait_until_logged("paused for");
    let reason = "s: paused for 600s: the sink answered 429 Too Many Requests (Retry-After: 86400s)";
    let stuck_after = Duration::from_secs(30);
    until(stuck_after + START, reason, || {
        // Poll rarely, to save CPU time.
        thread::sleep(Duration::from_secs(1));
        cluster.client(0).get("/v1/health").json().to_string().contains(reason).then_some(())
    });
    assert_eq!(sink.calls.lock().len(), 1);
}
