//! Tests how an operator finds and repairs failed effects, with a real node that runs the program `trait_bank`.

use serde_json::{Value, json};

use crate::support::{Cluster, START, ctl, example, until, until_count};

fn bank() -> Cluster {
    let cluster = Cluster::of(&example("trait_bank"), 1, false, &[]);
    cluster.client(0).post("/v1/upgrade/release", "").expect(200);
    cluster.client(0).put_quota("q", "2");
    cluster.client(0).command("account/ann", r#"{"credit": 5000}"#).expect(200);
    cluster.client(0).command("account/bob", r#""close""#).expect(200);
    cluster
}

/// Sends a transfer from Ann, and returns the HTTP status.
fn transfer(cluster: &Cluster, to: &str, cents: u32) -> u16 {
    cluster.client(0).command("account/ann", &json!({"transfer": {"to": to, "cents": cents}}).to_string()).status
}

/// Waits until the reason of one of Ann's effects contains `reason`, and returns that effect.
fn effect(cluster: &Cluster, pointer: &str, reason: &str) -> Value {
    until(START, reason, || {
        let effect = cluster.client(0).get("/v1/agents/q/account/ann/effects").json().pointer(pointer)?.clone();
        effect["reason"].as_str()?.contains(reason).then_some(effect)
    })
}

fn wait_for_health(cluster: &Cluster, has_letters: bool) {
    until(START, "health shows whether there are dead letters", || {
        let health = cluster.client(0).get("/v1/health").json();
        let mut problems = health["problems"].as_array()?.iter();
        (problems.any(|problem| problem["code"] == "dead_letters") == has_letters).then_some(())
    });
}

fn wait_for_bob(cluster: &Cluster, cents: usize) {
    let balance = || cluster.client(0).query("account/bob", "null").json()["answer"].as_u64().unwrap_or(0) as usize;
    assert_eq!(until_count(START, "Bob has the money", cents, balance), cents);
}

#[test]
fn an_operator_sees_each_effect_and_sends_drops_or_gives_up_a_single_one() {
    let mut cluster = bank();
    assert_eq!([("bob", 30), ("bob", 7), ("eve", 1)].map(|(to, cents)| transfer(&cluster, to, cents)), [200; 3]);
    let refused = effect(&cluster, "/dead_letters/1", "the target replied false");
    assert_eq!(refused["payload"], r#"{"credit":7}"#);
    cluster.client(0).delete("/v1/agents/q/account/ann/dead_letters?id=1").expect_error(400, "invalid_request");
    cluster.nodes[0].kill();
    cluster.nodes[0].start();
    cluster.nodes[0].wait_until_ready();
    wait_for_health(&cluster, true);

    let waiting = effect(&cluster, "/waiting/0", "quota");
    let at_target = ctl(cluster.client(0), "effects q account eve").1;
    assert!(at_target.contains("q/account/ann") && at_target.contains("quota"), "{at_target}");
    assert!(ctl(cluster.client(0), "effects q").1.contains("a command to q/account/eve"));
    let (id, table) = (waiting["id"].as_str().unwrap(), ctl(cluster.client(0), "effects q account ann").1);
    assert!(table.contains(id) && table.contains(r#"{"credit":30}"#), "{table}");
    let give_up = format!("effects q account ann --give-up {id}");
    assert_eq!([(); 2].map(|()| ctl(cluster.client(0), &give_up).0), [0, 1]);

    cluster.client(0).command("account/bob", r#""reopen""#).expect(200);
    for (letter, flag) in [(effect(&cluster, "/dead_letters/2", "may have run"), "--drop"), (refused, "--send")] {
        let line = format!("dead-letters q account ann {flag} --id {}", letter["id"].as_str().unwrap());
        assert_eq!([(); 2].map(|()| ctl(cluster.client(0), &line).0), [0, 1], "{line}");
    }
    wait_for_bob(&cluster, 7);
    assert_eq!(ctl(cluster.client(0), "dead-letters q --send"), (0, "1 dead letter is sent again\n".to_owned()));
    wait_for_bob(&cluster, 37);
    wait_for_health(&cluster, false);
}

#[test]
#[ignore = "long"]
fn when_the_letters_are_full_effects_wait_and_then_commands_are_refused() {
    let cluster = bank();
    (0..257).for_each(|_| assert_eq!(transfer(&cluster, "bob", 1), 200));
    effect(&cluster, "/waiting/0", "no room for more dead letters");
    (1..1_024).for_each(|_| assert_eq!(transfer(&cluster, "bob", 1), 200));
    assert_eq!(transfer(&cluster, "bob", 1), 429);
    cluster.client(0).command("account/bob", r#""reopen""#).expect(200);
    assert_eq!(ctl(cluster.client(0), "dead-letters q --send").1, "256 dead letters are sent again\n");
    // The effect that waited for room was refused, too.
    effect(&cluster, "/dead_letters/0", "the target replied false");
    assert_eq!(ctl(cluster.client(0), "dead-letters q --send").0, 0);
    wait_for_bob(&cluster, 256 + 1_024);
}
