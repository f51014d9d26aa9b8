//! Tests that an idempotency key has one true answer, also after a refusal, a failure or an erasure.

mod owners;

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use dist_agent::requests::IdempotencyKey;
use dist_agent::{Agent, AgentError, AgentHandle, AgentHook, AgentId, Change, Outcome};
use dist_agent_core::state_machine::registry::Registry;
use serde_json::{Value, json};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

use crate::in_process::{Site, cluster, stop_all};
use crate::support::{Client, Cluster, Response, ctl, run};

const TIMEOUT: Duration = Duration::from_secs(30);
/// An agent keeps no reply of this size.
const LARGE: u64 = 5_000;

/// Stands for a release that corrects the handler of [`Command::Fix`].
static IS_CORRECTED: AtomicBool = AtomicBool::new(false);

dist_agent::messages! {
    struct Account { cents: u64 }

    enum Command {
        Deposit(u64),
        /// The refusal has this many bytes.
        Withdraw { cents: u64, refusal_bytes: u64 },
        /// Panics with a text of this many bytes.
        Panic(u64),
        Fix,
        Erase,
    }
}

impl Agent for Account {
    const MODULE: &'static str = "account";
    type Command = Command;
    type Reply = String;
    type Query = ();
    type Answer = u64;

    fn handle_command(_: &AgentId, state: Option<&Self>, command: Command) -> Outcome<Self, String> {
        let (balance, text) = (state.map_or(0, |state| state.cents), |bytes: u64| "x".repeat(bytes as usize));
        let set = |cents: u64| Outcome::set(Self { cents }, cents.to_string());
        match command {
            Command::Deposit(cents) => set(balance + cents),
            Command::Withdraw { cents, .. } if cents <= balance => set(balance - cents),
            Command::Withdraw { refusal_bytes, .. } => Outcome::refuse(text(refusal_bytes)),
            Command::Panic(bytes) => panic!("{}", text(bytes)),
            Command::Fix if IS_CORRECTED.load(SeqCst) => set(balance + 100),
            Command::Fix => panic!("not corrected yet"),
            Command::Erase => Outcome::erase(String::new()),
        }
    }

    fn handle_query(&self, _: &AgentId, (): ()) -> u64 {
        self.cents
    }
}

/// Returns the reply, or the code of the error.
async fn send(account: &AgentHandle<Account>, command: &Command, key: &IdempotencyKey) -> Result<String, &'static str> {
    account.command(command.clone()).run_once(key.clone()).await.map_err(|error| error.code().name())
}

fn key(text: &str) -> IdempotencyKey {
    text.parse().unwrap()
}

/// Returns a key of each kind: a text, a text with a number, a numbered key and a generated one.
fn keys(number: u64) -> [IdempotencyKey; 4] {
    // The generated key says that all earlier ones are still open.
    let generated = format!("_auto7_a:{}", 100 * number + number);
    [format!("own-{number}"), format!("payment:{number}"), format!("_web:{number}"), generated].map(|text| key(&text))
}

#[tokio::test(start_paused = true)]
async fn a_refusal_stays_a_refusal_when_its_text_is_gone() {
    let nodes = cluster::<Account>(1, 1).await;
    let agents = &nodes[0].agents;
    for name in ["forgets", "is-erased"] {
        let (id, account) =
            (AgentId::of("default", "account", name).unwrap(), agents.agent::<Account>("default", name));
        let (account, withdraw) = (account.unwrap(), |refusal_bytes| Command::Withdraw { cents: 50, refusal_bytes });
        let ending = key("ending");
        assert!(account.end().run_once(ending.clone()).await.is_err_and(|error| error.is_not_found()));
        // Each command has its first result, that of a retry, and that of a retry after the erasure.
        let (small, large) = (Ok("x".to_owned()), Ok("x".repeat(LARGE as usize)));
        let cases = [
            (withdraw(1), [small.clone(), small, Err("refused")]),
            (withdraw(LARGE), [large, Err("refused"), Err("refused")]),
            (Command::Panic(LARGE), [Err("agent_failed"), Err("agent_failed"), Err("agent_failed")]),
        ];
        for round in 0..3 {
            for (number, (command, expected)) in (1..).zip(&cases) {
                for key in keys(number) {
                    assert_eq!(send(&account, command, &key).await, expected[round], "{name}, {round}, {key}");
                }
            }
            // From now on, a withdrawal would succeed if it ran again.
            account.command(Command::Deposit(1_000)).await.unwrap();
            match (round, name) {
                (1, "forgets") => agents.forget(&id, TIMEOUT).await.unwrap(),
                (1, _) => agents.erase(&id, false, TIMEOUT).await.unwrap(),
                _ => {}
            }
        }
        assert!(account.end().run_once(ending).await.is_err_and(|error| error.is_not_found()), "{name}");
        assert_eq!(account.query(()).await, Ok(if name == "forgets" { 3_000 } else { 1_000 }));
    }
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn only_a_key_that_forgets_refusals_runs_a_failed_command_again_and_then_once() {
    let nodes = cluster::<Account>(1, 1).await;
    let account = nodes[0].agents.agent::<Account>("default", "ann").unwrap();
    let (ordinary, fix) = (key("order"), key("fix").forget_refusals());
    for key in [&ordinary, &fix] {
        assert_eq!(send(&account, &Command::Fix, key).await, Err("agent_failed"));
    }
    IS_CORRECTED.store(true, SeqCst);
    for _ in 0..2 {
        assert_eq!(send(&account, &Command::Fix, &ordinary).await, Err("agent_failed"));
        assert_eq!(send(&account, &Command::Fix, &fix).await, Ok("100".to_owned()));
    }
    assert_eq!(account.query(()).await, Ok(100));
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn the_retry_of_a_command_that_erases_learns_that_it_has_run() {
    let nodes = cluster::<Account>(1, 1).await;
    let account = nodes[0].agents.agent::<Account>("default", "ann").unwrap();
    for key in keys(1) {
        account.command(Command::Deposit(1)).await.unwrap();
        assert_eq!(send(&account, &Command::Erase, &key).await, Ok(String::new()));
        account.command(Command::Deposit(7)).await.unwrap();
        let retried = account.command(Command::Erase).run_once(key.clone()).await;
        assert_eq!((retried, account.query(()).await), (Err(AgentError::AlreadyDone { key }), Ok(7)));
    }
    stop_all(nodes).await;
}

/// A hook that reports the reply to each command.
struct Replies(UnboundedSender<String>);

impl AgentHook<Account> for Replies {
    async fn after_command(&self, _: &AgentId, _: &Change<Account>, _: Command, reply: String) {
        self.0.send(reply).unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_hook_is_not_called_for_a_remembered_refusal() {
    let ((sender, mut replies), mut registry) = (unbounded_channel(), Registry::new());
    registry.register_with(Replies(sender)).unwrap();
    let site = Site::new(1, 1);
    let node = site.start(0, registry).await.unwrap();
    let account = node.agents.agent::<Account>("default", "ann").unwrap();
    send(&account, &Command::Withdraw { cents: 1, refusal_bytes: 1 }, &key("refused")).await.unwrap();
    send(&account, &Command::Deposit(7), &key("accepted")).await.unwrap();
    assert_eq!(tokio::time::timeout(TIMEOUT, replies.recv()).await, Ok(Some("7".to_owned())));
    node.stop().await;
}

fn start() -> Cluster {
    let cluster = Cluster::start(1, true, &[]);
    cluster.client(0).put_quota("q", "null");
    cluster
}

fn post(client: &Client, agent: &str, command: &Value, headers: &[(&str, &str)]) -> Response {
    client.send("POST", &format!("/v1/agents/q/{agent}/command"), headers, Some(command.to_string().as_bytes()))
}

#[test]
fn a_refusal_is_marked_and_remembered_unless_its_key_forgets_refusals() {
    let cluster = start();
    let (client, take) = (cluster.client(0), json!({"take": {"cents": 50}}));
    client.command("budget/ann", r#"{"set": {"cents": {"units": 100}}}"#).expect(200);
    client.command("budget/ann", r#"{"take": {"cents": 100}}"#).expect(200);
    let send = |headers: &[(&str, &str)]| post(client, "budget/ann", &take, headers);
    let with = |key, refusals| [("Idempotency-Key", key), ("Idempotency-Refusals", refusals)];
    let (ordinary, keeping, forgetting) = ([("Idempotency-Key", "a")], with("b", "keep"), with("c", "forget"));
    let mut refusal = json!({"reply": {"refused": {"limit": "cents", "retry_after_ms": null}}, "refused": true});
    for headers in [&[][..], &ordinary, &keeping, &forgetting] {
        assert_eq!(send(headers).expect(200).json(), refusal);
    }
    send(&with("d", "yes")).expect_error(400, "invalid_request");

    client.command("budget/ann", r#"{"add": {"cents": 80}}"#).expect(200);
    refusal["remembered"] = true.into();
    for _ in 0..2 {
        assert_eq!([send(&ordinary).json(), send(&keeping).json()], [refusal.clone(), refusal.clone()]);
        assert_eq!(send(&forgetting).json(), json!({"reply": {"taken": {"left": {"cents": 30}}}}));
    }
    let batch = json!({"commands": [{"module": "budget", "key": "ann", "command": take, "idempotency_key": "a"}]});
    assert_eq!(client.post("/v1/agents/q", batch.to_string()).json(), json!({"results": [refusal]}));

    assert_eq!(ctl(client, "forget q budget ann").0, 0);
    let gone = send(&ordinary).expect_error(409, "refused").json();
    assert!(gone["remembered"] == true && gone.get("refusal").is_none(), "{gone}");
    assert!(gone["message"].as_str().unwrap().contains("use a new idempotency key"), "{gone}");
    send(&forgetting).expect_error(409, "already_done");
}

#[test]
fn only_keys_that_begin_with_an_underscore_are_numbered() {
    let cluster = start();
    let client = cluster.client(0);
    let add = |key: &str| post(client, "counter/shop", &json!({"add": 1}), &[("Idempotency-Key", key)]);
    let put = |key: &str| client.send("PUT", "/v1/kv/plain/k", &[("Idempotency-Key", key)], Some(b"v"));
    client.put("/v1/keyspaces/plain", "{}").expect(201);
    for number in 1_001..=1_065 {
        for key in [format!("payment:{number}"), format!("_payment:{number}")] {
            add(&key).expect(200);
            put(&key).expect(204);
        }
    }
    add("_payment:1000").expect_error(409, "serial_too_old");
    put("_payment:1000").expect_error(409, "serial_too_old");
    put("payment:1000").expect(204);
    let replies = ["payment:1000", "payment:1000", "payment:1001", "payment", "payment:0"];
    assert_eq!(replies.map(|key| add(key).expect(200).json()["reply"].take()), [131, 131, 1, 132, 132]);
}

#[test]
fn a_load_counts_refusals_and_a_data_fix_continues_once_their_cause_is_corrected() {
    let cluster = start();
    let client = cluster.client(0);
    for key in ["a", "b", "c"] {
        client.command(&format!("budget/{key}"), r#"{"set": {"cents": {"units": 100}}}"#).expect(200);
    }
    client.command("budget/b", r#"{"take": {"cents": 95}}"#).expect(200);
    let (address, take) = (client.address.to_string(), json!({"take": {"cents": 10}}));
    let load =
        |name: &str| run(&["ctl", "--http", &address, "load", "q", cluster.directory().join(name).to_str().unwrap()]);
    let (code, plan) = run(&["ctl", "--http", &address, "find", "q", "budget", "--command", &take.to_string()]);
    assert_eq!((code, plan.lines().count()), (0, 3), "{plan}");
    std::fs::write(cluster.directory().join("fix"), plan).unwrap();
    let line = json!({"module": "budget", "key": "b", "command": take});
    std::fs::write(cluster.directory().join("plain"), line.to_string()).unwrap();
    let expect = |name: &str, expected_code: i32, parts: &[&str]| {
        let (code, text) = load(name);
        assert!(code == expected_code && parts.iter().all(|part| text.contains(part)), "{code}: {text}");
    };
    expect("plain", 1, &["line 1: refused", "0 lines have run, and 1 has failed", "in a new file"]);
    for _ in 0..2 {
        expect("fix", 1, &[": refused", "2 lines have run, and 1 has failed", "run the same command again"]);
    }

    client.command("budget/b", r#"{"add": {"cents": 95}}"#).expect(200);
    expect("plain", 1, &["nothing was sent"]);
    expect("fix", 0, &["3 lines have run, and 0 have failed"]);
    expect("fix", 0, &["nothing was sent"]);
    std::fs::remove_file(cluster.directory().join("fix.progress")).unwrap();
    expect("fix", 0, &["3 lines have run"]);
    for key in ["a", "b", "c"] {
        let left = post(client, &format!("budget/{key}"), &take, &[]).json();
        assert_eq!(left["reply"]["taken"]["left"]["cents"], 80, "{key}");
    }
}
