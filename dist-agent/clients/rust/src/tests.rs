//! Runs the test cases in `clients/cases.json`, which the clients in other languages must pass, too. Also tests the
//! features that only this client has.
#![allow(clippy::unwrap_used)]

use std::{
    collections::BTreeMap,
    io::{Read as _, Write as _},
    net::{TcpListener, TcpStream},
    sync::Mutex,
};

use serde_json::json;

use super::*;

const COMMAND: &str = "/v1/agents/acme/counter/c1/command";

/// A request that a test server has received.
struct ReceivedRequest {
    server: usize,
    at: Instant,
    headers: BTreeMap<String, String>,
    body: Vec<u8>,
}

/// The state that the test servers share: the scripted answers, one per incoming request, and the requests received so
/// far.
struct Shared {
    answers: Vec<Value>,
    asked: Mutex<Vec<ReceivedRequest>>,
}

/// Starts three servers. The servers whose indexes are in `down` are unreachable.
fn serve(answers: &Value, down: &Value) -> (Client, Arc<Shared>) {
    let shared = Arc::new(Shared { answers: answers.as_array().unwrap().clone(), asked: Mutex::default() });
    let address = |server: usize| {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        if !down.as_array().into_iter().flatten().any(|one| *one == server) {
            let shared = shared.clone();
            // This thread ends with the test's process.
            thread::spawn(move || {
                for connection in listener.incoming() {
                    let shared = shared.clone();
                    thread::spawn(move || answer(connection.unwrap(), server, &shared));
                }
            });
        }
        format!("http://{address}")
    };
    let addresses: Vec<String> = (0..3).map(address).collect();
    (Client::at(addresses, ureq::Agent::config_builder()), shared)
}

/// Answers one request. The client may have closed the connection.
fn answer(mut connection: TcpStream, server: usize, shared: &Shared) -> io::Result<()> {
    let mut input = BufReader::new(connection.try_clone()?);
    let head = input.by_ref().lines().skip(1).map_while(io::Result::ok).take_while(|line| !line.is_empty());
    let headers: BTreeMap<String, String> = head
        .filter_map(|line| {
            let (name, value) = line.split_once(':')?;
            Some((name.to_ascii_lowercase(), value.trim().to_owned()))
        })
        .collect();
    let length = headers.get("content-length").map_or(0, |length| length.parse().unwrap());
    let mut body = Vec::new();
    input.by_ref().take(length).read_to_end(&mut body)?;
    let number = {
        let mut asked = shared.asked.lock().unwrap();
        asked.push(ReceivedRequest { server, at: Instant::now(), headers, body });
        asked.len()
    };
    let answer = shared.answers.get(number - 1).cloned().unwrap_or_else(|| json!([400, "one_too_many"]));
    let (status, kind, body) = match &answer {
        Value::String(what) if what == "hang" => return input.read_to_end(&mut Vec::new()).map(drop),
        Value::String(_) => return Ok(()),
        Value::Array(error) if error[1].is_null() => (error[0].as_u64().unwrap(), "text/html", "<html>".into()),
        Value::Array(error) => {
            let retry_after = error.get(2).unwrap_or(&Value::Null);
            let body = json!({"error": error[1], "message": "as the case says", "retry_after_ms": retry_after});
            (error[0].as_u64().unwrap(), "application/json", body.to_string())
        }
        _ if !answer["events"].is_null() => {
            let event = |event: &Value| format!(":\n\nevent: agent\nid: 1\ndata: {event}\n\n");
            (200, "text/event-stream", answer["events"].as_array().unwrap().iter().map(event).collect())
        }
        // The response to a write of a key.
        _ if answer["bytes"].is_null() && !answer["etag"].is_null() => (204, "", String::new()),
        _ => (200, "application/json", answer["bytes"].as_str().map_or_else(|| answer.to_string(), str::to_owned)),
    };
    let etag = answer["etag"].as_str().map(|etag| format!("ETag: {etag}\r\n")).unwrap_or_default();
    let leader = answer["leader"].as_str().map(|name| format!("X-Leader: {name}\r\n")).unwrap_or_default();
    let encoding = answer["encoding"].as_str().map(|name| format!("Content-Encoding: {name}\r\n")).unwrap_or_default();
    let length = format!("{encoding}Content-Length: {}\r\nConnection: close\r\n", body.len());
    write!(connection, "HTTP/1.1 {status} X\r\nContent-Type: {kind}\r\n{etag}{leader}{length}\r\n{body}")
}

/// Sends the request of a case, and returns the answer in the format of `cases.json`.
fn run_case(client: &Client, call: &[Value], deadline: Duration) -> Result<Value, Problem> {
    let text = |at: usize| call[at].as_str().unwrap().to_owned();
    let send = |request: Request<'_>| client.send(&request.within(deadline), || false);
    let agent = "/v1/agents/acme/counter/c1";
    match call[0].as_str().unwrap() {
        "command" => {
            let body = call[1].to_string();
            let request = Request::post(format!("{agent}/command"), body.as_bytes());
            let request = match call.get(2) {
                Some(_) => request.run_once(text(2)),
                None => request.run_once_short_lived("case:1"),
            };
            Ok(send(request)?.json().unwrap()["reply"].clone())
        }
        "query" => {
            let body = call[1].to_string();
            Ok(send(Request::query(format!("{agent}/query"), body.as_bytes()))?.json().unwrap()["answer"].clone())
        }
        "get" => {
            let found = send(Request::get(format!("/v1/kv/orders/{}", text(1))))?;
            Ok(json!([found.text(), found.etag()]))
        }
        "put" => {
            let value = text(2);
            let request = Request::put(format!("/v1/kv/orders/{}", text(1)), value.as_bytes());
            Ok(json!(send(request.with("If-Match", text(3)).run_once_short_lived("case:1"))?.etag()))
        }
        "watch" => {
            let mut answers = Vec::new();
            let request = Request::get(format!("{agent}/watch")).within(deadline);
            client.follow(&request, |seen| {
                if let Seen::Event(event) = seen {
                    answers.push(serde_json::from_str::<Value>(&event.data).unwrap()["answer"].clone());
                }
                if answers.len() as u64 == call[2] { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            })?;
            Ok(answers.into())
        }
        // As in the other clients, a value that is not a valid JSON number counts as the caller's mistake.
        "number" => {
            Ok(serde_json::Number::from_f64(text(1).parse().unwrap()).map_or(json!(["mistake"]), Value::Number))
        }
        other => panic!("no call is named {other}"),
    }
}

/// Returns the name that the clients in other languages use for this error.
fn name(problem: &Problem) -> &'static str {
    match (problem.kind, problem.status) {
        (Kind::Refused, Some(404)) => "NotFound",
        (Kind::Refused, Some(412)) => "PreconditionFailed",
        (Kind::Refused, _) => "Refused",
        (Kind::NotHappened, _) => "NotHappened",
        (Kind::Unknown, _) => "UnknownOutcome",
        (Kind::ReplyLost, _) => "ReplyLost",
    }
}

#[test]
fn every_case_of_the_clients_holds() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../cases.json");
    let cases: Value = serde_json::from_str(&std::fs::read_to_string(path).unwrap()).unwrap();
    // `ctl` builds these requests itself, so its own tests cover them.
    let is_of_ctl = |call: &str| call == "listen" || call.ends_with("dead_letters");
    for case in cases["cases"].as_array().unwrap().iter().filter(|case| !is_of_ctl(case["call"][0].as_str().unwrap())) {
        let (client, shared) = serve(&case["answers"], &case["down"]);
        let (call, timeout) = (case["call"].as_array().unwrap(), case["timeout_ms"].as_u64().unwrap_or(5_000));
        let end = run_case(&client, call, Duration::from_millis(timeout));
        let end = end.unwrap_or_else(|problem| match problem.status {
            None if problem.kind == Kind::Refused => json!(["mistake"]),
            _ => json!([name(&problem), problem.code]),
        });
        let asked = shared.asked.lock().unwrap();
        let servers: Vec<usize> = asked.iter().map(|one| one.server).collect();
        assert_eq!((&end, json!(servers)), (&case["end"], case["asked"].clone()), "{}", case["name"]);
        let (is_write, is_watch) = (call[0] == "command" || call[0] == "put", call[0] == "watch");
        let has_own_key = call[0] == "command" && call.len() > 2;
        for one in &*asked {
            let header = |name: &str| one.headers.get(name).map(String::as_str);
            let key = case["key"].as_str().or((is_write && !has_own_key).then_some("case:1"));
            assert!(key.is_none() || header("idempotency-key") == key, "{}", case["name"]);
            assert_eq!(header("idempotency-key").is_some(), is_write);
            let kept = (is_write && !has_own_key).then(|| (timeout + 300_000).to_string());
            assert_eq!(header("idempotency-keep-ms"), kept.as_deref());
            assert_eq!(header("idempotency-refusals"), None);
            let body = case["body"].as_str().map(str::as_bytes);
            assert!(body.is_none_or(|body| body == one.body), "{}", case["name"]);
            let node_timeout: u64 = header("x-timeout-ms").unwrap().parse().unwrap();
            assert!(is_watch || (1..=timeout).contains(&node_timeout), "{node_timeout}");
        }
        let pauses = case["pauses_ms"].as_array().into_iter().flatten().skip(1);
        for (pair, pause) in asked.windows(2).zip(pauses) {
            let passed = pair[1].at - pair[0].at + Duration::from_millis(1);
            assert!(passed >= Duration::from_millis(pause.as_u64().unwrap()), "{}: {passed:?}", case["name"]);
        }
    }
}

#[test]
fn every_search_for_the_leader_holds() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../cases.json");
    let cases: Value = serde_json::from_str(&std::fs::read_to_string(path).unwrap()).unwrap();
    for (name, steps) in cases["leader_searches"].as_object().unwrap() {
        let (mut search, start) = (LeaderSearch::default(), Instant::now());
        for step in steps.as_array().unwrap() {
            let number = |at: usize| step[at].as_u64().unwrap();
            let (now, node) = (start + Duration::from_secs(number(0)), number(2) as usize);
            for _ in 0..number(1) {
                match &step[3] {
                    Value::Bool(_) => search.failed(node, now),
                    leader => search.succeeded(node, 3, leader.as_str(), now),
                }
            }
            assert_eq!(json!(search.trial(now)), step[4], "{name}: {step}");
        }
    }
}

#[test]
fn a_trial_spares_writes_without_a_key_and_falls_back_to_the_usual_node() {
    let (hints, reply) = (leader::HINTS_BEFORE_TRIAL as usize, json!({"reply": 1}));
    let cases: [(Value, &[usize]); 3] =
        [(reply.clone(), &[0, 1, 1]), (json!("break"), &[0, 1, 0, 0]), (json!([404, "unknown_module"]), &[0, 1, 0, 0])];
    for (on_trial, expected) in cases {
        let mut answers = vec![json!({"reply": 1, "leader": "n3"}); hints + 1];
        answers.extend([on_trial, reply.clone(), reply.clone()]);
        let (client, shared) = serve(&Value::Array(answers), &Value::Null);
        for _ in 0..=hints {
            client.send(&Request::post(COMMAND, b"1").idempotent(), || false).unwrap();
        }
        for serial in 1..=2 {
            client.send(&Request::post(COMMAND, b"1").run_once(format!("web:{serial}")), || false).unwrap();
        }
        let servers: Vec<usize> = shared.asked.lock().unwrap().iter().map(|one| one.server).collect();
        assert_eq!(&servers[hints..], expected);
    }
}

/// Starts test servers that give these answers, and sends a request to them. Returns its outcome, and the number of
/// answers that were used.
fn sent(request: Request<'_>, answers: Value) -> (Result<Response, Problem>, usize) {
    let (client, shared) = serve(&answers, &Value::Null);
    let sent = client.send(&request.within(Duration::from_secs(5)), || false);
    let count = shared.asked.lock().unwrap().len();
    (sent, count)
}

#[test]
fn a_command_without_a_key_is_not_sent_again_once_it_may_have_happened() {
    let (result, count) = sent(Request::post(COMMAND, b"1"), json!([[503, "no_leader"], "break", {"reply": 1}]));
    assert_eq!((result.unwrap_err().kind, count), (Kind::Unknown, 2));
    let (result, count) = sent(Request::post(COMMAND, b"1").idempotent(), json!(["break", {"reply": 1}]));
    assert_eq!((result.unwrap().status, count), (200, 2));
}

#[test]
fn waits_selects_which_temporary_failures_are_retried() {
    let full = json!([[429, "quota_limit_reached", 10], {"reply": 1}]);
    let busy = json!([[503, "no_leader"], [503, "no_leader"], [503, "no_leader"], {"reply": 1}]);
    for (waits, of_full, of_busy) in [(Waits::ForAll, 2, 4), (Waits::ForNodes, 1, 4), (Waits::Never, 1, 3)] {
        let counted = |answers: &Value| {
            let (result, count) = sent(Request::post(COMMAND, b"1").run_once("a:1").waits(waits), answers.clone());
            assert_eq!(result.is_ok(), count == answers.as_array().unwrap().len(), "{waits:?}");
            count
        };
        assert_eq!((counted(&full), counted(&busy)), (of_full, of_busy), "{waits:?}");
    }
}

#[test]
fn a_key_counts_as_overtaken_only_if_no_attempt_may_have_run() {
    let old = json!([409, "serial_too_old"]);
    for (answers, is_overtaken) in [(json!([[503, "no_leader"], old]), true), (json!(["break", old]), false)] {
        let problem = sent(Request::post(COMMAND, b"1").run_once("a:1"), answers).0.unwrap_err();
        assert_eq!((problem.kind, problem.is_overtaken), (Kind::Unknown, is_overtaken));
    }
}

#[test]
fn a_response_from_another_server_is_not_a_success() {
    let (result, _) = sent(Request::put("/", b"1").run_once("a:1"), json!([[200, null]]));
    let problem = result.unwrap_err();
    assert_eq!((problem.kind, &*problem.code), (Kind::Unknown, "http_200"), "a login page is not a success");
    let operations = [
        (Request::put("/v1/quotas/acme", b"{}"), 201),
        (Request::put("/v1/kv/orders/o-17", b"1"), 202),
        (Request::delete("/v1/keyspaces/orders"), 202),
        (Request::post("/v1/nodes/n1/drain", b""), 202),
    ];
    for (request, status) in operations {
        let problem = sent(request.idempotent(), json!([[status, null]])).0.unwrap_err();
        assert_eq!(
            (problem.kind, problem.code),
            (Kind::Unknown, format!("http_{status}")),
            "a proxy's 2xx is not a success"
        );
    }
    for read in ["redundancy", "upgrade", "recovery", "health", "stats", "hot", "quotas/q", "keyspaces/k"] {
        let problem = sent(Request::get(format!("/v1/{read}")), json!([{"status": "ok"}])).0.unwrap_err();
        assert_eq!((problem.kind, &*problem.code), (Kind::NotHappened, "http_200"), "{read}: only a node may answer");
        assert!(problem.to_string().starts_with("no node answered: "), "{problem}");
    }
    let (result, count) = sent(Request::put("/", b"1").run_once("a:1"), json!([[301, null]]));
    let problem = result.unwrap_err();
    assert_eq!((problem.kind, &*problem.code, count), (Kind::Refused, "http_301", 1));
}

#[test]
fn a_defect_is_recorded_even_if_the_retry_on_another_node_succeeds() {
    let (client, _) = serve(&json!([[500, "internal"], {"reply": 1}, [409, "serial_too_old"]]), &Value::Null);
    let send = || client.send(&Request::post(COMMAND, b"1").run_once("a:1"), || false);
    assert!(send().is_ok() && send().is_err());
    let defects = client.take_defects();
    let is_reported = |code: &str| defects.iter().any(|defect| defect.contains(code));
    assert!(defects.len() == 2 && is_reported("internal") && is_reported("serial_too_old"), "{defects:?}");
    assert!(client.take_defects().is_empty());
}

/// Runs only on Linux, which silently drops connection attempts while the listener's backlog is full.
#[cfg(target_os = "linux")]
#[test]
fn a_connect_timeout_means_that_nothing_was_sent() {
    let listener = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
    listener.bind(&std::net::SocketAddr::from(([127, 0, 0, 1], 0)).into()).unwrap();
    listener.listen(0).unwrap();
    let address = listener.local_addr().unwrap().as_socket().unwrap();
    let _queued = TcpStream::connect(address).unwrap();
    let client = Client::at([format!("http://{address}")], ureq::Agent::config_builder());
    let request = Request::post(COMMAND, b"1").within(Duration::from_millis(300));
    let problem = client.send(&request, || false).unwrap_err();
    assert_eq!((problem.kind, &*problem.code), (Kind::NotHappened, "unreachable"), "{problem}");
}

#[test]
fn later_calls_begin_after_a_node_that_has_hung() {
    let (client, shared) = serve(&json!(["hang", [404, "agent_not_found"], {"reply": 1}]), &Value::Null);
    let request = Request::post(COMMAND, b"1");
    client.send(&request.clone().within(Duration::from_secs(1)), || false).unwrap_err();
    client.send(&request, || false).unwrap_err();
    client.send(&request, || false).unwrap();
    assert_eq!(shared.asked.lock().unwrap().iter().map(|one| one.server).collect::<Vec<_>>(), [0, 1, 1]);
}

#[test]
fn a_retry_uses_no_connection_from_before_the_loss() {
    const IDLE: usize = 4;
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let client = Client::at([format!("http://{}", listener.local_addr().unwrap())], ureq::Agent::config_builder());
    let request = Request::get("/v1/kv/orders/a").waits(Waits::Never);
    let respond = |mut connection: TcpStream| {
        BufReader::new(&connection).lines().map_while(io::Result::ok).find(String::is_empty);
        connection.write_all(b"HTTP/1.1 200 OK\r\nETag: \"1\"\r\nContent-Length: 0\r\n\r\n").unwrap();
        connection
    };
    thread::scope(|scope| {
        let callers = [(); IDLE].map(|()| scope.spawn(|| client.send(&request, || false).unwrap()));
        // These connections stay open, but answer nothing more.
        let _forgotten = [(); IDLE].map(|()| listener.accept().unwrap().0).map(respond);
        for caller in callers {
            caller.join().unwrap();
        }
        client.send(&request.clone().patience(Duration::from_millis(100)), || false).unwrap_err();
        let accepting = listener.try_clone().unwrap();
        // Without `scope`, so that a failure does not wait for this thread.
        thread::spawn(move || respond(accepting.accept().unwrap().0));
        client.send(&request, || false).unwrap();
    });
}

#[test]
fn a_compressed_response_is_not_taken_for_the_value() {
    let answer = json!({"bytes": "x", "etag": "\"1\"", "encoding": "zstd"});
    let (result, _) = sent(Request::get("/v1/kv/orders/a").waits(Waits::Never), json!([answer, answer, answer]));
    assert!(result.unwrap_err().message.contains("zstd"));
}

#[test]
fn all_pages_of_a_list_are_merged() {
    let pages = [
        ("/l?a=b", json!({"rows": [1], "unheard": ["n1"], "next": "c/d", "stale": false})),
        ("/l?a=b&cursor=c%2Fd", json!({"rows": [2], "unheard": ["n1", "n2"], "next": null, "stale": true})),
    ];
    let get = |path: &str| Ok::<_, ()>(pages.iter().find(|(at, _)| *at == path).unwrap().1.clone());
    let expected = json!({"rows": [1, 2], "unheard": ["n1", "n2"], "stale": true, "next": null});
    let found = whole("/l", "a=b", "rows", get).unwrap();
    assert!(["rows", "unheard", "stale"].iter().all(|field| found[*field] == expected[*field]), "{found}");
}

#[test]
fn a_path_is_escaped() {
    let rows = [("k1", "k1"), ("a b/c", "a%20b%2Fc"), ("é%", "%C3%A9%25"), ("n-1_.~", "n-1_.~")];
    for (text, expected) in rows {
        assert_eq!(escaped(text), expected);
    }
}

#[test]
fn a_search_waits_for_its_index_passes_empty_pages_and_ends_after_an_error() {
    let page = json!({"agents": [{"key": "o1", "value": 7, "answer": null}], "next": "b"});
    let answers = json!([[503, "index_building"], {"agents": [], "next": "a"}, page, [403, "forbidden"]]);
    let (client, shared) = serve(&answers, &Value::Null);
    let search = client.find("q", "order", "i").prefix(["ann"]).range(5..=u128::MAX).reverse().query("summary");
    let mut rows = search.with("Authorization", "Bearer t").rows();
    assert_eq!(rows.next().unwrap().unwrap().answer.unwrap().get(), "null");
    assert_eq!(shared.asked.lock().unwrap().len(), 3, "the next page is not needed yet");
    assert_eq!(rows.next().unwrap().unwrap_err().code, "forbidden");
    assert!(rows.next().is_none());
    let body = format!(r#"{{"prefix":["ann"],"from":5,"to":{},"reverse":true,"query":"summary"}}"#, u128::MAX);
    for asked in shared.asked.lock().unwrap().iter() {
        assert_eq!(String::from_utf8_lossy(&asked.body), body);
        assert_eq!(asked.headers["authorization"], "Bearer t");
    }
}

#[test]
fn a_later_failure_does_not_hide_that_the_index_is_being_built() {
    let (client, _) = serve(&json!([[503, "index_building"], [429, "rate_limited", 3_600_000]]), &Value::Null);
    let problem = client.find("q", "order", "i").within(Duration::from_secs(60)).count().unwrap_err();
    assert_eq!((problem.kind, problem.code.as_str()), (Kind::NotHappened, "index_building"));
}

#[test]
fn a_count_adds_up_its_pages_and_a_wrong_search_is_not_sent() {
    let answers = json!([{"count": 3, "next": "a"}, {"count": 0, "next": "b"}, {"count": 4}]);
    let (client, shared) = serve(&answers, &Value::Null);
    let search = || client.find("q", "order", "i");
    assert!(search().prefix("ann").count().unwrap_err().message.contains(r#"write ["ann"]"#));
    assert_eq!(search().range(..9).reverse().query("summary").count(), Ok(7));
    assert_eq!(shared.asked.lock().unwrap()[2].body, br#"{"before":9}"#);
}

#[test]
fn a_wait_continues_on_another_node_and_ends_with_an_answer_or_a_refusal() {
    let answers = json!([
        {"events": [{"active": false}, {"active": true, "version": 1, "answer": 1}]},
        {"events": [{"active": true, "version": 2, "answer": 2}]},
        {"events": [{"active": true, "version": 3, "refusal": "closed"}]},
        {"events": [{"active": true, "version": 4, "answer": "two"}]},
    ]);
    let (client, _) = serve(&answers, &Value::Null);
    let watch = Request::watch("acme", "counter", "c1", &json!("get"));
    let wait = || client.until(&watch, Duration::MAX, |count: &u64| *count > 1);
    assert_eq!(wait(), Ok(Some(2)));
    assert_eq!(wait().unwrap_err().refusal(), Some("\"closed\""));
    assert!(wait().unwrap_err().message.contains("not a `u64`"));
}

#[test]
fn errors_and_debug_output_show_no_secret() {
    let closed = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let request = Request::get("/v1/nodes?access_token=MARK").with("Authorization", "MARK").waits(Waits::Never);
    for base in [format!("http://ann:MARK@{closed}/MARK"), format!("ftp://ann:MARK@{closed}"), "?key=MARK".into()] {
        let client = Client::at([base], ureq::Agent::config_builder()).with_token(Some("MARK".into()));
        let sent = client.send(&request, || false).unwrap_err();
        let followed = client.follow(&request, |_| ControlFlow::Break(())).unwrap_err();
        let text = format!("{sent} {sent:?} {followed:?} {request:?} {:?}", client.targets());
        assert!(text.contains("[hidden]") && !text.contains("MARK"), "{text}");
    }
}

#[cfg(feature = "https")]
#[test]
fn an_untrusted_certificate_is_named_as_the_cause() {
    let cause = rustls::Error::InvalidCertificate(rustls::CertificateError::UnknownIssuer);
    let reason = crate::losses::describe(&ureq::Error::Io(std::io::Error::other(cause)));
    assert!(reason.starts_with("its certificate is not trusted"), "{reason}");
}

#[test]
fn a_short_last_attempt_hides_no_earlier_error() {
    let end = |changes, first_ends_ms| {
        let (nodes, deadline) = (["a".to_owned(), "b".to_owned()], Duration::from_secs(1));
        let (proof, waits) = (Proof::Success, Waits::ForAll);
        let mut call =
            Call::new(&nodes, 0, Rules { changes, is_repeatable: true, proof, waits, timeout: deadline, deadline });
        let body = br#"{"error":"not_ready","message":"it starts"}"#.to_vec();
        let not_ready = Outcome::Answer(Response { status: 503, headers: Default::default(), body });
        assert!(matches!(call.after(Duration::from_millis(first_ends_ms), not_ready), Step::Attempt(_)));
        let lost = Outcome::Lost { reason: "the attempt timed out".to_owned(), was_sent: true };
        let Step::End(Err(problem)) = call.after(deadline, lost) else { panic!("the call continues") };
        (problem.kind, problem.code)
    };
    assert_eq!(end(false, 900), (Kind::NotHappened, "not_ready".to_owned()));
    assert_eq!(end(false, 100), (Kind::NotHappened, "connection_lost".to_owned()));
    assert_eq!(end(true, 900), (Kind::Unknown, "unknown_outcome".to_owned()));
}
