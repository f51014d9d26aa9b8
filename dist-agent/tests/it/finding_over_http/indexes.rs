//! Tests searches in indexes over HTTP, with the Rust client and with `ctl`, on a real node.

use serde_json::{Value, json};

use crate::support::{Client, Cluster, START, ctl, example, until};

const FIND: &str = "/v1/find/q/order";

#[test]
fn orders_are_found_counted_and_checked() {
    let cluster = Cluster::of(&example("refusing"), 1, true, &[]);
    let client = cluster.client(0);
    place_orders(client);
    bodies_select_entries(client);
    errors_name_what_is_allowed(client);
    the_rust_client_follows_cursors(client);
    ctl_finds_and_checks(client);
}

#[test]
fn changed_results_start_a_refresh_and_the_check_reports_those_that_keep_changing() {
    let mut cluster = Cluster::of(&example("refusing"), 1, false, &[]);
    place_orders(cluster.client(0));
    let node = &mut cluster.nodes[0];
    node.kill();
    node.set("ORDER_CHANGED_INDEX", "1");
    node.start();
    node.wait_until_ready();
    until(START, "the refresh adds the paid order", || rows(&node.client, "unpaid", "").len() == 4);
    let (code, text) = ctl(&node.client, "indexes check q order");
    assert!(code == 1 && text.contains("q/order/o2\tunpaid\t") && text.contains("refresh = 2"), "{text}");
    assert!(text.contains("checked 4 agents, wrong 1\n"), "{text}");
}

fn place_orders(client: &Client) {
    client.put_quota("q", "null");
    client.put_quota("other", "null");
    for (agent, customer, placed, events) in [
        ("q/order/o1", "ann", 30, json!(["gig", "play"])),
        ("q/order/o2", "ann", 20, json!(["gig"])),
        ("q/order/o3", "ann", 10, json!([])),
        ("q/order/o4", "anna", u64::MAX, json!([])),
        ("other/order/o5", "ann", 15, json!(["gig"])),
    ] {
        let place = json!({"place": {"customer": customer, "placed": placed, "events": events}});
        client.post(&format!("/v1/agents/{agent}/command"), place.to_string()).expect(200);
    }
    client.command("order/o2", r#"{"pay": {}}"#).expect(200);
    until(START, "the indexes are built", || {
        let list = client.get("/v1/indexes").json();
        let is_built = |index: &&Value| index["ready"] == true && index["indexed"] == 5;
        let built = list["indexes"].as_array().into_iter().flatten().filter(is_built).count();
        if built == 3 { Ok(()) } else { Err(list.to_string()) }
    });
}

/// Reads all pages of a search.
fn rows(client: &Client, index: &str, body: &str) -> Vec<Value> {
    let (mut all, mut cursor) = (Vec::new(), String::new());
    loop {
        let mut page = client.post(&format!("{FIND}/{index}?limit=2{cursor}"), body).expect(200).json();
        let agents = page["agents"].as_array_mut().unwrap();
        assert!(agents.len() <= 2, "{agents:?}");
        all.append(agents);
        let Some(next) = page["next"].as_str() else { return all };
        cursor = format!("&cursor={next}");
    }
}

fn bodies_select_entries(client: &Client) {
    for (index, body, expected) in [
        ("by_customer", "", "o3 o2 o1 o4"),
        ("by_customer", "\u{feff}{\"prefix\": [\"ann\"], \"reverse\": true}\r\n", "o1 o2 o3"),
        ("by_customer", r#"{"prefix": ["ann"], "from": 10, "before": 30}"#, "o3 o2"),
        ("by_customer", r#"{"prefix": ["ann"], "after": 10, "to": 30}"#, "o2 o1"),
        ("by_customer", r#"{"after": "ann"}"#, "o4"),
        ("by_customer", r#"{"prefix": ["an"]}"#, ""),
        ("unpaid", r#"{"allow_incomplete": true}"#, "o3 o1 o4"),
        ("by_event", "{}", "o1 o2 o1"),
    ] {
        let rows = rows(client, index, body);
        let keys = Vec::from_iter(rows.iter().map(|row| row["key"].as_str().unwrap()));
        assert_eq!(keys.join(" "), expected, "{index} {body}");
    }
    assert_eq!(rows(client, "unpaid", r#"{"after": 30}"#), [json!({"key": "o4", "value": u64::MAX})]);
    let asked = rows(client, "by_customer", r#"{"prefix": ["ann"], "query": {"receipt": {}}}"#);
    assert_eq!((&asked[0]["error"], &asked[0]["refusal"]), (&json!("refused"), &json!("unpaid")));
    assert_eq!(asked[1], json!({"key": "o2", "value": ["ann", 20], "answer": 20}));
}

fn errors_name_what_is_allowed(client: &Client) {
    let page = client.post(&format!("{FIND}/unpaid?limit=1"), "").expect(200).json();
    let other_cursor = format!("by_event?cursor={}", page["next"].as_str().unwrap());
    for (target, body, status, hint) in [
        ("by_name", "", 404, "by_customer"),
        ("by_name/count", "", 404, "by_customer"),
        ("unpaid?limit=1001", "", 400, "from 1 to 1000"),
        ("unpaid?cursor=zz", "", 400, "cursor"),
        (other_cursor.as_str(), "", 400, "cursor"),
        ("unpaid", r#"{"from": "today"}"#, 400, "u64"),
        ("unpaid/count", r#"{"before": null}"#, 400, "u64"),
        ("unpaid", r#"{"from": 1, "after": 1}"#, 400, "both set"),
        ("unpaid", r#"{"from": 18446744073709551616}"#, 400, "outside the range"),
        ("unpaid", r#"{"limit": 1}"#, 400, "in the URL"),
        ("unpaid", r#"{"until": 1}"#, 400, "`before`"),
        ("unpaid", r#"{"query": {"pay": {}}}"#, 400, "summary"),
        ("by_customer", r#"{"prefix": "ann"}"#, 400, r#"["ann"]"#),
        ("by_customer", r#"["ann"]"#, 400, "prefix"),
    ] {
        let error = client.post(&format!("{FIND}/{target}"), body).expect(status).json();
        assert!(error["message"].as_str().unwrap().contains(hint), "{target} {body}: {error}");
    }
    client.post("/v1/find/none/order/unpaid", "").expect_error(404, "quota_not_found");
    client.post("/v1/find/q/none/unpaid", "").expect_error(404, "unknown_module");
    client.get("/v1/indexes/q/shop/check").expect_error(404, "not_found");
}

fn the_rust_client_follows_cursors(node: &Client) {
    let client = dist_agent_client::Client::at([format!("http://{}", node.address)], ureq::Agent::config_builder());
    let search = client.find("q", "order", "by_customer").prefix(("ann",)).range(20..).reverse().page_size(1);
    assert_eq!(search.count(), Ok(2));
    assert_eq!(Vec::from_iter(search.rows().map(|row| row.unwrap().key)), ["o1", "o2"]);
}

fn ctl_finds_and_checks(client: &Client) {
    for (line, expected) in [
        ("find q order by_customer ann --reverse --limit 2", "o1\t[\"ann\",30]\no2\t[\"ann\",20]\n"),
        ("find q order unpaid --after 10 --to 30 --count", "1\n"),
        ("find other order by_event gig --output json", "{\"key\":\"o5\",\"value\":\"gig\"}\n"),
        ("indexes check", "checked 5 agents, wrong 0\n"),
    ] {
        assert_eq!(ctl(client, line), (0, expected.to_owned()), "{line}");
    }
    let (code, text) = ctl(client, "find q order by_event gig --query receipt");
    assert!(code == 1 && text.contains("o1\t\"gig\"\terror refused: \"unpaid\"\n"), "{text}");
    assert!(text.contains("o2\t\"gig\"\t20\n"), "{text}");
    for (value, hint) in [("42", "both kinds of quotes"), ("[1,2]", "its own argument")] {
        let (code, text) = ctl(client, &format!("find q order by_customer {value}"));
        assert!(code == 1 && text.contains(hint), "{text}");
    }
    let (code, text) = ctl(client, "indexes");
    assert!(code == 0 && text.contains("by_customer  (String, u64)"), "{text}");
}
