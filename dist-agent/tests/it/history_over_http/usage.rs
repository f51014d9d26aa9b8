//! Tests the sizes of histories.

use super::{expect_ctl, start};
use crate::support::{START, until};

const ROW_BYTES: u64 = 300_000;

#[test]
fn each_quota_and_module_shows_its_history_with_the_rows_that_it_keeps() {
    let (_cluster, client) = start(1, &[]);
    let append = format!(r#"{{"append": {{"value": "{}", "keep": 1}}}}"#, "x".repeat(ROW_BYTES as usize));
    for (agent, count) in [("q/list/a", 9), ("q/list/b", 2), ("default/list/a", 3)] {
        (0..count).for_each(|_| drop(client.post(&format!("/v1/agents/{agent}/command"), &append).expect(200)));
    }
    client.command("counter/c", r#"{"add": 1}"#).expect(200);
    let kept_rows = |query: &str| {
        let usage = client.get(&format!("/v1/history_usage{query}")).expect(200).json();
        Vec::from_iter(usage["histories"].as_array().unwrap().iter().map(|row| {
            let [quota, module] = ["quota", "module"].map(|field| row[field].as_str().unwrap());
            format!("{quota}/{module} {}", row["bytes"].as_u64().unwrap() / ROW_BYTES)
        }))
    };
    assert_eq!(kept_rows(""), ["q/list 9", "default/list 2", "q/counter 0"]);
    assert!(!expect_ctl(&client, "history usage default", 0, &["default", "list", " 60"]).contains("counter"));
    client.delete("/v1/agents/q/list/a").expect(204);
    assert_eq!(kept_rows("?quota=q"), ["q/list 10", "q/counter 0"], "no row is counted twice");
    client.put("/v1/history/list?shorten=true", r#"{"keep": "off"}"#).expect(204);
    until(START, "the history is deleted", || kept_rows("") == ["q/counter 0"]);
}
