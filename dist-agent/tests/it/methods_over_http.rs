//! Tests agents with methods and collections through HTTP, `ctl` and the console.

mod backups;
mod checkpoints;

use std::io::{BufReader, Write as _};
use std::net::TcpListener;

use dist_agent_client::{Item, Kind, Request};
use serde_json::{Value, json};

use crate::support::{Client, Cluster, START, ctl, example, head, program, read_request, run, sink_options, until};

fn start(flags: &[&str]) -> Cluster {
    let cluster = Cluster::start(1, true, flags);
    cluster.client(0).put_quota("q", "null");
    cluster
}

/// Starts a node whose agent `shop/s` has 3 pieces of tea.
fn start_shop() -> Cluster {
    let cluster = Cluster::of(&example("refusing"), 1, true, &[]);
    cluster.client(0).put_quota("q", "null");
    cluster.client(0).command("shop/s", OPEN).expect(200);
    cluster
}

const OPEN: &str = r#"{"open":{"item":"tea","count":3}}"#;
const SELL_FIVE: &str = r#"{"sell":{"item":"tea","count":5}}"#;

#[track_caller]
fn reply(client: &Client, agent: &str, command: &Value) -> Value {
    client.command(agent, &command.to_string()).expect(200).json()["reply"].take()
}

#[track_caller]
fn answer(client: &Client, agent: &str, query: &Value) -> Value {
    client.query(agent, &query.to_string()).expect(200).json()["answer"].take()
}

/// Reads all pages of a list's collection.
fn rows(client: &Client, key: &str, parameters: &str) -> Vec<Value> {
    let (mut all, mut cursor) = (Vec::new(), String::new());
    loop {
        let path = format!("/v1/agents/q/list/{key}/collections/items?{parameters}{cursor}");
        let mut page = client.get(&path).expect(200).json();
        all.append(page["rows"].as_array_mut().unwrap());
        let Some(next) = page["next"].as_str() else { return all };
        cursor = format!("&cursor={next}");
    }
}

#[test]
fn a_list_is_trimmed_and_read_from_both_ends() {
    let cluster = start(&[]);
    let client = cluster.client(0);
    let value = |number: u64| json!({"n": [u64::MAX - number, 0.5, null, "é"]});
    for number in 0..8 {
        assert_eq!(reply(client, "list/l", &json!({"append": {"value": value(number), "keep": 7}})), number);
    }
    assert_eq!(answer(client, "list/l", &json!("count")), 7);
    assert_eq!(reply(client, "list/l", &json!({"trim": {"before": 2}})), 6);
    assert_eq!([4, 4].map(|number| reply(client, "list/l", &json!({"remove": {"number": number}}))), [true, false]);
    let item = |number| json!({"number": number, "value": value(number)});
    for (query, expected) in [
        (json!({"oldest": {"limit": 2}}), json!({"items": [item(2), item(3)], "next": 3})),
        (json!({"oldest": {"after": 5}}), json!({"items": [item(6), item(7)], "next": null})),
        (json!({"oldest": {"after": u64::MAX}}), json!({"items": [], "next": null})),
        (json!({"newest": {"limit": 1}}), json!({"items": [item(7)], "next": 7})),
        (json!({"newest": {"before": 5}}), json!({"items": [item(3), item(2)], "next": null})),
        (json!({"get": {"number": 5}}), item(5)),
        (json!({"get": {"number": 4}}), Value::Null),
    ] {
        assert_eq!(answer(client, "list/l", &query), expected, "{query}");
    }

    let row = |number| json!({"key": number, "value": value(number)});
    assert_eq!(rows(client, "l", "limit=2"), [2, 3, 5, 6, 7].map(row));
    assert_eq!(rows(client, "l", "limit=2&reverse=true"), [7, 6, 5, 3, 2].map(row));
    for (path, status, code) in [
        ("list/l/collections/other", 404, "not_found"),
        ("counter/l/collections/items", 404, "not_found"),
        ("list/none/collections/items", 404, "agent_not_found"),
        ("list/l/collections/items?cursor=!", 400, "invalid_request"),
        ("list/l/collections/items?limit=0", 400, "invalid_request"),
    ] {
        client.get(&format!("/v1/agents/q/{path}")).expect_error(status, code);
    }
    assert_eq!(ctl(client, "rows q list l items --reverse --limit 1").1.trim(), format!("7\t{}", value(7)));
    let shown = ctl(client, "show q list l").1;
    assert!(shown.contains("\nitems  5 "), "{shown}");
    client.delete("/v1/agents/q/list/l").expect(204);
    reply(client, "list/l", &json!({"append": {"value": value(0)}}));
    assert_eq!(rows(client, "l", ""), [row(0)]);
    // Inside a page, this value exceeds the depth that serde_json parses.
    let deep = "[".repeat(125) + &"]".repeat(125);
    client.command("list/l", &format!(r#"{{"append": {{"value": {deep}}}}}"#)).expect(200);
    assert!(ctl(client, "rows q list l items").1.contains(&deep));
}

#[test]
fn a_schedule_sends_its_notes_to_listeners_and_sinks() {
    let sink = TcpListener::bind("127.0.0.1:0").unwrap();
    let (_file, options) = sink_options("s.open-to-clients = true");
    let cluster = start(&["--sink", &format!("s=http://{}", sink.local_addr().unwrap()), &options]);
    let client = cluster.client(0);
    let set = |timer: Value| client.command("schedule/s", &json!({"set": timer}).to_string());
    let late = set(json!({"name": "late", "after_ms": 3_600_000})).expect(200).json()["reply"].take();
    set(json!({"name": "beat", "after_ms": 0, "every_ms": 1_000, "note": 1})).expect(200);
    let listen = ["ctl", "--http", &client.address.to_string(), "listen", "q", "schedule", "s", "--after", "0"];
    let listener = head(program().args(listen), 2);
    let told = [(); 2].map(|()| serde_json::from_str::<Value>(&listener.next_line(START)).unwrap());
    assert!(told.iter().all(|fired| fired["name"] == "beat" && fired["note"] == 1), "{told:?}");
    assert_eq!(answer(client, "schedule/s", &json!({"fired": {"from": 1}}))[0], json!([1, told[1]]));
    assert_eq!([(); 2].map(|()| reply(client, "schedule/s", &json!({"cancel": {"name": "beat"}}))), [true, false]);
    assert_eq!(answer(client, "schedule/s", &json!("pending")), json!([{"name": "late", "at_ms": late}]));

    reply(client, "schedule/once", &json!({"set": {"name": "a", "at_ms": 1, "sink": "s", "note": {"to": "ann"}}}));
    sink.set_nonblocking(true).unwrap();
    let (mut stream, _) = until(START, "the sink is called", || sink.accept().ok());
    stream.set_nonblocking(false).unwrap();
    assert_eq!(read_request(&mut BufReader::new(&stream)).unwrap().1, br#"{"to":"ann"}"#);
    stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").unwrap();
    client.query("schedule/once", r#""pending""#).expect_error(404, "agent_not_found");

    client.command("schedule/s", r#"{"fire": {"name": "a", "note": 1}}"#).expect_error(403, "forbidden");
    set(json!({"name": "a"})).expect_error(400, "invalid_request");
    set(json!({"name": "a", "every_ms": 1})).expect_error(400, "invalid_request");
    set(json!({"name": "a", "after_ms": 1, "sink": "unknown"})).expect_error(400, "invalid_request");
}

#[test]
fn a_refusal_changes_nothing_and_has_its_value_on_every_route() {
    let cluster = start_shop();
    let (client, too_few) = (cluster.client(0), json!({"too_few": {"missing": 2}}));
    client.command("shop/none", SELL_FIVE).expect_error(404, "agent_not_found");
    client.command("shop/s", OPEN).expect_error(409, "already_exists");
    client.get("/v1/agents/q/shop/s/collections/stock").expect_error(403, "forbidden");
    assert_eq!(client.command("shop/s", SELL_FIVE).expect_error(409, "refused").json()["refusal"], too_few);
    let item = |count| json!({"module": "shop", "key": "s", "command": {"sell": {"item": "tea", "count": count}}});
    let batch = client.post("/v1/agents/q", json!({"commands": [item(5), item(1)]}).to_string()).expect(200).json();
    let [first, second] = [0, 1].map(|at| &batch["results"][at]);
    assert!(first["status"] == 409 && first["refusal"] == too_few && second["reply"] == 2, "{batch}");
    for (method, refusal) in [("count", json!({"unknown": "rum"})), ("check", Value::Null)] {
        let query = json!({method: {"item": "rum"}}).to_string();
        assert_eq!(client.query("shop/s", &query).expect_error(409, "refused").json().get("refusal"), Some(&refusal));
        let all = client.post("/v1/query_all/q/shop", &query).expect(200).json();
        assert_eq!(all["agents"][0].get("refusal"), Some(&refusal));
        let watch = ["ctl", "--http", &client.address.to_string(), "watch", "q", "shop", "s", &query];
        assert_eq!(head(program().args(watch), 1).next_line(START), format!("refused: {refusal}"));
    }
}

#[test]
fn the_rust_client_sends_atomic_batches() {
    let cluster = start_shop();
    let address = format!("http://{}", cluster.client(0).address);
    let rust = dist_agent_client::Client::at([address], ureq::Agent::config_builder());
    let sell = |count: u32| Item::command("shop", "s", json!({"sell": {"item": "tea", "count": count}}));
    let count = || Item::query("shop", "s", json!({"count": {"item": "tea"}}));
    let problem = rust.atomically("q", None, &[sell(2), sell(2)]).unwrap_err();
    assert_eq!((problem.kind, problem.refusal()), (Kind::Refused, Some(r#"{"too_few":{"missing":1}}"#)));
    assert_eq!(problem.agent.unwrap().as_str(), "q/shop/s");
    for _ in 0..2 {
        assert_eq!(rust.atomically("q", Some("once"), &[sell(2), count()]).unwrap()[1].get(), "1");
    }
    assert_eq!(rust.atomically("q", None, &[count()]).unwrap()[0].get(), "1");
}

#[test]
fn the_rust_client_and_ctl_report_the_whole_refusal() {
    let cluster = start_shop();
    let client = cluster.client(0);
    let rust = dist_agent_client::Client::at([format!("http://{}", client.address)], ureq::Agent::config_builder());
    let request = Request::post("/v1/agents/q/shop/s/command", SELL_FIVE.as_bytes()).run_once_short_lived("a:1");
    for is_retry in [false, true] {
        let problem = rust.send(&request, || false).unwrap_err();
        assert_eq!((problem.is_remembered, problem.to_string().contains("use a new")), (is_retry, is_retry));
        let fix = Request::post("/v1/agents/q/shop/s/command", SELL_FIVE.as_bytes()).run_once("fix");
        assert!(!rust.send(&fix.forget_refusals(), || false).unwrap_err().is_remembered);
        assert_eq!((problem.kind, problem.refusal()), (Kind::Refused, Some(r#"{"too_few":{"missing":2}}"#)));
        // The node remembers the refusal, although the stock changes.
        reply(client, "shop/s", &json!({"sell": {"item": "tea", "count": 1}}));
    }
    // The message of the error quotes only the start of such a long value.
    let item = "x".repeat(495);
    let (sell, count) = (json!({"sell": {"item": item, "count": 1}}), json!({"count": {"item": item}}));
    for line in
        [format!("command q shop s {sell}"), format!("query q shop s {count}"), format!("query-all q shop {count}")]
    {
        let (code, text) = ctl(client, &line);
        assert!(code == 1 && text.contains(&format!("refused: {}", json!({"unknown": item}))), "{text}");
    }
}

#[test]
fn openapi_has_the_types_and_comments_of_methods() {
    let cluster = start_shop();
    let openapi = cluster.client(0).get("/v1/openapi.json").expect(200).json();
    let post = &openapi["paths"]["/v1/agents/{quota}/shop/{key}/command"]["post"];
    let of_sell = |part: &Value, list: &str| {
        let all = part["content"]["application/json"]["schema"].pointer(list).unwrap().as_array().unwrap();
        all.iter().find(|one| one["title"] == "sell").unwrap().clone()
    };
    let request = of_sell(&post["requestBody"], "/oneOf");
    assert_eq!(request["description"], "Sells pieces of an item, and returns how many are left.");
    assert_eq!(request["properties"]["sell"]["properties"]["item"]["type"], "string");
    assert_eq!(of_sell(&post["responses"]["200"], "/properties/reply/anyOf")["type"], "integer");
    let refusal = of_sell(&post["responses"]["409"], "/properties/refusal/anyOf");
    assert!(openapi.pointer(&refusal["$ref"].as_str().unwrap()[1..]).unwrap().to_string().contains("too_few"));
}

#[test]
fn the_console_offers_the_methods_that_clients_may_call() {
    let script = tempfile::NamedTempFile::new().unwrap();
    let append = r#"command QUOTA list KEY '{"append":{"keep":null,"value":null}}'"#;
    std::fs::write(&script, format!("methods\n{append}\nshow QUOTA list KEY\nrows QUOTA list KEY items\n")).unwrap();
    let (code, text) = run(&["dev", "--nodes", "1", "--memory", "--script", script.path().to_str().unwrap()]);
    assert!(
        code == 0 && text.contains(&format!("{append}\n    Appends a value")) && text.contains("0\tnull"),
        "{text}"
    );
    assert!(
        text.contains(r#"query QUOTA schedule KEY '{"fired":{"from":0}}'"#) && !text.contains(r#""fire""#),
        "{text}"
    );
}

#[test]
#[ignore = "long"]
fn a_state_near_its_limit_is_a_problem_until_the_agent_ends() {
    let cluster = start(&[]);
    let client = cluster.client(0);
    for _ in 0..5 {
        reply(client, "log/large", &json!({"append": "x".repeat(900_000)}));
    }
    let problem = || {
        let health = client.get("/v1/health").expect(200).json();
        health["problems"]
            .as_array()
            .unwrap()
            .iter()
            .find(|one| one["code"] == "state_near_limit")
            .map(Value::to_string)
    };
    let text = until(START, "the problem is reported", problem);
    assert!(text.contains("q/log/large") && text.contains("collections"), "{text}");
    client.delete("/v1/agents/q/log/large").expect(204);
    until(START, "the problem ends", || problem().is_none().then_some(()));
}

#[test]
fn a_body_for_the_other_route_is_answered_with_that_route() {
    let cluster = start(&[]);
    let client = cluster.client(0);
    for (answer, advice) in [
        (client.command("list/l", r#""count""#), "post it to …/query"),
        (client.query("list/l", r#"{"append": {"value": 1}}"#), "post it to …/command"),
    ] {
        let error = answer.json();
        // A misspelled query may be a valid command, so the advice must not replace the reason.
        assert!(error.to_string().contains("unknown name") && error.to_string().contains(advice), "{error}");
        answer.expect_error(400, "invalid_request");
    }
}
