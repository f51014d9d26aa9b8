//! Tests the tokens of end users and the allowed origins, with a real node.

mod providers;

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::time::{SystemTime, UNIX_EPOCH};

use base64::Engine as _;
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD as BASE64};
use dist_agent_api::routes;
use ring::hmac;
use serde_json::{Value, json};
use tempfile::NamedTempFile;

use crate::support::{Cluster, Response, START, until};

/// A listed client's token may look like a JWT.
const ADMIN: &str = "token.of-the.operator";
const SECRET: &str = "0123456789abcdef0123456789abcdef";
const PAGE: &str = "https://app.test";
const PUBLISH: &str = r#"{"publish": 1}"#;

struct Site {
    cluster: Cluster,
    file: NamedTempFile,
}

fn clients_with(signers: &[&str]) -> String {
    let rest = "algorithm = 'HS256'\nmodules = ['topic', 'list']\nquotas = ['q', 'r']";
    let signers = signers.iter().map(|name| format!("[[signer]]\nname = '{name}'\nsecret = '{SECRET}'\n{rest}\n"));
    format!("[[client]]\nname = 'op'\nrole = 'admin'\ntoken = '{ADMIN}'\n{}", signers.collect::<String>())
}

impl Site {
    fn start() -> Self {
        Self::with(&clients_with(&["web"]))
    }

    fn with(clients: &str) -> Self {
        Self::stored(clients, true)
    }

    fn stored(clients: &str, in_memory: bool) -> Self {
        let file = NamedTempFile::new().unwrap();
        std::fs::write(&file, clients).unwrap();
        let flags = ["--tokens", file.path().to_str().unwrap(), "--allowed-origins", PAGE];
        let log = [("RUST_LOG", "info,dist_agent=trace,axum=trace,hyper=trace")];
        let cluster = Cluster::with(env!("CARGO_BIN_EXE_dist-agent").as_ref(), &log, 1, in_memory, &flags);
        let site = Self { cluster, file };
        site.send(ADMIN, "PUT /v1/quotas/q", &[], r#"{"limit": null}"#).expect(204);
        site
    }

    fn send(&self, token: &str, request: &str, headers: &[(&str, &str)], body: &str) -> Response {
        let ((method, path), bearer) = (request.split_once(' ').unwrap(), format!("Bearer {token}"));
        let body = matches!(method, "POST" | "PUT").then_some(body.as_bytes());
        self.cluster.client(0).send(method, path, &[headers, &[("authorization", &bearer)]].concat(), body)
    }

    fn publish(&self, token: &str, headers: &[(&str, &str)]) -> Response {
        self.send(token, "POST /v1/agents/q/topic/ann/command", headers, PUBLISH)
    }

    /// Requests a stream with the token in the URL. Returns the status, and the rest of the answer.
    fn open(&self, token: &str, target: &str) -> (u16, BufReader<TcpStream>) {
        let mut socket = TcpStream::connect(self.cluster.client(0).address).unwrap();
        socket.set_read_timeout(Some(START)).unwrap();
        let head = "HTTP/1.1\r\nhost: node\r\nconnection: close\r\n\r\n";
        socket.write_all(format!("GET /v1/agents/{target}access_token={token} {head}").as_bytes()).unwrap();
        let (mut answer, mut line) = (BufReader::new(socket), String::new());
        answer.read_line(&mut line).unwrap();
        (line.split(' ').nth(1).unwrap().parse().unwrap(), answer)
    }
}

fn now() -> f64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs_f64()
}

/// Signs the usual claims, after replacing those in `changes`.
fn signed(header: Value, changes: Value, secret: &str) -> String {
    let mut claims = json!({"sub": "ann", "exp": now() + 600.0, "agents": [
        {"quota": "q", "module": "topic", "key": "ann", "commands": ["publish"], "listen": true},
        {"quota": "q", "module": "list", "prefix": "ann/", "commands": ["append"], "queries": ["oldest"]},
        {"quota": "q", "module": "counter", "prefix": "", "commands": ["*"], "queries": ["*"], "listen": true},
    ]});
    claims.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
    let message = [header, claims].map(|part| BASE64.encode(part.to_string())).join(".");
    let signature = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes()), message.as_bytes());
    format!("{message}.{}", BASE64.encode(signature))
}

fn token(changes: Value) -> String {
    signed(json!({"alg": "HS256", "kid": "web"}), changes, SECRET)
}

/// Reads a stream until the node ends it. Keep-alive comments defeat the socket's timeout, so the second one fails.
fn rest(stream: BufReader<TcpStream>) -> String {
    let mut text = String::new();
    for byte in stream.bytes() {
        text.push(byte.unwrap().into());
        assert!(text.matches(":\n\n").count() < 2, "the stream does not end: {text}");
    }
    text
}

#[test]
fn every_route_refuses_what_the_token_does_not_name() {
    let (site, ann) = (Site::start(), token(json!({})));
    let bare = token(json!({"agents": [{"quota": "q", "module": "topic", "key": "ann"}]}));
    let all =
        json!({"quota": "q", "module": "topic", "prefix": "", "commands": ["*"], "queries": ["*"], "listen": true});
    let mighty = token(json!({"agents": [all]}));
    let places = [
        ("q", "topic", "key", "ann"),
        ("q", "list", "prefix", "ann/"),
        ("q", "counter", "key", "ann"),
        ("s", "topic", "key", "ann"),
    ];
    let grants = places.map(|(quota, module, field, key)| {
        json!({"quota": quota, "module": module, field: key, "commands": ["*"], "queries": ["*"], "listen": true})
    });
    let wide = token(json!({"agents": grants}));
    let others = [
        ["q", "topic", "bob"],
        ["q", "topic", "anna"],
        ["q", "topic", "Ann"],
        ["q", "topic", "%62ob"],
        ["q", "topic", "%2561nn"],
        ["q", "topic", "ann%2F..%2Fbob"],
        ["q", "list", "ann%252F1"],
        ["q", "list", "ann"],
        ["q", "unknown", "ann"],
        ["%72", "topic", "ann"],
        // The token names these two, but its signer does not.
        ["q", "counter", "ann"],
        ["s", "topic", "ann"],
    ];
    let usable = [routes::COMMAND.route, routes::QUERY.route, routes::LISTEN.route, routes::WATCH.route];
    let is_same = |one: &dist_agent_api::Route, other: &dist_agent_api::Route| one.matches(other.method, other.path);
    for route in routes::ALL.iter().filter(|route| route.role.is_some() && !is_same(routes::COMMANDS.route, route)) {
        let refuses = |token: &str, [quota, module, key]: [&str; 3]| {
            let path = route.path.replace("{quota}", quota).replace("{module}", module).replace("{key}", key);
            let path = path.replace(['{', '}'], "");
            let answer = site.send(token, &format!("{} {path}", route.method), &[], PUBLISH);
            assert_eq!((answer.status, answer.error().as_str()), (403, "forbidden"), "{} {path}", route.method);
            path
        };
        if usable.iter().any(|usable| is_same(usable, route)) {
            refuses(&bare, ["q", "topic", "ann"]);
            others.into_iter().for_each(|agent| drop(refuses(&wide, agent)));
        } else {
            let path = refuses(&mighty, ["q", "topic", "ann"]);
            site.cluster.client(0).get(&format!("{path}?access_token={mighty}")).expect(401);
        }
    }

    let post = |path: &str, body: &str| site.send(&ann, &format!("POST /v1/agents/{path}"), &[], body);
    post("%71/topic/%61nn/command", PUBLISH).expect(200);
    post("q/list/ann%2F%C3%BC/command", r#"{"append": {"value": 1}}"#).expect(200);
    post("q/list/ann%2f%c3%bc/query", r#"{"oldest": {}}"#).expect(200);
    for body in [r#"{"oldest": {}}"#, r#"{"clear": {}, "append": {"value": 1}}"#, r#"["append"]"#, r#""*""#] {
        post("q/list/ann%2F1/command", body).expect(403);
    }
    assert_eq!(site.open(&ann, "q/topic/ann/watch?").0, 200);
    assert_eq!(site.open(&ann, "q/topic/ann/watch?query=%22count%22&").0, 403);
    assert_eq!(site.open(&mighty, "q/topic/ann/watch?query=%22count%22&").0, 200);
    site.publish(&ann, &[("x-rate-limit", "1000/s")]).expect(403);
    site.publish(&ann, &[("idempotency-key", "a"), ("idempotency-keep-ms", "86400001")]).expect(403);

    let items = [("topic", "bob"), ("topic", "%61nn"), ("list", "ann/1"), ("counter", "ann"), ("topic", "ann")];
    let items = items.map(|(module, key)| json!({"module": module, "key": key, "command": {"publish": 1}}));
    for ordered in [true, false] {
        let batch = json!({"commands": items, "ordered": ordered}).to_string();
        let results = post("q", &batch).expect(200).json()["results"].take();
        assert!((0..4).all(|at| results[at]["status"] == 403) && results[4]["reply"].is_u64(), "{results}");
        post("r", &batch).expect(403);
    }
    let agents = site.send(ADMIN, "GET /v1/agents/q", &[], "").json();
    assert_eq!(agents["agents"].as_array().unwrap().len(), 2, "{agents}");
}

#[test]
fn each_right_opens_only_its_own_routes() {
    let site = Site::start();
    site.send(ADMIN, "POST /v1/agents/q/topic/ann/command", &[], PUBLISH).expect(200);
    let rights = [
        (json!({}), vec![]),
        (json!({"commands": ["*"]}), vec![routes::COMMAND.route]),
        (json!({"queries": ["*"]}), vec![routes::QUERY.route]),
        (json!({"watch": true}), vec![routes::WATCH.route]),
        (json!({"listen": true}), vec![routes::WATCH.route, routes::LISTEN.route]),
    ];
    for (right, opened) in rights {
        let mut grant = json!({"quota": "q", "module": "topic", "prefix": ""});
        grant.as_object_mut().unwrap().extend(right.as_object().unwrap().clone());
        let user = token(json!({"agents": [grant]}));
        for route in routes::ALL.iter().filter(|route| route.role.is_some()) {
            let path = route.path.replace("{quota}", "q").replace("{module}", "topic").replace("{key}", "ann");
            let path = path.replace("{index}", "-").replace(['{', '}'], "");
            let send = |body| site.send(&user, &format!("{} {path}", route.method), &[], body);
            let is = |other: &dist_agent_api::Route| other.matches(route.method, route.path);
            let (status, is_open) = if is(routes::COMMANDS.route) {
                let batch = r#"{"commands": [{"module": "topic", "key": "ann", "command": {"publish": 1}}]}"#;
                let status = send(batch).expect(200).json()["results"][0]["status"].as_u64().unwrap_or(200);
                (status as u16, right.get("commands").is_some())
            } else if route.may_stream() && route.is_for_users {
                let target = format!("{}?", path.trim_start_matches("/v1/agents/"));
                (site.open(&user, &target).0, opened.iter().any(|one| is(one)))
            } else {
                let body = if is(routes::QUERY.route) { r#""count""# } else { PUBLISH };
                (send(body).status, opened.iter().any(|one| is(one)))
            };
            assert_eq!(status, if is_open { 200 } else { 403 }, "{} {path} with {right}", route.method);
        }
        // A watch also needs the right to its query.
        assert_eq!(site.open(&user, "q/topic/ann/watch?query=%22count%22&").0, 403, "{right}");
    }
    let watcher = json!({"quota": "q", "module": "topic", "key": "ann", "queries": ["count"], "watch": true});
    assert_eq!(site.open(&token(json!({"agents": [watcher]})), "q/topic/ann/watch?query=%22count%22&").0, 200);
}

#[test]
fn a_bad_token_is_refused_with_its_cause_and_no_token_is_logged() {
    let site = Site::start();
    let with = |algorithm: &str, name: Value| signed(json!({"alg": algorithm, "kid": name}), json!({}), SECRET);
    let unsigned = |token: String| format!("{}.", token.rsplit_once('.').unwrap().0);
    let good = token(json!({}));
    let table = [
        (token(json!({"exp": now() - 0.1})), "expired"),
        (token(json!({"exp": now() * 1e3})), "in seconds"),
        (token(json!({"exp": null})), "claims"),
        (token(json!({"nbf": now() + 300.0})), "`nbf`"),
        (token(json!({"aud": "shop"})), "audience"),
        (token(json!({"sub": ""})), "`sub`"),
        (token(json!({"more": "x".repeat(13_000)})), "16384"),
        (token(json!({"agents": [{"quota": "q", "module": "topic", "key": null, "listen": true}]})), "either"),
        (token(json!({"agents": [{"quota": "q", "module": "topic", "keys": "ann"}]})), "`keys`"),
        (unsigned(with("none", "web".into())), "no JWT"),
        (unsigned(good.clone()), "signature"),
        (unsigned(token(json!({"sub": "bob"}))) + good.rsplit('.').next().unwrap(), "signature"),
        (signed(json!({"alg": "HS256", "kid": "web"}), json!({}), &SECRET.to_uppercase()), "signature"),
        (with("ES256", "web".into()), "must be HS256"),
        (with("HS256", "other".into()), "[[signer]]"),
        (with("HS256", Value::Null), "no `kid`"),
    ];
    for (token, cause) in &table {
        let answer = site.publish(token, &[]).expect_error(401, "unauthenticated").json().to_string();
        assert!(answer.contains(cause) && !answer.contains("eyJ"), "{cause}: {answer}");
        assert_eq!(answer.contains(r#""detail":"token_expired""#), *cause == "expired", "{answer}");
        assert_eq!(site.open(token, "q/topic/ann/listen?").0, 401, "{cause}");
    }
    assert_eq!(site.open(ADMIN, "q/topic/ann/listen?").0, 401, "a lasting token does not belong in a URL");
    assert_eq!(site.open(&good, "q/topic/ann/listen?").0, 200);
    assert_eq!(site.open(&good, "q/topic/ann/listen?after=wrong&").0, 400);
    site.publish(&token(json!({"aud": "dist-agent", "nbf": now() + 5.0})), &[]).expect(200);
    assert!(!site.cluster.nodes[0].logged().contains("eyJ"));
}

#[test]
fn each_subject_has_its_own_idempotency_keys_and_is_named_as_the_caller() {
    let site = Site::start();
    site.send(ADMIN, "PUT /v1/history/topic", &[], r#"{"keep": "1d"}"#).expect(204);
    let mut count = 0;
    for key in ["web:1", "web:2", "any text!"] {
        for subject in [None, Some("ann"), Some("bob")] {
            count += 1;
            let renewed = || subject.map_or(ADMIN.to_owned(), |subject| token(json!({"sub": subject})));
            assert_eq!(site.publish(&renewed(), &[("idempotency-key", key)]).expect(200).json()["reply"], count);
            let item = json!({"module": "topic", "key": "ann", "command": {"publish": 1}, "idempotency_key": key});
            let repeated = site.send(&renewed(), "POST /v1/agents/q", &[], &json!({"commands": [item]}).to_string());
            assert_eq!(repeated.json()["results"][0]["reply"], count);
        }
    }
    let history = site.send(ADMIN, "GET /v1/agents/q/topic/ann/history?limit=1", &[], "").json();
    assert_eq!(history["changes"][0]["caller"], r#"the user "bob""#);
}

#[test]
fn a_subject_has_limited_streams_which_end_with_their_token_or_signer() {
    let site = Site::start();
    let listen = |token: &str| site.open(token, "q/topic/ann/listen?");
    let mut streams: Vec<_> = (0..64).map(|_| listen(&token(json!({})))).collect();
    assert!(streams.iter().all(|(status, _)| *status == 200));
    assert_eq!(listen(&token(json!({}))).0, 429);
    site.publish(&token(json!({})), &[]).expect(200);
    streams.truncate(1);
    until(START, "closed streams make room", || (listen(&token(json!({}))).0 == 200).then_some(()));

    let (brief, end) = until(START, "a stream begins before its token expires", || {
        let end = now() + 2.0;
        let brief = token(json!({"sub": "bob", "exp": end}));
        rest(listen(&brief).1).contains("event: ready").then_some((brief, end))
    });
    assert!(now() >= end);
    assert_eq!(listen(&brief).0, 401);

    let newer = signed(json!({"alg": "HS256", "kid": "web-2"}), json!({}), SECRET);
    std::fs::write(&site.file, clients_with(&["web", "web-2"])).unwrap();
    until(START, "the new signer is known", || (site.publish(&newer, &[]).status == 200).then_some(()));
    let mut older = streams.remove(0).1;
    assert!(older.by_ref().lines().any(|line| line.unwrap().contains(r#""index":1"#)), "a new signer ends no stream");
    let is_reported = || site.send(ADMIN, "GET /v1/health", &[], "").json().to_string().contains("reload_failed");
    std::fs::write(&site.file, clients_with(&["web-2"]) + "typo").unwrap();
    until(START, "health reports that the revocation has failed", || is_reported().then_some(()));
    std::fs::write(&site.file, clients_with(&["web-2"])).unwrap();
    rest(older);
    until(START, "the problem is gone", || (!is_reported()).then_some(()));
    site.publish(&token(json!({})), &[]).expect(401);
}

#[test]
fn a_subjects_unfinished_bodies_block_only_that_subject() {
    let (site, ann) = (Site::start(), token(json!({})));
    let head =
        "POST /v1/agents/q/topic/ann/command HTTP/1.1\r\nhost: node\r\nexpect: 100-continue\r\nx-timeout-ms: 60000";
    let sockets = [100, 100, 100, 429].map(|status| {
        let mut socket = TcpStream::connect(site.cluster.client(0).address).unwrap();
        socket.set_read_timeout(Some(START)).unwrap();
        write!(socket, "{head}\r\ntransfer-encoding: chunked\r\nauthorization: Bearer {ann}\r\n\r\n").unwrap();
        let line = BufReader::new(&socket).lines().next().unwrap().unwrap();
        assert!(line.contains(&status.to_string()), "{line}");
        socket
    });
    let large = PUBLISH.to_owned() + &" ".repeat(1_000_000);
    let send = |token: &str| site.send(token, "POST /v1/agents/q/topic/ann/command", &[], &large).status;
    assert_eq!((send(&ann), send(&token(json!({"sub": "bob"})))), (429, 200));
    drop(sockets);
    until(START, "a caller that gives up frees its places", || (send(&ann) == 200).then_some(()));
}

#[test]
fn only_allowed_origins_may_write_and_read_answers() {
    const ALLOWED: &str = "access-control-allow-origin";
    let (site, path) = (Site::start(), "/v1/agents/q/topic/ann/command");
    let client = site.cluster.client(0);
    for origin in [PAGE, "https://app.test.other.test", "http://app.test", "null"] {
        let (from, expected) =
            ([("origin", origin), ("sec-fetch-site", "cross-site")], (origin == PAGE).then_some(PAGE));
        let asked = [("access-control-request-method", "POST"), ("access-control-request-headers", "authorization")];
        let preflight = client.send("OPTIONS", path, &[from, asked].concat(), None);
        assert_eq!((preflight.status == 204, preflight.header(ALLOWED)), (expected.is_some(), expected));
        for (token, status) in [(token(json!({})), 200), (ADMIN.to_owned(), 200), ("wrong".to_owned(), 401)] {
            let answer = site.publish(&token, &from).expect(expected.map_or(403, |_| status));
            assert_eq!((answer.header(ALLOWED), answer.header("vary")), (expected, Some("origin")));
            assert_eq!(answer.header("access-control-allow-credentials"), None);
        }
    }
    // The operator's browser may remember this password.
    let password = format!("Basic {}", BASE64_STANDARD.encode(format!("op:{ADMIN}")));
    client.send("POST", path, &[("origin", PAGE), ("authorization", &password)], Some(PUBLISH.as_bytes())).expect(403);
}

#[test]
fn each_item_of_an_atomic_batch_needs_the_rights_of_a_single_call() {
    let (site, ann) = (Site::start(), token(json!({})));
    let append = |key: &str| json!({"module": "list", "key": key, "command": {"append": {"value": 1}}});
    let query = |key: &str, query: Value| json!({"module": "list", "key": key, "query": query});
    let send = |token: &str, key: &str, items: Value| {
        let body = json!({"atomic": true, "commands": items}).to_string();
        site.send(token, "POST /v1/agents/q", &[("idempotency-key", key)], &body)
    };
    for _ in 0..2 {
        let items = json!([append("ann/1"), append("ann/2"), append("ann/1")]);
        assert_eq!(
            send(&ann, "a", items).expect(200).json(),
            json!({"results": [{"reply": 0}, {"reply": 0}, {"reply": 1}]})
        );
    }
    send(&ann, "b", json!([append("ann/1"), append("bob/1")])).expect_error(403, "forbidden");
    send(&ann, "c", json!([append("ann/1"), query("ann/2", json!("count"))])).expect_error(403, "forbidden");
    let missing = send(&ann, "d", json!([append("ann/1"), query("ann/3", json!({"oldest": {}}))])).expect(404).json();
    assert_eq!((&missing["error"], &missing["agent"]), (&json!("agent_not_found"), &json!("q/list/ann/3")));
    send(&ann, "e", Value::from(vec![append("ann/1"); 129])).expect_error(413, "too_large");
    send(&ann, "f", json!([{"module": "list", "key": "ann/1"}])).expect_error(400, "invalid_request");
    let counts = send(ADMIN, "g", json!([query("ann/1", json!("count")), query("ann/2", json!("count"))]));
    assert_eq!(counts.expect(200).json(), json!({"results": [{"reply": 2}, {"reply": 1}]}));
}
