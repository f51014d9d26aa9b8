//! Tests programs that add, revise and remove the indexes of existing agents.

use std::fs;

use serde_json::{Value, json};

use super::load::under_load;
use super::parcels::{
    IMPATIENT, PATIENT, Parcels, changes, expect_ctl, idle, label, progress, restart, rows, search, start, throttle,
    until_built,
};
use crate::ending_over_http::metric;
use crate::purging::purge;
use crate::support::{Client, Cluster, START, until};

fn roll_out(cluster: &mut Cluster, program: &str, await_writes: &dyn Fn()) {
    for at in 0..cluster.nodes.len() {
        restart(cluster, at, program);
        await_writes();
    }
}

#[test]
#[ignore = "long"]
fn indexes_are_added_revised_and_rolled_back_under_load() {
    let mut cluster = start("plain", 3);
    let mut parcels = Parcels::create(&cluster, 40);
    under_load(&mut cluster, &mut parcels, &[], &|cluster, await_writes| {
        roll_out(cluster, "indexed", await_writes);
        until_built(cluster.client(0), "by_owner");
    });
    parcels.check(&cluster, "indexed");

    expect_ctl(cluster.client(0), "upgrade hold");
    // Even if each node leads for a while, most parcels remain.
    fs::write(throttle(&cluster), "5").unwrap();
    let complete = idle(parcels.entries("revised", "by_weight"));
    under_load(&mut cluster, &mut parcels, &["by_owner"], &|cluster, await_writes| {
        roll_out(cluster, "revised", await_writes);
        let partial = partial_entries(cluster.client(0));
        assert!(partial.len() < complete.len() && partial.iter().all(|row| complete.contains(row)), "{partial:?}");
        the_build_is_reported(cluster.client(0));

        let builder = until(START, "the shard has a leader", || {
            let agent = cluster.client(0).get("/v1/agents/q/parcel/idle000").json();
            cluster.nodes.iter().position(|node| agent["leader"] == node.argument_after("--name"))
        });
        cluster.nodes[builder].kill();
        await_writes();
        let kept = partial_entries(cluster.client(builder + 1));
        assert!(partial.iter().all(|row| kept.contains(row)), "the next builder has lost entries: {kept:?}");
        fs::remove_file(throttle(cluster)).unwrap();
        until_built(cluster.client(builder + 1), "by_weight");
        restart(cluster, builder, "revised");
    });
    parcels.check(&cluster, "revised");
    until(START, "health reports no build", || building_problem(cluster.client(0)).is_none());

    under_load(&mut cluster, &mut parcels, &["by_owner"], &|cluster, await_writes| {
        roll_out(cluster, "indexed", await_writes);
        until_built(cluster.client(0), "by_weight");
    });
    parcels.check(&cluster, "indexed");
    cluster.client(0).post("/v1/find/q/parcel/by_priority", "").expect_error(404, "not_found");
}

#[test]
#[ignore = "long"]
fn a_changed_method_refreshes_its_index_after_a_rollout_and_after_a_rollback() {
    let mut cluster = start("indexed", 3);
    let parcels = Parcels::create(&cluster, 8);
    let until_refreshed = |cluster: &Cluster, program: &str| {
        let expected = parcels.entries(program, "by_weight");
        until(START, "the entries are new", || rows(cluster.client(0), "by_weight", &json!({})) == expected);
        until(START, "the refresh has ended", || progress(cluster.client(0), "by_weight")["outdated"] == 0);
        parcels.check(cluster, program);
    };
    // Two of the three nodes get the release, and one of them may write its values.
    for program in ["edited", "indexed"] {
        for at in 0..2 {
            restart(&mut cluster, at, program);
            if program == "edited" {
                parcels.write(cluster.client(at));
                assert_eq!(progress(cluster.client(at), "by_weight")["outdated"], 8, "the refresh must wait");
            }
        }
    }
    until_refreshed(&cluster, "indexed");
    roll_out(&mut cluster, "edited", &|| ());
    until_refreshed(&cluster, "edited");
}

/// Waits until the backfill has stored entries of idle parcels, and returns them.
fn partial_entries(client: &Client) -> Vec<Value> {
    until(START, "the backfill begins", || {
        Some(idle(rows(client, "by_weight", &json!({"allow_incomplete": true})))).filter(|rows| !rows.is_empty())
    })
}

fn building_problem(client: &Client) -> Option<Value> {
    let health = client.get("/v1/health").expect(200).json();
    health["problems"].as_array().unwrap().iter().find(|problem| problem["code"] == "index_building").cloned()
}

fn the_build_is_reported(client: &Client) {
    for target in ["by_weight", "by_weight/count", "by_priority"] {
        let refusal = until(START, "the search is refused", || {
            let response = search(client, target, &json!({}), IMPATIENT)?;
            assert_ne!(response.status, 200, "{}", response.json());
            (response.error() == "index_building").then_some(response)
        });
        assert!(refusal.expect(503).json()["message"].as_str().unwrap().contains("allow_incomplete"));
    }
    let row = progress(client, "by_weight");
    assert!(row["revision"] == 2 && row["indexed"].as_u64() > Some(0) && row["missing"].as_u64() > Some(0), "{row}");
    let text = expect_ctl(client, "indexes");
    for (index, ready) in [("by_owner", " true "), ("by_weight", " false "), ("by_priority", " false ")] {
        assert!(text.lines().any(|line| line.contains(index) && line.contains(ready)), "{text}");
    }
    let problem = until(START, "health reports the build", || building_problem(client)).to_string();
    assert!(problem.contains("module parcel") && problem.contains("ctl indexes"), "{problem}");
}

#[test]
#[ignore = "long"]
fn a_backfill_wakes_and_changes_no_agent_and_lets_a_slow_handler_finish() {
    const COUNT: u64 = 200;
    /// A lower bound on the memory of an agent that is not parked.
    const AWAKE_BYTES: u64 = 50;
    let mut cluster = start("plain", 1);
    let client = cluster.client(0).clone();
    client.put("/v1/history/parcel", r#"{"keep": "1d"}"#).expect(204);
    let mut parcels = Parcels::create(&cluster, COUNT);
    let stored = |key: &str| {
        let (agent, history) = (client.get(&format!("/v1/agents/q/parcel/{key}")).json(), changes(&client, key));
        assert!(agent["version"].is_u64() && agent["next_timeout"].is_string() && history[0].is_object(), "{agent}");
        json!([agent["version"], agent["changed_at"], agent["next_timeout"], history])
    };
    let before = Vec::from_iter(parcels.0.keys().map(|key| (key.clone(), stored(key))));
    // A purge takes a snapshot. Without one, the restart would replay the commands, and so wake their agents.
    let (code, text) = purge(&client);
    assert_eq!(code, 0, "{text}");

    // With this much memory, an agent that wakes is not parked again.
    cluster.nodes[0].set("DIST_AGENT_MAX_MEMORY", "1GiB");
    fs::write(throttle(&cluster), u32::MAX.to_string()).unwrap();
    restart(&mut cluster, 0, "indexed");
    label(&client, "q/parcel/busy0", "busy", 7);
    partial_entries(&client);
    client.send("POST", "/v1/agents/q/parcel/busy0/command", &[PATIENT], Some(br#""examine""#)).expect(200);
    assert_eq!(progress(&client, "by_weight")["ready"], false, "the handler has waited for the whole backfill");
    parcels.0.insert("busy0".to_owned(), 8);
    fs::remove_file(throttle(&cluster)).unwrap();
    parcels.check(&cluster, "indexed");
    before.iter().for_each(|(key, before)| assert_eq!(stored(key), *before, "{key}"));

    let active = || metric(&client, "dist_agent_active_bytes").unwrap();
    let after_backfill = active();
    parcels.write(&client);
    until(START, "commands wake far more agents than the backfill", || match active() {
        awake if awake > (10 * after_backfill).max(COUNT * AWAKE_BYTES) => Ok(()),
        awake => Err(format!("{after_backfill} bytes after the backfill, and {awake} now")),
    });
}

#[test]
#[ignore = "long"]
fn indexes_follow_a_changed_type_during_its_hold_and_after_its_release() {
    let mut cluster = start("indexed", 1);
    let client = cluster.client(0).clone();
    let mut parcels = Parcels::create(&cluster, 8);
    expect_ctl(&client, "upgrade hold");
    let overload = || client.command("parcel/idle001", r#""overload""#);
    // Each program changes another parcel. `plain` computes no entries, so the old ones must not come back after it.
    for (number, program) in (2_u64..).zip(["revised", "indexed", "plain", "revised"]) {
        restart(&mut cluster, 0, program);
        let key = format!("idle{number:03}");
        label(&client, &format!("q/parcel/{key}"), "idle", 100 + number);
        parcels.0.insert(key, 100 + number);
        if program == "revised" {
            overload().expect_error(409, "upgrade_pending");
        }
        if program != "plain" {
            parcels.check(&cluster, program);
        }
    }

    expect_ctl(&client, "upgrade hold --end");
    until(START, "the new command runs", || overload().status == 200);
    parcels.0.insert("idle001".to_owned(), 1 << 40);
    parcels.check(&cluster, "revised");
    let urgent = rows(&client, "by_priority", &json!({"prefix": [1], "query": "grams"}));
    assert_eq!(urgent, [json!({"key": "idle001", "value": [1, 1_u64 << 40], "answer": 1_u64 << 40})]);
}
