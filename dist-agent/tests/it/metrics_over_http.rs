//! Tests the metrics of a node.

mod problems;

use std::collections::BTreeSet;

use crate::support::{Client, Cluster};

const KEYSPACES: usize = 20;

/// Returns the names of all series. Omits the buckets of histograms.
fn series(client: &Client) -> BTreeSet<String> {
    let page = String::from_utf8(client.get("/metrics").expect(200).body).unwrap();
    let lines = page.lines().filter(|line| !line.is_empty() && !line.starts_with('#') && !line.contains("le=\""));
    lines.map(|line| line.rsplit_once(' ').unwrap().0.to_owned()).collect()
}

#[test]
#[ignore = "long"]
fn keyspaces_that_came_and_went_leave_no_series() {
    let cluster = Cluster::start(1, true, &[]);
    let client = cluster.client(0);
    let come_and_go = |keyspace: &str| {
        let (path, key) = (format!("/v1/keyspaces/{keyspace}"), format!("/v1/kv/{keyspace}/key"));
        client.put(&path, r#"{"min_shards": 2}"#).expect(201);
        client.put(&key, "value").expect(204);
        client.get(&key).expect(200);
        client.delete(&path).expect(204);
    };
    come_and_go("first");
    let before = series(client);
    assert!(before.iter().any(|series| series.starts_with("rafted_value_")), "{before:#?}");
    for number in 0..KEYSPACES {
        come_and_go(&format!("k{number}"));
    }
    let after = series(client);
    // Allow a few new series, because the counter for a rare event appears only when the event first happens.
    let new: Vec<_> = after.difference(&before).collect();
    assert!(new.len() < KEYSPACES, "{new:#?}");
}
