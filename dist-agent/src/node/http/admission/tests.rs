//! Tests the checks that admit or refuse a request, such as authentication, on all routes of a real node.

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};

use axum::Router;
use axum::http::StatusCode;
use axum::middleware::from_fn_with_state;
use axum::routing::get;
use batched_comm::Identity;
use checked_locks::Published;
use dist_agent_auth::follow;
use dist_agent_json::codec::Codecs;
use hyper::service::Service as _;
use hyper_util::service::TowerToHyperService;
use raft_fleet::Fleet;
use tokio::net::TcpListener;
use tokio::sync::oneshot;

use super::*;
use crate::node::http::call_routes::CallRoutes;
use crate::node::http::connections::{self, Routes, Shortcut as _};
use crate::node::http::{Shared, SharedState, router};

const CLIENTS: &str = r#"
[[client]]
name = "reader"
token = "token-of-the-reader"
role = "read"
[[client]]
name = "writer"
token = "token-of-the-writer"
role = "write"
[[client]]
name = "admin"
token = "token-of-the-admin"
role = "admin"
[[client]]
name = "tenant"
token = "token-of-the-tenant"
role = "admin"
quotas = ["acme"]
[[client]]
name = "node"
certificate = "n1"
role = "write"
"#;

/// The two ways in which a node answers requests. The `shortcut` answers commands and queries without the `router`.
struct Ways {
    router: Router,
    shortcut: Arc<CallRoutes>,
}

impl Ways {
    fn new(shared: Shared, admission: Admission) -> Self {
        Self { router: router(shared.clone(), admission.clone()), shortcut: Arc::new(CallRoutes { shared, admission }) }
    }
}

impl std::ops::Deref for Ways {
    type Target = Router;

    fn deref(&self) -> &Router {
        &self.router
    }
}

/// Returns the routes of a node that is not serving yet, so admitted requests get 503.
async fn routes(clients: Option<&str>) -> (Fleet, Ways) {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("clients.toml");
    let clients = clients.map(|clients| {
        std::fs::write(&path, clients).unwrap();
        #[cfg(unix)]
        std::fs::set_permissions(&path, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
        follow(path.clone(), None, "node").unwrap()
    });
    let identity = Identity::in_memory_ca().unwrap().issue("n1").unwrap();
    let builder = Fleet::builder("n1").listen("127.0.0.1:0".parse().unwrap()).in_memory().identity(identity);
    let fleet = builder.start().await.unwrap();
    let shared = SharedState::new(
        Codecs::default(),
        Published::new(None).subscribe(),
        Published::new(None).subscribe(),
        None,
        None,
        1,
    );
    // These tests need only the fleet, so the monitor's tasks are dropped.
    shared.monitor.start(&fleet, Default::default(), &mut tokio::task::JoinSet::new());
    (fleet, Ways::new(shared, Admission::new(clients, 10)))
}

/// Sends a request without a body to the router. Also offers the request to the shortcut. If the shortcut
/// takes it, checks that both answers are the same.
async fn send(ways: &Ways, request: Request) -> StatusCode {
    let (head, _) = request.into_parts();
    let request = || Request::from_parts(head.clone(), Body::empty());
    let content = async |answer: Response| {
        let (mut head, body) = answer.into_parts();
        // Do not compare `Content-Length`. The router sets this header, but the shortcut leaves that to hyper.
        head.headers.remove(header::CONTENT_LENGTH);
        (head.status, head.headers, axum::body::to_bytes(body, usize::MAX).await.unwrap())
    };
    let routed = content(TowerToHyperService::new(ways.router.clone()).call(request()).await.unwrap()).await;
    let has_path = |end| head.uri.path().ends_with(end);
    let is_call = head.method == Method::POST && (has_path("/counter/a/command") || has_path("/counter/a/query"));
    match ways.shortcut.clone().answer(request()) {
        Ok(answer) => assert_eq!(content(answer.await).await, routed, "{head:?}"),
        Err(_) => assert!(!is_call || head.uri.path().contains('%'), "the shortcut must take {head:?}"),
    }
    routed.0
}

fn request(method: &str, path: &str, headers: &[(&str, &str)]) -> Request {
    let mut request = Request::builder().method(method).uri(path);
    if headers.iter().all(|(name, _)| *name != "host") {
        request = request.header("host", "node");
    }
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    request.body(Body::empty()).unwrap()
}

/// Returns the method and path of each route. axum exposes its routes only in its debug output, so this parses that
/// output. Each route appears twice: first as `RouteId(7): MethodRouter { get: Route, head: None, …`, and later as
/// `RouteId(7): "/v1/nodes"`.
fn listed(router: &Router) -> BTreeSet<(String, String)> {
    let printed = format!("{router:?}");
    let own = printed.split("fallback_router").next().unwrap();
    let entries: Vec<(&str, &str)> =
        own.split("RouteId(").skip(1).filter_map(|entry| entry.split_once("): ")).collect();
    let path = |id: &str| entries.iter().find_map(|(its, text)| text.strip_prefix('"').filter(|_| *its == id)).unwrap();
    let mut routes = BTreeSet::new();
    for (id, methods) in entries.iter().filter(|(_, text)| text.starts_with("MethodRouter")) {
        for method in ["get", "head", "delete", "options", "patch", "post", "put", "trace", "connect"] {
            let (_, endpoint) = methods.split_once(&format!(" {method}: ")).unwrap();
            if !endpoint.starts_with("None") {
                routes.insert((method.to_uppercase(), path(id).split('"').next().unwrap().to_owned()));
            }
        }
    }
    routes
}

#[tokio::test]
async fn every_route_is_in_the_table_and_nothing_else() {
    let (fleet, router) = routes(None).await;
    let table: BTreeSet<_> = routes::ALL.iter().map(|route| (route.method.to_owned(), route.path.to_owned())).collect();
    assert_eq!(listed(&router), table);
    assert_eq!(table.len(), routes::ALL.len(), "a route is in the table twice");
    fleet.shutdown().await;
}

#[tokio::test]
async fn clients_are_admitted_by_their_role_and_quotas() {
    let (fleet, router) = routes(Some(CLIENTS)).await;
    let command = "/v1/agents/acme/counter/a/command";
    let table = [
        // Authentication. Admitted requests get 503, because the node does not serve yet.
        ("GET", "/healthz", "", 200),
        ("GET", "/readyz", "", 503),
        ("GET", "/", "", 401),
        ("GET", "/metrics", "", 401),
        ("GET", "/v1/nodes", "", 401),
        ("POST", command, "", 401),
        ("GET", "/nothing", "", 401),
        ("GET", "/v1/nodes", "Bearer token-of-nobody-at-all", 401),
        ("GET", "/v1/nodes", "Basic token-of-the-reader", 401),
        ("GET", "/v1/nodes", "Bearer", 401),
        ("GET", "/v1/nodes", "bearer  token-of-the-reader", 503),
        // Basic authentication, as browsers send it. The four rows encode `user:token`, `:token`, a wrong token, and a
        // token without a colon.
        ("GET", "/", "Basic bWU6dG9rZW4tb2YtdGhlLXJlYWRlcg==", 503),
        ("GET", "/v1/nodes", "basic OnRva2VuLW9mLXRoZS1yZWFkZXI=", 503),
        ("GET", "/", "Basic bWU6dG9rZW4tb2Ytbm9ib2R5LWF0LWFsbA==", 401),
        ("GET", "/", "Basic dG9rZW4tb2YtdGhlLXJlYWRlcg==", 401),
        // `admin` includes the rights of `write`, and `write` includes the rights of `read`.
        ("GET", "/", "Bearer token-of-the-reader", 503),
        ("HEAD", "/v1/nodes", "Bearer token-of-the-reader", 503),
        ("POST", "/v1/agents/acme/counter/a/query", "Bearer token-of-the-reader", 503),
        ("POST", command, "Bearer token-of-the-reader", 403),
        ("PUT", "/v1/kv/k/a", "Bearer token-of-the-reader", 403),
        ("POST", command, "Bearer token-of-the-writer", 503),
        ("PUT", "/v1/kv/k/a", "Bearer token-of-the-writer", 503),
        ("PUT", "/v1/quotas/acme", "Bearer token-of-the-writer", 403),
        ("GET", "/v1/recovery", "Bearer token-of-the-writer", 403),
        ("PUT", "/v1/quotas/acme", "Bearer token-of-the-admin", 503),
        ("DELETE", "/v1/nodes/n1", "Bearer token-of-the-admin", 503),
        // Every client with a valid token gets 404 or 405 for an unknown path or method.
        ("GET", "/nothing", "Bearer token-of-the-reader", 404),
        ("PUT", "/v1/nothing", "Bearer token-of-the-reader", 404),
        ("OPTIONS", "/v1/nodes", "Bearer token-of-the-reader", 405),
        ("POST", "/v1/quotas/acme", "Bearer token-of-the-reader", 405),
        ("OPTIONS", "/v1/nodes", "", 401),
        // The client `tenant` may use only the quota `acme`. It makes no difference how the path is percent-encoded.
        ("POST", command, "Bearer token-of-the-tenant", 503),
        ("POST", "/v1/agents/other/counter/a/command", "Bearer token-of-the-tenant", 403),
        ("POST", "/v1/agents/other/../acme/counter/b/command", "Bearer token-of-the-tenant", 403),
        ("POST", "/v1/agents/%61cme/counter/a/command", "Bearer token-of-the-tenant", 503),
        ("PUT", "/v1/quotas/acme", "Bearer token-of-the-tenant", 503),
        ("GET", "/v1/agents/other", "Bearer token-of-the-tenant", 403),
        ("POST", "/v1/agents/other", "Bearer token-of-the-tenant", 403),
        ("POST", "/v1/agents/acme", "Bearer token-of-the-tenant", 503),
        ("POST", "/v1/agents/acme", "Bearer token-of-the-reader", 403),
        ("POST", "/v1/agents/other/acme/acme/query", "Bearer token-of-the-tenant", 403),
        ("GET", "/v1/agents/%FF", "Bearer token-of-the-tenant", 403),
        ("POST", "/v1/query_all/acme/counter", "Bearer token-of-the-reader", 503),
        ("POST", "/v1/query_all/acme/counter", "Bearer token-of-the-tenant", 503),
        ("POST", "/v1/query_all/other/counter", "Bearer token-of-the-tenant", 403),
        ("POST", "/v1/find/acme/order/unpaid", "Bearer token-of-the-reader", 503),
        ("POST", "/v1/find/acme/order/unpaid", "Bearer token-of-the-tenant", 503),
        ("POST", "/v1/find/other/order/unpaid", "Bearer token-of-the-tenant", 403),
        ("POST", "/v1/find/acme/order/unpaid/count", "Bearer token-of-the-reader", 503),
        ("POST", "/v1/find/acme/order/unpaid/count", "Bearer token-of-the-tenant", 503),
        ("POST", "/v1/find/other/order/unpaid/count", "Bearer token-of-the-tenant", 403),
        ("GET", "/v1/indexes/acme/order/check", "Bearer token-of-the-reader", 503),
        ("GET", "/v1/indexes/acme/order/check", "Bearer token-of-the-tenant", 503),
        ("GET", "/v1/indexes/other/order/check", "Bearer token-of-the-tenant", 403),
        ("GET", "/v1/indexes", "Bearer token-of-the-tenant", 403),
        ("GET", "/v1/quotas", "Bearer token-of-the-tenant", 403),
        ("GET", "/v1/agents", "Bearer token-of-the-tenant", 403),
        ("GET", "/v1/whoami", "Bearer token-of-the-tenant", 503),
        ("GET", "/v1/whoami", "", 401),
        ("GET", "/v1/hot", "Bearer token-of-the-tenant", 403),
        ("GET", "/v1/kv/acme", "Bearer token-of-the-tenant", 403),
        ("GET", "/metrics", "Bearer token-of-the-tenant", 403),
    ];
    for (method, path, authorization, status) in table {
        let headers = [("authorization", authorization)];
        let headers = if authorization.is_empty() { &[][..] } else { &headers };
        let found = send(&router, request(method, path, headers)).await;
        assert_eq!(found.as_u16(), status, "{method} {path} {authorization}");
    }
    let refused = TowerToHyperService::new(router.clone()).call(request("GET", "/v1/nodes", &[])).await.unwrap();
    let offered: Vec<_> = refused.headers().get_all(header::WWW_AUTHENTICATE).iter().collect();
    assert_eq!(offered, ["Bearer"]);
    // Only the page offers `Basic`, for which browsers show a password dialog.
    let refused = TowerToHyperService::new(router.clone()).call(request("GET", "/", &[])).await.unwrap();
    let offered = refused.headers().get_all(header::WWW_AUTHENTICATE).iter().map(|value| value.to_str().unwrap());
    assert_eq!(offered.map(|offer| offer.split(' ').next().unwrap()).collect::<Vec<_>>(), ["Bearer", "Basic"]);
    // The page can be loaded without a token, because it asks the user for the token itself.
    for path in ["/", "/dashboard/app.js"] {
        assert_eq!(send(&router, request("GET", path, &[("accept", "text/html,*/*;q=0.8")])).await, StatusCode::OK);
    }
    let unknown = request("PATCH", "/v1/nodes", &[("authorization", "Bearer token-of-the-reader")]);
    let refused = TowerToHyperService::new(router.clone()).call(unknown).await.unwrap();
    let answer_body = axum::body::to_bytes(refused.into_body(), 1_000).await.unwrap();
    assert!(String::from_utf8_lossy(&answer_body).contains("/v1/nodes"), "{answer_body:?}");
    let twice = [("authorization", "Bearer token-of-the-admin"), ("authorization", "Bearer token-of-the-admin")];
    assert_eq!(send(&router, request("GET", "/v1/nodes", &twice)).await, StatusCode::UNAUTHORIZED);
    fleet.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_that_send_everything_before_they_read_receive_the_refusal() {
    const TARGETS: [&str; 2] = ["PUT /v1/kv/k/a", "POST /v1/agents/q/counter/a/command"];
    let (fleet, router) = routes(Some(CLIENTS)).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (_stop, stopping) = Published::channel(false);
    let routes = Routes { router: router.router, shortcut: Some(router.shortcut) };
    tokio::spawn(connections::serve(listener, None, routes, stopping));
    let ask = move |target: &str, headers: &str, body: &[u8]| {
        let mut stream = std::net::TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(std::time::Duration::from_secs(10))).unwrap();
        let head = "HTTP/1.1\r\nHost: node\r\nConnection: close\r\nContent-Length: 900000\r\n";
        write!(stream, "{target} {head}{headers}\r\n").unwrap();
        stream.write_all(body).expect("the node reads the whole body");
        let mut answer = String::new();
        stream.read_to_string(&mut answer).map(|_| answer)
    };
    let sending = tokio::task::spawn_blocking(move || {
        let body = vec![7; 900_000];
        for (token, status) in [("writer", 503), ("reader", 403), ("nobody", 401)] {
            for target in TARGETS.repeat(15) {
                let answer = ask(target, &format!("Authorization: Bearer token-of-the-{token}\r\n"), &body).unwrap();
                assert!(answer.starts_with(&format!("HTTP/1.1 {status} ")), "{answer}");
            }
        }
        // A client that waits for `100 Continue` gets the error immediately.
        for target in TARGETS {
            let answer = ask(target, "Expect: 100-continue\r\n", &[]).unwrap();
            assert!(answer.starts_with("HTTP/1.1 401 "), "{answer}");
        }
    });
    sending.await.unwrap();
    fleet.shutdown().await;
}

#[tokio::test]
async fn a_certificate_proves_its_name_unless_there_is_a_token() {
    let (fleet, router) = routes(Some(CLIENTS)).await;
    let with = |name: &str, headers: &[(&str, &str)]| {
        let mut request = request("POST", "/v1/agents/q/counter/a/command", headers);
        request.extensions_mut().insert(CertifiedNames([name.parse().unwrap()].into()));
        send(&router, request)
    };
    assert_eq!(with("n1", &[]).await, StatusCode::SERVICE_UNAVAILABLE);
    assert_eq!(with("n2", &[]).await, StatusCode::FORBIDDEN);
    assert_eq!(with("n1", &[("authorization", "Bearer token-of-the-reader")]).await, StatusCode::FORBIDDEN);
    assert_eq!(with("n1", &[("authorization", "Bearer token-of-nobody-at-all")]).await, StatusCode::UNAUTHORIZED);
    fleet.shutdown().await;
}

#[tokio::test]
async fn cross_site_writes_are_refused_even_without_authentication() {
    let (fleet, router) = routes(None).await;
    let table = [
        ("GET", "cross-site", 503),
        ("POST", "cross-site", 403),
        ("POST", "same-site", 403),
        ("POST", "same-origin", 503),
    ];
    for (method, site, status) in table {
        let path = if method == "GET" { "/v1/nodes" } else { "/v1/agents/q/counter/a/command" };
        let found = send(&router, request(method, path, &[("sec-fetch-site", site)])).await;
        assert_eq!(found.as_u16(), status, "{method} {site}");
    }
    // `Sec-Fetch-Site` takes precedence. Without it, `Origin` must match `Host`, so a request through a proxy that
    // rewrites `Host` is rejected.
    let table = [
        ("", "http://node:1", 503),
        ("", "http://node:2", 403),
        ("", "null", 403),
        ("same-origin", "https://shop.example", 503),
        ("cross-site", "http://node:1", 403),
    ];
    for (site, origin, status) in table {
        let headers = [("host", "node:1"), ("origin", origin), ("sec-fetch-site", site)];
        let headers = if site.is_empty() { &headers[..2] } else { &headers };
        let found = send(&router, request("POST", "/v1/agents/q/counter/a/command", headers)).await;
        assert_eq!(found.as_u16(), status, "{site:?} {origin}");
    }
    fleet.shutdown().await;
}

#[tokio::test]
async fn a_request_needs_exactly_one_host_header() {
    let (fleet, router) = routes(None).await;
    let command = "/v1/agents/q/counter/a/command";
    assert_eq!(send(&router, request("POST", command, &[("host", "a"), ("host", "b")])).await, 400);
    let without = |version| {
        let mut request = request("POST", command, &[]);
        request.headers_mut().clear();
        *request.version_mut() = version;
        send(&router, request)
    };
    assert_eq!(without(Version::HTTP_11).await, 400);
    assert_eq!(without(Version::HTTP_10).await, 503, "some proxies and health checks send no host");
    fleet.shutdown().await;
}

#[tokio::test]
async fn public_host_names_need_a_client_list_or_insecure_http() {
    let (fleet, closed) = routes(None).await;
    let shared = SharedState::new(
        Codecs::default(),
        Published::new(None).subscribe(),
        Published::new(None).subscribe(),
        None,
        None,
        1,
    );
    let open = Ways::new(shared, Admission::new(None, 10).with_any_host(true));
    let names = [
        ("n1.example.org:8101", false),
        ("dist-agent.default.svc.cluster.local", false),
        ("localhost:8101", true),
        ("n1", true),
        ("10.0.0.1:8101", true),
        ("[::1]:8101", true),
    ];
    for (name, is_nobodys) in names {
        for (router, is_let_in) in [(&closed, is_nobodys), (&open, true)] {
            let found = send(router, request("POST", "/v1/agents/q/counter/a/command", &[("host", name)])).await;
            assert_eq!(found.as_u16(), if is_let_in { 503 } else { 403 }, "{name}");
        }
    }
    fleet.shutdown().await;
}

#[tokio::test]
async fn requests_beyond_the_bound_are_refused_until_an_answer_is_sent_but_health_checks_are_not() {
    let (go_on, waiting) = oneshot::channel::<()>();
    let waiting = Arc::new(tokio::sync::Mutex::new(Some(waiting)));
    let slow = move || async move {
        if let Some(waiting) = waiting.lock().await.take() {
            waiting.await.unwrap();
        }
        "done"
    };
    let admission = Arc::new(Admission::new(None, 1));
    let checks = ["/healthz", "/metrics", "/v1/health"];
    let router = Router::new().route("/v1/nodes", get(slow));
    let router = checks.iter().fold(router, |router, path| router.route(path, get(|| async { "ok" })));
    let router = TowerToHyperService::new(router.layer(from_fn_with_state(admission.clone(), admit)));
    let ask = |path: &str| router.call(request("GET", path, &[]));
    let mut first = Box::pin(ask("/v1/nodes"));
    tokio::select! {
        biased;
        _ = &mut first => panic!("the first request must stay open"),
        () = std::future::ready(()) => {}
    }
    let refused = ask("/v1/nodes").await.unwrap();
    assert_eq!(refused.status(), StatusCode::TOO_MANY_REQUESTS);
    assert!(refused.headers().contains_key(header::RETRY_AFTER));
    for path in checks {
        assert_eq!(ask(path).await.unwrap().status(), StatusCode::OK, "{path}");
    }
    go_on.send(()).unwrap();
    let answer = first.await.unwrap();
    assert_eq!(answer.body().size_hint().exact(), Some(4));
    assert_eq!(ask("/v1/nodes").await.unwrap().status(), StatusCode::TOO_MANY_REQUESTS, "an unsent body holds a slot");
    assert_eq!(axum::body::to_bytes(answer.into_body(), 10).await.unwrap(), "done");
    assert_eq!(ask("/v1/nodes").await.unwrap().status(), StatusCode::OK);
}

#[tokio::test]
async fn both_ways_of_a_command_share_the_limit_on_open_requests() {
    let (fleet, ways) = routes(None).await;
    let command = || request("POST", "/v1/agents/q/counter/a/command", &[]);
    let answers = (0..10).map(|_| ways.shortcut.clone().answer(command()).unwrap());
    let unsent = futures_util::future::join_all(answers).await;
    assert_eq!(send(&ways, command()).await, StatusCode::TOO_MANY_REQUESTS);
    drop(unsent);
    assert_eq!(send(&ways, command()).await, StatusCode::SERVICE_UNAVAILABLE);
    fleet.shutdown().await;
}

#[tokio::test]
async fn a_browser_retries_a_stream_that_a_busy_node_refuses_and_new_streams_leave_room_for_commands() {
    let (fleet, ways) = routes(None).await;
    let call = |path, headers| TowerToHyperService::new(ways.router.clone()).call(request("GET", path, headers));
    let listen = "/v1/agents/q/topic/a/listen";
    let _streams = futures_util::future::join_all((0..10).map(|_| call(listen, &[]))).await;
    assert_eq!(call("/v1/quotas", &[]).await.unwrap().status(), StatusCode::SERVICE_UNAVAILABLE);

    let _others = futures_util::future::join_all((0..10).map(|_| call("/v1/quotas", &[]))).await;
    assert_eq!(call(listen, &[]).await.unwrap().status(), StatusCode::TOO_MANY_REQUESTS);
    let for_browser = call(listen, &[("accept", "text/event-stream")]).await.unwrap();
    assert_eq!(for_browser.status(), StatusCode::OK);
    assert!(axum::body::to_bytes(for_browser.into_body(), 100).await.unwrap().starts_with(b"retry:"));
    fleet.shutdown().await;
}

#[test]
fn a_flooded_node_admits_few_late_requests_but_all_monitoring() {
    let admission = Admission::new(None, 10);
    let table = [("/v1/quotas", 100, 80), ("/v1/quotas", 101, 10), ("/v1/quotas", 800, 0), ("/metrics", 800, 80)];
    for (path, delay_ms, expected) in table {
        let mut request = request("GET", path, &[("x-timeout-ms", "800")]);
        request.extensions_mut().insert(Delayed(std::time::Duration::from_millis(delay_ms)));
        assert_eq!((0..80).filter(|_| admission.permit(&request).is_ok()).count(), expected, "{path}, {delay_ms}");
    }
}
