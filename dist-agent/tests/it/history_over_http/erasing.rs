//! Tests `ctl erase`.

use serde_json::{Value, json};

use super::{balance, changes, expect_ctl, mark, start};
use crate::support::{START, ctl, free_tcp, until};

#[test]
fn an_erased_agent_is_revived_neither_by_a_retry_nor_by_a_rewind() {
    let (_cluster, client) = start(1, &[]);
    let deposit = r#"command q account ann {"deposit":{"cents":4711}} --idempotency-key order-1"#;
    expect_ctl(&client, deposit, 0, &["4711"]);
    let time = mark(&client);
    for _ in 0..2 {
        expect_ctl(&client, "erase q account ann", 0, &["is erased"]);
    }
    expect_ctl(&client, "erase q account typo", 0, &["check the key"]);
    expect_ctl(&client, deposit, 1, &["its reply is lost"]);
    expect_ctl(&client, &format!("rewind q account --to {time} --yes"), 0, &["Nothing was changed"]);
    assert_eq!((balance(&client, "ann"), changes(&client, "account/ann")), (Value::Null, json!([])));
}

#[test]
fn pending_effects_and_dead_letters_prevent_an_erasure_unless_it_is_forced() {
    let (_cluster, client) = start(1, &["--sink", &format!("mail=http://{}/", free_tcp())]);
    let effects = |key| client.get(&format!("/v1/agents/q/account/{key}/effects")).expect(200).json();
    for agent in ["account/ann", "account/bob"] {
        client.command(agent, r#""mail""#).expect(200);
    }
    assert_eq!(changes(&client, "account/ann")[0]["effects"], json!([{"target": "mail", "content": "your balance"}]));
    until(START, "the erasure is refused", || {
        let (code, text) = ctl(&client, "erase q account ann --timeout 2s");
        assert_eq!(code, 1, "{text}");
        text.contains("pending effects")
    });
    let id = effects("ann")["waiting"][0]["id"].take();
    expect_ctl(&client, &format!("effects q account ann --give-up {}", id.as_str().unwrap()), 0, &[]);
    expect_ctl(&client, "erase q account ann", 1, &["dead letter", "force"]);
    for key in ["ann", "bob"] {
        assert_eq!(balance(&client, key), 0);
        expect_ctl(&client, &format!("erase q account {key} --force"), 0, &[]);
        assert_eq!((balance(&client, key), effects(key)), (Value::Null, json!({"waiting": [], "dead_letters": []})));
    }
    client.command("account/eva", r#"{"pay":{"to":"heir","cents":30}}"#).expect(200);
    expect_ctl(&client, "erase q account eva", 0, &[]);
    assert_eq!(balance(&client, "heir"), 30);
}
