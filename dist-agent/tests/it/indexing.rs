//! Tests that searches are complete, or fail, while shards, programs and data change. The nodes are real processes with
//! so little memory that their indexes are in table files.

mod building;
mod load;
pub mod parcels;

use serde_json::json;

use self::load::under_load;
use self::parcels::{Parcels, changes, expect_ctl, idle, label, page, push_to_disk, resize, rows, start};
use crate::ending_over_http::metric;
use crate::purging::{data_dir, is_clean, marker, purge, until_found};
use crate::support::{NodeProcess, START, until};

#[test]
#[ignore = "long"]
fn splits_and_merges_hide_no_write_and_repeat_no_entry() {
    let mut cluster = start("indexed", 3);
    let mut parcels = Parcels::create(&cluster, 24);
    let forward = idle(parcels.entries("indexed", "by_weight"));
    let backward = Vec::from_iter(forward.iter().rev().cloned());
    under_load(&mut cluster, &mut parcels, &["by_owner", "by_weight"], &|cluster, await_writes| {
        // Each page comes from the next node. The busy parcels keep moving between the idle ones.
        let read_from = |mut cursor: Option<String>, is_reverse: bool| {
            let (mut all, body) = (Vec::new(), json!({"reverse": is_reverse, "query": "grams"}));
            loop {
                let (found, next) = page(cluster.client(all.len()), "by_weight", &body, cursor.as_deref());
                assert!(found.len() <= 1 && found.iter().all(|row| row["answer"] == row["value"]), "{found:?}");
                all.extend(found.iter().map(|row| json!({"key": row["key"], "value": row["value"]})));
                cursor = next;
                if cursor.is_none() {
                    return idle(all);
                }
            }
        };
        for shards in [4, 1] {
            let (first, old_cursor) = page(cluster.client(0), "by_weight", &json!({}), None);
            resize(cluster.client(0), shards, &|| {
                assert_eq!(read_from(None, false), forward);
                assert_eq!(read_from(None, true), backward);
            });
            assert_eq!([idle(first), read_from(old_cursor, false)].concat(), forward);
            await_writes();
        }
    });
    parcels.check(&cluster, "indexed");
}

#[test]
#[ignore = "long"]
fn erased_values_leave_all_files_and_a_recreated_tenant_finds_nothing() {
    let mut cluster = start("indexed", 3);
    let client = cluster.client(0).clone();
    client.put_quota("gone", "null");
    // The index converts the owner to lower case. So each marker that is found in a file belongs to the index.
    let store = |agent, word| label(&client, agent, &marker(word).to_uppercase(), 1);
    store("q/parcel/erased", "erased");
    store("q/parcel/idle000", "overwritten");
    store("gone/parcel/old", "tenant");
    push_to_disk(&cluster);
    for node in &cluster.nodes {
        until_found(&data_dir(node).join("tables"), &["erased", "overwritten", "tenant"]);
    }
    let parcels = Parcels::create(&cluster, 4);
    let of_tenant = |at| cluster.client(at).post("/v1/find/gone/parcel/by_owner", "");
    (0..3).for_each(|at| assert_eq!(of_tenant(at).expect(200).json()["agents"][0]["key"], "old"));

    client.post("/v1/agents/q/parcel/erased/erase", "").expect(204);
    assert_eq!(rows(&client, "by_owner", &json!({})), parcels.entries("indexed", "by_owner"));
    client.delete("/v1/quotas/gone?with_agents=true").expect(204);
    of_tenant(1).expect_error(404, "quota_not_found");
    until(START, "the tenant is recreated", || client.put("/v1/quotas/gone", r#"{"limit": null}"#).status == 204);
    for at in 0..3 {
        let found = until(START, "the node knows the tenant", || Some(of_tenant(at)).filter(|one| one.status != 404));
        assert_eq!(found.expect(200).json(), json!({"agents": []}));
    }
    assert_eq!(client.post("/v1/find/gone/parcel/by_weight/count", "").json(), json!({"count": 0}));

    let (code, text) = purge(&client);
    assert_eq!(code, 0, "{text}");
    cluster.nodes.iter_mut().for_each(NodeProcess::kill);
    cluster.nodes.iter().for_each(|node| is_clean(node).unwrap());
    cluster.nodes.iter_mut().for_each(NodeProcess::start);
    cluster.nodes.iter().for_each(NodeProcess::wait_until_ready);
    parcels.check(&cluster, "indexed");
}

#[test]
#[ignore = "long"]
fn the_first_search_after_a_rewind_or_a_restore_is_complete() {
    let cluster = start("indexed", 1);
    let client = cluster.client(0);
    client.put("/v1/history/parcel", r#"{"keep": "1d"}"#).expect(204);
    let parcels = Parcels::create(&cluster, 12);
    parcels.check(&cluster, "indexed");
    let (saved, file) = (parcels.entries("indexed", "by_owner"), cluster.directory().join("backup"));
    expect_ctl(client, &format!("backup {}", file.display()));

    let backfilled = || metric(client, r#"dist_agent_backfilled_agents_total{module="parcel"}"#).unwrap_or(0);
    let before = backfilled();
    label(client, "q/parcel/idle003", "thief", 99);
    assert_ne!(rows(client, "by_owner", &json!({})), saved);
    let history = changes(client, "idle003");
    let rewind = json!({"to": history[1]["time"], "newest": history[0]["id"]});
    until(START, "the rewind ends", || {
        client.post("/v1/agents/q/parcel/idle003/rewind", rewind.to_string()).expect(200).json()["outcome"] != "running"
    });
    assert_eq!(rows(client, "by_owner", &json!({})), saved);
    until(START, "the repair is counted", || backfilled() > before);
    assert_eq!(backfilled(), before + 1, "the search waits for only one agent");

    label(client, "q/parcel/idle004", "thief", 99);
    client.delete("/v1/agents/q/parcel/idle005").expect(204);
    // A backup has no entries, so it also fits a program with other indexes.
    let empty = start("revised", 1);
    for (target, program) in [(&cluster, "indexed"), (&empty, "revised")] {
        expect_ctl(target.client(0), &format!("restore --replace --go-live {}", file.display()));
        assert_eq!(rows(target.client(0), "by_owner", &json!({})), saved);
        parcels.check(target, program);
    }
}
